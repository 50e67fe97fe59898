//! Checks that a sidecar running under the package's systemd unit renews its certificate, unless the CA's key
//! is offline.

use std::{
    path::Path,
    time::{Duration, SystemTime},
};

use pki::{Authority, tls::Tls};
use runner::wait;

use crate::{
    booted::package,
    installation::{install, with_addresses},
    prelude::{SambaSite, samba},
};

const LIFETIME: Duration = Duration::from_secs(45);

#[test(Manual, Samba, Networks, Systemd)]
fn certificates_are_renewed_while_a_node_has_the_key_of_the_authority() {
    with_addresses(async { outlive_the_certificates() });
}

fn outlive_the_certificates() {
    let site = SambaSite::new(samba()).unwrap();
    package(site.dir());
    let machines = install(&site, "");
    let files1 = &machines[0];
    files1.until_healthy();

    let authority = Authority::at(Path::new(&files1.path("/etc/holdfast/pki")));
    for (id, machine) in (1..).zip(&machines) {
        authority.issue(&format!("node-{id}").parse().unwrap(), SystemTime::now() + LIFETIME).unwrap();
        files1.run(&format!("mv /etc/holdfast/pki/node-{id} ."));
        machine.run(&format!("mv node-{id}/* /etc/holdfast/tls && systemctl restart holdfast"));
    }
    wait::blocking_let_pass("the lifetime of the certificates", LIFETIME);
    for machine in &machines {
        machine.run("systemctl restart holdfast");
        machine.until_healthy();
    }
    files1.run("journalctl --unit holdfast | grep 'who=node-3.*renewal'");

    // The control: without the key of the CA, the certificates expire.
    let are_valid = || {
        machines.each_ref().map(|machine| Tls::load(Path::new(&machine.path("/etc/holdfast/tls"))).is_ok())
    };
    machines[1..].iter().for_each(|machine| drop(machine.run("rm -f /etc/holdfast/pki/ca.key")));
    files1.run("mv /etc/holdfast/pki/ca.key .");
    files1.until_status_warns(&["no reachable node has the key of the certificate authority"]);
    wait::blocking_until!(are_valid() == [false; 3], "all have expired");
    files1.until_status_warns(&["A FAILOVER WOULD FAIL", "has expired"]);

    // Revoke the certificate of node 3, and restore the CA's key on another node. The nodes' existing
    // connections still work although their certificates have expired. The nodes can therefore renew their
    // certificates, except for node 3.
    files1.run("cp -a /etc/holdfast/pki . && mv ca.key pki && holdfast pki revoke --dir pki node-3");
    machines[1].run("rm -rf /etc/holdfast/pki; mv pki /etc/holdfast");
    files1.until_status_warns(&["node 2 (files2) does not sign: this certificate of node-3 is revoked"]);
    wait::blocking_until!(are_valid() == [true, true, false], "the others are renewed");
}
