//! Puts a new node into service under systemd, after `holdfast init` or `holdfast join`.
//!
//! Samba is changed only with the administrator's consent. Starting the sidecar can need consent too, because
//! the sidecar terminates any `smbd` that runs without the shim. If the command does not carry out a step, it
//! prints the step for the administrator.
//!
//! The activation is a transaction. [`Activation::plan`] tries what can be tried without a change. If a step
//! fails all the same, or Samba does not serve as before, the steps are taken back.

mod rollback;
mod systemd;
mod verification;

use std::collections::BTreeSet;
use std::io::{self, IsTerminal};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fmt, fs};

use anyhow::{Context, anyhow, bail, ensure};
use clap::Args;
use daemon::config::Config;
use daemon::setup::smb_conf::{self, Edit, Line};
use proto::pb::join::v1::Site;
use proto::pb::ops::v1::{NodeStatus, SettingsRequest};
use samba::config::{DroppedModules, Problem, SambaConfig as SmbConf, lacks_cluster_support};
use samba::running::{self, RunningSmbd};
use smb_service::config::SambaConfig;
use smb_service::installation::SHIM;
use support::error_chain::chain;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use self::rollback::mount_points;
pub(super) use self::rollback::{NotPutBack, OnFailure};
use self::systemd::{is_active, is_enabled, smbd_unit, systemctl};
use self::verification::{Accounts, Original, require_service};
use super::connect::{ask, connect_to_socket};
use super::findings::{Findings, Grade, text};
use super::from_ctdb;
use super::machine::PACKAGED_CONFIG;
use super::output::print;
use super::samba_check::RUNNING_SMBD;

/// The timeout for one step. It allows for the 90 s that systemd gives a service, and for the minute that a
/// new node may need to become a voter.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// How long Samba may take to serve, once systemd has started it.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(45);

/// How long a step may wait before the command says why.
const SILENT_FOR: Duration = Duration::from_secs(3);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The options that control what the command may change on this machine.
#[derive(Debug, Args)]
pub(super) struct Consent {
    /// Adds the required lines to smb.conf without asking. By default, the command shows the lines and, if it
    /// runs in a terminal, asks before adding them.
    #[arg(long)]
    write_smb_conf: bool,
    /// Restarts Samba without asking. Connected clients lose their open files. By default, the command asks
    /// first if it runs in a terminal.
    #[arg(long, conflicts_with = "no_start")]
    restart_samba: bool,
    /// Writes the files without starting the node, and prints the commands that start it.
    #[arg(long)]
    no_start: bool,
}

/// Whether this node creates the cluster or joins it later.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Position {
    /// The first node, whose users and secrets are imported into the cluster.
    First,
    Later,
}

/// The steps that put this node into service.
pub(super) struct Activation {
    /// Whether Samba still uses CTDB although `clusterd` is configured.
    pub(super) ctdb_serves: bool,
    steps: Vec<Step>,
    /// Samba's configuration before the edit, if it can be read.
    conf: Option<SmbConf>,
    edit: Option<Edit>,
    /// The public addresses at which Samba has to listen.
    public: Vec<IpAddr>,
    /// The units of Samba that run now.
    running_units: Vec<&'static str>,
    /// Where the storage of the shares is mounted now.
    mount_points: BTreeSet<String>,
    /// The state of Holdfast's unit now.
    was_enabled: bool,
    was_active: bool,
    has_units: bool,
    may_start: bool,
    may_write: bool,
    may_restart: bool,
}

#[derive(PartialEq, Eq)]
enum Step {
    WriteSmbConf,
    /// Starts Holdfast by running `systemctl` with these arguments.
    StartHoldfast(&'static str),
    /// Stops these units.
    StopSamba(String),
    StartSamba(String),
    /// Imports these databases of the first file server.
    Import(Vec<PathBuf>),
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::WriteSmbConf => f.write_str("add the lines above to smb.conf"),
            Self::StartHoldfast(arguments) => write!(f, "systemctl {arguments}"),
            Self::StopSamba(units) => write!(f, "systemctl stop {units}"),
            Self::StartSamba(units) => write!(f, "systemctl start {units}"),
            Self::Import(files) => {
                f.write_str("holdfast databases import --replace")?;
                files.iter().try_for_each(|file| write!(f, " {}", quoted(file)))
            }
        }
    }
}

