//! Who may do what: the roles of callers, and the gRPC methods that each role may call.
//!
//! A connection gets its role once, when it is opened:
//!
//! | connection | role |
//! |---|---|
//! | TLS, to the port of the node | the one in the certificate of the caller |
//! | a unix socket | the one of that socket |
//! | plain text, which is only possible within one machine | none: the caller may do everything |
//!
//! Peer streams between nodes ([`crate::raft`], [`crate::liveness`]) are only for the role `node`. A node
//! cannot send messages on behalf of another node, because its certificate contains its id
//! ([`Caller::may_speak_for`]).

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

pub use pki::{CertificateName, Role};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

/// The roles that may call each method. A method without an entry is refused for every role.
pub const METHODS: [(&str, &[Role]); 48] = {
    use Role::{Node, Operator, SmbServer, Viewer};
    [
        // Nodes may call `Status` too, because a starting node calls it on its own address.
        ("/holdfast.ops.v1.Ops/Status", &[Node, Operator, Viewer]),
        ("/holdfast.ops.v1.Ops/Settings", &[Operator, Viewer]),
        ("/holdfast.ops.v1.Ops/Failovers", &[Operator, Viewer]),
        ("/holdfast.ops.v1.Ops/Activity", &[Operator, Viewer]),
        ("/holdfast.ops.v1.Ops/Addresses", &[Operator, Viewer]),
        ("/holdfast.ops.v1.Ops/Backup", &[Operator, Viewer]),
        ("/holdfast.ops.v1.Ops/Handles", &[Operator, Viewer]),
        ("/holdfast.ops.v1.Ops/ExplainHandle", &[Operator, Viewer]),
        ("/holdfast.ops.v1.Ops/CloseHandle", &[Operator]),
        ("/holdfast.ops.v1.Ops/TransferLeadership", &[Operator]),
        ("/holdfast.ops.v1.Ops/ChangeSettings", &[Operator]),
        ("/holdfast.ops.v1.Ops/DrainNode", &[Operator]),
        ("/holdfast.ops.v1.Ops/MoveShare", &[Operator]),
        ("/holdfast.ops.v1.Ops/CancelJob", &[Operator]),
        ("/holdfast.ops.v1.Ops/Placement", &[Operator, Viewer]),
        ("/holdfast.ops.v1.Ops/RebalanceAddresses", &[Operator]),
        ("/holdfast.ops.v1.Ops/MoveAddress", &[Operator]),
        ("/holdfast.ops.v1.Ops/ChangeAddresses", &[Operator]),
        ("/holdfast.ops.v1.Ops/UndrainNode", &[Operator]),
        ("/holdfast.ops.v1.Ops/ConfirmFence", &[Operator]),
        ("/holdfast.ops.v1.Ops/ChangeNodes", &[Operator]),
        ("/holdfast.ops.v1.Ops/CheckQuorum", &[Operator]),
        ("/holdfast.ops.v1.Ops/OutdateReplica", &[Operator]),
        ("/holdfast.ops.v1.Ops/ForceVolume", &[Operator]),
        ("/holdfast.ops.v1.Ops/RecordDrill", &[Operator]),
        ("/holdfast.ops.v1.Ops/ForceQuorum", &[Operator]),
        ("/holdfast.ops.v1.Ops/RestoreQuorum", &[Operator]),
        ("/holdfast.events.v1.EventService/Watch", &[SmbServer, Operator, Viewer]),
        ("/holdfast.handles.v1.HandleService/Attach", &[SmbServer]),
        ("/holdfast.handles.v1.HandleService/Handle", &[SmbServer]),
        ("/holdfast.handles.v1.HandleService/ListShare", &[SmbServer]),
        ("/holdfast.raft.v1.Raft/Vote", &[Node]),
        ("/holdfast.raft.v1.Raft/InstallSnapshot", &[Node]),
        ("/holdfast.raft.v1.Raft/Settled", &[Node]),
        ("/holdfast.raft.v1.Raft/Form", &[Node]),
        ("/holdfast.raft.v1.Raft/Discover", &[Node]),
        ("/holdfast.raft.v1.Raft/ChangeMembers", &[Node]),
        ("/holdfast.raft.v1.Raft/Recall", &[Node]),
        ("/holdfast.raft.v1.Raft/Confirm", &[Node]),
        ("/holdfast.raft.v1.Raft/CopyState", &[Node]),
        ("/holdfast.raft.v1.Raft/Report", &[Node]),
        ("/holdfast.raft.v1.Raft/HandOver", &[Node]),
        ("/holdfast.raft.v1.Raft/ListClients", &[Node]),
        ("/holdfast.raft.v1.Raft/RenewCertificate", &[Node]),
        ("/holdfast.raft.v1.Raft/CopyAuthority", &[Node]),
        ("/grpc.health.v1.Health/Check", &Role::ALL),
        ("/grpc.health.v1.Health/Watch", &Role::ALL),
        ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", &[SmbServer, Operator, Viewer]),
    ]
};

