//! The volumes that Holdfast moves itself, in guests with real DRBD and a real SCSI target. The guests follow
//! the guides, and only get longer timeouts.

use super::kernels::{Guests, PACKAGES, on_both, run, try_on};
use super::{writer::Writer, *};
use crate::guide::steps;
use runner::wait;

const PUBLIC: &str = "192.0.2.10";

const SHARE_DIRECTORY: &str = "-m 777 /srv/data/share";

const IS_MOUNTED: &str = "mountpoint /srv/data";

/// Makes the shared disk appear, by one path.
const LOG_IN: &str = "modprobe -a iscsi_tcp sd_mod dm_mod dm_multipath; systemctl start iscsid
    iscsiadm -m discovery -t sendtargets -p 192.0.2.1 -o new; iscsiadm -m node -p 192.0.2.1 --login
    until [ -e /dev/sda ]; do sleep 1; done; udevadm settle";

/// The programs without which a standby cannot shut the holder out.
const FENCE_PROGRAMS: &str = "/usr/sbin/drbdadm /usr/bin/sg_persist";

/// A pair whose first guest has the volume.
struct Pair<'a> {
    guests: Guests<'a>,
}

impl<'a> Pair<'a> {
    fn boot(site: &'a SambaSite) -> Self {
        let mut guests = Guests::boot(site, ["disk1", "disk2"], "");
        guests.public = Some(PUBLIC);
        Self { guests }
    }

    fn on_drbd(site: &'a SambaSite) -> Self {
        let mut pair = Self::boot(site);
        let [_, resource, start, format, init, join] = drbd_guide();
        let resource = resource
            .replace("/dev/sdb;", "/dev/vda; net { ping-timeout 50; }")
            .replace("c-fill-target", "size 32M; c-fill-target")
            .replace("192.0.2.", "192.0.2.1");
        on_both(&format!("echo '{resource}' >/etc/drbd.d/r0.res\n{start}"));
        run(0, &format.replace("-o alice /srv/data/projects", SHARE_DIRECTORY));
        pair.start(&init, &join);
        pair
    }

    /// The first guest runs `format`, which has to mount the disk.
    fn on_shared_disk(site: &'a SambaSite, is_multipath: bool, format: &str) -> Self {
        let mut pair = Self::boot(site);
        let dir = site.dir().display();
        let socket = format!("env TGT_IPC_SOCKET={dir}/tgt");
        pair.guests.sh("ip address add 192.0.2.2/24 dev bridge");
        pair.guests.spawn(&format!("{socket} tgtd --foreground --iscsi portal=0.0.0.0:3260"));
        pair.guests.sh(&format!(
            "truncate -s 400M {dir}/lun; admin() {{ {socket} tgtadm --lld iscsi --tid 1 \"$@\"; }}
             for _ in $(seq 100); do admin -m target -o new -T iqn.2027-01.test.example:files && break; sleep 0.1; done
             admin -m logicalunit -o new --lun 1 -b {dir}/lun; admin -m target -o bind -I ALL"
        ));
        pair.guests.at_boot = match is_multipath {
            true => format!(
                "{LOG_IN}; iscsiadm -m discovery -t sendtargets -p 192.0.2.2 -o new; iscsiadm -m node -p 192.0.2.2 --login
                 systemctl start multipathd; until [ -e /dev/mapper/mpatha ]; do sleep 1; done"
            ),
            false => format!("systemctl mask --now multipathd multipathd.socket; {LOG_IN}"),
        };
        on_both(&format!(
            "echo InitiatorName=iqn.2027-01.test.example:$(hostname) >/etc/iscsi/initiatorname.iscsi
             printf 'defaults {{\\nreservation_key file\\nuser_friendly_names yes\\nfind_multipaths yes\\n}}\\n' >/etc/multipath.conf
             {}",
            pair.guests.at_boot
        ));
        run(0, &format!("{format}; install -d {SHARE_DIRECTORY}"));
        let guide = steps("pair.md", "Set up");
        pair.start(&guide[1].block.replace("KIND", "shared-disk"), &guide[2].block);
        pair
    }

    fn start(&mut self, init: &str, join: &str) {
        let tokens = self.guests.site.dir().join("tokens");
        run(
            0,
            &format!("systemctl start smbd; {} >{tokens:?} || {{ cat {tokens:?}; exit 1; }}", init.trim()),
        );
        self.guests.slow_down();
        run(1, &format!("echo {} | {join}", self.guests.token("file-server")));
        self.guests.start_voter();
        self.until_protected();
        on_both("sync");
    }

    fn until_protected(&self) {
        self.guests.until_status("Protected: ");
    }

