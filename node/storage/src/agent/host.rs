//! Checks and carries out the fences of one other host.
//!
//! A *fence* is one agent, or all agents of the host's file that have the same kind of [`Switch`].

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use futures::StreamExt;
use futures::future::{join_all, maybe_done};
use futures::stream::FuturesUnordered;
use support::tasks;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::program::{Agent, PATIENCE_MAX, Switch};
use super::sighting::{Record, Sighting};
use crate::{POLL_INTERVAL, PROGRAM_TIMEOUT};

/// How long a fence may take before the next one is tried beside it.
pub(super) const NEXT_FENCE_AFTER: Duration = Duration::from_secs(10);

/// How long the power stays off, so that the machine cannot bridge the gap.
const OFF_FOR: Duration = Duration::from_secs(2);

/// How often `on` is tried. A cloud refuses it while the machine is still stopping.
const ON_ATTEMPTS: u32 = 3;

/// What the cluster knows about a host, as of each call.
pub(super) trait Signs: Sync {
    /// Whether a heartbeat has arrived within this time.
    fn is_heard(&self, within: Duration) -> bool;
    /// Whether it has announced that it uses the storage.
    fn is_attached(&self) -> bool;
    /// The cluster's timeout.
    fn node_down_after(&self) -> Duration;
    /// Tells the administrator that a fence has left the host without power.
    fn alarm(&self) -> Alarm;
}

/// It outlives the fence, which does not wait for the power.
pub(super) type Alarm = Arc<dyn Fn(anyhow::Error) + Send + Sync>;

pub(super) struct Host<'a> {
    pub(super) name: &'a str,
    pub(super) agents: &'a [Agent],
    pub(super) data_dir: &'a Path,
    pub(super) signs: &'a dyn Signs,
}

/// The result of a check.
#[derive(Debug, Default)]
pub(super) struct Checked {
    /// For each fence that works, whether it needs the machine's own power.
    pub(super) working: Vec<bool>,
    /// Why each of the other fences does not work.
    pub(super) failures: Vec<String>,
    /// What is not proved about the fences that work.
    pub(super) doubts: Vec<String>,
    /// For each agent, how long its check has taken.
    pub(super) times: Vec<Duration>,
}

impl<'a> Host<'a> {
    /// Checks each fence. `strangers` are the agents of all other hosts.
    pub(super) async fn check(&self, strangers: &[&Agent]) -> Checked {
        let timed = async |agent| {
            let began = Instant::now();
            (self.check_agent(agent, strangers).await, began.elapsed())
        };
        let (results, times): (Vec<_>, _) = join_all(self.agents.iter().map(timed)).await.into_iter().unzip();
        // The fence then need not ask for them.
        join_all(self.agents.iter().map(Agent::metadata)).await;
        let mut checked = Checked { times, ..Checked::default() };
        let mut rest = Vec::from_iter(self.agents);
        while let Some(fence) = self.take_fence(&mut rest).await {
            let results = Vec::from_iter(fence.iter().map(|agent| &results[agent.position]));
            if let Some(Err(error)) = results.iter().find(|result| result.is_err()) {
                checked.failures.push(format!("{error:#}"));
                continue;
            }
            checked.working.push(fence[0].needs_power());
            for (agent, result) in fence.iter().zip(results) {
                let (program, host) = (&agent.program, self.name);
                if !matches!(result, Ok(true)) {
                    checked.doubts.push(format!(
                        "{program} has not said yet that {host} is on, so its fence would not count: start that machine"
                    ));
                }
                if fence.len() > 1 && !agent.is_of_storage().await && !agent.has_off().await {
                    checked.doubts.push(format!(
                        "{program} counts as an outlet of {host}, but its metadata do not list the action off: see docs/operating/storage.md"
                    ));
                }
            }
        }
        checked.doubts.dedup();
        checked
    }

