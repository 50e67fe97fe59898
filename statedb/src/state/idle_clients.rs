//! How long the opens of a dead node wait for a client that may not know of the death.
//!
//! A tickle ACK prompts an idle client only if the address of its server moves to another machine. Behind a
//! load balancer, a Kubernetes Service or DFS, no address moves, and the client has to find out by itself.
//!
//! Linux never tells a program that its handle was lost. So its orphans always get that time, because a
//! tickle ACK can be missing too, and they *reserve* their files, as persistent handles do. A reservation
//! lasts through the claim until the grant, because Samba can purge the open until then.

use core::net::IpAddr;

use crate::state::{
    AccessMask, ClientGuid, ClusterVersion, DurableFileId, FileKey, Millis, NodeId, Open, Outcome, State,
};

/// How long an idle client needs at most to notice that its server is silent. The slowest one that we know is
/// Linux, which gives up after three unanswered ECHO intervals of 60 s (`server_unresponsive`).
pub(super) const NOTICE_MAX: Millis = Millis(4 * 60 * 1000);

/// A CREATE of an existing file.
#[derive(Clone, Copy, Debug)]
pub struct Contender<'a> {
    /// The file.
    pub file: FileKey,
    /// The access that it asks for.
    pub access: AccessMask,
    /// The client that has sent it.
    pub client_guid: ClientGuid,
    /// The address of that client's machine.
    pub client_address: &'a str,
}

