//! Golden scripts: each file in `testscripts` contains scenarios, with the answers and changes of every
//! command.
//!
//! `UPDATE_GOLDENFILES=1 cargo test -p statedb --test state scripts::` rewrites the expected output. Review
//! the diff afterwards. After each command, the test checks the invariants. It also saves a second replica to
//! a snapshot, restores it, and checks that it equals the first. The most common commands are:
//!
//! ```text
//! reset                                     a new cluster
//! limits [bytes=N] [user_bytes=N] [open_bytes=N] [timeout=T] [shares=N] [outstanding=N] [per_entry=N]
//!        [locks=N]
//!                                           must be the first command
//! register-node NODE instance=NAME [arbiter=smb-server|smb-cluster]
//! node-down OWNER
//! expire-opens
//! orphan-opens [open=ID]                    orphans the given open, or else the next batch
//! close-open open=ID                        an operator closes it
//! drain-node|undrain-node NODE              an operator keeps clients away from it, or lets them back
//! change-settings after=ENTRY|none fence=T skew=T down=T [bytes=N] [locks=N]
//!                                           the other times do not matter here
//! settle-settings after=ENTRY
//! move-address address=IP [from=OWNER] [to=OWNER]
//! show                                      all nodes, shares and opens
//! blank                                     a no-op entry of Raft
//!
//! Requests of an SMB server:
//!
//! grant OWNER open=ID [DESCRIPTION]
//! update OWNER open=ID [DESCRIPTION]        changes only the named fields
//! disconnect|close OWNER open=ID
//! claim OWNER open=ID [create_guid=NAME]
//! claim-ahead OWNER opens="ID,ID"
//! grant-claim OWNER open=ID left=T
//! unprotect OWNER open=ID                   its user is over budget
//! refuse-claim OWNER open=ID                its file has gone back to an older state
//! note-late-reclaim OWNER open=ID
//! file-changing OWNER file=NAME [open=ID] [data] [dirty]
//! file-synced OWNER file=NAME open=ID
//! file-deleted|end-create OWNER file=NAME
//! begin-create OWNER file=NAME create_guid=NAME [exists] [replaced], if its directory is
//! serve-share|release-share OWNER share=NAME
//! serve-share-at OWNER share=NAME directory=PATH
//!
//! OWNER        n1, the newest incarnation of node 1, or n1.2, its second one
//! DESCRIPTION  create_guid= client_guid= user= share= file= access= oplock= oplock_state= durability=
//!              timeout= locks=N, bytes=N of image; [delete-on-close]
//! any command  at=T, when it was proposed (default: the previous command's time); term=N
//! a request    sequence=N (default: the next number), first_outstanding=N (default: same as sequence)
//! ```
//!
//! Scripts use short names in place of 16-byte ids such as GUIDs.

mod arguments;
mod requests;

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use statedb::{
    Arbiter, ChangeSettings, Changes, ClusterVersion, Command, DurableFileId, Incarnation, Instance, Limits,
    NodeId, OplockState, Origin, Outcome, Owner, PublicAddress, SettingsChange, ShareName, State,
    StorageChange, Timestamp, Timing, fixtures,
};

use arguments::{Arguments, bytes16, length, node_id, number, one_of, open_id, text};
use requests::Files;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Defines a test for every script.
macro_rules! scripts {
    ($($name:ident,)+) => {
        $(
            #[test]
            fn $name() -> std::io::Result<()> {
                goldenscript::run(&mut Runner::new(), testscripts().join(stringify!($name)))
            }
        )+

        #[test]
        fn every_script_is_run() -> std::io::Result<()> {
            let found = testscripts().read_dir()?.map(|entry| Ok(entry?.file_name()));
            let mut found = found.collect::<std::io::Result<Vec<_>>>()?;
            found.sort();
            assert_eq!(found, [$(stringify!($name)),+], "testscripts, and the list in {}", file!());
            Ok(())
        }
    };
}