const ENABLE: Step = Step::StartHoldfast("enable --now holdfast");

impl Activation {
    /// Examines Samba, tries the lines that `smb.conf` lacks, and shows them. In an interactive session, also
    /// asks for consent. Nothing is changed yet.
    pub(super) fn plan(
        config: &Config,
        site: &Site,
        public: &[IpAddr],
        position: Position,
        consent: &Consent,
    ) -> anyhow::Result<Self> {
        // The daemons check this too, but by then Samba has been stopped.
        config.check_data_formats()?;
        let has_units =
            config.path == Path::new(PACKAGED_CONFIG) && Path::new("/run/systemd/system").exists();
        let mut this = Self {
            ctdb_serves: false,
            steps: vec![ENABLE],
            conf: None,
            edit: None,
            public: public.to_vec(),
            running_units: Vec::new(),
            mount_points: BTreeSet::new(),
            was_enabled: has_units && is_enabled("holdfast"),
            was_active: has_units && is_active("holdfast"),
            has_units,
            may_start: has_units && !consent.no_start,
            may_write: consent.write_smb_conf,
            may_restart: consent.restart_samba,
        };
        let Some(samba) = &config.samba else { return Ok(this) };
        let file = samba.smb_conf.display();
        // An unreadable `smb.conf` is not an error. It may be on storage that another node has mounted, or
        // reading it may require `clusterd`.
        let conf = SmbConf::read(&samba.testparm, &samba.smb_conf)
            .and_then(|conf| conf.with_defaults_of(&samba.smbd))
            .inspect_err(|error| {
                eprintln!("warning: {file} is neither checked nor changed: {}", chain(error))
            })
            .ok();
        let uses_other_daemon = |conf: &SmbConf| {
            // If `smb.conf` enables clustering on the first node, assume that Samba uses CTDB even if CTDB is
            // stopped and its socket is missing. Otherwise this node would import its local databases instead
            // of CTDB's.
            let is_clustered = conf
                .clustering
                .as_ref()
                .is_some_and(|clustering| position == Position::First || clustering.ctdbd_socket.exists());
            is_clustered && samba.clustering_problem(conf).is_some()
        };
        ensure!(
            !site.ctdb_serves || conf.as_ref().is_none_or(|conf| conf.clustering.is_some()),
            "the cluster still uses CTDB, and {file} does not: let this machine join after the change in {}",
            from_ctdb::GUIDE
        );
        this.ctdb_serves = samba.clusterd.is_some()
            && (site.ctdb_serves || is_active("ctdb") || conf.as_ref().is_some_and(uses_other_daemon));
        if let Some(conf) = &conf {
            this.require_suitable(samba, conf)?;
            this.plan_edit(samba, conf, site)?;
            this.mount_points = mount_points(conf)?;
        } else if let Some(paths) = samba.clusterd_paths().filter(|_| position == Position::First) {
            ensure!(
                this.ctdb_serves || clusterd::backup::current(&paths)?.is_some(),
                "the cluster would have none of Samba's users, because {file} cannot be read"
            );
        }
        if this.may_start && !this.may_restart && !this.ctdb_serves {
            this.may_restart = confirms(
                "Restart Samba? Its clients lose their open files once. Say no if Pacemaker manages it.",
            )?;
        }
        let import =
            conf.as_ref().map(|conf| databases_to_import(config, conf, position)).unwrap_or_default();
        if !import.is_empty() && !this.ctdb_serves {
            clusterd::transfer::check(&import).context("the cluster cannot take Samba's databases")?;
        }
        this.conf = conf;
        this.steps = this.steps_with_samba(samba, import);
        this.steps.retain(|step| *step != Step::WriteSmbConf || this.edit.is_some());
        Ok(this)
    }

