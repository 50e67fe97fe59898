//! Two file servers join a real Active Directory domain by following the guide, and serve the clients in
//! `tests/production/client.py`.

use std::{fs, path::Path, thread};

use crate::booted::{MACHINES, Machine, follow, in_own_network, package, steps};
use runner::wait;

/// The password of all users, as an environment variable for Samba's programs.
const PASSWORD: &str = "PASSWD=Test-1234";

/// The address of `files.example.test`.
const ADDRESS: &str = "192.0.2.10";

/// The only group that has access to the share `projects` and to its directory.
const STAFF: &str = r"EXAMPLE\staff";

/// Where `tests/production/install` puts the packages from PyPI.
const PYTHON_PACKAGES: &str = "/opt/holdfast-tests/python";

const PACKAGES: &[&str] = &[
    "samba-ad-dc",
    "samba-ad-provision",
    "winbind",
    "libnss-winbind",
    "krb5-user",
    "python3-gssapi",
    "python3-cryptography",
    "curl",
];

/// All steps share one domain, because provisioning a domain takes a minute.
#[test(Manual, Samba, Smbclient, Networks, Systemd, Packages(PACKAGES))]
fn wrong_members_are_named_and_kerberos_clients_survive_a_power_cut() {
    assert!(Path::new(PYTHON_PACKAGES).exists(), "run tests/production/install");
    in_own_network(async {
        let dir = tempfile::tempdir().unwrap();
        let mut domain = Domain::boot(dir.path());
        domain.follow("Join");
        domain.follow("Copy the machine password");
        domain.plain_samba_loses_the_handles();
        domain.install_holdfast(dir.path(), "install.md", "Install");
        domain.a_join_under_another_name_is_named();
        domain.a_changed_password_is_named();
        domain.a_reset_account_is_named();
        domain.an_outdated_keytab_is_named();
        domain.other_builtin_ids_are_named();
        domain.other_ids_are_named();
        domain.other_options_are_named();
        domain.a_stopped_winbindd_is_named();
        domain.a_missing_nss_module_is_named();
        domain.handles_survive_a_power_cut();
    });
}

/// The control is `a_changed_password_is_named`, which shows that without `clusterd` a changed machine
/// password does not reach the other server.
#[test(Manual, Samba, Smbclient, Networks, Systemd, Packages(PACKAGES))]
fn with_clusterd_a_changed_machine_password_survives_a_power_cut() {
    in_own_network(async {
        let dir = tempfile::tempdir().unwrap();
        let mut domain = Domain::boot(dir.path());
        domain.follow("Join");
        domain.install_holdfast(dir.path(), "pair.md", "Set up");
        domain.follow("Change the machine password");
        let [files1, files2, vote] = &domain.machines;
        vote.run("test ! -e /etc/holdfast/clusterd.key");
        let pids = "systemctl show --property MainPID holdfast-clusterd smbd winbind";
        assert_eq!(files2.run(pids), files2.run(&format!("systemctl restart holdfast; sleep 3; {pids}")));
        files2.run("systemctl restart holdfast-clusterd");
        wait::blocking_until!(domain.standby_accepts_a_ticket(), "Samba is back");
        files1.until_healthy();
        domain.handles_survive_a_power_cut();
    });
}

struct Domain {
    /// The domain controller. It also runs the clients.
    dc: Machine,
    machines: [Machine; 3],
}

impl Domain {
    fn boot(dir: &Path) -> Self {
        for script in ["domain-controller", "client.py"] {
            fs::copy(
                Path::new(env!("CARGO_MANIFEST_DIR")).join("../production").join(script),
                dir.join(script),
            )
            .unwrap();
        }
        let boot = |machine| {
            let machine = Machine::boot_connected(machine, dir);
            machine.run("rm -f /etc/resolv.conf /var/lib/samba/private/*.tdb; echo nameserver 192.0.2.5 >/etc/resolv.conf");
            fs::write(
                machine.path("/etc/krb5.conf"),
                "[libdefaults]\ndefault_realm = EXAMPLE.TEST\nrdns = false\n",
            )
            .unwrap();
            machine
        };
        let dc = boot(("dc", "192.0.2.5"));
        dc.run(&format!("{PASSWORD} ./domain-controller && chmod 755 . && mkdir -m 777 projects encrypted"));
        let machines = MACHINES.map(boot);
        let conf = format!(
            "[global]\ndisable netbios = yes\nload printers = no\nserver signing = mandatory\n\
             read only = no\n[projects]\npath = {0}/projects\nvalid users = @\"{STAFF}\"\n\
             [encrypted]\npath = {0}/encrypted\nserver smb encrypt = required\n",
            dir.display()
        );
        machines.iter().for_each(|machine| fs::write(machine.path("/etc/samba/smb.conf"), &conf).unwrap());
        let ask = format!("{PASSWORD} samba-tool user list --URL ldap://dc.example.test --username alice");
        wait::blocking_until!(dc.output(&ask).status.success(), "the domain works");
        Self { dc, machines }
    }

