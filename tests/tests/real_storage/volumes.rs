//! The volumes that Holdfast moves itself, in guests with real DRBD and a real SCSI target.

use super::kernels::{ADDRESSES, Guests, PACKAGES, on_both, run, try_on};
use super::*;

const PUBLIC: &str = "192.0.2.10";

const IS_MOUNTED: &str = "mountpoint /srv/data";

fn boot(site: &SambaSite) -> Guests<'_> {
    let mut guests = Guests::boot(site, ["disk1", "disk2"], "");
    guests.public = Some(PUBLIC);
    guests
}

fn start_on_drbd(site: &SambaSite) -> Guests<'_> {
    let [one, two] = ADDRESSES;
    let mut guests = boot(site);
    on_both(&format!(
        "echo 'global {{ usage-count no; }} resource r0 {{
             device /dev/drbd0; disk /dev/vda; meta-disk internal; net {{ ping-timeout 50; }}
             disk {{ fencing resource-and-stonith; }}
             handlers {{ fence-peer \"/usr/sbin/holdfast volume fence-peer\"; }}
             on files1 {{ address {one}:7789; }} on files2 {{ address {two}:7789; }} }}' >/etc/drbd.conf
         modprobe drbd; drbdadm create-md r0; drbdadm up r0; drbdadm wait-connect r0"
    ));
    run(0, "drbdadm new-current-uuid --clear-bitmap r0; drbdadm primary r0; mkfs.ext4 -q /dev/drbd0");
    run(0, "mount /dev/drbd0 /srv/data");
    guests.start("drbd");
    guests
}

/// Boots two guests that reach one disk by iSCSI. The first one runs `format`, which has to mount it.
fn start_on_shared_disk<'a>(site: &'a SambaSite, format: &str) -> Guests<'a> {
    let mut guests = boot(site);
    let dir = site.dir().display();
    let socket = format!("env TGT_IPC_SOCKET={dir}/tgt");
    guests.spawn(&format!("{socket} tgtd --foreground --iscsi portal=192.0.2.1:3260"));
    guests.sh(&format!(
        "truncate -s 400M {dir}/lun; admin() {{ {socket} tgtadm --lld iscsi --tid 1 \"$@\"; }}
         for _ in $(seq 100); do admin -m target -o new -T iqn.2027-01.test.example:files && break; sleep 0.1; done
         admin -m logicalunit -o new --lun 1 -b {dir}/lun; admin -m target -o bind -I ALL"
    ));
    on_both(
        "echo InitiatorName=iqn.2027-01.test.example:$(hostname) >/etc/iscsi/initiatorname.iscsi
         modprobe -a iscsi_tcp sd_mod dm_mod; systemctl start iscsid
         iscsiadm -m discovery -t sendtargets -p 192.0.2.1 --login
         until [ -e /dev/sda ]; do sleep 1; done; udevadm settle",
    );
    run(0, format);
    guests.start("shared-disk");
    guests
}

/// Cuts the holder off while a local program writes, lets it return, drains the new holder, and cuts the
/// power. The volume ends on the second guest.
async fn cut_drain_and_kill(guests: &mut Guests<'_>, site: &SambaSite) {
    let acknowledged = site.dir().join("acknowledged");
    let writer = format!(
        "n=0; while n=$((n + 1)); echo $n | dd of=/srv/data/log oflag=append conv=notrunc,fsync; do \
         echo $n >>{}; sleep 1; done",
        acknowledged.display()
    );
    run(
        0,
        &format!(
            "systemd-run --unit writer --working-directory /srv/data sh -c '{}'",
            writer.replace('$', "$$")
        ),
    );
    wait::blocking_until!(fs::metadata(&acknowledged), "the first write");
    assert!(try_on(1, "touch /srv/data/stray").is_err(), "the standby's mount point refuses writes");

    guests.fail_over(0, |guests| drop(guests.sh("ip link set files1 nomaster"))).await;
    guests.sh("ip link set files1 master bridge");
    wait::blocking_until!(
        try_on(0, &format!("if {IS_MOUNTED}; then exit 1; fi")),
        "the end of the old mount"
    );
    guests.until_status("Protected: ");
    let written = run(1, "cat /srv/data/log");
    for line in fs::read_to_string(&acknowledged).unwrap().lines() {
        assert!(written.lines().any(|it| it == line), "the write {line} is lost: {written}");
    }

    guests.fail_over(1, |guests| drop(guests.holdfast("nodes drain 2 --force"))).await;
    assert!(try_on(1, IS_MOUNTED).is_err());
    guests.holdfast("nodes undrain 2");
    guests.until_status("Protected: ");

    guests.fail_over(0, |guests| guests.processes[0].kill().unwrap()).await;
    assert_eq!(run(1, "cat /srv/data/log"), written);
}

