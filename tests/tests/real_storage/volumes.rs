//! The volumes that Holdfast moves itself, in guests with real DRBD and a real SCSI target. The guests follow
//! the guides, and only get longer timeouts.

use super::kernels::{ADDRESSES, Guests, PACKAGES, on_both, run, try_on};
use super::*;

const PUBLIC: &str = "192.0.2.10";

const IS_MOUNTED: &str = "mountpoint /srv/data";

/// Makes the shared disk appear, by one path.
const LOG_IN: &str = "modprobe -a iscsi_tcp sd_mod dm_mod dm_multipath; systemctl start iscsid
    iscsiadm -m discovery -t sendtargets -p 192.0.2.1 -o new; iscsiadm -m node -p 192.0.2.1 --login
    until [ -e /dev/sda ]; do sleep 1; done; udevadm settle";

/// A pair whose first guest has the volume.
struct Pair<'a> {
    guests: Guests<'a>,
    /// What a guest needs after a boot to reach the disk.
    at_boot: String,
}

impl<'a> Pair<'a> {
    fn boot(site: &'a SambaSite) -> Self {
        let mut guests = Guests::boot(site, ["disk1", "disk2"], "");
        guests.public = Some(PUBLIC);
        Self { guests, at_boot: "true".to_owned() }
    }

    fn on_drbd(site: &'a SambaSite) -> Self {
        let ([one, two], mut pair) = (ADDRESSES, Self::boot(site));
        on_both(&format!(
            "echo 'resource r0 {{
                 device /dev/drbd0; disk /dev/vda; meta-disk internal; net {{ ping-timeout 50; }}
                 disk {{ fencing resource-and-stonith; c-fill-target 1M; size 32M; }}
                 handlers {{ fence-peer \"/usr/sbin/holdfast volume fence-peer\"; }}
                 on files1 {{ address {one}:7789; }} on files2 {{ address {two}:7789; }} }}' >/etc/drbd.d/r0.res
             drbdadm create-md r0; drbdadm up r0; drbdadm wait-connect r0"
        ));
        run(0, "drbdadm new-current-uuid --clear-bitmap r0; drbdadm primary r0");
        run(0, "mkfs.ext4 -q /dev/drbd0; mount --mkdir /dev/drbd0 /srv/data");
        pair.start("drbd");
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
        pair.at_boot = match is_multipath {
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
            pair.at_boot
        ));
        run(0, format);
        pair.start("shared-disk");
        pair
    }

    fn start(&mut self, kind: &str) {
        let (dir, consent) = (self.guests.site.dir().display(), "--write-smb-conf --restart-samba");
        run(0, "install -d -m 777 /srv/data/share; systemctl start smbd");
        let options = format!("--topology active-passive --storage {kind} --public-address {PUBLIC}");
        run(
            0,
            &format!("holdfast init {options} {consent} >{dir}/tokens || {{ cat {dir}/tokens; exit 1; }}"),
        );
        self.guests.slow_down();
        run(1, &format!("echo {} | holdfast join {consent}", self.guests.token("file-server")));
        self.guests.start_voter();
        self.until_protected();
        on_both("sync");
    }

    fn until_protected(&self) {
        self.guests.until_status("Protected: ");
    }

    fn power_on(&mut self, guests: &[usize]) {
        guests.iter().for_each(|guest| self.guests.power_on(*guest));
        for guest in guests {
            wait::blocking_until!(try_on(*guest, "true"), "the boot");
            run(*guest, &format!("{}; systemctl start --no-block holdfast smbd", self.at_boot));
        }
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

    /// Ends with a check of the file system, by the command `check`.
    async fn survive_every_fault(&mut self, check: &str) {
        self.leave_and_return(0, "ip link set files1 nomaster", "ip link set files1 master bridge").await;
        let second = self.guests.processes[1].pid();
        self.leave_and_return(1, &format!("kill -STOP {second}"), &format!("kill -CONT {second}")).await;
        let written = run(0, "cat /srv/data/log*");

        self.guests.fail_over(0, |guests| drop(guests.holdfast("nodes drain 1 --force"))).await;
        assert!(try_on(0, IS_MOUNTED).is_err());
        self.guests.holdfast("nodes undrain 1");
        self.until_protected();

        // Both lose their power, and the one that was the standby returns first.
        (0..2).for_each(|guest| self.guests.processes[guest].kill().unwrap());
        self.power_on(&[0]);
        wait::blocking_until!(try_on(0, IS_MOUNTED), "the takeover");
        self.power_on(&[1]);
        self.until_protected();
        assert_eq!(run(0, "cat /srv/data/log*"), written);

        self.cut_power(0).await;
        run(1, &format!("systemctl stop holdfast; if {IS_MOUNTED}; then exit 1; fi; {check}"));
    }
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
fn an_outdated_replica_is_used_only_on_the_administrators_order() {
    in_network(async {
        let site = SambaSite::new(samba()).unwrap();
        let mut pair = Pair::on_drbd(&site);
        pair.guests.processes[1].kill().unwrap();
        run(0, "echo acknowledged >/srv/data/file; sync");
        pair.guests.processes[0].kill().unwrap();
        pair.power_on(&[1]);
        pair.guests.until_status("its replica is outdated");
        assert!(try_on(1, IS_MOUNTED).is_err());

        // The control: that replica lacks the file.
        run(1, "holdfast volume force --other-is-off");
        wait::blocking_until!(try_on(1, IS_MOUNTED), "the mount");
        run(1, "test -d /srv/data/share; test ! -e /srv/data/file");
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
