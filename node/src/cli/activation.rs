//! Puts a new node into service under systemd, after `holdfast init` or `holdfast join`.
//!
//! Samba is changed only with the administrator's consent. Starting the sidecar can need consent too, because
//! the sidecar terminates any `smbd` that runs without the shim. If the command does not carry out a step, it
//! prints the step for the administrator.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fmt, fs};

use anyhow::{Context, ensure};
use clap::Args;
use daemon::config::Config;
use daemon::setup::smb_conf::{self, Line};
use proto::pb::join::v1::Site;
use proto::pb::ops::v1::SettingsRequest;
use samba::config::SambaConfig;
use samba::running::{self, RunningSmbd};
use smb_service::installation::SHIM;
use support::error_chain::chain;
use support::program;
use tokio::time::sleep;

use super::connect::{ask, connect_to_socket};
use super::findings::{Findings, Grade, text};
use super::from_ctdb;
use super::machine::PACKAGED_CONFIG;
use super::output::print;
use super::samba_check::RUNNING_SMBD;

/// The timeout for one step. It allows for the 90 s that systemd gives a service, and for the minute that a
/// new node may need to become a voter.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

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
pub(super) struct Activation<'a> {
    config: &'a Config,
    position: Position,
    /// Whether Samba still uses CTDB although `clusterd` is configured.
    pub(super) ctdb_serves: bool,
    steps: Vec<Step>,
    lines: Vec<Line>,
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
    /// Stops, starts or restarts Samba by running `systemctl` with these arguments.
    ControlSamba(String),
    /// Imports the first file server's databases from these directories.
    Import([String; 2]),
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::WriteSmbConf => f.write_str("add the lines above to smb.conf"),
            Self::StartHoldfast(arguments) => write!(f, "systemctl {arguments}"),
            Self::ControlSamba(arguments) => write!(f, "systemctl {arguments}"),
            Self::Import([state, private]) => {
                write!(f, "holdfast databases import --replace {state} {private}")
            }
        }
    }
}

const ENABLE: Step = Step::StartHoldfast("enable --now holdfast");