scripts! {
    arbiters,
    budgets,
    budgets_of_deletions,
    claims_ahead,
    close_by_operator,
    close_one_open_of_a_lease,
    cluster_time,
    delete_after_node_down,
    directories_of_shares,
    disconnect_then_node_down,
    drained_node,
    exactly_once,
    expiry,
    fence_target,
    fencing,
    file_states,
    grant_and_close,
    identity,
    kept_after_disconnect,
    late_reclaim,
    limits,
    node_down_and_reclaim,
    node_down_in_steps,
    ordered_fence,
    persistent_and_resilient,
    public_addresses,
    purge_of_an_orphan,
    remediation,
    replayed_create,
    restarted_sidecar,
    same_persistent_id,
    serving_node,
    settings,
    share_moves,
    smb_cluster,
    storage_fence,
    unacknowledged_break,
    worked_log,
}

fn testscripts() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("testscripts")
}

struct Runner {
    state: State,
    /// A second replica that applies the same entries. After every command, it is rebuilt from its own
    /// snapshot.
    restored: State,
    at: Timestamp,
    term: u64,
    next_sequence: BTreeMap<Owner, u64>,
    files: Files,
}

impl goldenscript::Runner for Runner {
    type Command = goldenscript::Command;

    fn run(&mut self, step: &goldenscript::Command, _: &goldenscript::Context) -> Result<String> {
        let mut args = Arguments::new(step);
        let output = match step.name.as_str() {
            "reset" => {
                *self = Self::new();
                String::new()
            }
            "limits" => self.set_limits(&mut args)?,
            "show" => self.show()?,
            "blank" => self.skip(),
            _ => {
                self.at = args.take("at", length)?.map_or(self.at, |at| Timestamp(at.0));
                self.term = args.take("term", number)?.unwrap_or(self.term);
                let command = self.command(&step.name, &mut args)?;
                self.apply(&command)?
            }
        };
        args.finish()?;
        Ok(output)
    }
}

impl Runner {
    fn new() -> Self {
        let state = State::new(Limits::DEFAULT);
        Self {
            restored: state.clone(),
            state,
            at: Timestamp::default(),
            term: 1,
            next_sequence: BTreeMap::new(),
            files: Files::default(),
        }
    }

    fn set_limits(&mut self, args: &mut Arguments<'_>) -> Result<String> {
        assert!(self.state.applied().is_none(), "limits come first: they are the same for the whole log");
        let limits = Limits::DEFAULT;
        self.state = State::new(Limits {
            state_bytes_max: args.take("bytes", number)?.unwrap_or(limits.state_bytes_max),
            user_bytes_max: args.take("user_bytes", number)?.unwrap_or(limits.user_bytes_max),
            open_bytes_max: args.take("open_bytes", number)?.unwrap_or(limits.open_bytes_max),
            durable_open_timeout_max: args
                .take("timeout", length)?
                .unwrap_or(limits.durable_open_timeout_max),
            locks_max: args.take("locks", number)?.unwrap_or(limits.locks_max),
            shares_max: args.take("shares", number)?.unwrap_or(limits.shares_max),
            outstanding_max: args.take("outstanding", number)?.unwrap_or(limits.outstanding_max),
            opens_per_entry_max: args.take("per_entry", number)?.unwrap_or(limits.opens_per_entry_max),
        });
        self.restored = self.state.clone();
        Ok(String::new())
    }

    fn skip(&mut self) -> String {
        let log_id = self.state.next_log_id(self.term);
        self.state.skip(log_id);
        self.restored.skip(log_id);
        String::new()
    }