    /// Returns whether the agent's target has been seen on. Fails if the agent would not fence the host.
    async fn check_agent(&self, agent: &Agent, strangers: &[&Agent]) -> Result<bool> {
        let record = self.record(agent);
        let (was_heard, was_attached) = (self.is_heard(), self.signs.is_attached());
        let seen = match record.get().await {
            Some(Sighting::Missed) => Some(Sighting::Missed),
            _ if strangers.iter().any(|other| agent.has_target_of(other)) => Some(Sighting::Shared),
            earlier => {
                let earlier = earlier.filter(|seen| *seen != Sighting::Shared);
                let is_on = agent.is_on(PROGRAM_TIMEOUT).await;
                if is_on.map_err(|error| error.context(self.name.to_owned()))? {
                    if was_heard { Some(Sighting::On) } else { earlier.or(Some(Sighting::On)) }
                } else {
                    // A machine that runs is rightly off at the storage until it has unfenced itself.
                    let must_be_on = was_heard
                        && self.is_heard_again().await
                        && ((was_attached && self.signs.is_attached()) || !agent.is_of_storage().await);
                    if must_be_on { Some(Sighting::Off) } else { earlier }
                }
            }
        };
        let Some(seen) = seen else { return Ok(false) };
        record.set(seen).await;
        self.require_on(agent, seen).map(|()| true)
    }

    fn require_on(&self, agent: &Agent, seen: Sighting) -> Result<()> {
        let (program, host) = (&agent.program, self.name);
        match seen {
            Sighting::On => Ok(()),
            Sighting::Off => bail!(
                "{program} says that {host} is off while that machine runs: correct the address or the plug in its options file"
            ),
            Sighting::Shared => bail!(
                "{program} has the same options for {host} as for another host: correct the address or the plug in one of their files"
            ),
            Sighting::Missed => bail!(
                "{program} has switched something off, and {host} went on running: correct its options file, or correct the wiring and delete {}",
                self.record(agent).path.display()
            ),
        }
    }

    /// Tries the fences in order, until one has succeeded. A slow one is not ended, because it may be about
    /// to succeed.
    pub(super) async fn fence(&self) -> Result<()> {
        let mut failures = Vec::new();
        let mut rest = Vec::from_iter(self.agents);
        let mut running = FuturesUnordered::new();
        loop {
            if let Some(fence) = self.take_fence(&mut rest).await {
                running.push(async move { self.carry_out(&fence).await });
            }
            let patience = if rest.is_empty() { Duration::MAX } else { NEXT_FENCE_AFTER };
            match timeout(patience, running.next()).await {
                Ok(Some(Ok(()))) => return Ok(()),
                Ok(Some(Err(error))) => failures.push(format!("{error:#}")),
                Ok(None) => break,
                Err(_) => {}
            }
        }
        ensure!(!failures.is_empty(), "it has no fence agent");
        bail!(failures.join("; "))
    }

