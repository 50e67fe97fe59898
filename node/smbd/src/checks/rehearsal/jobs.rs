//! The shares and handles that are rehearsed, and what their results say.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::time::Instant;

use frame::{Appended, FileState, Rehearsal, Rehearsed};
use proto::pb::ops::v1::{Cost, Facts};
use samba::OpenImage;
use samba::config::SambaConfig;
use samba::records::file_key;
use serde::{Deserialize, Serialize};
use statedb::{CopiedOpens, DurableFileId, NodeId, Open, ShareName};
use support::health_warning::{Kind, Topic, finding};
use support::survey::Found;

use crate::process::file_state;
use crate::setup::shares::Shares;

const ROOT: Kind = Kind {
    topic: Topic::Share,
    what: "the root of share",
    advice: "handles and share modes need the same file ids on all nodes: mount the same storage in the same way (`findmnt`)",
    cost: Cost::Protection,
    is_complete: false,
};

/// How many handles a sample has, each of another user, share or access.
pub(super) const SAMPLE_LEN: usize = 4;

/// More failed shares than these are not compared, because the nodes find them at different times.
pub(super) const FAULTS_MAX: usize = 8;

/// How many shares a finding names.
const NAMED_MAX: usize = 4;

/// What is rehearsed: a share, or a handle in it.
pub(super) type Key = (ShareName, Option<DurableFileId>);

/// A share or a handle, and its last result.
pub(super) struct Job {
    pub(super) rehearsal: Rehearsal,
    /// When the last attempt began, or else when the job was added.
    pub(super) tried_at: Instant,
    pub(super) result: Option<Rehearsed>,
    /// Whether it has failed once. That may be a race with a client, so only the next failure counts.
    pub(super) is_suspect: bool,
    pub(super) hangs: bool,
    /// Whether it may hang because of another node. Once a hang has counted, it is never excused.
    pub(super) is_excused: bool,
    /// Since when `smbd` has not offered the share.
    missing_since: Option<Instant>,
}

impl Job {
    pub(super) fn renewed(known: Option<Self>, rehearsal: Rehearsal) -> Self {
        let (tried_at, (result, is_suspect, hangs, is_excused)) = (Instant::now(), Default::default());
        match known {
            Some(known) => Self { rehearsal, ..known },
            None => Self { rehearsal, tried_at, result, is_suspect, hangs, is_excused, missing_since: None },
        }
    }

    pub(super) fn failure(&self) -> Option<String> {
        let failure = &self.result.as_ref()?.failure;
        (!failure.is_empty()).then(|| String::from_utf8_lossy(failure).into_owned())
    }

    /// Whether it is tried at once, whatever that costs.
    pub(super) fn is_urgent(&self) -> bool {
        self.is_suspect || (self.result.is_none() && self.rehearsal.owner.is_empty())
    }

    /// Whether this result may only mean that the share was deleted, which `smbd` learns before the sidecar.
    pub(super) fn may_be_deleted(&mut self, result: &Rehearsed, shares: &Shares) -> bool {
        let is_missing = result.failure == frame::NOT_OFFERED.as_bytes();
        self.missing_since = is_missing.then(|| self.missing_since.unwrap_or_else(Instant::now));
        self.missing_since.is_some_and(|since| !shares.has_caught_up_with(since.into()))
    }

    pub(super) fn note(&mut self, began_at: Instant, result: Rehearsed, hangs: bool) {
        let has_failed = self.is_suspect || (self.failure().is_some() && !self.hangs);
        self.is_suspect = !result.failure.is_empty() && !hangs && !has_failed;
        if !self.is_suspect {
            self.is_excused = hangs && (self.is_excused || self.failure().is_none());
            (self.tried_at, self.result, self.hangs) = (began_at, Some(result), hangs);
        }
    }
}

fn is_of_other_node(open: &Open, here: NodeId) -> bool {
    open.connected_through().is_some_and(|owner| owner.node != here) && !open.description.delete_on_close
}

/// A random sample of the other nodes' handles. It prefers files at rest, because a look at a file that is
/// being written slows its writer down on a cluster file system.
pub(super) fn sample(opens: &CopiedOpens, here: NodeId) -> Vec<Key> {
    let (random, mut groups) = (RandomState::new(), BTreeMap::new());
    for open in opens.iter().filter(|open| is_of_other_node(open, here)).map(|open| &open.description) {
        let is_changing = open.file_state.is_none_or(|state| state.changing_until_ns != 0);
        let rank = (is_changing, random.hash_one(open.durable_file_id), open.durable_file_id, &open.share);
        let group = random.hash_one((&open.share, &open.durable_owner, open.granted_access.0));
        groups.entry(group).and_modify(|best| *best = rank.min(*best)).or_insert(rank);
        if groups.len() > SAMPLE_LEN {
            groups.pop_last();
        }
    }
    groups.into_values().map(|(_, _, id, share)| (share.clone(), Some(id))).collect()
}