    fn follow(&self, section: &str) {
        for mut step in steps("active-directory.md", section) {
            step.block = step.block.replace("net ads join", &format!("{PASSWORD} net ads join"));
            follow(&step, &self.machines);
        }
    }

    /// Whether `smbclient` can log on at `files2` with a new Kerberos ticket for the name that both servers
    /// share.
    fn standby_accepts_a_ticket(&self) -> bool {
        self.dc.run(&format!("{PASSWORD}; echo $PASSWD | kinit alice"));
        let logon = "smbclient -s /dev/null -N --use-kerberos=required -I 192.0.2.2 //files.example.test/IPC$ -c exit";
        self.dc.output(logon).status.success()
    }

    /// Injects `fault` while all clients are writing at `files1`, and asserts that their reclaims have the
    /// `expected` result.
    fn assert_clients(&mut self, expected: &str, fault: impl FnOnce(&mut [Machine; 3])) {
        assert!(self.standby_accepts_a_ticket());
        self.machines[0].run(&format!("chown 'root:{STAFF}' projects && chmod 2770 projects"));
        let run = format!("PYTHONPATH={PYTHON_PACKAGES} timeout 400 python3 client.py {expected} 2>&1");
        let printed = thread::scope(|scope| {
            let clients = scope.spawn(|| self.dc.run(&run));
            let are_ready = || self.dc.output(&format!("test -e {expected}.ready")).status.success();
            wait::blocking_until!(are_ready() || clients.is_finished(), "the clients write");
            assert!(!clients.is_finished(), "{}", clients.join().unwrap());
            fault(&mut self.machines);
            clients.join().unwrap()
        });
        assert_eq!(printed.matches(&format!(": {expected}\n")).count(), 4, "{printed}");
    }

    /// The control: without Holdfast, the clients lose their handles when the address moves.
    fn plain_samba_loses_the_handles(&mut self) {
        let [add, delete] = ["add", "delete"].map(|verb| format!("ip address {verb} {ADDRESS}/24 dev eth0"));
        self.machines[0].run(&add);
        self.assert_clients("ObjectNameNotFound", |[files1, files2, _]| {
            files2.run(&add);
            files1.run(&format!("{delete} && systemctl restart smbd"));
            // Attempt a connection from the moved address. The resulting ARP request tells the clients'
            // machine where the address is now.
            files2.output(&format!("ip neighbour flush all; curl --interface {ADDRESS} 192.0.2.5:1"));
        });
        self.machines[1].run(&delete);
    }

    fn install_holdfast(&self, dir: &Path, guide: &str, section: &str) {
        package(dir);
        for mut step in steps(guide, section) {
            // Leave out the public address here. It is added below, with a preferred node.
            step.block = step.block.replace(&format!("--public-address {ADDRESS}"), "");
            follow(&step, &self.machines);
        }
        let files1 = &self.machines[0];
        files1.run(&format!("holdfast addresses add {ADDRESS} --prefer files1"));
        wait::blocking_until!(files1.run("ip address").contains(ADDRESS), "the public address");
        files1.until_healthy();
    }

    /// Gives `files2` further global options, runs `check`, and restores the set-up of the guide.
    fn with_options(&self, options: &str, check: impl FnOnce(&Machine)) {
        let file = self.machines[1].path("/etc/samba/smb.conf");
        let right = fs::read_to_string(&file).unwrap();
        fs::write(&file, format!("{right}\n[global]\n{options}\n")).unwrap();
        check(&self.machines[1]);
        fs::write(&file, right).unwrap();
        self.repair();
    }

    fn repair(&self) {
        self.follow("Copy the machine password");
        self.machines[0].until_healthy();
        wait::blocking_until!(self.standby_accepts_a_ticket(), "the standby accepts a ticket");
    }

    #[track_caller]
    fn assert_unprotected(&self, because: &[&str]) {
        let status = self.machines[0].until_status_warns(because);
        assert!(status.contains("A FAILOVER WOULD FAIL"), "{status}");
    }

