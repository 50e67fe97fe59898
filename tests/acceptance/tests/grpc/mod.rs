//! SMB servers that report their opens over gRPC. They are simulated: there is no SMB on the wire.

mod all_nodes_lost;
mod failover;
mod history;
mod monitoring;

use harness::simulated_client::RANGE;
use statedb::{
    ByteRangeLock, CreateGuid, Durability, Instance, LeaseEpoch, LocksChange, Millis, OpenDescription, Oplock,
};

use crate::prelude::*;

/// The kinds of handles that outlive their connection.
const KINDS: [Durability; 4] =
    [Durability::DurableV1, Durability::DurableV2, Durability::Resilient, Durability::Persistent];

/// Starts a cluster, with an SMB server beside each sidecar. Two servers use TCP and one a unix socket, so
/// that the tests cover both.
async fn start(options: ClusterOptions) -> (Cluster, Vec<SmbServer>) {
    let cluster = Cluster::start(options).await.unwrap();
    let mut servers = Vec::new();
    let tls = Some(certificate(&cluster, "smb-server-x"));
    for node in [0, 1] {
        let address = Some(cluster.address(node).to_string());
        let target = holdfast::connect::Target { address, tls: tls.clone(), config: PathBuf::new() };
        let channel = target.connect().await.unwrap().channel;
        servers.push(SmbServer::attach_over(channel, Instance(rand::random())).await.unwrap());
    }
    servers.push(SmbServer::attach(&cluster.sidecar(2), Instance(rand::random())).await.unwrap());
    (cluster, servers)
}

/// Opens two or three files with handles of the given `kind`: one with a lease, one with a batch oplock, and
/// one without caching if `kind` allows that. Also updates the fields of each open, and takes a byte-range
/// lock on it. Returns the opens as the client knows them.
async fn open_files(server: &SmbServer, client: &SimulatedClient, kind: Durability) -> Vec<OpenDescription> {
    server.serve_share(&client.share).await.unwrap();
    let needs_caching = matches!(kind, Durability::DurableV1 | Durability::DurableV2);
    let oplocks = [None, Some(Oplock::Batch), Some(Oplock::None)];
    let mut opens = Vec::new();
    for oplock in &oplocks[..if needs_caching { 2 } else { 3 }] {
        let mut open = client.description(&format!("{kind} {}", opens.len()));
        open.oplock = oplock.unwrap_or(open.oplock);
        // A client asks for resiliency only after its CREATE, so a resilient open starts out as a durable one
        // here.
        open.durability = if kind == Durability::Resilient { Durability::DurableV1 } else { kind };
        if open.durability == Durability::DurableV1 {
            open.create_guid = CreateGuid::default();
        }
        server.grant(&open).await.unwrap();

        let unlocked = ByteRangeLock { offset: 1000, ..RANGE };
        open.durability = kind;
        open.durable_open_timeout = Millis(100_000);
        open.position = 4711;
        open.image = [1, 2, 3].into();
        open.byte_range_locks = vec![unlocked];
        open.lock_sequence_array = vec![5; 64];
        if let Oplock::Lease(lease) = &mut open.oplock {
            lease.epoch = LeaseEpoch(7);
        }
        server.update(vec![open.clone()]).await.unwrap();
        let lock_sequence_array = Some([6; 64]);
        let locks = LocksChange {
            lock_sequence_array,
            ..LocksChange::between(open.durable_file_id, [unlocked], [RANGE])
        };
        server.update(locks).await.unwrap();
        opens.push(OpenDescription {
            byte_range_locks: vec![RANGE],
            lock_sequence_array: vec![6; 64],
            ..open
        });
    }
    opens
}

/// All of `opens` belong to one share. Checks that `server` finds exactly these opens in that share, and then
/// reclaims them there.
async fn reclaim_all(server: &SmbServer, opens: &[OpenDescription]) {
    let contents = server.serve_share(&opens[0].share).await.unwrap();
    for open in opens {
        let found = contents.opens.get(&open.durable_file_id);
        assert_eq!(found.map(|found| &found.description), Some(open));
        server.reclaim(found.unwrap()).await.unwrap();
    }
    assert_eq!(contents.opens.len(), opens.len(), "{contents:?}");
}
