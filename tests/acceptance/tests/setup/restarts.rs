//! `init` and `join` restart a working Samba under systemd. The control of each test is that Samba before.

use std::net::TcpStream;

use crate::booted::{MACHINES, Machine, SHARE, connect, follow, in_own_network, package, shell, steps};
use crate::prelude::*;

const PUBLIC: &str = "192.0.2.10";
const SMB_CONF: &str = "/etc/samba/smb.conf";

const INIT: &str = "holdfast init --address 192.0.2.1 --storage self-fencing --profile vm \
    --write-smb-conf --restart-samba --public-address";
const JOIN: &str = "holdfast join --write-smb-conf --restart-samba <FILE_SERVER_TOKEN";

/// Boots the first `N` machines, and installs the package.
fn boot<const N: usize>(site: &SambaSite) -> [Machine; N] {
    package(site.dir());
    let machines = std::array::from_fn(|index| Machine::boot_connected(MACHINES[index], site.dir()));
    follow(&steps("pair.md", "Set up")[0], &machines);
    machines
}

/// Adds the user of the site's credentials to the machine's Samba, and restarts that.
fn add_user(machine: &Machine, site: &SambaSite) {
    let Credentials { user, password } = site.credentials();
    machine
        .run(&format!("(echo {password}; echo {password}) | smbpasswd -s -a {user}; systemctl restart smbd"));
}

async fn assert_serves(site: &SambaSite, address: &str) {
    let (_session, share) = connect(&Client::new(site.credentials()), address).await;
    share.create(CreateRequest::new(format!("through {address}"))).await.unwrap().close().await.unwrap();
}

#[test(Samba, Networks, Systemd, Long, Alone)]
fn the_same_users_log_on_from_the_same_networks_and_no_others() {
    in_own_network(async {
        let site = SambaSite::new(samba()).unwrap();
        let machines: [_; 3] = boot(&site);
        shell("ip address add 198.51.100.254/24 dev bridge");
        for (number, machine) in (1..).zip(&machines[..2]) {
            machine.run(&format!("ip address add 198.51.100.{number}/24 dev eth0"));
            machine.configure_samba(&site, "passdb backend = tdbsam:/etc/samba/users.tdb");
            machine.run(&format!(r"sed -i '1i # B\xfcro' {SMB_CONF}"));
        }
        add_user(&machines[0], &site);
        let is_open = |address: &str| TcpStream::connect((address, 445)).is_ok();
        assert_serves(&site, "192.0.2.1").await;
        assert!(!is_open("198.51.100.1"));

        let refusal = machines[0].run(&format!("! {INIT} 198.51.100.10 2>&1"));
        assert!(refusal.contains("is in no network of its \"interfaces\""), "{refusal}");
        machines[0].keep_tokens(&format!("{INIT} {PUBLIC}"));
        machines[1].run(JOIN);
        machines[2].run("holdfast join <VOTER_TOKEN");
        machines[0].until_healthy();
        assert_serves(&site, PUBLIC).await;
        machines[0].run("holdfast nodes drain files1");
        wait::blocking_until!(machines[1].run("ip address").contains(" 192.0.2.10/"), "the address moves");
        assert_serves(&site, PUBLIC).await;
        assert!(!is_open("198.51.100.1") && !is_open("198.51.100.2"));
        machines[0].run("holdfast nodes undrain files1");
        machines[0].until_healthy();

        // The status names the edits of release 0.4.0, and a module that a share has dropped.
        machines[1].run(&format!(
            "cp {SMB_CONF} good && printf '%s\\n' '[global]' '# For Holdfast:' 'bind interfaces only = no' \
             '# Before Holdfast: bind interfaces only = yes' 'vfs objects = acl_xattr' >>{SMB_CONF}"
        ));
        machines[0].until_status_warns(&["restore your \"bind interfaces only = yes\"", "drops acl_xattr"]);
        machines[1].run(&format!("cp good {SMB_CONF}"));
        machines[0].until_healthy();
    });
}

#[test(Samba, Networks, Systemd, Long, Alone)]
fn a_server_that_is_configured_in_its_registry_keeps_its_shares() {
    in_own_network(async {
        let site = SambaSite::new(samba()).unwrap();
        let machines: [_; 2] = boot(&site);
        for machine in &machines {
            machine.run(&format!("printf '[global]\\nconfig backend = registry\\n' >{SMB_CONF}"));
        }
        machines[0].run(&format!("net conf addshare {SHARE} {} writeable=y", site.share_dir().display()));
        add_user(&machines[0], &site);
        assert_serves(&site, "192.0.2.1").await;

        // This share is dormant, and must stay so.
        machines[0].run(&format!("cp {SMB_CONF} good && printf '[old]\\npath = /\\n' >>{SMB_CONF}"));
        assert!(machines[0].run(&format!("! {INIT} {PUBLIC} 2>&1")).contains("also change the share [old]"));
        machines[0].run(&format!("cp good {SMB_CONF}"));

        machines[0].keep_tokens(&format!("{INIT} {PUBLIC}"));
        assert_serves(&site, PUBLIC).await;
        machines[1].run(JOIN);
        assert!(machines[1].run("testparm -s").contains(SHARE));
    });
}

#[test(Samba, Networks, Systemd, Long, Alone)]
fn a_setup_after_which_samba_does_not_start_is_taken_back() {
    in_own_network(async {
        let site = SambaSite::new(samba()).unwrap();
        let machines: [_; 2] = boot(&site);
        for (machine, command) in machines.iter().zip([&*format!("{INIT} {PUBLIC}"), JOIN]) {
            machine.serve(&site, "");
            let state = "cat /etc/samba/smb.conf; ls -A /etc/samba; find /etc/holdfast /var/lib/holdfast* -type f; \
                         systemctl is-enabled holdfast; systemctl is-active holdfast holdfast-clusterd smbd; true";
            let before = machine.run(state);
            // The first fault lets smbd fail with Holdfast, and the second also without it.
            for (condition, code) in [("test -z \"$$HOLDFAST_RUN_DIR\"", 1), ("false", 4)] {
                machine.run(&format!(
                    "mkdir -p /etc/systemd/system/smbd.service.d && cd /etc/systemd/system/smbd.service.d && \
                     printf '%s\\n' '[Service]' \"ExecStartPre=/bin/sh -c '{}'\" >fault.conf && systemctl daemon-reload",
                    condition.replace('"', "\\\"").replace('$', "\\$")
                ));
                let ended = machine.output(command);
                let error = String::from_utf8_lossy(&ended.stderr);
                assert_eq!(ended.status.code(), Some(code), "{error}");
                machine.run("rm /etc/systemd/system/smbd.service.d/fault.conf && systemctl daemon-reload");
                if code == 4 {
                    machine.run("systemctl reset-failed smbd; systemctl start smbd");
                }
                assert_eq!(machine.run(state), before, "{error}");
                assert_serves(&site, machine.address).await;
                if command == JOIN {
                    let nodes = || machines[0].run("holdfast nodes list --output json").lines().count();
                    wait::blocking_until!(nodes() == 1, "the removal of the node");
                    assert_serves(&site, PUBLIC).await;
                    machines[0].keep_tokens("holdfast token create file-server");
                }
            }
            machine.keep_tokens(command);
            assert_serves(&site, PUBLIC).await;
        }
    });
}