    fn a_join_under_another_name_is_named(&self) {
        self.with_options("netbios name = FILES2", |files2| {
            files2.run("systemctl stop winbind smbd && rm /var/lib/samba/private/secrets.tdb");
            files2.run(&format!(
                "{PASSWORD} net ads join -U Administrator --no-dns-updates && systemctl start winbind smbd"
            ));
            self.assert_unprotected(&[r#""netbios name" differs"#]);
            assert!(!self.standby_accepts_a_ticket());
        });
    }

    fn a_changed_password_is_named(&self) {
        self.follow("Change the machine password");
        self.assert_unprotected(&["the machine password of FILES differs"]);
        assert!(!self.standby_accepts_a_ticket());
        self.repair();
    }

    /// Both servers still have the same password, and winbindd keeps its connection.
    fn a_reset_account_is_named(&self) {
        self.dc.run("samba-tool user setpassword 'FILES$' --newpassword Other-1234");
        // The servers notice it one after the other.
        self.assert_unprotected(&["the domain refuses the password of the machine account", "WOULD FAIL"]);
        assert!(!self.standby_accepts_a_ticket());
        let join = format!("{PASSWORD} net ads join -U Administrator --no-dns-updates");
        self.machines[0].run(&format!("{join} && systemctl restart winbind"));
        self.repair();
    }

    fn an_outdated_keytab_is_named(&self) {
        let [files1, files2, _] = &self.machines;
        let [first, second] = [files1, files2].map(|machine| machine.path("/etc/samba/smb.conf"));
        let right = fs::read_to_string(&first).unwrap();
        let both = |text: &str| [&first, &second].map(|file| fs::write(file, text).unwrap());
        both(&format!("{right}\n[global]\nkerberos method = system keytab\n"));
        files1.run("net ads keytab create --machine-pass");
        self.assert_unprotected(&["the newest key in the keytab of FILES differs"]);
        assert!(!self.standby_accepts_a_ticket());
        fs::copy(files1.path("/etc/krb5.keytab"), files2.path("/etc/krb5.keytab")).unwrap();
        self.repair();
        both(&right);
        self.repair();
    }

    fn other_builtin_ids_are_named(&self) {
        let files2 = &self.machines[1];
        files2.run("net groupmap delete sid=S-1-5-32-545; net cache flush");
        files2.run("wbinfo --allocate-gid && net sam createbuiltingroup Users && net cache flush");
        self.assert_unprotected(&[r"the gid of BUILTIN\Users differs"]);
        self.repair();
    }

    fn other_ids_are_named(&self) {
        let uids = || [0, 1].map(|node| self.machines[node].run(r"id --user 'EXAMPLE\alice'"));
        self.with_options("idmap config * : backend = tdb", |files2| {
            files2.run("sed -i '/idmap config EXAMPLE/d' /etc/samba/smb.conf");
            files2.run("systemctl stop winbind && net cache flush && systemctl start winbind");
            self.assert_unprotected(&[
                "gives a user another uid",
                "in smb.conf differs",
                "1 more differ in this way",
            ]);
            let [first, second] = uids();
            assert_ne!(first, second);
        });
        let [first, second] = uids();
        assert_eq!(first, second);
    }

    fn other_options_are_named(&self) {
        let options = "realm = OTHER.TEST\nserver signing = auto\nserver smb encrypt = off\nmachine password timeout = 604800";
        self.with_options(options, |_| {
            self.assert_unprotected(&[
                r#""realm" differs"#,
                r#""server signing" differs"#,
                "1 more differ in this way",
                "winbindd will change the machine password",
            ]);
        });
    }

    fn a_stopped_winbindd_is_named(&self) {
        let files2 = &self.machines[1];
        files2.run("holdfast ready");
        files2.run("systemctl stop winbind");
        self.assert_unprotected(&["winbindd does not answer"]);
        assert!(!files2.output("holdfast ready").status.success());
        assert!(!self.standby_accepts_a_ticket());
        self.repair();
    }

    fn a_missing_nss_module_is_named(&self) {
        let files2 = &self.machines[1];
        files2.run("sed -i.before 's/ winbind//' /etc/nsswitch.conf");
        self.assert_unprotected(&["/etc/nsswitch.conf"]);
        assert!(!self.standby_accepts_a_ticket());
        files2.run("mv /etc/nsswitch.conf.before /etc/nsswitch.conf");
        self.repair();
    }

    fn handles_survive_a_power_cut(&mut self) {
        self.machines[0].run(&format!("ip address | grep {ADDRESS}/"));
        self.assert_clients("reclaimed", |[files1, files2, _]| {
            let handles = files2.run("holdfast handles");
            a_denied_group_is_named(files2);
            files2.run("test -e projects/reclaimed-temporary");
            files1.cut_power();
            assert_eq!(handles.matches(r"EXAMPLE\alice").count(), 5, "{handles}");
        });
        let is_deleted = || self.dc.output("test ! -e projects/reclaimed-temporary").status.success();
        wait::blocking_until!(is_deleted(), "the deletion in the group's directory");
    }
}

/// Denies the clients' group access to the share on `spare`, and waits for the warning. Then restores the
/// access, and waits for a healthy status. The healthy status proves that a rehearsal has entered the share
/// as a member of that group.
fn a_denied_group_is_named(spare: &Machine) {
    let file = spare.path("/etc/samba/smb.conf");
    let right = fs::read_to_string(&file).unwrap();
    fs::write(&file, format!("{right}\n[projects]\ninvalid users = @\"{STAFF}\"\n")).unwrap();
    spare.until_status_warns(&["does not admit its user"]);
    fs::write(&file, right).unwrap();
    spare.until_healthy();
}