/// The dry run of a reclaim. `None` unless another node serves the open, in a share that this one knows.
pub(super) fn reclaim_of(open: &Open, here: NodeId, config: &SambaConfig) -> Option<Rehearsal> {
    let open = is_of_other_node(open, here).then_some(&open.description)?;
    let image = OpenImage::decode(&open.image).ok()?;
    let any_state = FileState { changing_until_ns: i64::MAX, ..FileState::default() };
    let at_rest = open.file_state.filter(|state| state.changing_until_ns == 0 && !state.is_dirty);
    Some(Rehearsal {
        share: open.share.as_str().into(),
        has_fixed_path: config.section_of(&open.share)?.has_fixed_path(),
        owner: image.open_global().open_owner.to_string().into(),
        client: open.client_address.parse::<IpAddr>().map(|ip| ip.to_string()).unwrap_or_default().into(),
        directory: image.cookie().service_path.clone().into(),
        path: open.path.as_bytes().into(),
        file: file_key(open.file),
        state: at_rest.map_or(any_state, |_| file_state::for_smbd(at_rest, 0)),
        access: open.granted_access.0,
        groups: Appended(image.groups().map(Vec::from)),
    })
}

/// The root of each share as it was last seen with files, and a checksum of the share's options then. Storage
/// that moves is never on two nodes, so this is what they compare.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Roots(BTreeMap<String, (u32, String)>);

/// What the results mean on this node.
pub(super) struct Circumstances<'a> {
    pub(super) config: &'a SambaConfig,
    pub(super) storage_moves: bool,
    /// The shares that the hooks of a drain may have unmounted.
    pub(super) released: BTreeSet<ShareName>,
    /// The shares that have clients here.
    pub(super) entered: BTreeSet<ShareName>,
    /// How many protected shares clients may enter.
    pub(super) offered: usize,
}

/// The results of the two steps: for the shares, and for the handles.
pub(super) fn judge(jobs: &BTreeMap<Key, Job>, roots: &mut Roots, here: &Circumstances<'_>) -> [Found; 2] {
    let sections = BTreeMap::from_iter(here.config.shares.iter().map(|it| (&it.name, it)));
    let ([mut shares, mut handles], mut facts) = (<[Found; 2]>::default(), ROOT.facts([("", ""); 0]));
    let (mut absent, mut unusable) = (BTreeSet::new(), BTreeSet::new());
    // The shares that fail for each reason. A share comes before its handles.
    let mut failed = BTreeMap::<_, Vec<_>>::new();
    for ((share, open), job) in jobs {
        let (Some(result), section) = (&job.result, sections.get(share)) else { continue };
        let is_prepared =
            here.storage_moves || here.released.contains(share) || section.is_some_and(|it| it.has_preexec);
        let may_be_absent = result.is_empty && is_prepared && !here.entered.contains(share);
        if let Some(open) = open {
            match job.failure().filter(|_| !unusable.contains(share)) {
                Some(_) if may_be_absent => drop(absent.insert(share.as_str())),
                Some(why) if handles.findings.is_empty() => {
                    let text = format!("it could not give back the handle {open} of share {share}: {why}");
                    handles.findings.push(finding(Cost::Protection, text));
                }
                _ => {}
            }
            continue;
        }
        let options = section.map_or(0, |it| crc32fast::hash(it.options.as_bytes()));
        let root = String::from_utf8_lossy(&result.root).into_owned();
        let known = roots.0.get(share.as_str()).filter(|it| it.0 == options).map(|it| it.1.clone());
        unusable.extend((result.is_empty || job.failure().is_some()).then_some(share));
        if may_be_absent
            && (job.failure().is_some() || known.as_ref().map_or(!here.storage_moves, |known| *known != root))
        {
            absent.insert(share.as_str());
            facts.values.extend(known.map(|known| (share.to_string(), known)));
        } else if let Some(why) = job.failure() {
            shares.faults += u32::from(!job.is_excused);
            failed.entry(why).or_default().push(share.as_str());
        } else if !root.is_empty() {
            match result.is_empty || result.is_restricted {
                true => facts.empty.push(share.to_string()),
                false => drop(roots.0.insert(share.to_string(), (options, root.clone()))),
            }
            facts.values.insert(share.to_string(), root);
        }
    }
    let works = here.offered > shares.faults as usize;
    shares.faults = shares.faults.min(FAULTS_MAX as u32);
    if let Some(why) = failed.keys().next() {
        let names = listed(Vec::from_iter(failed.values().flatten().copied()));
        let text = format!("clients cannot enter share {names}: {why}");
        shares.findings.push(finding(if works { Cost::Protection } else { Cost::Service }, text));
    }
    if !absent.is_empty() {
        let text = format!("it lacks the storage of share {}", listed(Vec::from_iter(absent)));
        shares.findings.push(Topic::Standby.finding(Cost::Attention, text));
    }
    let has_fileid = sections.values().any(|it| it.maps_file_ids);
    let module = if has_fileid { "" } else { "; if only device numbers differ, add Samba's module fileid" };
    shares.facts.push(Facts { advice: facts.advice.clone() + module, ..facts });
    [shares, handles]
}

/// Several names, so that a share which fails on all nodes does not hide one that fails only here.
fn listed(mut names: Vec<&str>) -> String {
    let more = names.split_off(names.len().min(NAMED_MAX)).len();
    names.join(", ") + &if more > 0 { format!(" and {more} more") } else { String::new() }
}
