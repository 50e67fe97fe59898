//! Runs two file servers as qemu guests, each with its own kernel, systemd and Holdfast's units. The voter
//! runs on the host. A power cut is simulated by killing qemu.

use std::{
    io::{self, Read, Write},
    net::TcpStream,
    process::Command,
    thread,
};

use harness::{
    cluster_fs::{ClusterFs, FsKind},
    process::ProcessGroup,
    workload::{GrantedOpen, PlannedOpen},
};
use runner::wait;

use super::*;
use crate::booted::{SHARE, connect};

pub(super) const PACKAGES: &[&str] = &[
    "qemu-system-x86",
    "busybox-static",
    "udev",
    "drbd-utils",
    "ocfs2-tools",
    "tgt",
    "open-iscsi",
    "sg3-utils",
    "lvm2",
    "multipath-tools",
];
pub(super) const ADDRESSES: [&str; 2] = ["192.0.2.11", "192.0.2.12"];

/// The cluster's `node_down_after_ms`. It is long because the guests' emulated processors are slow.
const TIMEOUT_MS: u64 = 10_000;

pub(super) struct Guests<'a> {
    pub(super) site: &'a SambaSite,
    /// The public address, if the cluster has one.
    pub(super) public: Option<&'static str>,
    /// What a guest needs after a boot to reach its storage.
    pub(super) at_boot: String,
    /// The two guests come first, and the voter last.
    pub(super) processes: Vec<ProcessGroup>,
}

/// The status summary that the tests expect. No better status is possible, because the standby has no access
/// to the volume and has never taken over.
const ONLY_A_DRILL_IS_MISSING: &str = "Serving, but a failover is unverified.";

/// Runs a script in a guest. If the script fails, the error contains its output.
pub(super) fn try_on(guest: usize, script: &str) -> io::Result<String> {
    let mut shell =
        TcpStream::connect_timeout(&format!("{}:23", ADDRESSES[guest]).parse().unwrap(), wait::LIMIT)?;
    let mut output = String::new();
    // `init` and `join` take minutes on an emulated processor.
    shell.set_read_timeout(Some(3 * wait::LIMIT))?;
    shell.write_all(format!("(set -e\n{script}\n) </dev/null 2>&1; echo \" $?\"; exit\n").as_bytes())?;
    shell.read_to_string(&mut output)?;
    if output.ends_with(" 0\n") { Ok(output) } else { Err(io::Error::other(output)) }
}

#[track_caller]
pub(super) fn run(guest: usize, script: &str) -> String {
    try_on(guest, script).unwrap_or_else(|error| panic!("{script}\n{error}"))
}

pub(super) fn on_both(script: &str) {
    thread::scope(|scope| [0, 1].into_iter().for_each(|guest| drop(scope.spawn(move || run(guest, script)))));
}

impl Drop for Guests<'_> {
    fn drop(&mut self) {
        for guest in (0..2).filter(|_| thread::panicking()) {
            eprintln!("{}", try_on(guest, "journalctl -n 150").unwrap_or_else(|error| error.to_string()));
        }
    }
}

