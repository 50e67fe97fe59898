//! A minimal SMB server of your own beside a sidecar: its requests and the events that it gets.
//!
//!     cargo run -p holdfast-harness --example smb_server -- unix:/run/one.sock unix:/run/two.sock
//!
//! The arguments are the sockets (`[node] handle_socket`) of two sidecars on this machine, which belong to a
//! running cluster and do not serve a Samba. In plain text, http://HOST:PORT is possible too. The program
//! acts as the server beside each of them, and shows two clients that open the same file.
//! `tests/src/smb_server` contains the client of the sidecar, and `proto/proto/handles.proto` explains the
//! protocol.

#![expect(clippy::print_stdout, reason = "to be read on a terminal is what an example is for")]

use std::{error::Error, time::Duration};

use clap::Parser;
use harness::{
    simulated_client::{RWH, SimulatedClient},
    smb_server::{Notice, SmbServer},
};
use statedb::{EventKind, Instance};

/// Time limit for the whole program. It waits for a quorum if there is none.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Two SMB servers, and two clients that open the same file.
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
    // The instance is a random value that stays the same until the server ends.
    let alpha = SmbServer::attach(&first, Instance(rand::random())).await?;
    let beta = SmbServer::attach(&second, Instance(rand::random())).await?;
    println!("attached as {} and {} (node.incarnation)", alpha.owner(), beta.owner());

    // The events for the server. Here it acknowledges breaks at once, in place of its clients.
    let mut notices = alpha.watch(None).await?;
    let server = alpha.clone();
    let breaks = tokio::spawn(async move {
        while let Ok(notice) = notices.next().await {
            if let Notice::Event(_, EventKind::LeaseBreak { lease, from, to, .. }) = notice {
                println!("server 1 is asked to break the lease of its client: {from} to {to}");
                if server.ack_lease_break(lease, to).await.is_ok() {
                    println!("server 1 passes the acknowledgement on");
                }
            }
        }
    });

    let client = SimulatedClient::new();
    let create = client.durable_create("report.docx", RWH);
    let granted = alpha.create(create.clone(), || {}).await?.opened;
    let id = granted.durable_file_id;
    println!("client 1 opens the file through server 1: {} with lease {}", id, granted.oplock);

    let other = SimulatedClient::new();
    let interim = || println!("client 2 opens it through server 2, and has to wait");
    let second = beta.create(other.durable_create("report.docx", RWH), interim).await?.opened;
    println!("client 2 has opened it too, with lease {}", second.oplock);

    // Client 1 reconnects to server 2. Its new session replaces the old one.
    let client_later = client.in_new_session();
    beta.replace_session(client.session(), client_later.client.user.clone()).await?;
    let again = beta.create(client_later.reconnect(&create, id), || {}).await?.opened;
    println!("client 1 has moved to server 2: {} with lease {}", again.durable_file_id, again.oplock);

    beta.end_session(other.session()).await?;
    beta.close(second.durable_file_id).await?;
    beta.close(again.durable_file_id).await?;
    breaks.abort();
    Ok(())
}