    async fn cut_power(&mut self, holder: usize) {
        self.guests.fail_over(holder, |guests| guests.processes[holder].kill().unwrap()).await;
    }

    /// Fails over while a local program writes on the holder, and lets that machine return with its old
    /// mount.
    async fn leave_and_return(&mut self, holder: usize, leave: &str, come_back: &str) {
        let acknowledged = self.guests.site.dir().join(format!("acknowledged{holder}"));
        let writer = format!(
            "n=0; while n=$$((n + 1)); echo $$n | dd of=log{holder} oflag=append conv=notrunc,fsync; do \
             echo $$n >>{}; sleep 1; done",
            acknowledged.display()
        );
        run(holder, &format!("systemd-run --working-directory /srv/data sh -c '{writer}'"));
        wait::blocking_until!(fs::metadata(&acknowledged), "the first write");
        assert!(
            try_on(1 - holder, "touch /srv/data/stray").is_err(),
            "the standby's mount point is writable"
        );

        self.guests.fail_over(holder, |guests| drop(guests.sh(leave))).await;
        self.guests.sh(come_back);
        let is_unmounted = format!("if {IS_MOUNTED}; then exit 1; fi");
        wait::blocking_until!(try_on(holder, &is_unmounted), "the end of the old mount");
        self.until_protected();
        let written = run(1 - holder, &format!("cat /srv/data/log{holder}"));
        for line in fs::read_to_string(&acknowledged).unwrap().lines() {
            assert!(written.lines().any(|it| it == line), "the write {line} is lost: {written}");
        }
    }

    /// Cuts the power of all machines. Only the voter and the standby return.
    async fn cut_all_power(&mut self, holder: usize) {
        let fault = |guests: &mut Guests<'_>| {
            (0..2).for_each(|guest| guests.processes[guest].kill().unwrap());
            guests.processes.pop().unwrap().kill().unwrap();
            guests.run_voter();
            guests.power_on(1 - holder);
        };
        self.guests.fail_over(holder, fault).await;
    }

    /// Cuts the holder's power while the standby cannot fence, and repairs that later.
    async fn fail_fence(&mut self, holder: usize) {
        let fault = |guests: &mut Guests<'_>| {
            run(1 - holder, &format!("for it in {FENCE_PROGRAMS}; do mount --bind /bin/false $it; done"));
            guests.processes[holder].kill().unwrap();
            guests.until_status("it cannot move the volume");
            assert!(try_on(1 - holder, IS_MOUNTED).is_err(), "it is mounted without a fence");
            run(1 - holder, &format!("umount --lazy {FENCE_PROGRAMS}"));
        };
        self.guests.fail_over(holder, fault).await;
    }

    /// Ends with the first guest off, and with a check of the file system by the command `check`.
    async fn survive_every_fault(&mut self, check: &str) {
        let writer = Writer::start(self.guests.site.credentials(), PUBLIC, "busy");
        self.leave_and_return(0, "ip link set files1 nomaster", "ip link set files1 master bridge").await;
        writer.until_next_write();
        let second = self.guests.processes[1].pid();
        self.leave_and_return(1, &format!("kill -STOP {second}"), &format!("kill -CONT {second}")).await;
        writer.until_next_write();
        let written = run(0, "cat /srv/data/log*");

        self.guests.fail_over(0, |guests| drop(guests.holdfast("nodes drain 1 --force"))).await;
        assert!(try_on(0, IS_MOUNTED).is_err());
        self.guests.holdfast("nodes undrain 1");
        self.until_protected();
        writer.until_next_write();

        self.cut_all_power(1).await;
        writer.until_next_write();
        assert!(writer.stop() >= 4, "a fault has not reached the busy client");
        self.guests.power_on(1);
        self.until_protected();
        assert!(try_on(1, IS_MOUNTED).is_err());
        assert_eq!(run(0, "cat /srv/data/log*"), written);

        // Nobody could watch the busy file during the power cut, so its lease was broken.
        let writer = Writer::start(self.guests.site.credentials(), PUBLIC, "busy-again");
        self.fail_fence(0).await;
        writer.until_next_write();
        assert!(writer.stop() >= 1, "the fault has not reached the busy client");
        run(1, &format!("systemctl stop holdfast; if {IS_MOUNTED}; then exit 1; fi; {check}"));
    }
}

/// The blocks of the guide's steps.
fn drbd_guide() -> [String; 6] {
    Vec::from_iter(steps("drbd.md", "Set up").into_iter().map(|step| step.block)).try_into().unwrap()
}

