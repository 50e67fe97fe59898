//! Shares on NFS, with Linux's own server and client. The test runs itself again in a guest, which has both.
//! Each machine there is an NFS client of its own.

use std::{env, sync::Arc};

use cluster::config::Profile;
use harness::machines::Machine;
use programs::linux::{Guest, Kernel};

use crate::data_safety::scene::{NEW, OLD, reading};
use crate::prelude::*;
use crate::real_storage::Logged;

const IS_IN_GUEST: &str = "HOLDFAST_IS_IN_GUEST";
const NFS_SHARE: &str = "[nfs]\npath = /mnt/nfs\nread only = no\nvfs objects = fileid\n";
const PASSED: &str = "the test has passed in the guest";

/// Runs `test` in a guest. `name` is the name of the calling test.
fn in_guest(name: &str, test: impl AsyncFnOnce(&[Arc<Machine>])) {
    if env::var_os(IS_IN_GUEST).is_some() {
        in_network(async { test(&mounted_machines()).await });
        return eprintln!("{PASSED}");
    }
    in_network(async {
        let guest = Guest::boot(Kernel::Current).await.unwrap();
        let variables =
            env::vars().filter(|(name, _)| name.starts_with("HOLDFAST_") || name == "LD_LIBRARY_PATH");
        let variables = String::from_iter(variables.map(|(name, value)| format!("{name}='{value}' ")));
        let script = format!(
            r#"modprobe -d "$kernel" -qa nfsd nfsv3 nfsv4 veth bridge ipv6 || true
               mount -t tmpfs none /var/lib/nfs; touch /var/lib/nfs/etab
               {IS_IN_GUEST}=1 {variables} {program:?} --include-ignored --nocapture {name} >/run/log 2>&1
               cat /run/log"#,
            program = env::current_exe().unwrap(),
        );
        let output = guest.sh(&format!("set +e; {script}")).await.unwrap();
        assert!(output.contains(PASSED), "{output}");
        eprintln!("{output}");
    });
}

