//! One fence agent: how it is called, and what it switches.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail};
use support::program::{last_lines, run, stdout_of};
use tokio::process::Command;
use tokio::sync::OnceCell;
use tracing::warn;

use crate::PROGRAM_TIMEOUT;

/// How the names of the agents begin, after `fence_`, that talk to a machine's own management controller.
const MANAGEMENT_CONTROLLERS: &str = "amt cisco_ucs drac idrac ilo imm ipmilan irmc redfish rsa rsb";

/// The other agents that end a whole machine: those for hypervisors, clouds and blades, and the message of
/// SBD.
const WHOLE_MACHINES: &str = "aliyun alom aws azure bladecenter docker ecloud gce hds_cb hpblade ibm \
    intelmodular ironic kdump kubevirt ldom lpar nutanix openstack ovh pve rhevm sbd skalar vbox virsh virt \
    vmware xenapi xvm zvm";

/// The agents for switched outlets.
const OUTLETS: &str =
    "apc cdu cyberpower eaton emerson eps ipdu lindypdu netio powerman raritan tripplite wti";

/// The agents that remove a key of a SCSI reservation.
const RESERVATIONS: &str = "mpath scsi";

/// The agents that need `reboot`. `fence_gce` would shut the machine down gracefully for `off`, `fence_sbd`
/// cannot switch it on again, and `fence_virt` and `fence_xvm` would lose a transient domain.
const ONLY_REBOOT: [&str; 4] = ["gce", "sbd", "virt", "xvm"];

/// With this option, whatever its value, an agent takes a machine that it cannot find for one that is off.
const UNSAFE_OPTION: &str = "missing_as_off";

/// The longest time that one action may take. The agent for Azure allows 150 s.
pub(super) const PATIENCE_MAX: Duration = Duration::from_mins(3);

/// The options with which agents name what they switch.
const TARGETS: [&str; 6] = ["ip", "ipaddr", "key", "nodename", "plug", "port"];

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Agent {
    /// Its position among the agents of its file, from 0.
    pub(super) position: usize,
    pub(super) program: String,
    /// The names and values, as they are written.
    pub(super) options: Vec<(String, String)>,
    pub(super) metadata: OnceCell<Option<Metadata>>,
    /// How long the action `status` has taken in the last check.
    pub(super) status_time: Duration,
}

/// What an agent says about itself.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Metadata {
    /// Whether it cuts off the machine's access to the storage, as `fence_scsi` does, and not its power. Such
    /// an agent asks for automatic unfencing.
    pub(super) is_of_storage: bool,
    /// Whether it lists the action `off`, as the agents of ClusterLabs do. Those return from it only when
    /// their device says that it is off.
    pub(super) has_off: bool,
    has_on: bool,
    /// The default of its option `power_timeout`, if it has that.
    power_timeout: Option<u32>,
    /// The default of its option `power_wait`.
    power_wait: Option<u32>,
}

/// The default of a parameter in an agent's metadata.
fn default_of(metadata: &str, name: &str) -> Option<u32> {
    let (_, rest) = metadata.split_once(&format!("<parameter name=\"{name}\""))?;
    let (_, value) = rest.split_once("</parameter>")?.0.split_once("default=\"")?;
    value.split_once('"')?.0.parse().ok()
}

/// What an agent switches. A machine can have several of each kind but the first, and goes on writing until
/// all of one kind are off.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Switch {
    Machine,
    /// The outlet of one power supply.
    Outlet,
    /// The machine's key on some disks.
    Reservation,
    /// One path to the storage, such as a port of a SAN switch.
    Path,
}

