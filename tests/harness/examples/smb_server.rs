//! Shows how an SMB server other than Samba uses a sidecar, and how an open fails over to a second server.
//!
//!     cargo run -p harness --example smb_server -- unix:/run/one.sock unix:/run/two.sock
//!
//! The arguments are the sockets (`[node] handle_socket`) of two sidecars on this machine. The sidecars must
//! belong to a running cluster and must not serve Samba. If the cluster runs without TLS, you can also pass
//! http://HOST:PORT. The program acts as the SMB server of both sidecars. `tests/harness/src/smb_server.rs` contains
//! the gRPC client, and `docs/operating/grpc.md` explains the steps.

#![expect(clippy::print_stdout, reason = "to be read on a terminal is what an example is for")]

use std::{error::Error, time::Duration};

use clap::Parser;
use harness::{
    simulated_client::{RANGE, SimulatedClient},
    smb_server::SmbServer,
};
use statedb::{Instance, LocksChange};

/// The time limit for the whole program, which would otherwise wait forever if the cluster has no quorum.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Two SMB servers, and a client that fails over from the first to the second.
#[derive(Debug, Parser)]
struct Arguments {
    /// The sidecar beside the first server: unix:/PATH or http://HOST:PORT.
    first: String,
    /// The sidecar beside the second.
    second: String,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments = Arguments::parse();
    tokio::time::timeout(TIMEOUT, play(arguments)).await?
}

async fn play(Arguments { first, second }: Arguments) -> Result<(), Box<dyn Error>> {
    // Each server identifies its current run by a random `Instance`, which it keeps until it exits.
    let alpha = SmbServer::attach(&first, Instance(rand::random())).await?;
    let beta = SmbServer::attach(&second, Instance(rand::random())).await?;
    println!("attached as {} and {} (node.incarnation)", alpha.owner(), beta.owner());

    let open = SimulatedClient::new("example").description("report.docx");
    let id = open.durable_file_id;
    alpha.serve_share(&open.share).await?;
    alpha.grant(&open).await?;
    alpha.update(LocksChange::between(id, [], [RANGE])).await?;
    println!("server 1 grants open {id} with lease {}, and a lock", open.oplock);

    drop(alpha);
    println!("server 1 ends; server 2 waits until the cluster has declared it down");
    let contents = beta.serve_share(&open.share).await?;
    let orphan = contents.opens.get(&id).ok_or("the open is lost")?;
    beta.reclaim(orphan).await?;
    let lease = orphan.description.oplock;
    let locks = &orphan.description.byte_range_locks;
    println!("server 2 gives open {id} back, with lease {lease} and the locks {locks:?}");

    beta.close(id).await?;
    beta.release_share(&open.share).await?;
    Ok(())
}
