//! Renews a trial lease while `smbd` runs in observe mode, to measure the pauses that would have caused a
//! self-fence.
//!
//! The observer registers an incarnation of its own. If the node is silent for too long, the cluster declares
//! this incarnation down, as it would any other. The observer then registers a new incarnation. Nothing here
//! can signal a process or open a database.

use std::time::Duration;

use shim_protocol::Reply;
use statedb::{Arbiter, Instance};
use tokio::sync::watch;

use crate::context::Context;
use crate::process::connection::{ConnectionError, Hello, SmbdConnection};

/// The pause after a registration was refused.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Takes the place of the registrar in observe mode: it accepts `smbd` processes without protecting them.
#[derive(Debug)]
pub(crate) struct Observer {
    context: Context,
    running: watch::Sender<Option<ObservedSmbd>>,
}

/// Identifies the running `smbd`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ObservedSmbd {
    instance: Instance,
    main_process: u32,
}

impl Observer {
    pub(crate) fn new(context: Context) -> Self {
        Self { context, running: watch::Sender::default() }
    }

    /// Welcomes a process, and waits until it closes its connection. In observe mode, processes send no
    /// requests.
    pub(crate) async fn serve(
        &self,
        connection: &mut SmbdConnection,
        hello: &Hello,
    ) -> Result<(), ConnectionError> {
        let smbd = ObservedSmbd { instance: Instance(hello.instance), main_process: hello.main_process };
        let is_main = hello.pid == hello.main_process;
        if is_main {
            self.context.problems.clear();
            self.running.send_replace(Some(smbd));
        }
        let read = async {
            connection.reply(&Reply::Welcome).await?;
            connection.next_request().await.map(drop)
        };
        let read = read.await;
        if is_main {
            self.running.send_if_modified(|running| running.take_if(|running| *running == smbd).is_some());
        }
        read
    }

    /// Keeps an incarnation registered while `smbd` runs. Never returns.
    pub(crate) async fn run(&self, arbiter: Arbiter) {
        let Context { replica, lease, .. } = &self.context;
        let trial = lease.trial();
        let mut running = self.running.subscribe();
        loop {
            let Ok(Some(smbd)) = running.wait_for(Option::is_some).await.map(|smbd| *smbd) else { continue };
            let Some(proposer) = replica.register(Instance(rand::random()), arbiter).await else {
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            };
            let owner = proposer.owner();
            let _ends_proposer = proposer.ended().clone().drop_guard();
            trial.begin(owner);
            let bind = async {
                let _ = trial.until().wait_for(Option::is_some).await.map(drop);
                // Write the trial lease to the shared page. If the sidecar restarts, it can then measure how
                // long the lease went without renewal.
                trial.bind(owner, smbd.instance, smbd.main_process);
                std::future::pending().await
            };
            tokio::select! {
                () = bind => {}
                () = replica.changed(&true, |state| state.is_up(owner)) => {}
                _ = async { running.wait_for(|now| *now != Some(smbd)).await.map(drop) } => {}
            }
            trial.end(owner);
            if *running.borrow() != Some(smbd) {
                trial.pauses().stop();
                replica.declare_down(owner).await;
            }
        }
    }
}
