//! Compares the firewall rules and routing rules that name a public address.
//!
//! The other file servers connect to each public address at the node that holds it. They cannot try it at a
//! node that would get it only in a failover. A rule that only that node has leaves the failover unverified.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use health::{Check, Found, Kind, Topic};
use support::program;
use tokio::time::sleep;

use crate::parts::Parts;

const TIMEOUT: Duration = Duration::from_secs(5);

/// Each prints the rules without their counters.
const LISTINGS: [&[&str]; 5] = [
    &["nft", "--stateless", "list", "ruleset"],
    &["iptables-legacy-save"],
    &["ip6tables-legacy-save"],
    &["ip", "-4", "rule"],
    &["ip", "-6", "rule"],
];

const RULES: Kind = Kind {
    topic: Topic::Untried,
    what: "the firewall or routing rule for the public address",
    advice: "give the file servers the same rules for it",
    is_of_shares: false,
    is_complete: false,
};

/// Publishes this node's rules as facts. Never returns.
pub(super) async fn watch(parts: Arc<Parts>) {
    parts.smbd.observations.expect(Check::Firewall, Instant::now());
    loop {
        let addresses = parts.addresses.at_this_site();
        let mut listing = String::new();
        for words in LISTINGS.iter().filter(|_| !addresses.is_empty()) {
            // A machine without the program has no such rules.
            listing += &program::stdout_of(words, "", TIMEOUT).await.unwrap_or_default();
        }
        let rules = addresses.iter().map(|entry| (entry.address, rules_for(entry.address, &listing)));
        let facts = Vec::from_iter((!addresses.is_empty()).then(|| RULES.facts(rules)));
        parts.smbd.observations.set(Check::Firewall, Found { facts, ..Found::default() });
        sleep(Check::Firewall.interval()).await;
    }
}

/// The distinct lines of `listing` that name `address`.
fn rules_for(address: IpAddr, listing: &str) -> String {
    let names_it = |line: &&str| line.split([' ', '\t', ',', '/']).any(|word| word.parse() == Ok(address));
    Vec::from_iter(BTreeSet::from_iter(listing.lines().filter(names_it).map(str::trim))).join("\n")
}

#[test]
fn only_the_rules_for_the_address_itself_are_compared() {
    let listing =
        "\tip daddr 10.0.0.10 drop\n\tip daddr { 10.0.0.1, 10.0.0.2 } drop\n-A INPUT -d 10.0.0.1/32 -j DROP";
    assert_eq!(
        rules_for([10, 0, 0, 1].into(), listing),
        "-A INPUT -d 10.0.0.1/32 -j DROP\nip daddr { 10.0.0.1, 10.0.0.2 } drop"
    );
}
