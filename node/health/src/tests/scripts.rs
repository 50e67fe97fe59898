//! Runs the golden scripts in `scripts/`, and tests that taking away a proof never improves the verdict.
//!
//! | command | effect |
//! |---|---|
//! | `cluster SERVERS VOTERS [all-active]` | a new, healthy cluster with the shares `a` and `b` |
//! | `set NODE STATE…` | see [`STATES`] |
//! | `found NODE ID [SHARE…]` | the node reports a finding |
//! | `doubts NODE ID` | the same, but a failover may work nevertheless |
//! | `link NODE PEER` | the node's large packets do not reach the peer |
//! | `differs NODE ID [SHARE…]` | the node's facts differ from those of the others |
//! | `unprove NODE CHECK` | the node has no result of a check |
//! | `open NODE SHARE SAFE DIRTY` | the node has so many opens in the share |
//! | `address NODE` | the node holds a public address; node 0 leaves it free |
//! | `wait NODE AWAITED SECONDS` | the node's clients wait |
//! | `copy NODE SHARE STATE` | the remote node's copy is `delayed`, `diverged` or `current` |
//! | `days DAYS` | so many days pass |
//! | `no-quorum` | the quorum is lost |
//! | `status`, `files`, `nodes`, `drain NODE` | print the verdict |

use std::error::Error;
use std::fmt::Write;
use std::time::Duration;

use proto::pb::ops::v1::{Awaited, Condition, Finding, NodeReport, OpenFiles, Outlook, Proof, Wait};
use proto::pb::smb::v1::Owner;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::drain::{Checks, Losses};
use crate::facts::Difference;
use crate::prediction::Census;
use crate::{Address, Check, Evidence, Judged, Node, Topic, Verdict, counted, name_of};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const SHARES: [&str; 2] = ["a", "b"];

type Change = fn(&mut Node);

const STATES: &[(&str, Change)] = &[
    ("silent", |node| (node.is_reachable, node.silent_for_ms, node.report) = (false, Some(2_000), None)),
    ("down", |node| node.up = false),
    ("unreported", |node| node.report = None),
    ("drained", |node| node.drain = Some(1)),
    ("stopped", |node| (node.drain, node.is_stopped) = (Some(1), true)),
    ("cordoned", |node| node.is_unhealthy = true),
    ("unhealthy", |node| (node.drain, node.is_unhealthy) = (Some(1), true)),
    ("remote", |node| node.is_remote = true),
    ("drilled", |node| node.took_over_unix_ms = Some(0)),
    ("slow", |node| (node.response_ms, node.sync_us) = (700, 70_000)),
    ("skewed", |node| node.clock_ahead_ms = -3_000),
    ("refusing", |node| node.refusal_reason = Some("it differs".into())),
    ("learner", |node| node.report.iter_mut().for_each(|it| it.is_learner = true)),
    ("ahead", |node| node.report.iter_mut().for_each(|it| it.applied_index = Some(1_000_000))),
    ("relaxed", |node| node.report.iter_mut().for_each(|it| it.relaxed_shares = vec!["a".into()])),
    ("guests", |node| node.report.iter_mut().for_each(|it| it.non_durable_count = 3)),
    ("managed", |node| node.report.iter_mut().for_each(|it| it.managed_addresses = vec!["::10".into()])),
    ("mistyped", |node| node.report.iter_mut().for_each(|it| it.managed_addresses = vec!["::11".into()])),
    ("working", |node| node.report.iter_mut().for_each(|it| it.serves_requests = true)),
    ("unmounted", |node| node.report.iter_mut().for_each(|it| it.unmounted_shares = vec!["a".into()])),
    ("isolated", |node| {
        node.report.iter_mut().for_each(|it| it.reaches.values_mut().for_each(|it| *it = false))
    }),
    ("without-shares", |node| node.report.iter_mut().for_each(|it| it.entered_shares.clear())),
    ("unrehearsed", |node| node.report.iter_mut().for_each(|it| it.reclaimed_shares.clear())),
];

#[derive(Clone, Default)]
struct Site {
    evidence: Evidence<'static>,
    census: Census,
    differences: Vec<Difference>,
}

impl Site {
    fn new(servers: u64, voters: u64, are_all_active: bool) -> Self {
        let mut shares = SHARES.map(|share| statedb::fnv_1a(share.as_bytes())).to_vec();
        shares.sort_unstable();
        let node = |node_id| {
            let has_samba = node_id <= servers;
            let proof = |check: &Check| Proof { check: check.name().into(), tried_ms_ago: 0 };
            let report = NodeReport {
                has_samba,
                proofs: Check::ALL.iter().map(proof).collect(),
                smb_address: if has_samba { format!("192.0.2.{node_id}:445") } else { String::new() },
                reaches: (1..=servers).filter(|peer| *peer != node_id).map(|peer| (peer, true)).collect(),
                entered_shares: shares.clone(),
                reclaimed_shares: shares.clone(),
                ..NodeReport::default()
            };
            Node { node_id, is_reachable: true, up: has_samba, report: Some(report), ..<_>::default() }
        };
        let evidence = Evidence {
            nodes: (1..=servers + voters).map(node).collect(),
            has_quorum: true,
            are_all_active,
            disk_sync_max: Duration::from_millis(100),
            ..Evidence::default()
        };
        Self { evidence, ..Self::default() }
    }