#[test(Samba, Packages(PACKAGES), Networks, Manual, Alone)]
fn drbd_moves_without_fence_hardware_and_loses_no_acknowledged_write() {
    in_network(async {
        let site = SambaSite::new(samba()).unwrap();
        let mut guests = start_on_drbd(&site);
        // Only DRBD's link breaks. The write waits for the cluster's consent, and the standby reconnects.
        run(1, "drbdadm disconnect --force r0");
        run(0, "echo data >/srv/data/file; sync; journalctl -k | grep 'fence-peer helper returned 4'");
        run(1, "until [ $(drbdadm dstate r0) = UpToDate/UpToDate ]; do sleep 1; done");
        guests.until_status("Protected: ");

        cut_drain_and_kill(&mut guests, &site).await;
        run(
            1,
            "grep data /srv/data/file; systemctl stop holdfast; drbdadm primary r0; e2fsck -fn /dev/drbd0",
        );
    });
}

#[test(Samba, Packages(PACKAGES), Networks, Manual, Alone)]
fn an_outdated_replica_is_used_only_on_the_administrators_order() {
    in_network(async {
        let site = SambaSite::new(samba()).unwrap();
        let mut guests = start_on_drbd(&site);
        run(1, "mv /etc/drbd.conf /etc/drbd.kept; drbdsetup down r0");
        run(0, "echo acknowledged >/srv/data/file; sync");
        guests.until_status("cannot take over");
        guests.processes[0].kill().unwrap();
        run(1, "mv /etc/drbd.kept /etc/drbd.conf");
        guests.until_status("its replica is outdated");
        assert!(try_on(1, IS_MOUNTED).is_err());

        // The control: that replica lacks the file.
        run(1, "holdfast volume force --other-is-off");
        wait::blocking_until!(try_on(1, IS_MOUNTED), "the mount");
        run(1, "test -d /srv/data/share; test ! -e /srv/data/file");
    });
}

#[test(Samba, Packages(PACKAGES), Networks, Manual, Alone)]
fn a_shared_disk_moves_behind_its_reservation() {
    in_network(async {
        let site = SambaSite::new(samba()).unwrap();
        let mut guests = start_on_shared_disk(&site, "mkfs.ext4 -q /dev/sda; mount /dev/sda /srv/data");
        cut_drain_and_kill(&mut guests, &site).await;
        run(1, "systemctl stop holdfast; e2fsck -fn /dev/sda");
    });
}

#[test(Samba, Packages(PACKAGES), Networks, Manual, Alone)]
fn xfs_on_a_logical_volume_of_a_shared_disk_moves() {
    in_network(async {
        let site = SambaSite::new(samba()).unwrap();
        let format = "vgcreate files /dev/sda; lvcreate -n data -l 100%FREE --setautoactivation n files
                      mkfs.xfs -q /dev/files/data; mount /dev/files/data /srv/data";
        let mut guests = start_on_shared_disk(&site, format);
        cut_drain_and_kill(&mut guests, &site).await;
        run(1, "systemctl stop holdfast; lvchange -ay files/data; xfs_repair -n /dev/files/data");
    });
}
