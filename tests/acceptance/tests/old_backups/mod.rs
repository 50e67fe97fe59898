//! Restores a whole pair from the backups of release 0.3.0, as `docs/operating/upgrade.md` says. The README
//! beside this file says how they were made.

use std::net::SocketAddr;

use harness::machines::Machine;

use crate::prelude::*;

const BACKUPS: [&[u8]; 3] =
    [include_bytes!("files1.tar.gz"), include_bytes!("files2.tar.gz"), include_bytes!("vote.tar.gz")];

const SID: &str = "S-1-5-21-1339469495-977694380-1874529568";

const ACCOUNT_DISABLED: NtStatus = NtStatus(0xC000_0072);

/// Stands in for DRBD, whose standby has lost its peer.
const DRBDADM: &str = r#"echo "$*" >>/run/drbd
case $1 in dstate) echo UpToDate/UpToDate ;; role) echo Secondary/Unknown ;; esac"#;

/// Makes a machine with empty directories of its own at the default paths. `dir` has its programs and its
/// storage.
fn empty_machine(dir: &Path) -> Machine {
    let machine = Machine::separate();
    machine.sh(&format!(
        "for it in /run /srv /var/lib /var/log /var/cache /usr/local/sbin; do
             mount -t tmpfs -o mode=755 none $it
         done
         mkdir /run/upper /run/work
         mount -t overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work none /etc
         test $(stat -f -c %T /etc) = overlayfs; rm -rf /etc/holdfast
         mkdir -p /var/lib/samba/private /var/log/samba /var/cache/samba /run/samba /run/holdfast
         mkdir /srv/data /srv/dfs
         mount --bind {dir:?}/data /srv/data; cp {dir:?}/programs/* /usr/local/sbin
         for user in alice bob; do id $user || useradd --no-create-home $user; done"
    ));
    machine
}

fn start(machine: &Machine, command: &str) {
    machine.sh(&format!("{command} </dev/null >>/run/log 2>&1 &"));
}

async fn until_succeeds(machine: &Machine, command: &str) {
    let output = || machine.sh(&format!("{{ {command}; }} 2>&1 && echo succeeded || tail /run/log"));
    wait::until!(wait::is(output(), |text| text.ends_with("succeeded")), "{command}");
}

fn client(user: &str) -> Client {
    Client::new(Credentials::new(user, format!("secret-of-{user}")))
}

async fn connect(client: &Client) -> Result<Tree, SmbError> {
    client.connect(SocketAddr::new(Machine::free_address(), 445)).await?.tree_connect("projects").await
}

#[test(Samba, Networks, Ci)]
fn a_pair_of_0_3_0_comes_back_with_its_users_its_links_and_a_hook_that_fences() {
    in_network(async {
        let dir = tempfile::tempdir().unwrap();
        set_mode(&make_dir(&dir.path().join("data")), 0o777);
        let programs = make_dir(&dir.path().join("programs"));
        let holdfast = format!("HOLDFAST_RUN_AS=holdfast exec {PROGRAM:?} \"$@\"");
        for (name, body) in
            [("holdfast", &*holdfast), ("drbdadm", DRBDADM), ("systemctl", ""), ("fence-peer", "exit 7")]
        {
            write_program(&programs.join(name), body);
        }
        let machines = BACKUPS.map(|backup| {
            let (machine, file) = (empty_machine(dir.path()), dir.path().join("backup.tar.gz"));
            fs::write(&file, backup).unwrap();
            machine.sh(&format!(
                "holdfast restore {file:?} >/run/restored
                 tar -xOzf {file:?} smb.conf >/etc/samba/smb.conf || true"
            ));
            machine
        });
        let [files1, files2, _vote] = &machines;
        for server in [files1, files2] {
            let said = server.sh("cat /run/restored");
            assert!(said.contains("no longer writes the links") && said.contains("50-drbd now"), "{said}");
            assert_eq!(server.sh("/etc/holdfast/hooks.d/50-drbd fence-peer || echo $?"), "7");
            server.sh(r"ln -s 'msdfs:files1\projects' /srv/dfs/projects");
        }

        let config = "--config /etc/holdfast/holdfast.toml";
        start(files1, &format!("holdfast run {config}"));
        until_succeeds(files1, "holdfast quorum force --others-are-off").await;
        machines[1..].iter().for_each(|machine| start(machine, &format!("holdfast run {config}")));
        until_succeeds(files1, "holdfast quorum restore").await;
        let shim = harness::shim().unwrap();
        for server in [files1, files2] {
            start(server, &format!("holdfast clusterd {config}"));
            until_succeeds(server, &format!("net getlocalsid | grep {SID}")).await;
            start(
                server,
                &format!(
                    "LD_PRELOAD={shim:?} HOLDFAST_RUN_DIR=/run/holdfast setsid smbd -F --no-process-group"
                ),
            );
            until_succeeds(files1, "holdfast addresses list | grep '192.0.2.100.*files1'").await;
        }
        files2.sh("holdfast settings show | grep 'locks_max *77'");

        let alice = client("alice");
        let share = wait::until!(connect(&alice).await, "a user of the backup");
        assert_eq!(connect(&client("bob")).await.unwrap_err().status(), Some(ACCOUNT_DISABLED));
        let open = share.create(CreateRequest::durable_v2_with_lease("plan")).await.unwrap();
        open.write(0, b"restored").await.unwrap();
        until_succeeds(files1, "holdfast nodes drain files1").await;
        let share = wait::until!(connect(&alice).await, "the other server");
        assert_eq!(reclaim(&share, &open).await.unwrap().read(0, 8).await.unwrap(), b"restored");
        files2.sh("grep -x 'primary files' /run/drbd");
        for server in [files1, files2] {
            assert_eq!(server.sh("readlink /srv/dfs/projects"), r"msdfs:files1\projects");
        }
    });
}