impl Agent {
    pub(super) fn option(&self, name: &str) -> Option<&str> {
        self.options.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| &**value)
    }

    /// The rest of the program's name, if that begins with `fence_`.
    fn standard_name(&self) -> Option<&str> {
        self.program.rsplit('/').next()?.strip_prefix("fence_")
    }

    fn is_among(&self, starts: &str) -> bool {
        self.standard_name().is_some_and(|name| starts.split(' ').any(|start| name.starts_with(start)))
    }

    /// Whether the agent fails once the machine has lost its power.
    pub(super) fn needs_power(&self) -> bool {
        self.is_among(MANAGEMENT_CONTROLLERS)
    }

    /// Whether both agents are told to switch the same thing. A program without such an option may find its
    /// target itself, as the other server of a pair.
    pub(super) fn has_target_of(&self, other: &Self) -> bool {
        let lines = |agent: &Self| BTreeSet::from_iter(agent.input("").lines().map(str::to_owned));
        self.program == other.program
            && TARGETS.iter().any(|name| self.option(name).is_some())
            && lines(self) == lines(other)
    }

    /// `all` are the agents of its file.
    pub(super) async fn switch(&self, all: &[Self]) -> Switch {
        if self.needs_power() || self.is_among(WHOLE_MACHINES) {
            return Switch::Machine;
        }
        // An unknown agent that may be an outlet counts as one. That mistake can fail a fence, but the
        // opposite one would leave a machine running.
        let is_repeated = all.iter().filter(|other| other.program == self.program).count() > 1;
        match self.metadata().await {
            Some(Metadata { is_of_storage: true, .. }) if self.is_among(RESERVATIONS) => Switch::Reservation,
            Some(Metadata { is_of_storage: true, .. }) => Switch::Path,
            Some(Metadata { has_off: true, .. }) => Switch::Outlet,
            _ if is_repeated || self.is_among(OUTLETS) => Switch::Outlet,
            _ => Switch::Machine,
        }
    }

    /// With `method=cycle`, a controller's agent returns before the power is off, and the plugs of a list are
    /// cycled one after the other.
    fn must_not_cycle(&self) -> bool {
        self.needs_power() || self.option("plug").is_some_and(|it| it.contains(','))
    }

    /// Whether `off` and a later `on` do what `reboot` does, so that clients need not wait for the second.
    pub(super) async fn can_split_reboot(&self) -> bool {
        let cycles = self.option("method") == Some("cycle") && !self.must_not_cycle();
        !cycles
            && self.standard_name().is_none_or(|name| !ONLY_REBOOT.contains(&name))
            && self.metadata().await.is_some_and(|it| it.has_off && it.has_on)
    }

    /// The seconds of an option, or else its default.
    fn seconds(&self, name: &str, default: Option<u32>) -> Option<u32> {
        let given = self.option(name).or_else(|| self.option(&name.replace('_', "-")));
        given.and_then(|value| value.trim_matches('"').parse().ok()).or(default)
    }

    /// How long `off` takes if the device obeys at once: it asks, switches, waits, and asks again.
    pub(super) fn expected_time(&self) -> Duration {
        let default = self.metadata.get().copied().flatten().and_then(|it| it.power_wait);
        let waits = [self.seconds("delay", None), self.seconds("power_wait", default)];
        3 * self.status_time + Duration::from_secs(waits.into_iter().flatten().map(u64::from).sum())
    }

    /// How long the agent may take by its own limits. Zero if it declares none. Its `power_timeout` counts
    /// the polls of the status, which are a second apart, and 0 means no limit.
    pub(super) fn patience(&self) -> Duration {
        let Some(default) = self.metadata.get().copied().flatten().and_then(|it| it.power_timeout) else {
            return Duration::ZERO;
        };
        match self.seconds("power_timeout", Some(default)).filter(|polls| *polls != 0) {
            Some(polls) => {
                let polling = (self.status_time + Duration::from_secs(1)).saturating_mul(polls);
                self.expected_time().saturating_add(polling).min(PATIENCE_MAX)
            }
            None => PATIENCE_MAX,
        }
    }

    /// The standard input for an action.
    pub(super) fn input(&self, action: &str) -> String {
        let must_not_cycle = self.must_not_cycle();
        let line = |(name, value): &(String, String)| {
            if name.replace('-', "_").eq_ignore_ascii_case(UNSAFE_OPTION) {
                String::new()
            } else if must_not_cycle && name.eq_ignore_ascii_case("method") {
                "method=onoff\n".to_owned()
            } else if self.standard_name().is_some() {
                format!("{}={value}\n", name.to_ascii_lowercase())
            } else {
                format!("{name}={value}\n")
            }
        };
        String::from_iter(self.options.iter().map(line)) + &format!("action={action}\n")
    }

    pub(super) async fn run(&self, action: &str, timeout: Duration) -> Result<String> {
        stdout_of(&[&self.program], &self.input(action), timeout).await
    }

    /// Runs the action `status`. It fails if the device has no such outlet, which the action `monitor` would
    /// not notice.
    pub(super) async fn is_on(&self, timeout: Duration) -> Result<bool> {
        let why = match run(&mut Command::new(&self.program), &self.input("status"), timeout).await {
            Ok(output) if let Some(code @ (0 | 2)) = output.status.code() => return Ok(code == 0),
            Ok(output) => last_lines(output),
            Err(error) => error.to_string(),
        };
        bail!("{} does not get the status ({why})", self.program)
    }

    /// Returns `None` if the action `metadata` fails.
    pub(super) async fn metadata(&self) -> Option<Metadata> {
        let log = |error: &anyhow::Error| {
            warn!(
                "the action `metadata` of {0} failed, so Holdfast assumes that it switches the power, and will not unfence: {error:#}; run `{0} -o metadata`",
                self.program
            );
        };
        let ask = || async {
            let text = self.run("metadata", PROGRAM_TIMEOUT).await.inspect_err(log).ok()?;
            Some(Metadata {
                is_of_storage: text.contains("automatic=\"1\""),
                has_off: text.contains("<action name=\"off\""),
                has_on: text.contains("<action name=\"on\""),
                power_timeout: default_of(&text, "power_timeout"),
                power_wait: default_of(&text, "power_wait"),
            })
        };
        *self.metadata.get_or_init(ask).await
    }

    pub(super) async fn is_of_storage(&self) -> bool {
        self.metadata().await.is_some_and(|metadata| metadata.is_of_storage)
    }

    pub(super) async fn has_off(&self) -> bool {
        self.metadata().await.is_some_and(|metadata| metadata.has_off)
    }
}