    fn command(&mut self, name: &str, args: &mut Arguments<'_>) -> Result<Command> {
        Ok(match name {
            "register-node" => Command::RegisterNode {
                node: node_id(args.next_word("the node")?)?,
                instance: Instance(bytes16(&args.required("instance", text)?)),
                arbiter: args.take("arbiter", arbiter)?.unwrap_or(Arbiter::SmbServer),
            },
            "node-down" => {
                let Owner { node, incarnation } = self.owner(args)?;
                Command::NodeDown { node, incarnation, silence: None }
            }
            "storage" => {
                let node = node_id(args.next_word("the node")?)?;
                let change = match args.next_word("the change")? {
                    "attach" => StorageChange::Attach { host: format!("files{node}").into() },
                    "release" => StorageChange::Release,
                    "request-fence" => StorageChange::RequestFence,
                    "begin-fence" => StorageChange::BeginFence { by: args.required("by", node_id)? },
                    "confirm-fence" => StorageChange::ConfirmFence { receipt: "".into() },
                    "abandon-fence" => StorageChange::AbandonFence,
                    other => return Err(format!("there is no change {other}").into()),
                };
                let current = self.state.storage(node).map_or(0, |client| client.changed_at);
                let after = args.take("after", text)?.map_or(Ok(current), |after| after.parse())?;
                Command::ChangeStorage { node, after, change }
            }
            "fence-target" => {
                let node = node_id(args.next_word("the node")?)?;
                let is_shared = args.next_word("mount or module")? == "mount";
                let is_stopped = args.required("sidecar", text)? == "stopped";
                let session = statedb::StorageSession {
                    id: 1,
                    cluster: "ceph".into(),
                    boot: "boot".into(),
                    mount_point: "".into(),
                    is_shared,
                    process: None,
                    tag: Vec::new(),
                };
                Command::ChangeFenceTarget(statedb::TargetChange {
                    node,
                    machine: None,
                    terms: Some(statedb::FenceTerms {
                        orders_writes: true,
                        is_stopped,
                        ..Default::default()
                    }),
                    added: vec![session],
                    removed: Vec::new(),
                })
            }
            "remediate" => {
                use statedb::Step::{Cordon, Drain, EndSmbd, Fence, Restore};

                let owner = self.owner(args)?;
                let step = arguments::one_of(
                    &[Cordon, Drain, EndSmbd, Fence, Restore],
                    args.next_word("the step")?,
                )?;
                let of_three = |working| statedb::Votes {
                    majority: 2,
                    working: (1..=working).map(statedb::NodeId).collect(),
                };
                Command::Remediate(Box::new(statedb::Remedy {
                    after: args.take("after", number)?.unwrap_or(self.state.remediated_at()),
                    owner,
                    step,
                    probe: "link".into(),
                    reason: "why".into(),
                    moves_clients: step == Drain,
                    votes: args.take("votes", number)?.map(of_three),
                }))
            }
            "expire-opens" => Command::ExpireOpens,
            "drain-node" => Command::DrainNode { node: node_id(args.next_word("the node")?)? },
            "stop-node" => Command::StopNode { node: node_id(args.next_word("the node")?)? },
            "start-node" => Command::StartNode { node: node_id(args.next_word("the node")?)? },
            "undrain-node" => Command::UndrainNode { node: node_id(args.next_word("the node")?)? },
            "close-open" => Command::CloseOpen { open: args.required("open", open_id)? },
            "orphan-opens" => {
                let opens = match args.take("open", open_id)? {
                    Some(open) => vec![open],
                    None => self.state.opens_to_orphan(self.state.limits().opens_per_entry_max as usize),
                };
                Command::OrphanOpens { opens }
            }
            "move-address" => {
                let address = PublicAddress::new(&args.required("address", text)?);
                let mut owner =
                    |name| args.take(name, text)?.map(|owner| self.owner_called(&owner)).transpose();
                Command::MoveAddress { address, from: owner("from")?, to: owner("to")? }
            }
            "change-settings" => {
                let limits = self.state.limits();
                let timing = Timing {
                    self_fence_after: args.required("fence", length)?,
                    clock_skew_max: args.required("skew", length)?,
                    node_down_after: args.required("down", length)?,
                    ..fixtures::TIMING
                };
                let state_bytes_max = args.take("bytes", number)?.unwrap_or(limits.state_bytes_max);
                let locks_max = args.take("locks", number)?.unwrap_or(limits.locks_max);
                let limits = Limits { state_bytes_max, locks_max, ..limits };
                let limit = |name: &str| arguments::one_of(&statedb::RemediationLimit::ALL, name);
                let remediation = args.take("remediation", limit)?.unwrap_or_default();
                let change = SettingsChange::Set { timing, limits, remediation };
                change_settings(args, change)?
            }
            "settle-settings" => change_settings(args, SettingsChange::Settle)?,
            "upgrade-cluster" => {
                let version = args.required("version", |value| Ok(ClusterVersion(value.parse()?)))?;
                change_settings(args, SettingsChange::Upgrade(version))?
            }
            _ => {
                let origin = self.origin(args)?;
                let request = requests::request(name, args, &self.state, &mut self.files)?;
                Command::FromSmbServer { origin, request }
            }
        })
    }