#[test]
fn the_guide_for_drbd_takes_at_most_ten_commands_on_a_server() {
    let [install, _, start, format, init, _] = drbd_guide();
    let on_first = [install, start, format, init].concat().replace("\\\n", " ");
    assert!(on_first.lines().count() <= 10, "{on_first}");
}

const EXT4: &str = "mkfs.ext4 -q /dev/sda; mount --mkdir /dev/sda /srv/data";

#[test(Samba, Packages(PACKAGES), Networks, Manual, Alone)]
fn a_pair_on_drbd_survives_a_pulled_plug() {
    in_network(async { Pair::on_drbd(&SambaSite::new(samba()).unwrap()).cut_power(0).await });
}

#[test(Samba, Packages(PACKAGES), Networks, Manual, Alone)]
fn a_pair_on_a_shared_disk_survives_a_pulled_plug() {
    in_network(async {
        Pair::on_shared_disk(&SambaSite::new(samba()).unwrap(), false, EXT4).cut_power(0).await
    });
}

#[test(Samba, Packages(PACKAGES), Networks, Manual, Alone)]
fn drbd_loses_no_acknowledged_write_in_any_fault() {
    in_network(async {
        let site = SambaSite::new(samba()).unwrap();
        let mut pair = Pair::on_drbd(&site);
        // Only DRBD's link breaks. The write waits for the cluster's consent, and the standby reconnects.
        run(1, "drbdadm disconnect --force r0");
        run(0, "echo data >/srv/data/log; sync; journalctl -k | grep 'fence-peer helper returned 4'");
        run(1, "until [ $(drbdadm dstate r0) = UpToDate/UpToDate ]; do sleep 1; done");
        pair.until_protected();
        pair.survive_every_fault("drbdadm primary --force r0; e2fsck -fn /dev/drbd0").await;
    });
}

#[test(Samba, Packages(PACKAGES), Networks, Manual, Alone)]
fn a_drbd_volume_ends_up_on_the_server_that_can_use_it() {
    in_network(async {
        let site = SambaSite::new(samba()).unwrap();
        let mut pair = Pair::on_drbd(&site);
        let serves = |guest, name| {
            wait::blocking_until!(try_on(guest, IS_MOUNTED), "the mount");
            Writer::start(site.credentials(), PUBLIC, name).stop();
        };

        // The standby takes the volume, although it has no smbd and cannot mount.
        run(1, "sed -i.right 's/uuid = \"/&0/' /etc/holdfast/holdfast.toml; systemctl restart holdfast");
        pair.guests.until_status("the volume /srv/data differs");
        run(1, "systemctl stop smbd");
        pair.guests.sh("ip link set files1 nomaster");
        pair.guests.until_status("correct [storage] volumes");
        pair.guests.sh("ip link set files1 master bridge");
        wait::blocking_until!(
            try_on(0, "journalctl -u holdfast | grep 'another node has taken'"),
            "the news"
        );
        wait::blocking_until!(try_on(1, "journalctl -u holdfast | grep 'unmounted the'"), "the release");
        serves(0, "returned");

        // The holder stops before the standby has caught up.
        run(
            1,
            "systemctl stop holdfast; drbdadm down r0; cd /etc/holdfast; cp holdfast.toml.right holdfast.toml",
        );
        run(0, "echo acknowledged >/srv/data/late; sync; systemctl stop holdfast");
        run(1, "systemctl start --no-block holdfast smbd");
        serves(1, "caught-up");
        run(1, "test -e /srv/data/late");

        // The only current replica is lost.
        run(0, "sync");
        pair.guests.processes[0].kill().unwrap();
        run(1, "echo acknowledged >/srv/data/file; sync");
        pair.guests.processes[1].kill().unwrap();
        pair.guests.power_on(0);
        pair.guests.until_status("its replica is outdated");
        assert!(try_on(0, IS_MOUNTED).is_err());
        run(0, "holdfast volume force --other-is-off");
        serves(0, "forced");
        // The control: that replica lacks the file.
        run(0, "test -e /srv/data/share/forced; test ! -e /srv/data/file");
    });
}

#[test(Samba, Packages(PACKAGES), Networks, Manual, Alone)]
fn xfs_on_lvm_and_multipath_loses_no_acknowledged_write_in_any_fault() {
    in_network(async {
        let site = SambaSite::new(samba()).unwrap();
        let format =
            "vgcreate files /dev/mapper/mpatha; lvcreate -n data -l 100%FREE --setautoactivation n files
                      mkfs.xfs -q /dev/files/data; mount --mkdir /dev/files/data /srv/data";
        let mut pair = Pair::on_shared_disk(&site, true, format);
        pair.survive_every_fault("lvchange -ay files/data; xfs_repair -n /dev/files/data").await;
    });
}
