//! Makes this node follow the [mode](Mode) of the cluster.
//!
//! This module is the only place in the sidecar that switches between modes. It routes the processes of
//! `smbd` either to the registrar or, in observe mode, to the observer. The gate, the self-fence and orphans
//! all depend on an incarnation, so none of them exists without one. The shim reads the mode from the shared
//! page.
//!
//! The steps of each switch, in order:
//!
//! - To `Observe`: write the mode to the shared page. End the incarnation, but leave its processes running.
//!   Create `OBSERVE_LINK`, the symbolic link that tells `smbd` the mode after a reboot.
//! - To `Arming`: wait until a running `smbd` has registered and has a service lease. Remove the link. Write
//!   the mode to the page. Give every process time to set its self-fence timer. Commit `Armed`.
//! - To `Protect`: write the mode to the page. Each process then enters the shares of its clients.
//!
//! Once a node has reported `Armed`, it serves clients only while it has a service lease. This holds until
//! the cluster returns to observe mode. Failovers can happen only after all nodes have reported `Armed`.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use samba::databases::{LocalDatabases, PlaceError};
use samba::running::{self, RunningSmbd};
use shim_protocol::LeaseWriter;
use statedb::{ChangeSettings, Command, Mode, NodeState, Owner, Settings, SettingsChange, State};
use support::error_chain::chain;
use support::os;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{info, warn};

use super::observer::Observer;
use super::registrar::Registrar;
use crate::context::Context;
use crate::installation::Records;
use crate::opens::orphans::databases::with_databases;

/// The pause between two checks, or before a step is retried.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The pause before a failed change of [`shim_protocol::OBSERVE_LINK`] is retried.
const LINK_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The time within which every `smbd` process notices a change to the shared page. The shim reads the page at
/// least once a second.
const SEEN_WITHIN: Duration = Duration::from_millis(1200);

/// The maximum time that a newly started sidecar waits for its SMB service to be set up, if the cluster is
/// leaving observe mode. A standby node that cannot set up the service always waits for the full time.
const PREPARED_WITHIN: Duration = Duration::from_secs(10);

/// Which component handles the processes of `smbd`. Their connections are closed when the route changes.
#[derive(Clone, Debug, Default)]
pub(crate) enum Route {
    /// The mode is not known yet.
    #[default]
    Nowhere,
    Observer(Arc<Observer>),
    Registrar {
        /// See [`Settings::armed_at`].
        armed_at: u64,
    },
}

/// The files from which `smbd` learns the mode.
#[derive(Clone, Debug)]
pub struct ModeFiles {
    /// The directory with the symbolic link from which `smbd` learns the mode after a reboot.
    pub data_dir: PathBuf,
    /// The directory with the shared page.
    pub run_dir: PathBuf,
}

/// Switches this node between the modes.
#[derive(Debug)]
pub struct Switch {
    context: Context,
    /// The files that publish the mode, or `None` on a node that only votes.
    files: Option<ModeFiles>,
    /// The registrar of the SMB service. It is `None` on a node that only votes, and until the service is
    /// prepared.
    registrar: watch::Sender<Option<Arc<Registrar>>>,
    route: watch::Sender<Route>,
}

impl Switch {
    /// Creates the switch. `files` is `None` on a node that only votes.
    pub fn new(context: Context, files: Option<ModeFiles>) -> Self {
        Self { context, files, registrar: watch::Sender::default(), route: watch::Sender::default() }
    }

    /// Attaches the SMB service, once its shared page exists. Returns the route for its processes.
    pub(crate) fn serve(&self, registrar: Arc<Registrar>) -> watch::Receiver<Route> {
        self.route.send_replace(Route::Nowhere);
        self.registrar.send_replace(Some(registrar));
        self.route.subscribe()
    }

    /// Switches this node's mode whenever the cluster's mode changes. Never returns. `observes_at_first` says
    /// whether to use observe mode until this node first learns the cluster's settings.
    pub async fn run(&self, observes_at_first: bool) {
        let replica = &self.context.replica;
        let read = |state: &State| state.settings().map(|settings| (settings.mode, settings.armed_at));
        if observes_at_first && replica.read(read).is_none() {
            self.set_link(true).await;
        }
        // Catch up with the log before acting on the mode. The state that was restored from disk may be
        // outdated: it could show observe mode even if this node has already reported `Armed`.
        replica.caught_up().await;
        let mut registrars = self.registrar.subscribe();
        loop {
            let known = replica.read(read);
            let registrar = registrars.borrow_and_update().clone();
            let follow = async {
                match known {
                    None => {}
                    Some((Mode::Observe, _)) => self.observe(registrar.as_deref()).await,
                    Some((Mode::Arming, armed_at)) => self.arm(registrar.as_deref(), armed_at).await,
                    Some((Mode::Protect, armed_at)) => self.protect(registrar.as_deref(), armed_at).await,
                }
                std::future::pending().await
            };
            tokio::select! {
                biased;
                _ = registrars.changed() => {}
                () = replica.changed(&known, read) => {}
                () = follow => {}
            }
        }
    }