    fn owner(&self, args: &mut Arguments<'_>) -> Result<Owner> {
        self.owner_called(args.next_word("whose command it is")?)
    }

    fn owner_called(&self, owner: &str) -> Result<Owner> {
        if let Some((node, incarnation)) = owner.split_once('.') {
            return Ok(Owner { node: node_id(node)?, incarnation: Incarnation(incarnation.parse()?) });
        }
        let node = node_id(owner)?;
        let newest = self.state.node(node).map_or(Incarnation(1), |node| node.incarnation);
        Ok(Owner { node, incarnation: newest })
    }

    fn origin(&mut self, args: &mut Arguments<'_>) -> Result<Origin> {
        let owner = self.owner(args)?;
        let next = self.next_sequence.entry(owner).or_default();
        let sequence = args.take("sequence", number)?.unwrap_or(*next);
        *next = (*next).max(sequence + 1);
        let first_outstanding = args.take("first_outstanding", number)?.unwrap_or(sequence);
        Ok(Origin { owner, sequence, first_outstanding })
    }

    fn apply(&mut self, command: &Command) -> Result<String> {
        let before = self.state.clone();
        let log_id = before.next_log_id(self.term);
        let outcome = self.state.apply(log_id, self.at, command);

        self.state.check_invariants();
        self.state.check_step_from(&before);
        assert_eq!(
            self.restored.apply(log_id, self.at, command),
            outcome,
            "a restored replica gives the same answer"
        );
        let events = self.state.take_events();
        assert_eq!(self.restored.take_events(), events, "a restored replica has the same events");
        self.restored = self.restored.restored();
        assert_eq!(self.restored, self.state, "a restored replica is equal");

        if let (Command::RegisterNode { node, .. }, Outcome::Registered { incarnation, first_sequence }) =
            (command, &outcome)
        {
            self.next_sequence.insert(Owner { node: *node, incarnation: *incarnation }, *first_sequence);
        }
        let mut output = format!("{outcome}{}\n", status(&outcome));
        let changes = self.state.take_changes();
        self.show_changes(&before, &changes, &mut output)?;
        for event in events {
            writeln!(output, "{event}")?;
        }
        Ok(output)
    }