/// Whether a method changes the cluster. These are the methods that an operator may call but a viewer may
/// not.
#[must_use]
pub fn changes(method: &str) -> bool {
    let roles = METHODS.iter().find(|(known, _)| *known == method).map_or(&[][..], |(_, roles)| *roles);
    roles.contains(&Role::Operator) && !roles.contains(&Role::Viewer)
}

/// How many calls of an operator or viewer may be in progress on one connection. A `holdfast` command needs
/// only one or two.
pub(crate) const CALLS_MAX: u16 = 32;

/// Identifies the remote end of a connection. A `Caller` is attached to every gRPC request.
#[derive(Clone, Debug)]
pub struct Caller {
    who: Who,
    /// The caller's network address, or `None` for a unix socket.
    remote: Option<SocketAddr>,
    is_on_this_machine: bool,
    /// Limits how many calls an operator or viewer can have in progress on this connection.
    calls: Arc<Semaphore>,
}

#[derive(Clone, Debug)]
enum Who {
    /// A process on this machine that uses plain text.
    Anyone,
    /// The owner of a certificate.
    Certificate(CertificateName),
    /// A process at a unix socket.
    Process { role: Role, uid: u32, pid: Option<u32> },
}

impl Caller {
    fn new(who: Who, remote: Option<SocketAddr>, is_on_this_machine: bool) -> Self {
        Self { who, remote, is_on_this_machine, calls: Arc::new(Semaphore::new(CALLS_MAX.into())) }
    }

    /// A caller that has connected without TLS, which is only possible from this machine.
    #[must_use]
    pub fn in_plain_text(remote: SocketAddr) -> Self {
        Self::new(Who::Anyone, Some(remote), true)
    }

    /// A caller that has authenticated with this certificate, on a connection from `remote` to `local`.
    #[must_use]
    pub fn with_certificate(name: CertificateName, remote: SocketAddr, local: SocketAddr) -> Self {
        Self::new(Who::Certificate(name), Some(remote), is_from_here(remote, local))
    }

    /// The identity of node `id`, for a connection that this process has opened to that node.
    #[must_use]
    pub fn node(id: u64) -> Self {
        let name = CertificateName { role: Role::Node, which: id.to_string() };
        Self::new(Who::Certificate(name), None, false)
    }

    /// A local process that has connected to a unix socket, and gets that socket's `role`. `uid` and `pid`
    /// are the peer credentials reported by the kernel.
    #[must_use]
    pub fn at_unix_socket(role: Role, uid: u32, pid: Option<u32>) -> Self {
        Self::new(Who::Process { role, uid, pid }, None, true)
    }

    /// The id of the caller's process, if it uses a unix socket and is in a PID namespace that this process
    /// can see.
    #[must_use]
    pub fn process(&self) -> Option<u32> {
        match &self.who {
            Who::Process { pid, .. } => *pid,
            Who::Anyone | Who::Certificate(_) => None,
        }
    }

    /// Whether this caller is a node of the cluster.
    #[must_use]
    pub fn is_node(&self) -> bool {
        matches!(&self.who, Who::Certificate(name) if name.role == Role::Node)
    }

    /// Whether this caller was admitted without a certificate, because it is on this machine.
    #[must_use]
    pub fn is_local(&self) -> bool {
        !matches!(self.who, Who::Certificate(_))
    }

    /// The name in the caller's certificate, if it has one.
    #[must_use]
    pub fn certificate(&self) -> Option<&CertificateName> {
        match &self.who {
            Who::Certificate(name) => Some(name),
            Who::Anyone | Who::Process { .. } => None,
        }
    }

    /// Whether this caller has the role operator or viewer, or is an SMB server that runs on another machine.
    /// These callers need only a few calls at a time.
    #[must_use]
    pub fn is_outsider(&self) -> bool {
        match self.role() {
            None | Some(Role::Node) => false,
            Some(Role::SmbServer) => !self.is_on_this_machine,
            Some(Role::Operator | Role::Viewer) => true,
        }
    }

