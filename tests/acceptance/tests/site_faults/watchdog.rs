//! A machine without power, whose management controller has none either.

use std::cell::Cell;
use std::sync::Arc;

use harness::machines::Machine;
use programs::benchmark::TenFiles;
use programs::linux::{Guest, Kernel};
use tempfile::TempDir;

use crate::prelude::*;
use crate::real_storage::Logged;

/// Lets an ordinary file answer the requests of a watchdog with the identity `DRIVER`, and writes each
/// setting to the file. It resets nothing.
const HARMLESS_WATCHDOG: &str = r#"
    #include <linux/watchdog.h>
    #include <stdio.h>
    #include <sys/syscall.h>
    #include <unistd.h>
    int ioctl(int fd, unsigned long request, void *argument) {
        static const struct watchdog_info info = { WDIOF_MAGICCLOSE | WDIOF_PRETIMEOUT, 0, "DRIVER" };
        if (request == WDIOC_GETSUPPORT) return *(struct watchdog_info *)argument = info, 0;
        if (request == WDIOC_SETTIMEOUT) return dprintf(fd, " timeout=%d ", *(int *)argument), 0;
        if (request == WDIOC_SETPRETIMEOUT) return dprintf(fd, " early=%d ", *(int *)argument), 0;
        return syscall(SYS_ioctl, fd, request, argument);
    }"#;

const SOFTDOG: &str = "Software Watchdog";

/// The pair, with a management controller that reports its status, but cannot switch.
struct Site {
    cluster: Logged,
    machines: Vec<Arc<Machine>>,
    dir: TempDir,
    _library: Preload,
}

impl Site {
    /// `more` gives the further fences of a node from the directory and the node's host name.
    async fn start(options: ClusterOptions, more: impl Fn(&Path, &str) -> String) -> Self {
        Self::with_driver(SOFTDOG, options, more).await.unwrap()
    }

    async fn with_driver(
        driver: &str,
        options: ClusterOptions,
        more: impl Fn(&Path, &str) -> String,
    ) -> anyhow::Result<Self> {
        let machines = Vec::from_iter((0..3).map(|_| Arc::new(Machine::separate())));
        let (dir, library) =
            (tempfile::tempdir()?, Preload::compile(&HARMLESS_WATCHDOG.replace("DRIVER", driver))?);
        let (agent, program) = (dir.path().join("fence_ipmilan"), dir.path().join("holdfast"));
        write_program(&agent, "grep -q action=reboot && sleep 500; true");
        let holdfast = harness::shipped("holdfast").unwrap_or(PROGRAM.into());
        write_program(&program, &format!("LD_PRELOAD={} exec {holdfast:?} \"$@\"", library.variable().1));
        for host in machines.iter().map(|machine| machine.sh("hostname")) {
            let file = dir.path().join(&host);
            fs::write(&file, format!("agent={}\n{}", agent.display(), more(dir.path(), &host))).unwrap();
            set_mode(&file, 0o600);
        }
        let storage = Some(format!("kind = 'fence-agent'\nagents_dir = {:?}", dir.path()));
        let options = ClusterOptions { storage, release: Release::Build(program), ..options.on(&machines) };
        Ok(Self { cluster: Logged(Cluster::start(options).await?), machines, dir, _library: library })
    }

    /// What the watchdog of a node has been told.
    fn told(&self, node: usize) -> String {
        fs::read_to_string(self.dir.path().join(self.machines[node].sh("hostname") + ".watchdog")).unwrap()
    }
}

fn harmless_watchdog(dir: &Path, host: &str) -> String {
    let device = dir.join(format!("{host}.watchdog"));
    fs::write(&device, "").unwrap();
    format!("agent=watchdog\ndevice={}", device.display())
}

/// Pulls the plug of the serving node, and returns how long it took until its handles were back.
async fn pull_the_plug(site: &mut Site) -> Duration {
    let cluster = &mut site.cluster.0;
    cluster.wait_until("a green status", 1, |it| it.is_protected && it.warnings.is_empty()).await.unwrap();
    let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();
    let began = Instant::now();
    site.machines[0].unplug();
    cluster.crash(0).unwrap();
    assert_eq!(files.move_to(cluster, 1).await.unwrap().0, 10);
    eprintln!("the handles are back after {:.1?}", began.elapsed());
    began.elapsed()
}

#[test(Samba, Networks, Ci)]
fn a_watchdog_saves_the_handles_of_a_machine_without_power() {
    in_network(async {
        let mut site = Site::start(pair(), harmless_watchdog).await;
        assert!(pull_the_plug(&mut site).await >= Duration::from_secs(22), "it may not have been reset yet");
        // A sidecar that is stopped leaves no watchdog running.
        assert!(site.told(1).ends_with('.'));
        site.cluster.0.stop_sidecar(1).await.unwrap();
        assert!(site.told(1).ends_with('V'));
    });
}

#[test(Samba, Networks, Long)]
fn no_handle_moves_before_the_second_expiry_of_intels_watchdog() {
    in_network(async {
        let mut site = Site::with_driver("iTCO_wdt", pair(), harmless_watchdog).await.unwrap();
        let waited = pull_the_plug(&mut site).await;
        let told = site.told(0);
        let timeouts = told.split(' ').filter_map(|word| word.strip_prefix("timeout=")?.parse::<u64>().ok());
        assert!(waited.as_secs() > 2 * timeouts.max().unwrap(), "{waited:?} after {told}");
        assert!(told.starts_with(" early=0 "), "a pretimeout could panic the machine: {told}");
    });
}