    fn verdict(&self) -> Verdict {
        let offered = &SHARES.map(String::from);
        let Self { evidence, census, differences } = self;
        Verdict::of(Evidence { offered, census: Some(census), differences, ..evidence.clone() })
    }

    fn change(&mut self, command: &str, id: u64, words: &[&str]) -> Result<()> {
        let Evidence { nodes, addresses, waits, serving, are_all_active, placements, .. } =
            &mut self.evidence;
        let holder = Some(id).filter(|id| *id != 0);
        let ids = nodes.iter().map(|node| node.node_id).collect();
        let node = nodes.get_mut(id.max(1) as usize - 1).ok_or("there is no such node")?;
        let finding = |id: &str, shares: &[&str]| Topic::named(id).map(|it| it.in_shares(shares, "it is so"));
        match (command, words) {
            ("set", states) => {
                for state in states {
                    STATES.iter().find(|(name, _)| name == state).ok_or("there is no such state")?.1(node);
                }
            }
            ("found", [topic, shares @ ..]) => {
                let found = finding(topic, shares).ok_or("there is no such id")?;
                node.report.iter_mut().for_each(|report| report.findings.push(found.clone()));
            }
            ("doubts", [topic]) => {
                let found = Finding { is_doubt: true, ..finding(topic, &[]).ok_or("there is no such id")? };
                node.report.iter_mut().for_each(|report| report.findings.push(found.clone()));
            }
            ("link", [peer]) => {
                let text = format!("it does not reach node {peer}");
                let found = Finding { peer_id: Some(peer.parse()?), ..Topic::Replication.finding(text) };
                node.report.iter_mut().for_each(|report| report.findings.push(found.clone()));
            }
            ("differs", [topic, shares @ ..]) => {
                let finding = Finding { node_ids: vec![id], ..finding(topic, shares).ok_or("no such id")? };
                self.differences.push(Difference { nodes: ids, finding, ..Difference::default() });
            }
            ("unprove", [check]) => {
                node.report.iter_mut().for_each(|report| report.proofs.retain(|it| it.check != *check));
            }
            ("open", [share, safe, dirty]) => {
                let (safe, dirty) = (safe.parse::<u64>()?, dirty.parse::<u64>()?);
                let census = self.census.shares.entry((*share).into()).or_default();
                census.opens += safe + dirty;
                census.surviving += safe;
                census.holders.insert(id);
                census.to_rehearse.insert(id);
                node.opens += safe + dirty;
                if !*are_all_active {
                    node.serves_shares = true;
                    serving.insert((*share).into(), Owner { node_id: id, incarnation: 1 });
                }
            }
            ("copy", [share, state]) => {
                let (remote, main) = (statedb::Site(id), statedb::Site::MAIN);
                let (site, other) = if *state == "current" { (remote, main) } else { (main, remote) };
                let copy =
                    statedb::DelayedCopy { synced_unix_ms: Some(0), is_replaceable: *state != "diverged" };
                let placement = statedb::Placement { site, copies: [(other, copy)].into(), ..<_>::default() };
                placements.insert((*share).into(), placement);
            }
            ("address", []) => {
                let address = format!("192.0.2.{}", 10 + addresses.len());
                node.public_addresses.extend(holder.map(|_| address.clone()));
                addresses.push(Address { address, holder, shares: Vec::new() });
            }
            ("wait", [awaited, seconds]) => {
                let awaited = Awaited::from_str_name(&format!("AWAITED_{}", awaited.to_uppercase()));
                let awaited = awaited.ok_or("clients cannot wait for that")?.into();
                let lasted_ms = seconds.parse::<u64>()? * 1000;
                waits.push(Wait { node_id: holder, awaited, lasted_ms, holds_all: *are_all_active, job: 0 });
            }
            _ => return Err(format!("there is no command {command} with these arguments").into()),
        }
        Ok(())
    }

    fn status(&self) -> Result<String> {
        let verdict = self.verdict();
        let mut text = format!("exit {}: {}\n", verdict.severity(), verdict.summary());
        for share in &verdict.shares {
            let (service, outlook) = (share.service().as_str_name(), share.outlook().as_str_name());
            writeln!(text, "share {}: {}, {}", share.share, name_of(service), name_of(outlook))?;
        }
        for found in &verdict.findings {
            let beginning = found.text.split([';', '`']).next().unwrap_or_default();
            writeln!(text, "{} [{}] {beginning:.70}", name_of(found.level().as_str_name()), found.id)?;
        }
        Ok(text)
    }