/// Starts an NFS server, and makes three machines that mount it at `/mnt/nfs` as the guide says.
fn mounted_machines() -> Vec<Arc<Machine>> {
    let server = Arc::new(Machine::separate());
    server.sh("mkdir -p /mnt/nfs /mnt/export; truncate -s 64M /tmp/export; mkfs.ext4 -q /tmp/export
         mount -o loop /tmp/export /mnt/export; chmod 777 /mnt/export; mount -t nfsd none /proc/fs/nfsd
         echo 0 >/proc/sys/fs/leases-enable
         exportfs -o rw,sync,no_root_squash,no_subtree_check,fsid=0 '*:/mnt/export'
         rpc.mountd -N 3 >/dev/null 2>&1; rpc.nfsd -N 3 --grace-time 10 4");
    let mut machines = Vec::from_iter((0..3).map(|_| Arc::new(Machine::separate())));
    for machine in &machines {
        machine.sh(&format!(
            "echo {}:/ /mnt/nfs nfs hard,vers=4.2 >/tmp/fstab; mount --bind /tmp/fstab /etc/fstab; mount /mnt/nfs",
            server.address()
        ));
    }
    machines[0].sh("touch /mnt/nfs/after-the-grace-time");
    machines.push(server);
    machines
}

fn on_nfs(options: ClusterOptions, machines: &[Arc<Machine>]) -> ClusterOptions {
    let agents = Path::new("/tmp/agents");
    fs::create_dir_all(agents).unwrap();
    for file in machines.iter().map(|machine| agents.join(machine.sh("hostname"))) {
        // A test unplugs a machine before it needs the fence.
        fs::write(&file, "agent=cat").unwrap();
        set_mode(&file, 0o600);
    }
    let storage = format!("kind = 'fence-agent'\nagents_dir = {agents:?}\nmounts = ['/mnt/nfs']");
    let mut options =
        ClusterOptions { storage: Some(storage), ..options.on(&machines[..3]).with_profile(Profile::Vm) };
    options.smbd.more_lines += NFS_SHARE;
    options
}

#[test(Samba, Networks, Linux("current"), Packages(&["nfs-kernel-server"]), Manual, Alone)]
fn a_pair_on_nfs_keeps_its_handles_and_the_survivor_can_edit_at_once() {
    in_guest("a_pair_on_nfs_keeps", async |machines| {
        machines[0].sh("umask 0; printf 'old contents' >/mnt/nfs/read; sync");
        let Logged(cluster) = &mut Logged(Cluster::start(on_nfs(pair(), machines)).await.unwrap());
        cluster.wait_for_protection(1).await.unwrap();
        let client = Client::new(cluster.credentials());
        let connect = async |cluster: &Cluster, node| {
            let session = client.connect(cluster.smb_address(node)).await?;
            session.tree_connect(&cluster.smbd(node).share_called("nfs")).await
        };
        let share = connect(cluster, 0).await.unwrap();
        let (written, read) =
            (open_durable(&share, "written").await, share.create(reading("read")).await.unwrap());
        written.write(0, NEW).await.unwrap();
        assert_eq!(read.read(0, 100).await.unwrap(), OLD);

        machines[0].unplug();
        cluster.pause(0);

        let share = wait::until!(connect(cluster, 1).await, "the share");
        assert_eq!(reclaim(&share, &written).await.unwrap().read(0, 100).await.unwrap(), NEW);
        reclaim(&share, &read).await.unwrap().close().await.unwrap();
        let edit = async { open_durable(&share, "read").await.write(0, NEW).await };
        timeout(Duration::from_secs(20), edit).await.expect("the edit waits for the dead node").unwrap();
        machines[0].plug_in();
    });
}

/// The NFS server keeps the dead machine's lock for its lease of 90 s, which is longer than the timeout of
/// the client's other handle.
#[test(Samba, Networks, Linux("current"), Packages(&["nfs-kernel-server"]), Manual, Alone)]
fn a_locked_handle_on_nfs_comes_back_when_the_lease_of_the_dead_machine_ends() {
    in_guest("a_locked_handle_on_nfs", async |machines| {
        let is_locked = || {
            let lock =
                "import fcntl; fcntl.lockf(open('/mnt/nfs/locked', 'r+'), fcntl.LOCK_EX | fcntl.LOCK_NB)";
            machines[2].sh(&format!("python3 -c \"{lock}\" 2>&1 || true")).contains("BlockingIOError")
        };
        let Logged(cluster) = &mut Logged(Cluster::start(on_nfs(pair(), machines)).await.unwrap());
        cluster.wait_for_protection(1).await.unwrap();
        let client = Client { request_timeout: Duration::from_mins(2), ..Client::new(cluster.credentials()) };
        let connect = async |cluster: &Cluster, node| {
            let session = client.connect(cluster.smb_address(node)).await?;
            session.tree_connect(&cluster.smbd(node).share_called("nfs")).await
        };
        let share = connect(cluster, 0).await.unwrap();
        let locked = open_durable(&share, "locked").await;
        let other = CreateRequest::durable_v2_with_lease("other").durable_v2_for(Duration::from_secs(45));
        let other = share.create(other).await.unwrap();
        locked.lock(&[LockElement::exclusive(0, 8)]).await.unwrap();
        locked.write(0, NEW).await.unwrap();
        assert!(is_locked());

        machines[0].unplug();
        cluster.pause(0);

        let share = wait::until!(connect(cluster, 1).await, "the share");
        let began = Instant::now();
        let locked = reclaim(&share, &locked).await.unwrap();
        assert!(began.elapsed() > Duration::from_secs(45), "{:?}", began.elapsed());
        reclaim(&share, &other).await.unwrap();
        assert!(is_locked());
        locked.close().await.unwrap();
        assert!(!is_locked());
        machines[0].plug_in();
    });
}

#[test(Samba, Ctdb, Networks, Linux("current"), Packages(&["nfs-kernel-server"]), Manual, Alone)]
fn all_nodes_active_on_nfs_are_refused_by_init_and_a_later_share_has_one_serving_node() {
    in_guest("all_nodes_active_on_nfs", async |machines| {
        let refusal = Cluster::start(on_nfs(all_active(), machines)).await.expect_err("init has accepted it");
        assert!(format!("{refusal:#}").contains("share nfs is on NFS"), "{refusal:#}");

        let mut options = on_nfs(all_active(), machines);
        options.smbd.more_lines = options.smbd.more_lines.replace(NFS_SHARE, "");
        let Logged(cluster) = &mut Logged(Cluster::start(options).await.unwrap());
        for smb_conf in (0..3).map(|node| cluster.smbd(node).config_file()) {
            fs::write(&smb_conf, fs::read_to_string(&smb_conf).unwrap() + NFS_SHARE).unwrap();
        }
        cluster.wait_for_warning(0, "share nfs has files at /mnt/nfs (nfs4)").await.unwrap();
        let client = Client::new(cluster.credentials());
        let _served = connect_to_share(cluster, &client, 0, "nfs").await.unwrap();
        assert_refused(connect_to_share(cluster, &client, 1, "nfs").await, NtStatus::SHARE_UNAVAILABLE);
    });
}