impl<'a> Guests<'a> {
    /// Boots the guests with these disks, and installs Holdfast. `entry` is the line for `/etc/fstab`.
    pub(super) fn boot(site: &'a SambaSite, disks: [&str; 2], entry: &str) -> Self {
        let mut this = Self { site, public: None, at_boot: "true".to_owned(), processes: Vec::new() };
        let dir = site.dir().display();
        this.sh("tests/machine/make-kernel");
        for (number, disk) in (1..).zip(disks) {
            this.sh(&format!("truncate -s 256M {dir}/{disk}"));
            this.spawn(&format!("tests/machine/guest files{number} 1{number} {dir} {dir}/{disk}"));
        }
        // Use the release build, which `make search` makes. An unoptimised sidecar would saturate an
        // emulated processor.
        let built = [
            harness::shipped("holdfast").unwrap_or_else(|| runner::built::file("../release/holdfast")),
            harness::shim().unwrap(),
        ];
        built.iter().for_each(|file| drop(this.sh(&format!("strip -o {dir}/$(basename {file:?}) {file:?}"))));
        this.sh(&format!("packaging/install {dir} {dir}/root; tar -C {dir}/root -cf {dir}/root.tar usr etc"));
        wait::blocking_until!(try_on(0, "true").and_then(|_| try_on(1, "true")), "the guests");
        on_both(&format!(
            "tar -C / -b 1000 -xf {dir}/root.tar; systemd-sysusers holdfast.conf
             cp {dir}/users/private/*.tdb /var/lib/samba/private
             printf '[global]\nnetbios name = HOLDFAST\nload printers = no\n[{SHARE}]
                 path = /srv/data/share\nread only = no\nvfs objects = fileid\n' >/etc/samba/smb.conf
             mkdir -p /srv/data; echo '{entry}' >/etc/fstab; systemctl daemon-reload; sync"
        ));
        this
    }

    fn command(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../..")).args(["-ec", script]);
        command
    }

    pub(super) fn sh(&self, script: &str) -> String {
        let output = Self::command(script).output().unwrap();
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    pub(super) fn spawn(&mut self, command: &str) {
        self.processes.push(ProcessGroup::spawn(Self::command(&format!("exec {command}"))).unwrap());
    }

    /// Starts a guest whose power was cut, and then its services.
    pub(super) fn power_on(&mut self, guest: usize) {
        let (dir, number) = (self.site.dir().display(), guest + 1);
        self.spawn(&format!("tests/machine/guest files{number} 1{number} {dir} {dir}/disk{number}"));
        self.processes.swap_remove(guest);
        wait::blocking_until!(try_on(guest, "true"), "the boot");
        run(guest, &format!("{}; systemctl start --no-block holdfast smbd", self.at_boot));
    }

    /// Forms a cluster of separate servers. The storage must be available on the first guest, because
    /// `holdfast init` runs there and has to recognise the kind of storage.
    fn start(&mut self, kind: &str) {
        let dir = self.site.dir().display();
        let [one, two] = ADDRESSES;
        run(
            0,
            &format!(
                "mkdir -pm 777 /srv/data/share; sync; cd /etc/holdfast
             holdfast init --topology separate --name files1 --address {one} --profile vm --no-start >{dir}/tokens
             grep '^kind = .{kind}.' holdfast.toml
             sed -i 's/^# fence_timeout_ms.*/fence_timeout_ms = 120000/' holdfast.toml
             sed -i 's/^# dedicated.*/dedicated = true/' holdfast.toml
             sed -i 's,^# failover_addresses.*,failover_addresses = [\"0.0.0.0/0\"],' holdfast.toml
             systemctl enable --now holdfast; until holdfast settings show; do sleep 3; done"
            ),
        );
        self.slow_down();
        run(
            1,
            &format!("holdfast join {} --name files2 --address {two} --no-start", self.token("file-server")),
        );
        self.start_voter();
        on_both(
            "systemctl enable --now holdfast; until holdfast ready; do sleep 3; done; systemctl start smbd",
        );
        self.until_status(if kind == "drbd" { ONLY_A_DRILL_IS_MISSING } else { "Protected: " });
    }

    /// Adapts the timeouts to emulated processors.
    pub(super) fn slow_down(&self) {
        run(0, &format!("holdfast settings set node_down_after_ms={TIMEOUT_MS}"));
        run(0, "holdfast settings set heartbeat_interval_ms=300 leader_lease_ms=2000");
    }

    /// A shell expression for a token that `init` has printed to the file `tokens`.
    pub(super) fn token(&self, role: &str) -> String {
        format!("$(grep -o '{role}[.].*@.*' {}/tokens)", self.site.dir().display())
    }

    pub(super) fn start_voter(&mut self) {
        let dir = self.site.dir().display();
        run(0, &format!("mkdir {dir}/vote; cp /etc/holdfast/holdfast.toml {dir}/vote"));
        self.sh(&format!(
            "cd {dir}/vote
             sed -E -i \"s/^# (tls|operator_socket) /\\1 /; s,/(etc|run|var/lib)/holdfast,$PWD,\" holdfast.toml
             {dir}/holdfast join {} --name vote --address 192.0.2.1 --config holdfast.toml",
            self.token("voter")
        ));
        self.run_voter();
    }

    pub(super) fn run_voter(&mut self) {
        let dir = self.site.dir().display();
        self.spawn(&format!("{dir}/holdfast run --config {dir}/vote/holdfast.toml"));
    }

    /// Runs a command on the voter, and returns its output. It also pauses, so that polling leaves processor
    /// time for the guests.
    pub(super) fn holdfast(&self, verb: &str) -> String {
        let dir = self.site.dir().display();
        self.sh(&format!("! {dir}/holdfast {verb} --config {dir}/vote/holdfast.toml 2>&1; sleep 1"))
    }

    pub(super) fn until_status(&self, text: &str) {
        wait::blocking_until!(wait::is(self.holdfast("status"), |status| status.contains(text)), "{text}");
    }