    fn nodes(&self) -> String {
        let verdict = self.verdict();
        let line = |Judged { node, fitness, .. }: &Judged| {
            let admits_clients = fitness.admits_no_clients_because.is_none();
            let flags =
                [fitness.votes, fitness.is_ready, fitness.could_serve, fitness.can_take_over, admits_clients];
            let names =
                ["votes", "ready", "could-serve", "can-take-over", "admits-clients"].into_iter().zip(flags);
            let names = Vec::from_iter(names.filter(|(_, is_set)| *is_set).map(|(name, _)| name));
            format!("node {}: [{}]\n", node.node_id, names.join(" "))
        };
        verdict.nodes.iter().map(line).collect()
    }
}

impl goldenscript::Runner for Site {
    type Command = goldenscript::Command;

    fn run(&mut self, command: &Self::Command, _: &goldenscript::Context) -> Result<String> {
        let mut arguments = command.consume_args();
        let words = Vec::from_iter(std::iter::from_fn(|| arguments.next_pos()));
        match (command.name.as_str(), &words[..]) {
            ("cluster", [servers, voters, rest @ ..]) => {
                *self = Self::new(servers.parse()?, voters.parse()?, rest == ["all-active"]);
            }
            ("days", [days]) => self.evidence.unix_ms += days.parse::<u64>()? * 24 * 60 * 60 * 1000,
            ("no-quorum", []) => self.evidence.has_quorum = false,
            ("status", []) => return self.status(),
            ("files", []) => return Ok(counted(&self.verdict().open_files)),
            ("nodes", []) => return Ok(self.nodes()),
            ("drain", [node]) => {
                let losses = Losses { non_durable: Some(0), durable: 0 };
                let Checks { warnings, notes, targets } = Checks::of(&self.verdict(), node.parse()?, losses);
                let warnings = warnings.iter().map(|it| format!("drain: refused: {it:.70}\n"));
                let notes = notes.iter().map(|it| format!("drain: note: {it:.70}\n"));
                return Ok(format!("drain: to {targets:?}\n{}", String::from_iter(warnings.chain(notes))));
            }
            (name, [node, rest @ ..]) => self.change(name, node.parse()?, rest)?,
            (name, _) => return Err(format!("there is no command {name}").into()),
        }
        Ok(String::new())
    }
}

#[test]
fn the_golden_scripts_hold() {
    let scripts = Vec::from_iter(std::fs::read_dir("scripts").expect("the crate has them").flatten());
    assert!(!scripts.is_empty());
    for script in scripts {
        goldenscript::run(&mut Site::default(), script.path()).expect("a script");
    }
}

fn random_site(random: &mut StdRng) -> Result<Site> {
    let servers = random.random_range(1..=4);
    let mut site = Site::new(servers, random.random_range(0..=2), random.random());
    for _ in 0..random.random_range(0..6) {
        let node = random.random_range(1..=servers);
        let share = SHARES[random.random_range(0..2)];
        let topic = Topic::ALL.choose(random).ok_or("no topic")?.id();
        match random.random_range(0..6) {
            0 => site.change("set", node, &[STATES.choose(random).ok_or("no state")?.0])?,
            1 => site.change("found", node, &[topic])?,
            2 => site.change("found", node, &[topic, share])?,
            3 => site.change("address", node, &[])?,
            _ => site.change("open", node, &[share, "2", "1"])?,
        }
    }
    Ok(site)
}

/// Each number is the higher, the better the verdict is.
fn greenness(verdict: &Verdict) -> Vec<u64> {
    let OpenFiles { would_survive, unverified, .. } = verdict.open_files;
    let mut all = vec![
        verdict.is_protected().into(),
        (verdict.condition == Condition::Protected).into(),
        (verdict.severity() == 0).into(),
        verdict.failure_tolerance.into(),
        would_survive - unverified,
    ];
    all.extend(verdict.shares.iter().map(|share| u64::from(share.outlook() == Outlook::Protected)));
    all.extend(
        verdict
            .nodes
            .iter()
            .flat_map(|node| [node.fitness.can_take_over, node.fitness.is_ready].map(u64::from)),
    );
    all
}

#[test]
fn taking_away_a_proof_never_makes_the_verdict_greener() -> Result<()> {
    let mut worsened = 0;
    for seed in 0..2_000 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut site = random_site(&mut random)?;
        let mut before = site.verdict();
        for _ in 0..8 {
            let index = random.random_range(0..site.evidence.nodes.len());
            let Some(report) = &mut site.evidence.nodes[index].report else { continue };
            match random.random_range(0..4) {
                0 => report.proofs.retain(|_| random.random_bool(0.9)),
                1 => drop(report.entered_shares.pop()),
                2 => drop(report.reclaimed_shares.pop()),
                _ => report.reaches.retain(|_, works| !*works || random.random()),
            }
            let after = site.verdict();
            let (old, new) = (greenness(&before), greenness(&after));
            assert!(old.iter().zip(&new).all(|(old, new)| new <= old), "seed {seed}: {before:#?} {after:#?}");
            worsened += usize::from(old != new);
            before = after;
        }
    }
    assert!(worsened > 400, "only {worsened} of the missing proofs have mattered");
    Ok(())
}
