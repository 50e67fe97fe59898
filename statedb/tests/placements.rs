//! Runs random jobs, deaths and clients against a model of one share's two copies.
//!
//! Each write is a number. A copy is the set of writes that it has. The model carries out a step's hooks when
//! the step begins, and reports their end at any later time, so writes in between would be lost.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use statedb::fixtures::OneServer;
use statedb::{
    Arbiter, Command, Instance, JobKind, JobOrder, JobStep, NodeId, Outcome, Owner, PlacementChange, Request,
    ShareName, Site, Synced,
};

const REMOTE: NodeId = NodeId(3);

#[derive(Clone, Copy, Debug)]
enum Action {
    Begin(JobKind, NodeId, bool),
    EndStep { fails: bool },
    Cancel,
    Write(NodeId),
    Leave,
    Die(NodeId),
    Start(NodeId),
    Drain(NodeId, bool),
}

fn action() -> impl Strategy<Value = Action> {
    let node = || (1..=3_u64).prop_map(NodeId);
    let kind = prop::sample::select(vec![JobKind::Sync, JobKind::Move, JobKind::Move, JobKind::Disaster]);
    prop_oneof![
        6 => (kind, node(), prop::bool::weighted(0.3)).prop_map(|(kind, to, overwrite)| Action::Begin(kind, to, overwrite)),
        14 => prop::bool::weighted(0.05).prop_map(|fails| Action::EndStep { fails }),
        1 => Just(Action::Cancel),
        8 => node().prop_map(Action::Write),
        6 => Just(Action::Leave),
        1 => node().prop_map(Action::Die),
        1 => node().prop_map(Action::Start),
        1 => (node(), prop::bool::weighted(0.3)).prop_map(|(node, drains)| Action::Drain(node, drains)),
    ]
}

fn directories() -> BTreeSet<statedb::Directory> {
    [statedb::Directory::new("/srv/data")].into()
}

struct Model {
    cluster: OneServer,
    share: ShareName,
    copies: BTreeMap<Site, BTreeSet<u8>>,
    /// The writes that the current copy must have.
    acknowledged: BTreeSet<u8>,
    /// The writes that a disaster has left behind, and that nobody has given up yet.
    stranded: BTreeSet<u8>,
}

impl Model {
    fn new() -> Self {
        let copies = [Site::MAIN, Site(REMOTE.0)].map(|site| (site, BTreeSet::new())).into();
        let (cluster, share) = (OneServer::new(), ShareName::new("data"));
        let mut model = Self { cluster, share, copies, acknowledged: [].into(), stranded: [].into() };
        model.change(PlacementChange::SetRemote { node: REMOTE });
        model.act(Action::Start(NodeId(2)), 0);
        model.act(Action::Start(REMOTE), 0);
        model
    }

    fn owner(&self, node: NodeId) -> Owner {
        Owner { node, incarnation: self.cluster.state.node(node).expect("it has registered").incarnation }
    }

    fn change(&mut self, change: PlacementChange) -> Outcome {
        self.cluster.apply(&Command::ChangePlacement(Box::new(change)))
    }

    fn ask(&mut self, owner: Owner, request: Request) -> Outcome {
        self.cluster.owner = owner;
        self.cluster.ask(request)
    }