    /// The role of this caller. Returns `None` for a TCP connection without TLS, to which roles do not apply.
    fn role(&self) -> Option<Role> {
        match &self.who {
            Who::Anyone => None,
            Who::Certificate(name) => Some(name.role),
            Who::Process { role, .. } => Some(*role),
        }
    }

    /// Whether this caller has the read-only role `viewer`.
    #[must_use]
    pub fn is_viewer(&self) -> bool {
        self.role() == Some(Role::Viewer)
    }

    /// Whether this caller is an SMB server.
    #[must_use]
    pub fn is_smb_server(&self) -> bool {
        self.role() == Some(Role::SmbServer)
    }

    /// Acquires a permit for one call. The permit must be held until the response is sent. Returns `None` if
    /// calls of this role are not counted.
    ///
    /// # Errors
    ///
    /// Fails if too many calls are in progress on this connection.
    pub fn begin_call(&self) -> Result<Option<OwnedSemaphorePermit>, Status> {
        if !matches!(self.role(), Some(Role::Operator | Role::Viewer)) {
            return Ok(None);
        }
        let permit = Arc::clone(&self.calls).try_acquire_owned();
        permit.map(Some).map_err(|_| {
            Status::resource_exhausted(format!(
                "{CALLS_MAX} calls are already in progress on this connection: wait for an answer"
            ))
        })
    }

    /// Whether this caller may open peer streams, the connections that carry log entries and heartbeats
    /// between nodes.
    #[must_use]
    pub fn may_open_peer_streams(&self) -> bool {
        matches!(self.who, Who::Anyone) || self.is_node()
    }

    /// Whether this caller may send messages in the name of the node with this id.
    #[must_use]
    pub fn may_speak_for(&self, id: u64) -> bool {
        match &self.who {
            Who::Anyone => true,
            Who::Certificate(name) => name.node() == Some(id),
            Who::Process { .. } => false,
        }
    }

    /// Checks whether this caller may call a gRPC method, which has the form `/package.Service/Method`.
    ///
    /// # Errors
    ///
    /// Fails if the caller is not authorized. The error names the required roles.
    pub fn may_call(&self, method: &str) -> Result<(), Status> {
        let Some(role) = self.role() else { return Ok(()) };
        let allowed = METHODS.iter().find(|(known, _)| *known == method).map_or(&[][..], |(_, roles)| *roles);
        if !allowed.contains(&role) {
            return Err(self.refusal(allowed));
        }
        // An SMB server must be local, because its lease is measured on this machine's clock.
        if role == Role::SmbServer && !self.is_on_this_machine {
            return Err(Status::permission_denied(
                "an SMB server must use the sidecar of its own machine: the service lease needs one clock",
            ));
        }
        Ok(())
    }

    fn refusal(&self, allowed: &[Role]) -> Status {
        let allowed: Vec<_> = allowed.iter().map(ToString::to_string).collect();
        Status::permission_denied(match &allowed[..] {
            [] => "this node has no such method: is it of another version?".to_owned(),
            roles => format!("{self} may not do this: it needs the role {}", roles.join(" or ")),
        })
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.who {
            Who::Anyone => f.write_str("a process on this machine"),
            Who::Certificate(name) => name.fmt(f),
            Who::Process { role, uid, .. } => write!(f, "{role} with uid {uid}"),
        }?;
        self.remote.map_or(Ok(()), |remote| write!(f, " from {}", remote.ip().to_canonical()))
    }
}

