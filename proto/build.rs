//! Generates the Rust code of the `.proto` files. protox compiles them, so that no `protoc` is needed.

use std::error::Error;

use protox::prost::Message;
use protox::prost_reflect::prost_types::FileDescriptorSet;

/// All `.proto` files of this crate.
const PROTO_FILES: [&str; 9] = [
    "proto/smb.proto",
    "proto/storage.proto",
    "proto/history.proto",
    "proto/raft.proto",
    "proto/ops.proto",
    "proto/handles.proto",
    "proto/events.proto",
    "proto/clusterd.proto",
    "proto/join.proto",
];

/// The name of the generated file that holds the encoded descriptors of all `.proto` files, for gRPC
/// reflection.
const DESCRIPTORS: &str = "holdfast.bin";

/// Encodes the protobuf descriptors without their source comments, which make up most of their size.
fn bare(descriptors: &FileDescriptorSet) -> Vec<u8> {
    let mut bare = descriptors.clone();
    bare.file.iter_mut().for_each(|file| file.source_code_info = None);
    bare.encode_to_vec()
}

fn main() -> Result<(), Box<dyn Error>> {
    for file in PROTO_FILES {
        println!("cargo::rerun-if-changed={file}");
    }
    let descriptors = protox::compile(PROTO_FILES, ["proto"])?;
    std::fs::write(std::path::Path::new(&std::env::var("OUT_DIR")?).join(DESCRIPTORS), bare(&descriptors))?;
    tonic_prost_build::configure()
        .include_file("packages.rs")
        .btree_map(".")
        // The largest variants are boxed, so that the enums stay small.
        .boxed(".holdfast.handles.v1.ListShareResponse.item.open")
        .boxed(".holdfast.storage.v1.Record.record.open")
        .boxed(".holdfast.storage.v1.Command.command.change_settings")
        .boxed(".holdfast.storage.v1.Command.command.remediate")
        .boxed(".holdfast.storage.v1.Command.command.change_placement")
        .boxed(".holdfast.storage.v1.NodeRecord.fence_target")
        .boxed(".holdfast.storage.v1.NodeRecord.remediation")
        .boxed(".holdfast.storage.v1.FromSmbServer.request.grant")
        .boxed(".holdfast.handles.v1.HandleRequest.request.grant")
        .boxed(".holdfast.join.v1.Grant.preview")
        .compile_fds(descriptors)?;
    Ok(())
}