    /// Fails if this Samba could not serve its clients as a file server of the cluster.
    fn require_suitable(&self, samba: &SambaConfig, conf: &SmbConf) -> anyhow::Result<()> {
        let gets_clustered = samba.clusterd.is_some() && !self.ctdb_serves;
        if let Some(why) = conf.why_unsuitable(&samba.smb_conf, gets_clustered) {
            bail!(why);
        }
        ensure!(
            !gets_clustered || !lacks_cluster_support(&samba.smbd),
            "{} was built without cluster support: install a distribution's Samba, or use the topology separate",
            samba.smbd.display()
        );
        if !self.ctdb_serves
            && let Some(address) =
                conf.excluded_addresses(&samba.testparm, &samba.smb_conf, &self.public).first()
        {
            bail!(
                "Samba has \"bind interfaces only\", and the public address {address} is in no network of its \"interfaces\": add the address there with its prefix, or choose another"
            );
        }
        Ok(())
    }

    fn plan_edit(&mut self, samba: &SambaConfig, conf: &SmbConf, site: &Site) -> anyhow::Result<()> {
        let lines = smb_conf::missing(samba, conf, site, self.ctdb_serves);
        let edit = (!lines.is_empty()).then(|| Edit::tried(samba, conf, lines)).transpose()?;
        print(&text(&warnings(samba, edit.as_ref().map_or(conf, |edit| &edit.result)).0))?;
        self.edit = edit.filter(|edit| !edit.lines.is_empty());
        if let Some(edit) = &self.edit {
            let file = samba.smb_conf.display();
            print(&format!("\n{file} needs these lines in [global]:\n\n{}", with_costs(&edit.lines)))?;
            self.may_write = self.may_write || confirms("Add them?")?;
            if self.may_write {
                edit.check_writable()?;
            }
        }
        Ok(())
    }

    fn steps_with_samba(&mut self, samba: &SambaConfig, import: Vec<PathBuf>) -> Vec<Step> {
        if self.ctdb_serves {
            // Start the unit without enabling it. Enabling it would also start `clusterd`, which stops CTDB.
            let start = Step::StartHoldfast("start holdfast");
            // Execution stops at the first step that lacks consent, so an edit without consent goes last,
            // where it cannot block the start.
            return if self.may_write {
                vec![Step::WriteSmbConf, start]
            } else {
                vec![start, Step::WriteSmbConf]
            };
        }
        let smbd = smbd_unit();
        let conf = self.conf.as_ref();
        let has_clusterd = samba.clusterd.is_some();
        let nmbd = if smbd == "smbd" { "nmbd" } else { "nmb" };
        // Include units that are enabled but not running, because an earlier attempt may have stopped them.
        let is_used = |unit: &&str| has_clusterd && (is_active(unit) || is_enabled(unit));
        let mut units = Vec::from_iter(["winbind", nmbd].into_iter().filter(is_used));
        let pid = conf.and_then(|conf| running::pid_in(&conf.pid_directory));
        let smbd_runs = is_active(smbd) || pid.is_some_and(|pid| !matches!(RunningSmbd::of(pid), Ok(None)));
        self.running_units = units.iter().copied().filter(|unit| is_active(unit)).collect();
        self.running_units.extend(smbd_runs.then_some(smbd));
        // On a domain member, start winbindd even if its unit is neither active nor enabled. It may never
        // have run here, because it needs the domain's machine account, which this server is only now
        // receiving from the cluster.
        if has_clusterd && conf.is_some_and(|conf| conf.domain.is_some()) && !units.contains(&"winbind") {
            units.push("winbind");
        }
        units.push(smbd);
        let units = units.join(" ");

        let mut steps =
            Vec::from_iter((!self.running_units.is_empty()).then(|| Step::StopSamba(units.clone())));
        // Import the databases before changing `smb.conf`, so that Samba cannot start with empty databases if
        // this command is killed.
        steps.extend((!import.is_empty()).then_some(Step::Import(import)));
        steps.extend([Step::WriteSmbConf, ENABLE, Step::StartSamba(units)]);
        steps
    }

