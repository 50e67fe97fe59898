//! Plays the golden scripts in `node/remediation/scripts`.
//!
//! - `cluster [servers=3] [voters=0] [fence=blocklist|reboot]` starts anew. Node 1 has the clients.
//! - `RESULT PROBE NODE…` makes the probe return `RESULT` on the given nodes. [`result_named`] lists the
//!   possible results. With `follows=SECONDS`, the fault follows the clients: the probe returns that result
//!   on every node that has had clients for at least `SECONDS`.
//! - `connected PROBE NODE` gives the probe idle clients there, and `requests PROBE NODE` requests.
//! - `EVENT NODE…` is one of the events of [`World::happen`].
//! - `limit STEP` changes the setting `remediation`.
//! - `wait SECONDS` prints each remedy with its time, and then where the clients are.

use std::error::Error;
use std::fmt::Write;
use std::time::Duration;

use health::probe::{CheckResult, Probe};
use statedb::{Command, NodeId, RemediationLimit};

use super::world::{Fence, Following, World};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

#[test]
fn each_script_has_its_golden_output() {
    let scripts = Vec::from_iter(std::fs::read_dir("scripts").expect("the scripts are there").flatten());
    assert!(!scripts.is_empty());
    for script in scripts {
        goldenscript::run(&mut World::new(3, 0, Fence::None), script.path()).expect("a script");
    }
}

impl goldenscript::Runner for World {
    type Command = goldenscript::Command;

    fn run(&mut self, command: &Self::Command, _: &goldenscript::Context) -> Result<String> {
        let mut arguments = command.consume_args();
        let words = Vec::from_iter(std::iter::from_fn(|| arguments.next_pos()));
        let mut output = String::new();
        match (command.name.as_str(), result_named(&command.name), &words[..]) {
            ("cluster", _, []) => {
                let fence = match arguments.take_key("fence") {
                    None => Fence::None,
                    Some("blocklist") => Fence::Blocklist,
                    Some("reboot") => Fence::Reboot,
                    Some(other) => return Err(format!("there is no fence {other}").into()),
                };
                let servers = arguments.take_key("servers").map_or(Ok(3), str::parse)?;
                *self = Self::new(servers, arguments.take_key("voters").map_or(Ok(0), str::parse)?, fence);
            }
            ("limit", _, [name]) => {
                let limit = RemediationLimit::ALL.into_iter().find(|limit| limit.to_string() == *name);
                self.set_limit(limit.ok_or("there is no such limit")?);
            }
            (kind @ ("connected" | "requests"), _, [probe, node]) => {
                let machine = self.machine(NodeId(node.parse()?));
                let probes = if kind == "requests" { &mut machine.requested } else { &mut machine.connected };
                probes.insert(Probe::named(probe).ok_or("there is no such probe")?);
            }
            ("wait", _, [seconds]) => output = self.wait(Duration::from_secs(seconds.parse()?)),
            (_, Some(result), [probe, nodes @ ..]) => {
                let probe = Probe::named(probe).ok_or("there is no such probe")?;
                for node in nodes {
                    self.machine(NodeId(node.parse()?)).faults.insert(probe.clone(), result);
                }
                if let Some(seconds) = arguments.take_key("follows") {
                    self.following =
                        Some(Following { probe, result, after: Duration::from_secs(seconds.parse()?) });
                }
            }
            (event, _, nodes @ [_, ..]) => {
                for node in nodes {
                    self.happen(event, NodeId(node.parse()?))?;
                }
            }
            _ => return Err("unknown command".into()),
        }
        arguments.reject_next()?;
        Ok(output)
    }
}

fn result_named(name: &str) -> Option<CheckResult> {
    Some(match name {
        "works" => CheckResult::Works,
        "fails" => CheckResult::Fails,
        "hangs" => CheckResult::Hangs,
        "refuses" => CheckResult::RefusesNewcomers,
        "overloaded" => CheckResult::Overloaded,
        "absent" => CheckResult::Standby,
        _ => return None,
    })
}

impl World {
    fn happen(&mut self, event: &str, node: NodeId) -> Result<()> {
        match event {
            "clients" => self.machine(node).clients += 10,
            "no-clients" => self.machine(node).clients = 0,
            "idle-clients" => self.machine(node).has_idle_clients = true,
            "slow-writes" => self.machine(node).has_slow_writes = true,
            "busy" | "idle" => self.machine(node).is_busy = event == "busy",
            "restart-smbd" => self.end_smbd(node),
            "standby" => {
                self.machine(node).is_standby = true;
                self.end_smbd(node);
            }
            "buffers" => {
                let terms =
                    Some(statedb::FenceTerms { grace: statedb::Millis(12_000), ..Default::default() });
                let change = statedb::TargetChange { terms, ..statedb::TargetChange::of(node) };
                self.commit(&Command::ChangeFenceTarget(change));
            }
            "power-off" => self.power_off(node),
            "boot" => self.machine(node).off_since = None,
            "drain" => _ = self.commit(&Command::DrainNode { node }),
            "undrain" => _ = self.commit(&Command::UndrainNode { node }),
            _ => return Err(format!("there is no event {event}").into()),
        }
        Ok(())
    }

    fn wait(&mut self, time: Duration) -> String {
        let began_at = self.now;
        let mut output = String::new();
        while self.now < began_at + time {
            self.tick(|world, remedy| {
                if !remedy.reason.is_empty() {
                    let at = (world.now - began_at).as_secs_f32();
                    let reason = remedy.reason.trim_end_matches(": why");
                    _ = writeln!(output, "{at:.1} s: {} node {}: {reason}", remedy.step, remedy.owner.node);
                }
            });
        }
        let serving = self.machines.iter().filter(|(_, machine)| machine.clients > 0);
        output + &format!("clients at {:?}", Vec::from_iter(serving.map(|(id, _)| id.0)))
    }
}
