//! Answers the read-only controls. They describe the cluster in CTDB's terms, for the `ctdb` tool and for
//! Samba's witness service.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::ffi::OsStrExt;
use std::time::SystemTime;

use proto::pb::clusterd::v1 as pb;
use samba::ctdb::wire::NO_NODE;
use statedb::NodeId;
use tracing::warn;

use super::Server;
use crate::handshake::Identity;
use crate::numbering;
use crate::packet::{self, FAILED, Query, joined, list};

/// The flags of a node, and the srvids of ctdbd's own messages (CTDB's `protocol.h`).
const DISCONNECTED: u32 = 0x01;
const UNHEALTHY: u32 = 0x02;
const DISABLED: u32 = 0x04;
const DELETED: u32 = 0x10;
const STOPPED: u32 = 0x20;
const LEADER: u64 = 0xF101 << 48;
const IPREALLOCATED: u64 = 0xF302 << 48;

/// CTDB's run states.
const STARTUP: u32 = 4;
const RUNNING: u32 = 5;

/// `ctdb` uses a node's number as an index into the list of nodes, so gaps in the numbering are filled with
/// entries for deleted nodes. Only numbers below this limit get such an entry.
const DELETED_MAX: u32 = 1024;

const NOWHERE: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// The nodes and the public addresses, as the sidecar has reported them.
#[derive(Default)]
pub(super) struct Overview {
    reported: pb::Overview,
    pub(super) public_addresses: Vec<IpAddr>,
}

impl Overview {
    /// The flags and the address of each node, by its number.
    fn nodes(&self, identity: &Identity, is_serving: bool) -> BTreeMap<u32, (u32, IpAddr)> {
        let mut known = self.reported.nodes.clone();
        let own = known.entry(identity.node.0).or_default();
        own.is_member = is_serving;
        own.is_reachable = true;
        let describe = |(id, node): (u64, pb::NodeOverview)| {
            let flags = match (node.is_member, node.is_drained) {
                (true, true) => DISABLED,
                (true, false) if node.is_healthy => 0,
                (true, false) => UNHEALTHY,
                // Report a drained node as DISABLED as well as STOPPED. Otherwise `ctdb enable` would find
                // nothing to do, and report success although the node stays drained.
                (false, true) if node.is_reachable => DISABLED | STOPPED,
                (false, _) => DISCONNECTED | UNHEALTHY,
            };
            (numbering::pnn(NodeId(id)), (flags, node.ip.parse().unwrap_or(NOWHERE)))
        };
        let highest = known.keys().last().map_or(0, |id| numbering::pnn(NodeId(*id)));
        let unused = (0..highest.min(DELETED_MAX)).map(|number| (number, (DELETED, NOWHERE)));
        unused.chain(known.into_iter().map(describe)).collect()
    }

    /// Encodes each public address as a `struct ctdb_public_ip`. `smbd` does not offer these addresses for
    /// multichannel.
    fn public_ips(&self) -> impl Iterator<Item = Vec<u8>> {
        let holders = self.reported.holders.iter();
        let held = holders.filter_map(|(ip, node)| Some((ip.parse().ok()?, numbering::pnn(NodeId(*node)))));
        let all: BTreeMap<_, _> =
            self.public_addresses.iter().map(|address| (*address, NO_NODE)).chain(held).collect();
        all.into_iter().map(|(address, holder)| joined(&[holder], &[&packet::socket_address(address)]))
    }
}

impl Server {
    pub(super) fn on_overview(&mut self, overview: pb::Overview) {
        self.overview.reported = overview;
        // Tell Samba that the public addresses may have moved, but do not send RELEASE_IP as ctdbd would. If
        // an `smbd` receives RELEASE_IP while it waits for a reply, it aborts its request. If that request
        // was a check of whether a process is alive, a live process would look dead. In place of RELEASE_IP,
        // the sidecar resets the connections to an address that has moved.
        self.clients.deliver(self.members.pnn(), IPREALLOCATED, &[]);
        self.write_nodes_file();
    }

    /// Writes the nodes file for `onnode` and `ctdb listnodes`. The position of a line in the file is the
    /// node's number.
    pub(super) fn write_nodes_file(&self) {
        let line =
            |(flags, address)| if flags == DELETED { "#\n".to_owned() } else { format!("{address}\n") };
        let nodes = self.overview.nodes(&self.members.identity, self.is_serving());
        let lines = String::from_iter(nodes.into_values().map(line));
        let paths = &self.databases.paths;
        let new = paths.volatile().join("nodes");
        let path = paths.run_dir.join("nodes");
        if let Err(error) = fs::write(&new, lines).and_then(|()| fs::rename(new, path)) {
            warn!(%error, "cannot write the list of nodes for `ctdb listnodes`");
        }
    }