    /// Opens ten handles with data and locks on the guest `from`, injects `fault`, and checks that they can
    /// be reclaimed on the other guest.
    pub(super) async fn fail_over(&mut self, from: usize, fault: impl FnOnce(&mut Self)) {
        let client = Client { request_timeout: wait::LIMIT, ..Client::new(self.site.credentials()) };
        let (_session, share) = connect(&client, self.public.unwrap_or(ADDRESSES[from])).await;
        let mut opens = Vec::<GrantedOpen>::new();
        for name in (0..10).map(|number| format!("{from}-{number}")) {
            let request = CreateRequest::durable_v2_with_lease(&name).durable_v2_for(Duration::from_secs(45));
            let open =
                PlannedOpen { request, lock: true, write: Some(name.into()) }.open(&share).await.unwrap();
            assert!(open.locked && open.written.is_some(), "{open:?}");
            opens.push(open);
        }
        fault(self);
        if let Some(public) = self.public {
            let has_address = format!("ip address | grep {public}/");
            wait::blocking_until!(try_on(1 - from, &has_address), "the move of the address");
        }
        let (session, share) = connect(&client, self.public.unwrap_or(ADDRESSES[1 - from])).await;
        for open in opens {
            let open = open.reclaim(&share).await;
            open.unwrap_or_else(|error| panic!("{error:?}\n{}", self.holdfast("failovers show")))
                .close()
                .await
                .unwrap();
        }
        session.logoff().await.unwrap();
        eprintln!("{}", self.holdfast("failovers show"));
    }
}

const HOOK: &str = "/etc/holdfast/hooks.d/50-drbd";

/// Boots two guests with a DRBD resource and its hook. The first guest has the volume mounted.
fn boot_with_drbd(site: &SambaSite) -> Guests<'_> {
    let [one, two] = ADDRESSES;
    let guests = Guests::boot(site, ["disk1", "disk2"], "/dev/drbd0 /srv/data ext4 noauto");
    let dir = site.dir().display();
    // The program `fence-peer` would normally switch the peer off. Here it only leaves a file on the host,
    // and exits with code 7, which tells DRBD that the peer is off.
    on_both(&format!(
        "echo 'global {{ usage-count no; }} resource r0 {{
             device /dev/drbd0; disk /dev/vda; meta-disk internal; net {{ protocol C; ping-timeout 50; }}
             disk {{ fencing resource-and-stonith; }} handlers {{ fence-peer \"{HOOK} fence-peer\"; }}
             on files1 {{ address {one}:7789; }} on files2 {{ address {two}:7789; }} }}' >/etc/drbd.conf
         install -D /usr/share/doc/holdfast/deploy/hooks/drbd {HOOK}
         printf '#!/bin/sh\n touch {dir}/fenced-by-$(hostname); exit 7' >/usr/local/sbin/fence-peer
         chmod +x /usr/local/sbin/fence-peer
         modprobe drbd; drbdadm create-md r0; drbdadm up r0; drbdadm wait-connect r0"
    ));
    run(
        0,
        "drbdadm new-current-uuid --clear-bitmap r0; drbdadm primary r0; mkfs.ext4 /dev/drbd0; mount /srv/data",
    );
    guests
}

#[test(Samba, Packages(PACKAGES), Networks, Manual, Alone)]
fn on_drbd_an_outdated_standby_is_found_and_all_handles_survive_a_power_cut() {
    in_network(async {
        let site = SambaSite::new(samba()).unwrap();
        let mut guests = boot_with_drbd(&site);
        guests.start("drbd");
        run(1, "drbdadm disconnect r0");
        guests.until_status("(files2): a DRBD replica cannot take over");
        // A node without clients may always be drained.
        let client = Client { request_timeout: wait::LIMIT, ..Client::new(site.credentials()) };
        let (session, share) = connect(&client, ADDRESSES[0]).await;
        let open = open_durable(&share, "report").await;
        let refusal = guests.holdfast("nodes drain 1");
        assert!(refusal.contains("DRBD") && !refusal.contains("is drained"), "{refusal}");
        open.close().await.unwrap();
        session.logoff().await.unwrap();
        run(1, "drbdadm adjust all");
        guests.until_status(ONLY_A_DRILL_IS_MISSING);
        guests.fail_over(0, |guests| guests.processes[0].kill().unwrap()).await;
    });
}