    fn is_allowed(&self, step: &Step) -> bool {
        match step {
            Step::WriteSmbConf => self.may_write,
            Step::Import(_) => self.may_start || self.may_write,
            Step::StartHoldfast(_) => self.may_start,
            Step::StopSamba(_) | Step::StartSamba(_) => self.may_start && self.may_restart,
        }
    }

    /// Fails if starting the sidecar requires a step to which the administrator has not consented.
    pub(super) fn require_consent(&self) -> anyhow::Result<()> {
        let before = self.steps.iter().take_while(|step| !matches!(step, Step::StartHoldfast(_)));
        let option =
            |step: &Step| if *step == Step::WriteSmbConf { "--write-smb-conf" } else { "--restart-samba" };
        let options = Vec::from_iter(before.filter(|step| !self.is_allowed(step)).map(option));
        ensure!(
            !self.may_start || options.is_empty(),
            "Holdfast cannot protect this Samba as it is. Repeat the command with {}, or with --no-start to do the steps by hand",
            options.join(" ")
        );
        Ok(())
    }

    /// Runs the steps in order until one is not allowed, and prints the steps that remain. After a failure or
    /// a signal, takes the steps back.
    pub(super) fn run(&self, config: &Config, on_failure: &OnFailure) -> anyhow::Result<()> {
        let mut begun = 0;
        let performed = ask(async {
            // The handlers stay for the life of the process, so that no second signal ends the rollback.
            let mut interrupt = signal(SignalKind::interrupt())?;
            let mut terminate = signal(SignalKind::terminate())?;
            let mut hang_up = signal(SignalKind::hangup())?;
            tokio::select! {
                performed = self.perform_all(config, &mut begun) => return performed,
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
                _ = hang_up.recv() => {}
            }
            Err(anyhow!("the command was interrupted"))
        });
        let (begun, left) = self.steps.split_at(begun);
        let undrain = performed.map_err(|error| self.roll_back(config, begun, on_failure, error))?;
        if self.may_start && undrain.is_none() {
            self.print_findings(config)?;
        }
        if !left.is_empty() {
            let steps = undrain.into_iter().chain(left.iter().map(|step| self.by_hand(config, step)));
            let steps = String::from_iter(steps.map(|step| format!("    {step}\n")));
            print(&format!("\nStill to do on this machine:\n\n{steps}"))?;
        }
        let unit = smbd_unit();
        if self.may_restart && is_active(unit) && !is_enabled(unit) {
            print(&format!(
                "\nSamba does not start at boot. Unless Pacemaker starts it, run: systemctl enable {unit}"
            ))?;
        }
        if self.ctdb_serves {
            print(&format!("\nCTDB still serves. Go on with {}", from_ctdb::GUIDE))?;
        }
        Ok(())
    }

    /// Counts the steps in `begun`. Returns the command that has to come before the remaining steps, if the
    /// node turns out to be drained.
    async fn perform_all(&self, config: &Config, begun: &mut usize) -> anyhow::Result<Option<String>> {
        let mut original = None;
        let mut undrain = None;
        for step in self.steps.iter().take_while(|step| self.is_allowed(step)) {
            *begun += 1;
            if let Step::Import(_) = step {
                original = self.original(config)?;
            }
            self.perform(config, step).await?;
            if let (Step::StartSamba(_), Some(samba)) = (step, &config.samba) {
                wait_for(SERVICE_TIMEOUT, async || require_service(config, samba, &self.public).await)
                    .await?;
                original.iter().try_for_each(|original| original.require_same(samba))?;
            }
            print(&format!("Done: {step}"))?;
            if *step == ENABLE && needs_undrain(config).await.unwrap_or(false) {
                undrain = Some(format!("holdfast nodes undrain {}", config.node.id));
                break;
            }
        }
        if self.may_start {
            wait_for(STEP_TIMEOUT, async || votes(config).await).await?;
        }
        Ok(undrain)
    }