#[test(Samba, Networks, Long)]
fn init_and_join_refuse_a_machine_without_its_watchdog() {
    in_network(async {
        for (node, command) in [(0, "holdfast init"), (1, "holdfast join")] {
            let count = Cell::new(0);
            let fence = |dir: &Path, host: &str| {
                let lacks_it = count.replace(count.get() + 1) == node;
                harmless_watchdog(dir, host) + if lacks_it { ".missing" } else { "" }
            };
            let error = format!("{:#}", Site::with_driver(SOFTDOG, pair(), fence).await.err().unwrap());
            assert!(error.contains(command) && error.contains("which this machine does not have"), "{error}");
        }
    });
}

#[test(Samba, Networks, Manual)]
fn the_next_agent_is_tried_if_one_hangs() {
    in_network(async {
        pull_the_plug(&mut Site::start(pair(), |_, _| "agent=cat".to_owned()).await).await;
    });
}

#[test(Samba, Networks, Long)]
fn the_status_warns_if_the_only_fence_is_a_management_controller_or_the_watchdog_fails() {
    in_network(async {
        for (more, warning) in [
            ("", "only through that machine's management controller"),
            ("agent=watchdog\ndevice=/dev/full", "does not run"),
        ] {
            let mut site = Site::start(pair(), |_, _| more.to_owned()).await;
            site.cluster.0.wait_for_warning(1, warning).await.unwrap();
        }
    });
}

/// Node 0 moves into a guest, whose kernel has a real watchdog. Its storage is a disk that can hang.
#[test(Samba, Networks, Linux("current"), Manual, Alone)]
fn a_watchdog_resets_only_a_machine_without_a_lease_whose_writes_hang() {
    /// Longer than the lease and the timeout of the watchdog together.
    const OUTAGE: Duration = Duration::from_secs(27);
    in_network(async {
        let Site { cluster: Logged(cluster), machines, dir, _library } =
            &mut Site::start(separate(), harmless_watchdog).await;
        cluster.kill(0).unwrap();
        machines[0].unplug();
        let guest = Guest::boot(Kernel::Current).await.unwrap();
        let (host, address) = (machines[0].sh("hostname"), machines[0].address());
        let (config, smb_conf) = (cluster.config_file(0), cluster.smbd(0).config_file());
        let (holdfast, shim) =
            (harness::shipped("holdfast").unwrap_or(PROGRAM.into()), harness::shim().unwrap());
        let copied = [config.parent().unwrap().parent().unwrap(), cluster.site().dir(), dir.path()]
            .map(Path::to_owned);
        let run_dir = daemon::config::Config::load(config).unwrap().samba.unwrap().run_dir;
        let script = format!(
            r#"hostname {host}; ip address add {address}/24 dev vec0; ip route replace 192.0.2.0/24 dev vec0 src {address}
               modprobe -d "$kernel" softdog; mkdir /mnt/host /mnt/outer /mnt/inner; mount -t hostfs none /mnt/host
               for it in {copied} {holdfast:?} {shim:?}; do test -e $it || (cd /mnt/host; cp -a --parents .$it /); done
               mount -t tmpfs none /mnt/outer; truncate -s 64M /mnt/outer/disk; mkfs.ext4 -q /mnt/outer/disk
               mount -o loop /mnt/outer/disk /mnt/outer; truncate -s 32M /mnt/outer/disk; mkfs.ext4 -q /mnt/outer/disk
               echo /mnt/outer/disk /mnt/inner ext4 loop >/run/fstab; mount --bind /run/fstab /etc/fstab; mount /mnt/inner
               printf 'agent=watchdog\ndevice=%s' /dev/watchdog? >{agents:?}/{host}
               sed -i 's,^agents_dir,mounts = ["/mnt/inner"]\n&,' {config:?}
               HOLDFAST_RUN_AS=holdfast {holdfast:?} run --config {config:?} >>/run/log 2>&1 &
               until test -S {socket:?} && grep -q . /proc/$!/status; do sleep 1; done; sleep 3
               LD_PRELOAD={shim:?} HOLDFAST_RUN_DIR={run_dir:?} setsid smbd -F --no-process-group -s {smb_conf:?} </dev/null >>/run/log 2>&1 &"#,
            copied = copied.map(|path| path.display().to_string()).join(" "),
            agents = dir.path(),
            socket = run_dir.join(shim_protocol::SOCKET_FILE),
        );
        guest.sh(&script).await.unwrap();
        let log = async || guest.sh("cat /run/log").await.unwrap();
        let until_logged = async |text: &str| {
            let logged = wait::try_until!(log().await.contains(text), "{text}");
            assert!(logged.is_ok(), "{text}:\n{}", log().await);
        };
        until_logged("feeding the watchdog").await;
        until_logged("change=attach").await;
        let switch = |is_away| machines[1..].iter().for_each(|machine| machine.drop_packets(is_away));
        let is_reset = || guest.console().contains("softdog: Initiating");

        switch(true);
        wait::let_pass("an outage of the network", OUTAGE).await;
        switch(false);
        until_logged("the service lease was renewed").await;
        guest.sh("findmnt --types ext4 /mnt/outer || exit; fsfreeze --freeze /mnt/outer; echo data >/mnt/inner/file").await.unwrap();
        wait::let_pass("storage that hangs", OUTAGE).await;
        assert!(!is_reset(), "{}", guest.console());
        eprintln!("{}", log().await);

        switch(true);
        let began = Instant::now();
        wait::until!(is_reset(), "the reset");
        assert!(began.elapsed() < Duration::from_secs(25), "the others would have taken over");
    });
}
