//! Reads `events.txt`, whose header says what the fields mean.

use clap::ValueEnum;

use crate::prelude::*;

const DEFAULT_SECONDS: u64 = 8;

/// Identifies a node by its role when the cluster starts. A fixed index would not work, because CTDB chooses
/// which node gets the public address.
#[derive(Clone, Copy, PartialEq, derive_more::Display)]
#[display(rename_all = "lowercase")]
pub(super) enum Role {
    Serving,
    Spare,
    Third,
}

pub(super) const ROLES: [Role; 3] = [Role::Serving, Role::Spare, Role::Third];

#[derive(Clone, Copy, PartialEq, ValueEnum)]
pub(super) enum Place {
    Serving,
    Spare,
    All,
    Staggered,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
pub(super) enum Flag {
    FailsClients,
    Prompt,
    Domain,
    Separate,
    Clustered,
    WithoutLease,
    RealStorage,
}

pub(super) struct Event {
    pub(super) name: String,
    pub(super) place: Place,
    pub(super) duration: Duration,
    flags: Vec<Flag>,
    pub(super) script: String,
    pub(super) undo: Option<String>,
}

impl Event {
    /// The events with these names, or all if there is no name.
    pub(super) fn named(names: &str) -> Vec<Self> {
        let text = fs::read_to_string("tests/ordinary_days/events.txt").unwrap();
        let lines = text.lines().filter(|line| !line.trim().is_empty() && !line.starts_with('#'));
        let parse = |line| Self::parse(line).unwrap_or_else(|error| panic!("{error}: {line}"));
        let mut events = Vec::from_iter(lines.map(parse));
        let names = Vec::from_iter(names.split_whitespace());
        for name in &names {
            assert!(events.iter().any(|event| event.name == *name), "there is no event {name}");
        }
        events.retain(|event| names.is_empty() || names.contains(&event.name.as_str()));
        events
    }

    fn parse(line: &str) -> Result<Self, String> {
        let fields = Vec::from_iter(line.splitn(5, '|').map(str::trim));
        let [name, place, seconds, flags, scripts] = fields[..] else {
            return Err("too few fields".to_owned());
        };
        let seconds = if seconds.is_empty() { Ok(DEFAULT_SECONDS) } else { seconds.parse::<u64>() };
        let flags = flags.split_whitespace().map(|flag| Flag::from_str(flag, false));
        let mut scripts = scripts.splitn(2, "| undo:").map(str::to_owned);
        let event = Self {
            name: name.to_owned(),
            place: Place::from_str(place, false)?,
            duration: Duration::from_secs(seconds.map_err(|error| error.to_string())?),
            flags: flags.collect::<Result<_, _>>()?,
            script: scripts.next().unwrap_or_default(),
            undo: scripts.next(),
        };
        if event.has(Flag::FailsClients) && event.roles().len() > 1 {
            return Err("a fault of all nodes is no reason to move clients".to_owned());
        }
        Ok(event)
    }

    pub(super) fn has(&self, flag: Flag) -> bool {
        self.flags.contains(&flag)
    }

    /// The nodes on which the event's scripts run.
    pub(super) fn roles(&self) -> &'static [Role] {
        match self.place {
            Place::Serving => &[Role::Serving],
            Place::Spare => &[Role::Spare],
            Place::All | Place::Staggered => &ROLES,
        }
    }
}