    async fn observe(&self, registrar: Option<&Registrar>) {
        self.stop_protecting(registrar).await;
        info!("observing: no handle is protected, and smbd works as without Holdfast");
        let Some(registrar) = registrar else { return self.keep_link(true).await };
        let observer = Arc::new(Observer::new(self.context.clone()));
        self.route.send_replace(Route::Observer(Arc::clone(&observer)));
        tokio::join!(
            self.keep_link(true),
            remove_orphans(registrar),
            observer.run(registrar.smbd.topology.arbiter())
        );
    }

    async fn stop_protecting(&self, registrar: Option<&Registrar>) {
        self.show(shim_protocol::Mode::Observe).await;
        self.route.send_replace(Route::Nowhere);
        if let Some(registrar) = registrar {
            registrar.release().await;
            if let Some(page) = self.page() {
                self.context.lease.trial().show_in(crate::lease_page::ShimPage(page));
            }
        }
    }

    async fn arm(&self, registrar: Option<&Registrar>, armed_at: u64) {
        let replica = &self.context.replica;
        let Some(slot) = replica.slot() else { return };
        let unarmed = || {
            let settings = replica.read(|state| state.settings().copied())?;
            (settings.armed_at == armed_at && settings.armed_nodes >> slot & 1 == 0).then_some(settings)
        };
        if self.files.is_some() && registrar.is_none() && unarmed().is_some() {
            // A running smbd must register before this node reports its self-fence as armed, so give the SMB
            // service time to start. `run` cancels this sleep as soon as the service is ready.
            sleep(PREPARED_WITHIN).await;
        }
        let shown = self.page().and_then(|page| page.mode());
        let is_resumed =
            shown == Some(shim_protocol::Mode::Arming) && matches!(*self.route.borrow(), Route::Nowhere);
        if unarmed().is_some() && !is_resumed {
            // The cluster may have been in observe mode so briefly that this node missed it. Switch to that
            // mode first, so that arming always starts from the same state.
            self.stop_protecting(registrar).await;
            self.end_observer(armed_at).await;
            self.route_to(registrar, armed_at);
            while self.has_unbound_smbd(registrar) {
                sleep(POLL_INTERVAL).await;
            }
        }
        self.keep_link(false).await;
        self.show(shim_protocol::Mode::Arming).await;
        self.route_to(registrar, armed_at);
        while unarmed().is_some() && self.has_unbound_smbd(registrar) {
            sleep(POLL_INTERVAL).await;
        }
        sleep(SEEN_WITHIN).await;
        while let Some(Settings { changed_at, armed_nodes, .. }) = unarmed() {
            // Count the nodes that have to report `Armed`. These are the current members, plus any node that
            // was removed from the cluster after it had reported. If removed nodes were left out of the
            // total, the report of a removed node would make up for a member that has not reported yet.
            let slots =
                replica.members().active().fold(armed_nodes, |slots, (_, node)| slots | 1 << node.slot);
            let change = SettingsChange::Armed { rank: slot.into(), nodes: slots.count_ones() };
            let change = ChangeSettings { after: Some(changed_at), change };
            replica.propose_until_answered(Command::ChangeSettings(Box::new(change))).await;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether an `smbd` is running without a lease. Such an `smbd` would be killed when the mode changes.
    fn has_unbound_smbd(&self, registrar: Option<&Registrar>) -> bool {
        let Some(registrar) = registrar else {
            // There is no registrar, but this sidecar may still be starting. In that case, the only source
            // for the pid of `smbd` is the shared page that the previous sidecar left behind.
            let known = self.page().and_then(|page| page.current());
            return known.is_some_and(|lease| has_shim(lease.main_process));
        };
        registrar.running().is_none()
            && running::pid_in(&registrar.smbd.shares.config().pid_directory).is_some_and(has_shim)
    }

    /// Ends the trial lease, which stands in for the service lease in observe mode. `armed_at` is the log
    /// index at which observe mode ended. If this node's incarnation registered before that index, it is also
    /// declared down. Does nothing if there is no registrar, which is the case until the SMB service is set
    /// up, and always on a node that only votes.
    async fn end_observer(&self, armed_at: u64) {
        let replica = &self.context.replica;
        let trial = self.context.lease.trial();
        let before = replica.read(|state| {
            let node = state
                .node(replica.id())
                .filter(|node| node.state == NodeState::Up && node.registered_at < armed_at);
            node.map(|node| Owner { node: replica.id(), incarnation: node.incarnation })
        });
        // Keep the trial lease until the SMB service is set up and has a registrar. Until then, the lease in
        // the shared page is the only way to find the pid of `smbd`.
        if self.registrar.borrow().is_none() {
            return;
        }
        let owner = *trial.owner().borrow();
        if let Some(owner) = owner {
            trial.end(owner);
        }
        trial.pauses().stop();
        if let Some(before) = before {
            replica.declare_down(before).await;
            replica.until(|state| !state.is_up(before)).await;
        }
    }

    async fn protect(&self, registrar: Option<&Registrar>, armed_at: u64) {
        self.show(shim_protocol::Mode::Protect).await;
        self.route_to(registrar, armed_at);
        self.keep_link(false).await;
    }

    fn route_to(&self, registrar: Option<&Registrar>, armed_at: u64) {
        let is_routed = matches!(*self.route.borrow(), Route::Registrar { armed_at: at } if at == armed_at);
        if registrar.is_some() && !is_routed {
            self.route.send_replace(Route::Registrar { armed_at });
        }
    }

    /// Writes the mode to the shared page, if a page exists. Retries forever, because later steps rely on it.
    async fn show(&self, mode: shim_protocol::Mode) {
        let Some(files) = &self.files else { return };
        loop {
            match LeaseWriter::open(&files.run_dir.join(shim_protocol::PAGE_FILE)) {
                Ok(page) => return page.into_iter().for_each(|page| page.set_mode(mode)),
                Err(error) => warn!(error = %chain(&error), "cannot set the mode of smbd; retrying"),
            }
            sleep(SEEN_WITHIN).await;
        }
    }

    async fn keep_link(&self, observes: bool) {
        while !self.set_link(observes).await {
            sleep(LINK_RETRY_INTERVAL).await;
        }
    }

    /// Creates or removes [`shim_protocol::OBSERVE_LINK`], and syncs the directory. Returns false on failure.
    async fn set_link(&self, observes: bool) -> bool {
        let Some(files) = &self.files else { return true };
        let ModeFiles { data_dir, run_dir } = files.clone();
        let set = move || -> io::Result<()> {
            let link = data_dir.join(shim_protocol::OBSERVE_LINK);
            let before = fs::read_link(&link).ok();
            if before.as_ref() == Some(&run_dir).filter(|_| observes) {
                return Ok(());
            }
            fs::remove_file(&link)
                .or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })?;
            if observes {
                std::os::unix::fs::symlink(run_dir, link)?;
            }
            File::open(data_dir)?.sync_all()
        };
        let failed = |error: &io::Error| {
            warn!(data_dir = %files.data_dir.display(), %error, "cannot persist the mode (observe or protect); after a reboot, smbd may start in the wrong mode");
        };
        os::run_blocking(set).await.inspect_err(failed).is_ok()
    }