    /// What Samba must still have after its restart. `None` if this command does not restart it, or cannot
    /// read its local databases.
    fn original(&self, config: &Config) -> anyhow::Result<Option<Original<'_>>> {
        let (Some(samba), Some(conf)) = (&config.samba, &self.conf) else { return Ok(None) };
        if conf.clustering.is_some() || !self.may_start || !self.may_restart {
            return Ok(None);
        }
        let edited = self.edit.iter().flat_map(|edit| &edit.lines).map(|line| &*line.option).collect();
        let accounts = Accounts::read(samba, conf).context("cannot list Samba's users")?;
        Ok(Some(Original { conf, edited, accounts }))
    }

    fn by_hand(&self, config: &Config, step: &Step) -> String {
        let file = quoted(&config.path);
        match step {
            _ if self.has_units => step.to_string(),
            Step::StartHoldfast(_) if config.clusterd().is_ok() && !self.ctdb_serves => {
                format!("holdfast run --config {file} &\n    holdfast clusterd --config {file} &")
            }
            Step::StartHoldfast(_) => format!("holdfast run --config {file} &"),
            Step::StopSamba(units) => format!("stop {units}"),
            Step::StartSamba(units) => {
                format!("start {units} (/usr/lib/holdfast/smbd.conf has its environment)")
            }
            Step::Import(_) => format!("{step} --config {file}"),
            Step::WriteSmbConf => step.to_string(),
        }
    }

    async fn perform(&self, config: &Config, step: &Step) -> anyhow::Result<()> {
        match step {
            Step::WriteSmbConf => self.edit.iter().try_for_each(Edit::apply),
            Step::StartHoldfast(arguments) => {
                systemctl(arguments).await?;
                wait_for(STEP_TIMEOUT, async || self.has_caught_up(config).await).await
            }
            Step::StopSamba(units) => systemctl(&format!("stop {units}")).await,
            Step::StartSamba(units) => systemctl(&format!("start {units}")).await,
            Step::Import(files) => {
                // Samba's tools create the databases that they miss, such as the one with the SID.
                let now = self.conf.as_ref().map_or_else(|| files.clone(), SmbConf::local_databases);
                clusterd::transfer::import(&config.clusterd()?.0, &now, true).map(drop)
            }
        }
    }

    async fn has_caught_up(&self, config: &Config) -> anyhow::Result<()> {
        let node = connect_to_socket(&config.node.operator_socket).await?;
        ensure!(
            node.status().await?.has_quorum,
            "it reaches no quorum; do all firewalls admit the nodes' port?"
        );
        node.answer(node.ops().settings(SettingsRequest {}).await)?;
        if let Some(samba) = &config.samba
            && !self.public.is_empty()
        {
            // `smbd` reads this list only when it starts.
            let listed = fs::read(samba.run_dir.join(shim_protocol::ADDRESSES_FILE)).unwrap_or_default();
            ensure!(!listed.is_empty(), "it does not have the public addresses");
        }
        if let Ok((paths, _)) = config.clusterd()
            && !self.ctdb_serves
        {
            ensure!(
                needs_undrain(config).await? || clusterd::transfer::has_joined(&paths),
                "its clusterd does not serve"
            );
        }
        Ok(())
    }

    /// Runs the Samba checks and prints the problems that the administrator still has to fix, such as a wrong
    /// option in a share's section.
    fn print_findings(&self, config: &Config) -> anyhow::Result<()> {
        let Some(samba) = &config.samba else { return Ok(()) };
        let mut findings = Findings::default();
        findings.samba(&super::addresses::with_saved_list(config), samba, Path::new(SHIM));
        // Omit two findings that the printed list of remaining steps already covers.
        let is_said =
            |what: &str| what == from_ctdb::STILL_SERVES || (what == RUNNING_SMBD && !self.may_restart);
        findings
            .0
            .retain(|finding| (self.ctdb_serves || finding.grade != Grade::Ok) && !is_said(&finding.what));
        if !findings.0.is_empty() {
            print(&format!("\n`holdfast doctor` says:\n\n{}", text(&findings.0)))?;
        }
        Ok(())
    }
}