/// Whether a connection comes from this machine. The source address can be trusted for this, because the
/// kernel drops external packets that claim to come from one of this machine's addresses.
fn is_from_here(remote: SocketAddr, local: SocketAddr) -> bool {
    // Canonicalize the addresses first, because a dual-stack socket reports IPv4 addresses in a form like
    // ::ffff:10.1.2.3.
    let remote = remote.ip().to_canonical();
    let local = local.ip().to_canonical();
    remote.is_loopback() || remote == local
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost::Message;
    use prost_types::FileDescriptorSet;
    use tonic::Code;

    use super::*;

    fn caller(name: &str, remote: &str) -> Caller {
        let address = |text: &str| SocketAddr::new(text.parse().expect("an address"), 7400);
        Caller::with_certificate(name.parse().expect("a name"), address(remote), address("10.1.0.1"))
    }

    #[test]
    fn every_method_of_every_service_has_an_entry_and_only_one() {
        let known: BTreeSet<_> = METHODS.iter().map(|(method, _)| (*method).to_owned()).collect();
        let mut served = BTreeSet::new();
        for descriptions in [
            proto::FILE_DESCRIPTOR_SET,
            tonic_health::pb::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
        ] {
            for file in FileDescriptorSet::decode(descriptions).expect("they are generated").file {
                let services = file.service.iter().flat_map(|service| {
                    let path = format!("/{}.{}", file.package(), service.name());
                    service.method.iter().map(move |method| format!("{path}/{}", method.name()))
                });
                served.extend(services);
            }
        }
        assert_eq!(known, served, "the left ones are in access::METHODS, the right ones in the .proto files");
        assert_eq!(known.len(), METHODS.len());
    }

    /// Renders `METHODS` as a Markdown table, and checks that `security.md` contains it. Adjacent methods
    /// with the same roles share a row.
    #[test]
    fn the_documented_roles_match_the_enforced_roles() {
        let mut expected =
            String::from("| | node | smb-server | operator | viewer |\n|---|---|---|---|---|\n");
        for group in METHODS.chunk_by(|(one, roles), (next, of_next)| {
            one.split('/').nth(1) == next.split('/').nth(1) && roles == of_next
        }) {
            let service = group[0].0.split('/').nth(1).and_then(|service| service.rsplit('.').next());
            let methods = group.iter().filter_map(|(method, _)| method.rsplit('/').next());
            let methods: Vec<_> = methods.map(|method| format!("`{method}`")).collect();
            let may = Role::ALL.map(|role| if group[0].1.contains(&role) { "yes" } else { "" });
            let row =
                format!("| {}: {} | {} |", service.unwrap_or_default(), methods.join(", "), may.join(" | "));
            expected += &(row.replace("|  |", "| |").replace("|  |", "| |") + "\n");
        }
        assert!(
            std::fs::read_to_string("../../docs/operating/security.md")
                .expect("it is in the manual")
                .contains(&expected),
            "docs/operating/security.md must contain this table:\n{expected}"
        );
    }

    #[test]
    fn each_role_may_call_its_methods_only() {
        for (method, allowed) in METHODS {
            for role in Role::ALL {
                let of_role = if role == Role::Node { "2".to_owned() } else { "x".to_owned() };
                let result = caller(&format!("{role}-{of_role}"), "10.1.0.1").may_call(method);
                assert_eq!(result.is_ok(), allowed.contains(&role), "{role} {method}: {result:?}");
            }
        }
        let unknown = caller("operator-x", "10.1.0.1").may_call("/holdfast.ops.v1.Ops/Unknown");
        assert_eq!(unknown.expect_err("no such method").code(), Code::PermissionDenied);
    }

    #[test]
    fn an_smb_server_must_be_on_the_machine_of_its_sidecar() {
        let attach = "/holdfast.handles.v1.HandleService/Attach";
        for (remote, is_here) in [
            ("127.0.0.9", true),
            ("::1", true),
            ("10.1.0.1", true),
            ("::ffff:10.1.0.1", true),
            ("10.1.0.2", false),
            ("::ffff:10.1.0.2", false),
            ("fd00::1", false),
        ] {
            assert_eq!(caller("smb-server-x", remote).may_call(attach).is_ok(), is_here, "{remote}");
            assert!(caller("operator-x", remote).may_call("/holdfast.ops.v1.Ops/Status").is_ok(), "{remote}");
        }
    }

    #[test]
    fn a_node_speaks_only_for_itself() {
        let node = caller("node-2", "10.1.0.2");
        assert!(node.may_open_peer_streams() && node.may_speak_for(2) && !node.may_speak_for(3));
        for other in [caller("viewer-2", "127.0.0.1"), Caller::at_unix_socket(Role::Operator, 0, None)] {
            assert!(!other.may_open_peer_streams() && !other.may_speak_for(2), "{other}");
        }
        let refused = caller("viewer-x", "10.1.0.2").may_call("/holdfast.raft.v1.Raft/Vote");
        let expected = "viewer-x from 10.1.0.2 may not do this: it needs the role node";
        assert_eq!(refused.expect_err("no node").message(), expected);
    }

    #[test]
    fn an_operator_has_a_limited_number_of_calls_in_progress() {
        let operator = caller("operator-x", "10.1.0.2");
        let begin = || operator.begin_call();
        let calls: Vec<_> = (0..CALLS_MAX).map(|_| begin().expect("room").expect("it is counted")).collect();
        assert_eq!(begin().expect_err("no room").code(), Code::ResourceExhausted);
        drop(calls);
        begin().expect("room again");
        for other in [caller("node-2", "10.1.0.2"), caller("smb-server-x", "10.1.0.1")] {
            assert!(other.begin_call().expect("no limit").is_none());
        }
    }
}
