//! How long the opens of a dead node wait for a client that may not know of the death.
//!
//! A tickle ACK prompts an idle client only if the address of its server moves to another machine. Behind a
//! load balancer, a Kubernetes Service or DFS, no address moves, and the client has to find out by itself.

use core::net::IpAddr;

use crate::state::{ClusterVersion, Millis, Open, State};

/// How long an idle client needs at most to notice that its server is silent. The slowest one that we know is
/// Linux, which gives up after three unanswered ECHO intervals of 60 s (`server_unresponsive`).
pub(super) const NOTICE_MAX: Millis = Millis(4 * 60 * 1000);

impl State {
    /// The time that is added to the timeout of `open` when its node dies.
    pub(super) fn time_to_notice(&self, open: &Open) -> Millis {
        // Another program may move the addresses, but only Holdfast's own are sure to move.
        let is_prompted = self.address_list().is_some_and(|list| !list.is_empty());
        // A client on the server's own machine learns of the death from its kernel.
        let client = open.description.client_address.parse::<IpAddr>();
        let is_remote = client.is_ok_and(|address| !address.to_canonical().is_loopback());
        if is_remote && !is_prompted && self.has_version(ClusterVersion::V7) { NOTICE_MAX } else { Millis(0) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{DEADLINE, ID, OWNER, OneServer, description};
    use crate::state::{AddressList, Command, OpenDescription, Request};

    /// For how many milliseconds beyond its timeout an open is kept.
    fn kept_longer(version: ClusterVersion, client: &str, addresses: &[u8], dies: bool) -> u64 {
        let mut server = OneServer::with_version(version);
        let list = AddressList { revision: 1, entries: addresses.into(), tag: Vec::new() };
        server.apply(&Command::SetAddressList(list));
        let open = OpenDescription { client_address: client.into(), ..description(ID.0) };
        server.ask(Request::ServeShare(open.share.clone()));
        server.ask(Request::Grant(Box::new(open)));
        if !dies {
            server.ask(Request::Disconnect(ID));
        }
        server.apply(&Command::NodeDown { node: OWNER.node, incarnation: OWNER.incarnation, silence: None });
        server.state.open(ID).unwrap().deadline().unwrap().0 - DEADLINE.0
    }

    #[test]
    fn only_a_client_that_nobody_tells_of_the_death_gets_time_to_notice_it() {
        let (old, new) = (ClusterVersion::OLDEST, ClusterVersion::V7);
        assert_eq!(kept_longer(new, "192.0.2.7", b"[]", true), 240_000);
        assert_eq!(kept_longer(new, "2001:db8::7", b"[]", true), 240_000);
        assert_eq!(kept_longer(new, "192.0.2.7", br#"[{"address":"192.0.2.10"}]"#, true), 0);
        assert_eq!(kept_longer(new, "192.0.2.7", b"[]", false), 0, "it had left before");
        assert_eq!(kept_longer(new, "::ffff:127.0.0.1", b"[]", true), 0);
        assert_eq!(kept_longer(old, "192.0.2.7", b"[]", true), 0, "replicas of 0.4.0 would differ");
    }
}