    fn page(&self) -> Option<LeaseWriter> {
        LeaseWriter::open(&self.files.as_ref()?.run_dir.join(shim_protocol::PAGE_FILE)).ok().flatten()
    }
}

fn has_shim(pid: u32) -> bool {
    RunningSmbd::of(pid).is_ok_and(|smbd| smbd.is_some_and(|smbd| smbd.has_shim))
}

/// Removes from Samba's databases the orphans that this node placed there before observe mode began. In
/// observe mode, Samba would refuse to let clients reclaim them, and would never expire them.
async fn remove_orphans(registrar: &Registrar) {
    // Give the reconciler time to finish placing its last batch.
    sleep(SEEN_WITHIN).await;
    while registrar.smbd.records() == Records::NotSeen {
        sleep(SEEN_WITHIN).await;
    }
    let remove = |databases: &mut LocalDatabases| {
        for open in databases.disconnected_opens()? {
            if let Some(cookie) =
                open.backend_cookie.filter(|cookie| cookie.stat.mode == shim_protocol::MODE_TO_BE_READ)
            {
                databases.remove(open.open_persistent_id, cookie.file)?;
            }
        }
        Ok::<_, PlaceError>(())
    };
    let Registrar { smbd, context, key_filter, .. } = registrar;
    if let Some(Err(error)) = with_databases(smbd, &context.replica, key_filter, remove).await {
        warn!(error = %chain(&error), "cannot remove the orphans of dead nodes; restart smbd if they block files");
    }
}