    fn act(&mut self, action: Action, number: u8) {
        let (share, state) = (self.share.clone(), &self.cluster.state);
        let (job, serving) = (state.running_job(&share).cloned(), state.serving_node(&share));
        match (action, job) {
            (Action::Begin(kind, to, overwrite), running) => {
                let is_source = |node: &NodeId| *node != to && state.has_current_copy(*node, &share);
                let from = (1..=3).map(NodeId).find(is_source).map(|node| self.owner(node));
                let is_copy = kind != JobKind::Disaster && !state.has_current_copy(to, &share);
                let (to, addresses) = (self.owner(to), [].into());
                let order = JobOrder {
                    kind,
                    from,
                    to,
                    addresses,
                    directories: directories(),
                    pins: true,
                    force: true,
                    overwrite,
                };
                let has_begun = self.change(PlacementChange::Begin { share, order }) == Outcome::Updated;
                assert!(!has_begun || running.is_none(), "a job has replaced {running:?}");
                if has_begun && overwrite && is_copy {
                    self.stranded.clear();
                }
            }
            (Action::EndStep { fails }, Some(job)) => {
                let copies = matches!(job.step, JobStep::Prepare | JobStep::Sync);
                let synced = (copies && !fails).then_some(Synced { unix_ms: 0, root: 0 });
                let failure = fails.then(|| "it has failed".into());
                self.change(PlacementChange::EndStep { share, job: job.id, step: job.step, synced, failure });
            }
            (Action::Cancel, Some(job)) => _ = self.change(PlacementChange::Cancel { share, job: job.id }),
            (Action::EndStep { .. } | Action::Cancel, None) => {}
            (Action::Write(node), _) => {
                let owner = self.owner(node);
                // Another name for the same files gives no way into a delayed copy.
                if state.placement(&share).is_some() && !state.has_current_copy(node, &share) {
                    let renamed = Request::ServeShareAt {
                        share: ShareName::new("renamed"),
                        directories: directories(),
                    };
                    assert_ne!(self.ask(owner, renamed), Outcome::ShareServed);
                }
                let request = Request::ServeShare(share);
                if serving == Some(owner) || self.ask(owner, request) == Outcome::ShareServed {
                    self.copies.entry(self.cluster.state.site_of(node)).or_default().insert(number);
                    self.acknowledged.insert(number);
                }
            }
            (Action::Leave, _) => _ = serving.map(|owner| self.ask(owner, Request::ReleaseShare(share))),
            (Action::Die(node), _) => {
                let incarnation = self.owner(node).incarnation;
                self.cluster.apply(&Command::NodeDown { node, incarnation, silence: None });
            }
            (Action::Start(node), _) => {
                let (instance, arbiter) = (Instance([number; 16]), Arbiter::SmbServer);
                self.cluster.apply(&Command::RegisterNode { node, instance, arbiter });
            }
            (Action::Drain(node, true), _) => _ = self.cluster.apply(&Command::DrainNode { node }),
            (Action::Drain(node, false), _) => _ = self.cluster.apply(&Command::UndrainNode { node }),
        }
    }

    /// Acts, runs the hooks of a step that has begun, and checks the copies. Returns whether a planned move
    /// has changed the site.
    fn step(&mut self, action: Action, number: u8) -> bool {
        let before = self.cluster.state.placement(&self.share).cloned().unwrap_or_default();
        self.act(action, number);
        let state = &self.cluster.state;
        assert!(state.restored().placements() == state.placements());
        let after = state.placement(&self.share).cloned().unwrap_or_default();
        if let Some(job) = after.running().filter(|job| Some(*job) != before.running())
            && matches!(job.step, JobStep::Prepare | JobStep::Sync)
        {
            let source = state.site_of(job.order.from.expect("a copy has a source").node);
            self.copies.insert(state.site_of(job.order.to.node), self.copies[&source].clone());
        }
        let has_moved = before.site != after.site;
        let is_disaster = after.job.is_some_and(|job| job.order.kind == JobKind::Disaster);
        if has_moved && is_disaster {
            self.stranded.extend(self.acknowledged.difference(&self.copies[&after.site]));
            self.acknowledged.clone_from(&self.copies[&after.site]);
        }
        assert!(self.acknowledged.is_subset(&self.copies[&after.site]), "the current copy lacks a write");
        let is_somewhere = |write| self.copies.values().any(|copy| copy.contains(write));
        assert!(self.stranded.iter().all(is_somewhere), "newer data was overwritten without consent");
        has_moved && !is_disaster
    }
}

#[test]
fn no_write_is_lost_except_in_a_disaster_and_none_is_overwritten_without_consent() {
    let moves = std::cell::Cell::new(0);
    proptest!(ProptestConfig { failure_persistence: None, ..<_>::default() }, |(actions in prop::collection::vec(action(), 200))| {
        let mut model = Model::new();
        for (number, action) in (2..).zip(actions) {
            moves.set(moves.get() + usize::from(model.step(action, number)));
        }
    });
    assert!(moves.get() > 20, "only {} planned moves have changed the site", moves.get());
}
