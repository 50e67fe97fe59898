//! The `.proto` files are the documentation for developers of SMB servers, so everything in them needs a
//! comment.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Field numbers from protobuf's `descriptor.proto`. The compiler identifies each item in a `.proto` file by
/// a path that is made of these numbers and of indexes.
mod place {
    pub(super) const MESSAGE: i32 = 4;
    pub(super) const ENUM: i32 = 5;
    pub(super) const SERVICE: i32 = 6;
    /// A field of a message, a value of an enumeration, or a call of a service.
    pub(super) const MEMBER: i32 = 2;
}

fn proto_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("proto")
}

fn proto_files() -> Vec<PathBuf> {
    let entries = std::fs::read_dir(proto_dir()).expect("the .proto files are there");
    let mut files: Vec<_> = entries.map(|entry| entry.expect("readable").path()).collect();
    files.retain(|file| file.extension().is_some_and(|extension| extension == "proto"));
    files.sort();
    assert!(!files.is_empty(), "no .proto files in {}", proto_dir().display());
    files
}

#[test]
fn every_message_field_value_and_call_has_a_comment_of_whole_sentences() {
    let descriptors = protox::compile(proto_files(), [proto_dir()]).expect("the build has compiled them");
    let mut bare = Vec::new();
    for file in &descriptors.file {
        let locations = file.source_code_info.as_ref().map_or(&[][..], |info| &info.location);
        // Also accept `]`, because a comment may end with an NTSTATUS in brackets.
        let is_sentence = |text: &str| text.trim_end().ends_with(['.', ':', ']']);
        let commented: BTreeSet<&[i32]> = locations
            .iter()
            .filter(|location| location.leading_comments.as_deref().is_some_and(is_sentence))
            .map(|location| location.path.as_slice())
            .collect();
        let mut check = |path: &[i32], name: String| {
            if !commented.contains(path) {
                bare.push(format!("{}: {name}", file.name()));
            }
        };
        for (at, message) in (0..).zip(&file.message_type) {
            check(&[place::MESSAGE, at], message.name().to_owned());
            for (field_at, field) in (0..).zip(&message.field) {
                let path = [place::MESSAGE, at, place::MEMBER, field_at];
                check(&path, format!("{}.{}", message.name(), field.name()));
            }
            // Allow the nested types that the protobuf compiler generates for map fields.
            let has_only_maps = message
                .nested_type
                .iter()
                .all(|nested| nested.options.as_ref().is_some_and(|options| options.map_entry()));
            let is_flat = has_only_maps && message.enum_type.is_empty();
            assert!(is_flat, "{} has nested types, which this test does not check", message.name());
        }
        for (at, enumeration) in (0..).zip(&file.enum_type) {
            check(&[place::ENUM, at], enumeration.name().to_owned());
            for (value_at, value) in (0..).zip(&enumeration.value) {
                check(&[place::ENUM, at, place::MEMBER, value_at], value.name().to_owned());
            }
        }
        for (at, service) in (0..).zip(&file.service) {
            check(&[place::SERVICE, at], service.name().to_owned());
            for (call_at, call) in (0..).zip(&service.method) {
                let path = [place::SERVICE, at, place::MEMBER, call_at];
                check(&path, format!("{}.{}", service.name(), call.name()));
            }
        }
    }
    assert!(bare.is_empty(), "without a comment of whole sentences: {bare:#?}");
}

#[test]
fn every_file_begins_with_a_comment() {
    for file in proto_files() {
        let text = std::fs::read_to_string(&file).expect("readable");
        assert!(text.starts_with("// "), "{}", file.display());
    }
}