impl State {
    /// The opens that would keep `contender` out of its file at `node`, if their own node had died.
    pub fn reservations<'a>(
        &'a self,
        node: NodeId,
        contender: Contender<'a>,
    ) -> impl Iterator<Item = &'a Open> {
        self.opens_of_file_at(node, contender.file).filter(move |open| {
            let own = &open.description;
            // A machine has a new ClientGuid after it has restarted. Behind a load balancer, its address may
            // be that of other machines too.
            let is_same_machine = own.client_guid == contender.client_guid
                || (self.moves_addresses() && *own.client_address == *contender.client_address);
            // Samba purges a disconnected open even for a reader that would break nothing.
            own.reopens_silently && !is_same_machine && !contender.access.is_stat_only()
        })
    }

    /// Whether the node of `open` has died, and its client may not have noticed that yet.
    #[must_use]
    pub fn awaits_client(&self, open: &Open) -> bool {
        open.is_reserving || (self.would_reserve(open) && open.holder().is_some_and(|at| !self.is_up(at)))
    }

    /// Whether `open` begins to reserve its file if its node is declared down.
    pub(super) fn would_reserve(&self, open: &Open) -> bool {
        open.description.reopens_silently
            && open.deadline().is_none()
            && self.time_to_notice(open) > Millis(0)
    }

    pub(super) fn set_reserving(&mut self, id: DurableFileId, is_reserving: bool) {
        if let Some(open) = self.opens.get(id).filter(|open| open.is_reserving != is_reserving) {
            self.put_open(Open { is_reserving, ..open.clone() });
        }
    }

    pub(super) fn end_reservations(&mut self, opens: &[DurableFileId]) -> Outcome {
        opens.iter().for_each(|open| self.set_reserving(*open, false));
        Outcome::Updated
    }

    /// Another program may move the addresses, but only Holdfast's own are sure to move.
    fn moves_addresses(&self) -> bool {
        self.address_list().is_some_and(|list| !list.is_empty())
    }

    /// The time that is added to the timeout of `open` when its node dies.
    pub(super) fn time_to_notice(&self, open: &Open) -> Millis {
        let is_prompted = self.moves_addresses() && !open.description.reopens_silently;
        // A client on the server's own machine learns of the death from its kernel.
        let client = open.description.client_address.parse::<IpAddr>();
        let is_remote = client.is_ok_and(|address| !address.to_canonical().is_loopback());
        if is_remote && !is_prompted && self.has_version(ClusterVersion::V7) { NOTICE_MAX } else { Millis(0) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{DEADLINE, ID, OWNER, OneServer, description, lease};
    use crate::state::{AddressList, Arbiter, Command, Instance, OpenDescription, Owner, Reclaim, Request};

    /// For how many milliseconds beyond its timeout an open is kept.
    fn kept_longer(version: ClusterVersion, client: &str, addresses: &[u8], dies: bool) -> u64 {
        let open = OpenDescription { client_address: client.into(), ..description(ID.0) };
        let mut server = server_with(version, open, addresses);
        if !dies {
            server.ask(Request::Disconnect(ID));
        }
        kill(&mut server);
        server.state.open(ID).unwrap().deadline().unwrap().0 - DEADLINE.0
    }

    const PUBLIC: &[u8] = br#"[{"address":"192.0.2.10"}]"#;
    const READER: Contender = Contender {
        file: FileKey { device: 0, inode: 0, extid: 0 },
        access: AccessMask(AccessMask::READ_DATA),
        client_guid: ClientGuid([9; 16]),
        client_address: "192.0.2.8",
    };

    fn of_linux(caching: u32) -> OpenDescription {
        OpenDescription { reopens_silently: true, oplock: lease(1, caching), ..description(ID.0) }
    }

    fn server_with(version: ClusterVersion, open: OpenDescription, addresses: &[u8]) -> OneServer {
        let mut server = OneServer::with_version(version);
        let list = AddressList { revision: 1, entries: addresses.into(), tag: Vec::new() };
        server.apply(&Command::SetAddressList(list));
        server.ask(Request::ServeShare(open.share.clone()));
        server.ask(Request::Grant(Box::new(open)));
        server
    }

    fn kill(server: &mut OneServer) {
        server.apply(&Command::NodeDown { node: OWNER.node, incarnation: OWNER.incarnation, silence: None });
    }

    fn keeps_out(state: &State, contender: Contender) -> bool {
        let contender = Contender { file: description(ID.0).file, ..contender };
        state.reservations(OWNER.node, contender).any(|open| state.awaits_client(open))
    }

    #[test]
    fn an_orphan_of_linux_keeps_out_only_the_other_machines_that_would_close_it() {
        let after_death = |open, addresses, contender| {
            let mut server = server_with(ClusterVersion::V7, open, addresses);
            kill(&mut server);
            keeps_out(&server.state, contender)
        };
        let (rh, rwh) = (3, 7);
        let of_acl = Contender { access: AccessMask(AccessMask::READ_CONTROL), ..READER };
        let of_attributes = Contender { access: AccessMask(AccessMask::READ_ATTRIBUTES), ..READER };
        let same_client = Contender { client_guid: of_linux(rwh).client_guid, ..READER };
        let same_address = Contender { client_address: "192.0.2.7", ..READER };
        let cases: [(_, &[u8], _, _); _] = [
            (of_linux(rwh), PUBLIC, READER, true),
            (of_linux(rwh), PUBLIC, of_attributes, false),
            (of_linux(rwh), PUBLIC, of_acl, true),
            (of_linux(rh), PUBLIC, READER, true),
            (OpenDescription { reopens_silently: false, ..of_linux(rwh) }, b"[]", READER, false),
            (of_linux(rwh), b"[]", same_client, false),
            (of_linux(rwh), b"[]", same_address, true),
            (of_linux(rwh), PUBLIC, same_address, false),
        ];
        for (number, (open, addresses, contender, expected)) in cases.into_iter().enumerate() {
            assert_eq!(after_death(open, addresses, contender), expected, "case {number}");
        }
    }

    #[test]
    fn a_file_is_reserved_from_the_death_until_the_grant_or_until_linux_is_back_without_the_handle() {
        for is_reclaimed in [true, false] {
            let mut server = server_with(ClusterVersion::V7, of_linux(7), PUBLIC);
            assert!(!keeps_out(&server.state, READER), "the client can answer a break");
            kill(&mut server);
            let restarted = Command::RegisterNode {
                node: OWNER.node,
                instance: Instance([9; 16]),
                arbiter: Arbiter::SmbServer,
            };
            let Outcome::Registered { incarnation, .. } = server.apply(&restarted) else {
                panic!("no incarnation")
            };
            let owner = Owner { incarnation, ..OWNER };
            let open = of_linux(7);
            let claim = Request::Claim(Reclaim { durable_file_id: ID, create_guid: open.create_guid });
            server.state.decide(owner, &Request::ServeShare(open.share)).unwrap();
            server.state.decide(owner, &claim).unwrap();
            assert!(keeps_out(&server.state, READER), "Samba has not granted it yet");
            if is_reclaimed {
                server.state.decide(owner, &Request::GrantClaim { open: ID, left: Millis(1) }).unwrap();
            } else {
                server.state.decide(owner, &Request::Disconnect(ID)).unwrap();
                assert_eq!(server.state.reserving_opens().count(), 1, "a claim ahead is returned");
                server.apply(&Command::EndReservations { opens: vec![ID] });
            }
            assert!(!keeps_out(&server.state, READER));
            assert_eq!(server.state.reserving_opens().count(), 0);
        }

        let mut server = server_with(ClusterVersion::V7, of_linux(7), PUBLIC);
        server.ask(Request::Disconnect(ID));
        kill(&mut server);
        assert!(!keeps_out(&server.state, READER), "it had left before");

        let server = server_with(ClusterVersion::OLDEST, of_linux(7), PUBLIC);
        assert!(
            !server.state.open(ID).unwrap().description.reopens_silently,
            "replicas of 0.4.0 would differ"
        );
    }

    #[test]
    fn only_a_client_that_nobody_tells_of_the_death_gets_time_to_notice_it() {
        let (old, new) = (ClusterVersion::OLDEST, ClusterVersion::V7);
        assert_eq!(kept_longer(new, "192.0.2.7", b"[]", true), 240_000);
        assert_eq!(kept_longer(new, "2001:db8::7", b"[]", true), 240_000);
        assert_eq!(kept_longer(new, "192.0.2.7", PUBLIC, true), 0);
        assert_eq!(kept_longer(new, "192.0.2.7", b"[]", false), 0, "it had left before");
        assert_eq!(kept_longer(new, "::ffff:127.0.0.1", b"[]", true), 0);
        assert_eq!(kept_longer(old, "192.0.2.7", b"[]", true), 0, "replicas of 0.4.0 would differ");
    }
}