/// The databases that the first file server gives to the cluster.
fn databases_to_import(config: &Config, conf: &SmbConf, position: Position) -> Vec<PathBuf> {
    let Ok((paths, _)) = config.clusterd() else { return Vec::new() };
    // Once Samba uses the cluster's databases, its local databases are outdated and must not be imported.
    let has_changed = conf.clustering.is_some() && !matches!(clusterd::backup::current(&paths), Ok(None));
    if position == Position::First && !has_changed { conf.local_databases() } else { Vec::new() }
}

/// What the administrator's own lines in `conf` cost. The setup leaves those lines as they are.
fn warnings(samba: &SambaConfig, conf: &SmbConf) -> Findings {
    let mut findings = Findings::default();
    for dropped in conf.dropped_modules() {
        findings.warning("smb.conf", dropped, DroppedModules::ADVICE);
    }
    let unprotected = samba.unprotected();
    let protected = conf.shares.iter().filter(|share| share.needs_protection(&unprotected));
    for problem in protected.flat_map(|share| &share.problems) {
        if let Problem::WrongOption { .. } = problem {
            findings.warning(
                "smb.conf",
                problem,
                "your setting stays, and the share's handles are not protected",
            );
        }
    }
    findings
}

/// Quotes a path for the shell, if it needs that.
fn quoted(path: &Path) -> String {
    let text = path.to_string_lossy();
    match text.chars().all(|character| character.is_alphanumeric() || "/._-".contains(character)) {
        true => text.into_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}

async fn own_status(config: &Config) -> anyhow::Result<NodeStatus> {
    let status = connect_to_socket(&config.node.operator_socket).await?.status().await?;
    status.nodes.into_iter().find(|node| node.node_id == status.node_id).context("it is not a member")
}

/// Whether this node must be undrained before `clusterd` can serve. A machine that replaces a drained node
/// inherits the drain along with the node's id.
async fn needs_undrain(config: &Config) -> anyhow::Result<bool> {
    Ok(config.clusterd().is_ok() && own_status(config).await?.drain.is_some())
}

async fn votes(config: &Config) -> anyhow::Result<()> {
    ensure!(!own_status(config).await?.is_joining, "it does not vote");
    Ok(())
}

/// Formats the lines for `smb.conf`, with comments that explain their side effects.
fn with_costs(lines: &[Line]) -> String {
    let mut text = String::new();
    for group in lines.chunk_by(|one, next| one.cost == next.cost) {
        text += &format!("    # {}\n", group[0].cost);
        text.extend(group.iter().map(|line| format!("    {line}\n")));
    }
    text
}

async fn wait_for(timeout: Duration, condition: impl AsyncFn() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let began_at = Instant::now();
    let mut said = String::new();
    while let Err(error) = condition().await {
        let why = format!("{error:#}");
        if began_at.elapsed() >= SILENT_FOR && why != said {
            // The terminal may be gone during a rollback.
            _ = print(&format!("Waiting for this node: {why}"));
            said = why;
        }
        if began_at.elapsed() >= timeout {
            return Err(error.context("this node is not ready; see `journalctl -u holdfast` and Samba's log"));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Whether the command runs in a terminal, where the user can answer prompts.
pub(super) fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Asks a yes-or-no question. Returns false if the session is not interactive.
fn confirms(question: &str) -> io::Result<bool> {
    if !is_interactive() {
        return Ok(false);
    }
    let answer = super::prompt::ask(&format!("\n{question} [y/N] "))?;
    Ok(matches!(&*answer.to_lowercase(), "y" | "yes"))
}