    /// Announces the oldest member as CTDB's leader. Raft's leader is not used, because it may run no Samba,
    /// and changes more often.
    pub(super) fn announce_leader(&self) {
        if let Some(leader) = self.overview.reported.leader
            && self.sidecar.is_connected()
        {
            let leader = numbering::pnn(NodeId(leader));
            self.clients.deliver(self.members.pnn(), LEADER, &leader.to_ne_bytes());
        }
    }

    /// The reply to a query with this id. `is_command` says that the query comes from the `ctdb` tool.
    pub(super) fn reply_to(&self, query: Query<'_>, id: u32, is_command: bool) -> Vec<u8> {
        let (status, data) = self.query(query, is_command).unwrap_or((FAILED, Vec::new()));
        packet::control_reply(id, status, &data)
    }

    /// Returns the status and the data of the reply, or `None` for an unknown database, address or control.
    fn query(&self, query: Query<'_>, is_command: bool) -> Option<(i32, Vec<u8>)> {
        let status = |status: u32| Some((status.cast_signed(), Vec::new()));
        let databases = &self.databases.attached;
        let has_leader = self.overview.reported.leader.is_some();
        let data = match query {
            Query::Pnn => return status(self.members.pnn()),
            Query::Pid => return status(std::process::id()),
            Query::Ping => return status(self.clients.connected.len() as u32),
            Query::Path(id) => [databases.get(&id)?.path.as_os_str().as_bytes(), &[0]].concat(),
            Query::Name(id) => [databases.get(&id)?.name.as_bytes(), &[0]].concat(),
            Query::OpenFlags(id) => databases.get(&id)?.flags.0.to_ne_bytes().into(),
            Query::Health(id) => match databases.get(&id)?.is_modified() {
                true => b"another program has changed the file\0".into(),
                false => Vec::new(),
            },
            Query::Databases => list(
                databases
                    .iter()
                    .map(|(id, database)| joined(&[*id, database.persistent.is_some().into()], &[])),
            ),
            // The reply holds the current time, the daemon's start time, and the start and end of the last
            // recovery. `clusterd` has no recoveries, so it reports the last membership change instead.
            Query::Uptime => [SystemTime::now(), self.started_at, self.view_began_at, self.view_began_at]
                .map(timeval)
                .concat(),
            Query::RunState if self.is_serving() || has_leader => RUNNING.to_ne_bytes().into(),
            Query::RunState => STARTUP.to_ne_bytes().into(),
            Query::NodeMap => {
                // If the sidecar is disconnected or there is no leader, the nodes' health is unknown. Report
                // the nodes as unhealthy in that case, but only to the `ctdb` tool. If Samba got the same
                // answer, its witness service would send clients away at each election and at each restart of
                // the sidecar.
                let is_unknown = is_command && !(self.sidecar.is_connected() && has_leader);
                let nodes = self.overview.nodes(&self.members.identity, self.is_serving());
                list(nodes.into_iter().map(|(number, (flags, address))| {
                    let flags = if is_unknown && flags == 0 { UNHEALTHY } else { flags };
                    joined(&[number, flags], &[&packet::socket_address(address)])
                }))
            }
            // Report the view number plus one as CTDB's generation, because CTDB treats the generations 0 and
            // 1 as invalid.
            Query::VnnMap => {
                let members = self.members.cluster.members.iter();
                let numbers = list(members.map(|member| joined(&[numbering::pnn(member.node)], &[])));
                joined(&[self.members.cluster.view as u32 + 1], &[&numbers])
            }
            Query::PublicAddresses => list(self.overview.public_ips()),
            // The reply has no active interface (`u32::MAX`) and an empty interface list, because `clusterd`
            // manages no interfaces.
            Query::PublicAddress(address) => {
                let found = self.overview.public_ips().find(|entry| entry.ends_with(address))?;
                [found, joined(&[u32::MAX, 0], &[])].concat()
            }
            Query::Interfaces => list([]),
            Query::RecoveryMode => Vec::new(),
            Query::Unsupported(opcode) => {
                warn!(opcode, "unsupported CTDB control: see docs/operating/from-ctdb.md");
                return None;
            }
        };
        Some((0, data))
    }
}

fn timeval(time: SystemTime) -> Vec<u8> {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    [since.as_secs(), since.subsec_micros().into()].map(u64::to_ne_bytes).concat()
}