/// The host's directory stands for management controllers on a network of their own.
#[test(Samba, Packages(PACKAGES), Networks, Manual, Alone)]
fn on_drbd_only_a_server_with_a_quorum_fences_its_peer() {
    in_network(async {
        let site = SambaSite::new(samba()).unwrap();
        let fenced_by = |host: &str| site.dir().join(format!("fenced-by-{host}"));
        let mut guests = boot_with_drbd(&site);
        guests.start("drbd");
        // Only DRBD's link breaks. The write waits for the fence.
        run(1, "drbdadm disconnect --force r0");
        run(0, "echo data >/srv/data/file; sync");
        fs::remove_file(fenced_by("files1")).expect("the primary has fenced the standby");
        run(1, "drbdadm adjust all; until [ $(drbdadm dstate r0) = UpToDate/UpToDate ]; do sleep 1; done");
        guests.until_status(ONLY_A_DRILL_IS_MISSING);

        guests.fail_over(0, |guests| drop(guests.sh("ip link set files1 nomaster"))).await;
        assert!(fenced_by("files2").exists() && !fenced_by("files1").exists());
        guests.sh("ip link set files1 master bridge");
        // DRBD has called the handler, which has been waiting.
        wait::blocking_until!(try_on(0, "pgrep -f '50-drbd fence-pee[r]'"), "the handler");
    });
}

#[test(Samba, Packages(PACKAGES), Networks, Manual, Alone)]
fn the_drbd_hook_does_not_promote_a_copy_that_has_missed_writes() {
    in_network(async {
        let site = SambaSite::new(samba()).unwrap();
        let mut guests = boot_with_drbd(&site);
        // A standby that is in sync takes over, and hands the volume back.
        for (from, to) in [(0, 1), (1, 0)] {
            run(from, &format!("{HOOK} released"));
            run(to, &format!("{HOOK} takeover {SHARE}; {HOOK} takeover {SHARE}; mountpoint /srv/data"));
        }

        // The standby loses its peer and is stopped, as by a fence. It returns after the primary has died.
        run(1, "drbdadm disconnect --force r0");
        run(0, "echo acknowledged >/srv/data/file; sync");
        run(1, "drbdadm down r0");
        guests.processes[0].kill().unwrap();
        run(1, "drbdadm up r0");

        let refusal = try_on(1, &format!("{HOOK} takeover {SHARE}")).unwrap_err().to_string();
        assert!(refusal.contains("r0 may be outdated (Consistent/DUnknown)"), "{refusal}");
        // The control: DRBD alone promotes the copy, and the file is lost.
        run(1, "drbdadm primary r0; mount /srv/data; test ! -e /srv/data/file");
    });
}

/// With its default heartbeat threshold, OCFS2 stays frozen after a node's death for longer than the handles'
/// timeout. The handles must not expire meanwhile.
#[test(Samba, Packages(PACKAGES), Networks, Manual, Alone)]
fn on_ocfs2_all_handles_survive_a_power_cut() {
    in_network(async {
        let site = SambaSite::new(samba()).unwrap();
        let [one, two] = ADDRESSES;
        let mut guests = Guests::boot(&site, ["disk", "disk"], "/dev/vda /srv/data ocfs2 noauto");
        on_both(&format!(
            "modprobe -a ocfs2 ocfs2_stack_o2cb ocfs2_dlmfs; mkdir -p /dlm; mount -t ocfs2_dlmfs none /dlm
             mountpoint /sys/kernel/config || mount -t configfs none /sys/kernel/config
             o2cb add-cluster files; o2cb add-node --ip {one} files files1; o2cb add-node --ip {two} files files2
             o2cb register-cluster files"
        ));
        run(0, "mkfs.ocfs2 -q -b 4K -C 4K -N 2 -J size=16M /dev/vda");
        on_both("mount /srv/data");
        guests.start("self-fencing");
        guests.fail_over(0, |guests| guests.processes[0].kill().unwrap()).await;
    });
}

#[test(Samba, Ceph, Packages(PACKAGES), Manual, Alone)]
fn the_kernels_client_of_cephfs_is_fenced_and_systemd_mounts_it_again() {
    in_network(async {
        let site = SambaSite::new(samba()).unwrap();
        let ceph = ClusterFs::start(FsKind::Cephfs.into(), &site, 0).await.unwrap();
        // Raise the session timeout, so that only the fence can end a session in time.
        ceph.server.sh("ceph fs set cephfs session_timeout 300");
        let mut guests = Guests::boot(&site, ["disk1", "disk2"], ":/ /srv/data ceph name=samba,_netdev");
        on_both(&format!("cp {}/etc-ceph/* /etc/ceph; systemctl start /srv/data", site.dir().display()));
        // Run `ceph` once beforehand, because Python's first start takes longer than the timeout of a fence
        // command.
        on_both("ceph --id holdfast tell mds.0 session ls");
        guests.start("cephfs");
        guests.fail_over(0, |guests| drop(guests.sh("ip link set files1 nomaster"))).await;
        assert!(guests.holdfast("failovers show").contains("is fenced at the storage"));
        guests.sh("ip link set files1 master bridge");
        guests.until_status("Protected: ");
        guests.fail_over(1, |guests| guests.processes[1].kill().unwrap()).await;
    });
}