    fn show_changes(&self, before: &State, changes: &Changes, output: &mut String) -> Result<()> {
        for (ref node, _) in self.state.nodes() {
            let summary = |state: &State| {
                state.node(*node).map(|node| {
                    (node.incarnation, node.state, node.drained_at.is_some(), node.storage.clone())
                })
            };
            // Do not show a node whose only change is a cached response.
            if summary(before) != summary(&self.state) {
                self.show_node(*node, output)?;
            }
        }
        for share in &changes.shares {
            self.show_share(share, output)?;
        }
        let [earlier, now] = [before, &self.state].map(|state| BTreeSet::from_iter(state.public_addresses()));
        for address in BTreeSet::from_iter(earlier.symmetric_difference(&now).map(|(address, _)| *address)) {
            self.show_address(address, output)?;
        }
        for open in &changes.opens {
            self.show_open(*open, output)?;
        }
        if let Some(settings) = self.state.settings().filter(|_| changes.settings) {
            let Timing { self_fence_after, node_down_after, .. } = settings.in_force();
            let bytes = settings.limits.state_bytes_max;
            write!(output, "in force fence={self_fence_after} down={node_down_after} bytes={bytes}")?;
            match settings.version {
                ClusterVersion::OLDEST => writeln!(output)?,
                version => writeln!(output, " version={version}")?,
            }
        }
        Ok(())
    }

    fn show(&self) -> Result<String> {
        let mut output = String::new();
        self.state.nodes().try_for_each(|(node, _)| self.show_node(node, &mut output))?;
        self.state.shares().try_for_each(|(share, _)| self.show_share(share, &mut output))?;
        self.state.public_addresses().try_for_each(|(address, _)| self.show_address(address, &mut output))?;
        let mut opens = self.state.opens().map(|open| open.description.durable_file_id);
        opens.try_for_each(|open| self.show_open(open, &mut output))?;
        writeln!(output, "now {}", self.state.now())?;
        Ok(output)
    }

    fn show_node(&self, id: NodeId, output: &mut String) -> Result<()> {
        let node = self.state.node(id).ok_or("nodes are never forgotten")?;
        let drained = if node.drained_at.is_some() { " drained" } else { "" };
        let storage =
            node.storage.as_ref().map(|client| format!(" storage={}", client.state)).unwrap_or_default();
        Ok(writeln!(output, "node {id}.{} {}{drained}{storage}", node.incarnation, node.state)?)
    }

    fn show_share(&self, share: &ShareName, output: &mut String) -> Result<()> {
        match self.state.serving_node(share) {
            Some(serving) => writeln!(output, "share {share} served by {serving}")?,
            None => writeln!(output, "share {share} served by nobody")?,
        }
        for directory in self.state.directories_of(share).into_iter().flatten() {
            writeln!(output, "share {share} leads to {directory}")?;
        }
        Ok(())
    }

    fn show_address(&self, address: &PublicAddress, output: &mut String) -> Result<()> {
        match self.state.address_owner(address) {
            Some(owner) => writeln!(output, "address {address} at {owner}")?,
            None => writeln!(output, "address {address} free")?,
        }
        Ok(())
    }

    fn show_open(&self, id: DurableFileId, output: &mut String) -> Result<()> {
        let Some(open) = self.state.open(id) else { return Ok(writeln!(output, "open {id} gone")?) };
        let description = &open.description;
        write!(output, "open {id} {} oplock={}", open.state, description.oplock)?;
        if description.oplock_state != OplockState::Held {
            write!(output, " oplock_state={}", description.oplock_state)?;
        }
        if !description.byte_range_locks.is_empty() {
            write!(output, " locks={}", description.byte_range_locks.len())?;
        }
        Ok(writeln!(output)?)
    }
}

fn change_settings(args: &mut Arguments<'_>, change: SettingsChange) -> Result<Command> {
    let after = args.required("after", text)?;
    let after = if after == "none" { None } else { Some(after.parse()?) };
    Ok(Command::ChangeSettings(Box::new(ChangeSettings { after, change })))
}

fn arbiter(value: &str) -> Result<Arbiter> {
    one_of(&[Arbiter::SmbServer, Arbiter::SmbCluster], value)
}

/// Formats the NTSTATUS of a rejection for the script's output. Returns an empty string for other outcomes.
fn status(outcome: &Outcome) -> String {
    let Outcome::Rejected(rejection) = outcome else { return String::new() };
    format!(" ({:#010X})", rejection.ntstatus())
}