impl<'a> Activation<'a> {
    /// Examines Samba and shows the lines that `smb.conf` lacks. In an interactive session, also asks for
    /// consent. Nothing is changed yet.
    pub(super) fn plan(
        config: &'a Config,
        site: &Site,
        position: Position,
        consent: &Consent,
    ) -> anyhow::Result<Self> {
        // The daemons check this too, but by then Samba has been stopped.
        config.check_data_formats()?;
        let has_units =
            config.path == Path::new(PACKAGED_CONFIG) && Path::new("/run/systemd/system").exists();
        let mut this = Self {
            config,
            position,
            ctdb_serves: false,
            steps: vec![ENABLE],
            lines: Vec::new(),
            has_units,
            may_start: has_units && !consent.no_start,
            may_write: consent.write_smb_conf,
            may_restart: consent.restart_samba,
        };
        let Some(samba) = &config.samba else { return Ok(this) };
        let file = samba.smb_conf.display();
        // An unreadable `smb.conf` is not an error. It may be on storage that another node has mounted, or
        // reading it may require `clusterd`.
        let conf = SambaConfig::read(&samba.testparm, &samba.smb_conf)
            .and_then(|conf| conf.with_defaults_of(&samba.smbd))
            .inspect_err(|error| {
                eprintln!("warning: {file} is neither checked nor changed: {}", chain(error))
            })
            .ok();
        let uses_other_daemon = |conf: &SambaConfig| {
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
        this.lines =
            conf.iter().flat_map(|conf| smb_conf::missing(samba, conf, site, this.ctdb_serves)).collect();
        if !this.lines.is_empty() {
            print(&format!("\n{file} needs these lines in [global]:\n\n{}", with_costs(&this.lines)))?;
            this.may_write = this.may_write || confirms("Add them?")?;
        }
        if this.may_start && !this.may_restart && !this.ctdb_serves {
            this.may_restart = confirms(
                "Restart Samba? Its clients lose their open files once. Say no if Pacemaker manages it.",
            )?;
        }
        this.steps = this.steps_with_samba(conf.as_ref());
        this.steps.retain(|step| *step != Step::WriteSmbConf || !this.lines.is_empty());
        Ok(this)
    }

    fn steps_with_samba(&self, conf: Option<&SambaConfig>) -> Vec<Step> {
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
        let has_clusterd = self.config.clusterd().is_ok();
        let nmbd = if smbd == "smbd" { "nmbd" } else { "nmb" };
        // Include units that are enabled but not running, because an earlier attempt may have stopped them.
        let is_used = |unit: &&str| has_clusterd && (is_active(unit) || is_enabled(unit));
        let mut units = Vec::from_iter(["winbind", nmbd].into_iter().filter(is_used));
        let pid = conf.and_then(|conf| running::pid_in(&conf.pid_directory));
        let smbd_runs = is_active(smbd) || pid.is_some_and(|pid| !matches!(RunningSmbd::of(pid), Ok(None)));
        let runs = smbd_runs || units.iter().copied().any(is_active);
        // On a domain member, start winbindd even if its unit is neither active nor enabled. It may never
        // have run here, because it needs the domain's machine account, which this server is only now
        // receiving from the cluster.
        if has_clusterd && conf.is_some_and(|conf| conf.domain.is_some()) && !units.contains(&"winbind") {
            units.push("winbind");
        }
        units.push(smbd);
        let units = units.join(" ");

        let mut steps = Vec::from_iter(runs.then(|| Step::ControlSamba(format!("stop {units}"))));
        // Import the databases before changing `smb.conf`, so that Samba cannot start with empty databases if
        // this command is interrupted.
        if let Some(conf) = conf.filter(|conf| self.must_import(conf)) {
            steps.push(Step::Import(["state directory", "private dir"].map(|option| conf.global(option))));
        }
        steps.extend([Step::WriteSmbConf, ENABLE, Step::ControlSamba(format!("start {units}"))]);
        steps
    }

    fn must_import(&self, conf: &SambaConfig) -> bool {
        let Ok((paths, _)) = self.config.clusterd() else { return false };
        // Once Samba uses the cluster's databases, its local databases are outdated and must not be imported.
        let has_changed = conf.clustering.is_some() && !matches!(clusterd::backup::current(&paths), Ok(None));
        self.position == Position::First && !has_changed && conf.private_dir.join("secrets.tdb").exists()
    }

    fn is_allowed(&self, step: &Step) -> bool {
        match step {
            Step::WriteSmbConf => self.may_write,
            Step::Import(_) => self.may_start || self.may_write,
            Step::StartHoldfast(_) => self.may_start,
            Step::ControlSamba(_) => self.may_start && self.may_restart,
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

    /// Runs the steps in order until one is not allowed or fails. Then prints the steps that remain.
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let mut left = &self.steps[..];
        let mut result = Ok(());
        let mut undrain = None;
        while let Some((step, later)) = left.split_first().filter(|(step, _)| self.is_allowed(step)) {
            result = ask(self.perform(step));
            if result.is_err() {
                break;
            }
            print(&format!("Done: {step}"))?;
            left = later;
            if *step == ENABLE && ask(self.needs_undrain()).unwrap_or(false) {
                undrain = Some(format!("holdfast nodes undrain {}", self.config.node.id));
                break;
            }
        }
        if result.is_ok() && self.may_start {
            result = ask(wait_for(async || self.votes().await));
            if undrain.is_none() {
                self.print_findings()?;
            }
        }
        if !left.is_empty() {
            let steps = undrain.into_iter().chain(left.iter().map(|step| self.by_hand(step)));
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
        result
    }

    fn by_hand(&self, step: &Step) -> String {
        let file = self.config.path.display();
        match step {
            _ if self.has_units => step.to_string(),
            Step::StartHoldfast(_) if self.config.clusterd().is_ok() && !self.ctdb_serves => {
                format!("holdfast run --config {file} &\n    holdfast clusterd --config {file} &")
            }
            Step::StartHoldfast(_) => format!("holdfast run --config {file} &"),
            Step::ControlSamba(action) => {
                format!("{action} (/usr/lib/holdfast/smbd.conf has its environment)")
            }
            Step::Import(_) => format!("{step} --config {file}"),
            Step::WriteSmbConf => step.to_string(),
        }
    }

    async fn perform(&self, step: &Step) -> anyhow::Result<()> {
        match step {
            Step::WriteSmbConf => self.config.samba.iter().try_for_each(|samba| {
                let path = &samba.smb_conf;
                self.write_smb_conf(path).with_context(|| format!("cannot change {}", path.display()))
            }),
            Step::StartHoldfast(arguments) => {
                systemctl(arguments).await?;
                wait_for(async || self.has_caught_up().await).await
            }
            Step::ControlSamba(arguments) => systemctl(arguments).await,
            Step::Import(dirs) => {
                let (paths, _) = self.config.clusterd()?;
                clusterd::transfer::import(&paths, &dirs.each_ref().map(PathBuf::from), true).map(drop)
            }
        }
    }

    fn write_smb_conf(&self, path: &Path) -> io::Result<()> {
        let copy = path.with_added_extension("before-holdfast");
        if !copy.exists() {
            fs::copy(path, copy)?;
        }
        support::files::rewrite(
            path,
            smb_conf::with_lines(&fs::read_to_string(path)?, &self.lines).as_bytes(),
        )
    }

    async fn has_caught_up(&self) -> anyhow::Result<()> {
        let node = connect_to_socket(&self.config.node.operator_socket).await?;
        ensure!(
            node.status().await?.has_quorum,
            "it reaches no quorum; do all firewalls admit the nodes' port?"
        );
        node.answer(node.ops().settings(SettingsRequest {}).await)?;
        if let Ok((paths, _)) = self.config.clusterd()
            && !self.ctdb_serves
        {
            ensure!(
                self.needs_undrain().await? || clusterd::transfer::has_joined(&paths),
                "its clusterd does not serve"
            );
        }
        Ok(())
    }

    /// Whether this node must be undrained before `clusterd` can serve. A machine that replaces a drained
    /// node inherits the drain along with the node's id.
    async fn needs_undrain(&self) -> anyhow::Result<bool> {
        let status = connect_to_socket(&self.config.node.operator_socket).await?.status().await?;
        let own = status.nodes.iter().find(|node| node.node_id == status.node_id);
        Ok(self.config.clusterd().is_ok() && own.is_some_and(|node| node.drain.is_some()))
    }

    async fn votes(&self) -> anyhow::Result<()> {
        let status = connect_to_socket(&self.config.node.operator_socket).await?.status().await?;
        let own = status.nodes.iter().find(|node| node.node_id == status.node_id);
        ensure!(own.is_some_and(|node| !node.is_joining), "it does not vote");
        Ok(())
    }

    /// Runs the Samba checks and prints the problems that the administrator still has to fix, such as a wrong
    /// option in a share's section.
    fn print_findings(&self) -> anyhow::Result<()> {
        let Some(samba) = &self.config.samba else { return Ok(()) };
        let mut findings = Findings::default();
        findings.samba(&super::addresses::with_saved_list(self.config), samba, Path::new(SHIM));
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

/// Formats the lines for `smb.conf`, with comments that explain their side effects.
fn with_costs(lines: &[Line]) -> String {
    let mut text = String::new();
    for group in lines.chunk_by(|one, next| one.cost == next.cost) {
        text += &format!("    # {}\n", group[0].cost);
        text.extend(group.iter().map(|line| format!("    {line}\n")));
    }
    text
}

async fn wait_for(condition: impl AsyncFn() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let began_at = Instant::now();
    let mut said = String::new();
    while let Err(error) = condition().await {
        let why = format!("{error:#}");
        if began_at.elapsed() >= SILENT_FOR && why != said {
            print(&format!("Waiting for this node: {why}"))?;
            said = why;
        }
        if began_at.elapsed() >= STEP_TIMEOUT {
            return Err(
                error.context("this node is not ready; see `holdfast status` and `journalctl -u holdfast`")
            );
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn systemctl(arguments: &str) -> anyhow::Result<()> {
    let words = Vec::from_iter(["systemctl"].into_iter().chain(arguments.split(' ')));
    program::stdout_of(&words, "", STEP_TIMEOUT).await.map(drop)
}

fn systemctl_succeeds(arguments: &[&str]) -> bool {
    Command::new("systemctl").args(arguments).output().is_ok_and(|ended| ended.status.success())
}

fn is_active(unit: &str) -> bool {
    // Check the output, not the exit code: in a chroot, `systemctl` ignores the command and succeeds.
    Command::new("systemctl")
        .args(["is-active", unit])
        .output()
        .is_ok_and(|ended| ended.stdout.starts_with(b"activ"))
}

/// The name of the unit of `smbd`. On Debian, `smb` is only an alias, which never counts as enabled.
fn smbd_unit() -> &'static str {
    if systemctl_succeeds(&["cat", "smbd.service"]) { "smbd" } else { "smb" }
}

fn is_enabled(unit: &str) -> bool {
    let ended = Command::new("systemctl").args(["is-enabled", unit]).output();
    ended.is_ok_and(|ended| ended.stdout.starts_with(b"enabled"))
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
    eprint!("\n{question} [y/N] ");
    let answer = io::stdin().lines().next().transpose()?.unwrap_or_default();
    Ok(matches!(&*answer.trim().to_lowercase(), "y" | "yes"))
}