    /// Removes the first fence from `rest`.
    async fn take_fence(&self, rest: &mut Vec<&'a Agent>) -> Option<Vec<&'a Agent>> {
        let first = *rest.first()?;
        let switch = if rest.len() == 1 { Switch::Machine } else { first.switch(self.agents).await };
        if switch == Switch::Machine {
            return Some(vec![rest.remove(0)]);
        }
        let mut switches = join_all(rest.iter().map(|agent| agent.switch(self.agents))).await.into_iter();
        Some(rest.extract_if(.., |_| switches.next() == Some(switch)).collect())
    }

    async fn carry_out(&self, fence: &[&Agent]) -> Result<()> {
        // The caller limits the time.
        let limit = Duration::MAX;
        // Nothing is switched if a part of the fence is known to fail.
        all(fence.iter().map(|agent| self.require_true_target(agent, fence.len() > 1, limit))).await?;
        match fence {
            _ if fence[0].is_of_storage().await => {
                all(fence.iter().map(|agent| agent.run("off", limit))).await
            }
            // A program of the administrator's may keep a machine from writing in any way.
            [agent] if !agent.has_off().await => agent.run("reboot", limit).await.map(drop),
            [agent] if !agent.can_split_reboot().await => {
                self.require_silence(fence, agent.run("reboot", limit)).await
            }
            [agent] => {
                let _on = SwitchesOn((*agent).clone(), self.signs.alarm());
                self.require_silence(fence, agent.run("off", limit)).await
            }
            outlets => {
                let off = all(outlets.iter().map(|outlet| switch_off(outlet, limit)));
                let result = self.require_silence(fence, off).await;
                let on = switch_on(outlets.iter().copied().cloned().collect(), self.signs.alarm());
                // After a failure, the next attempt must not begin while an outlet is being switched on.
                match result {
                    Ok(()) => drop(tasks::spawn("outlets", on)),
                    Err(_) => on.await,
                }
                result
            }
        }
    }

    /// Fails unless the agent's target has been seen on, and is not known to be the wrong one.
    async fn require_true_target(&self, agent: &Agent, must_answer: bool, limit: Duration) -> Result<()> {
        let record = self.record(agent);
        if let Some(seen) = record.get().await {
            self.require_on(agent, seen)?;
            return if must_answer { agent.is_on(limit).await.map(drop) } else { Ok(()) };
        }
        ensure!(
            agent.is_on(limit).await?,
            "{} says that {} is off, but has never said that it is on, so it may switch something else",
            agent.program,
            self.name
        );
        record.set(Sighting::On).await;
        Ok(())
    }

    /// Runs `switch`, and fails if the host's heartbeats do not pause. A host that is silent already, as
    /// nearly always, costs no time.
    async fn require_silence<T>(
        &self,
        fence: &[&Agent],
        switch: impl Future<Output = Result<T>>,
    ) -> Result<()> {
        let mut silence = pin!(maybe_done(async {
            while self.is_heard() {
                sleep(POLL_INTERVAL).await;
            }
        }));
        let watch = async {
            silence.as_mut().await;
            std::future::pending().await
        };
        tokio::select! {
            biased;
            () = watch => {}
            result = switch => drop(result?),
        }
        if timeout(3 * self.signs.node_down_after(), silence).await.is_ok() {
            return Ok(());
        }
        for agent in fence {
            self.record(agent).set(Sighting::Missed).await;
        }
        self.require_on(fence[0], Sighting::Missed)
    }

    fn record(&self, agent: &Agent) -> Record {
        Record::of(self.data_dir, self.name, agent)
    }

    fn is_heard(&self) -> bool {
        self.signs.is_heard(self.signs.node_down_after() / 4)
    }

    /// Whether a heartbeat arrives that was sent after this call. The host may just have been switched off.
    async fn is_heard_again(&self) -> bool {
        let pause = self.signs.node_down_after() / 4;
        sleep(pause).await;
        let began = Instant::now();
        sleep(pause).await;
        self.signs.is_heard(began.elapsed())
    }
}

/// Switches a machine on when it is dropped, so also if the fence is cancelled after `off`. That is safe only
/// for a single switch: of several outlets, one could come on before the next attempt has cut the other.
struct SwitchesOn(Agent, Alarm);

impl Drop for SwitchesOn {
    fn drop(&mut self) {
        if tokio::runtime::Handle::try_current().is_ok() {
            tasks::spawn("power-on", switch_on(vec![self.0.clone()], Arc::clone(&self.1)));
        }
    }
}

/// Lets all actions end, and returns the first error.
async fn all<T>(actions: impl Iterator<Item = impl Future<Output = Result<T>>>) -> Result<()> {
    join_all(actions).await.into_iter().try_for_each(|result| result.map(drop))
}

async fn switch_off(outlet: &Agent, limit: Duration) -> Result<()> {
    outlet.run("off", limit).await?;
    // A program that knows only `status` and `reboot` may succeed at any other action.
    let is_off = outlet.has_off().await || !outlet.is_on(limit).await?;
    ensure!(is_off, "{} has not switched its outlet off", outlet.program);
    Ok(())
}

async fn switch_on(outlets: Vec<Agent>, alarm: Alarm) {
    for attempt in 1..=ON_ATTEMPTS {
        sleep(OFF_FOR * attempt * attempt).await;
        let Err(error) = all(outlets.iter().map(|outlet| outlet.run("on", PATIENCE_MAX))).await else {
            return;
        };
        warn!(
            attempt,
            error = format!("{error:#}"),
            "cannot switch the power on after a fence; switch it on by hand"
        );
        if attempt == ON_ATTEMPTS {
            alarm(error.context("the machine has been fenced, and stays off: switch it on by hand"));
        }
    }
}

#[cfg(test)]
mod tests;
