//! `holdfast init`, `holdfast token` and `holdfast join`, with real sidecars, but without `smbd` and systemd.
//! `installation.rs` covers Samba and systemd.

use std::process::{Command, Stdio};

use cluster::config::{Peer, Profile};
use daemon::{
    config::Config,
    node_file::{Initial, NodeFile},
    setup::{
        founding::{Founding, Template},
        joining,
    },
};
use harness::{
    cluster::{RUN_AS, RUN_AS_HOLDFAST},
    net,
    process::ProcessGroup,
};
use pki::{Authority, join, node_certificate};
use prost::Message;
use proto::{
    join::{Applicant, Request, Secret, Token},
    pb::join::v1::JoinRequest,
};
use serde_json::Value;
use tempfile::TempDir;

use crate::prelude::*;

/// A configuration with which a node keeps all its files in `dir`.
pub(crate) fn configuration(dir: &Path) -> String {
    let paths = ["data_dir", "tls", "operator_socket", "handle_socket", "hooks_dir"];
    let paths = paths.map(|key| format!("{key} = {:?}\n", dir.join(key))).concat();
    format!("[cluster]\nname = \"test\"\n[node]\n{paths}")
}

/// A directory and an address that stand for a machine.
pub(crate) struct Host {
    sidecar: Option<ProcessGroup>,
    pub(crate) name: &'static str,
    pub(crate) address: String,
    pub(crate) dir: TempDir,
}

impl Host {
    pub(crate) fn new(name: &'static str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("holdfast.toml"), configuration(dir.path())).unwrap();
        Self { sidecar: None, name, address: net::free_endpoint().to_string(), dir }
    }

    /// The running first node of a new cluster.
    pub(crate) fn founder(options: &str) -> Self {
        let mut host = Self::new("first");
        host.run(&format!("init --name first --address {} {options}", host.address)).unwrap();
        host.start();
        host
    }

    pub(crate) fn path(&self, file: &str) -> PathBuf {
        self.dir.path().join(file)
    }

    pub(crate) fn config(&self) -> Config {
        Config::load(&self.path("holdfast.toml")).unwrap()
    }

    fn key(&self) -> Option<Vec<u8>> {
        fs::read(self.path("clusterd.key")).ok()
    }

    pub(crate) fn command(&self, arguments: &str) -> Command {
        let mut command = Command::new(PROGRAM);
        command.env(RUN_AS, RUN_AS_HOLDFAST).args(arguments.split_whitespace()).stdin(Stdio::null());
        command.arg("--config").arg(self.path("holdfast.toml"));
        command
    }

    /// Runs `holdfast` with `arguments`. On success, returns its standard output. On failure, the error
    /// contains both its standard output and its standard error.
    pub(crate) fn run(&self, arguments: &str) -> Result<String, String> {
        Self::result_of(&mut self.command(arguments))
    }

    fn result_of(command: &mut Command) -> Result<String, String> {
        let ended = command.output().unwrap();
        let printed = String::from_utf8(ended.stdout).unwrap();
        if ended.status.success() {
            Ok(printed)
        } else {
            Err(printed + &String::from_utf8_lossy(&ended.stderr))
        }
    }

    /// Starts the sidecar, and waits until it has the state of the cluster.
    pub(crate) fn start(&mut self) {
        self.sidecar = Some(ProcessGroup::spawn(self.command("run")).unwrap());
        wait::blocking_until!(self.run("settings show"), "the settings at {}", self.name);
    }

    pub(crate) fn kill(&mut self) {
        self.sidecar.take().unwrap().kill().unwrap();
    }

    pub(crate) fn documents(&self, arguments: &str) -> Vec<Value> {
        let printed = self.run(&format!("{arguments} --output json")).unwrap();
        printed.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    pub(crate) fn token(&self, options: &str) -> Token {
        self.documents(&format!("token create {options}"))[0]["token"].as_str().unwrap().parse().unwrap()
    }

    pub(crate) fn join(&self, token: &Token) -> Result<String, String> {
        let mut command = self.command(&format!("join --name {} --address {}", self.name, self.address));
        Self::result_of(command.env("HOLDFAST_TOKEN", token.to_string()))
    }

    #[track_caller]
    pub(crate) fn assert_refused(&self, token: &Token, why: &str) {
        let refusal = self.join(token).unwrap_err();
        assert!(refusal.contains(why), "{refusal}");
        assert!(self.key().is_none() && !self.path("tls").exists() && !self.path("node.toml").exists());
    }

    fn until_all_vote(&self, count: usize) {
        let all_vote = |nodes: &Vec<Value>| {
            nodes.len() == count
                && nodes.iter().all(|node| node["joining"] == false && node["sidecar"] == "reachable")
        };
        wait::blocking_until!(wait::is(self.documents("nodes list"), all_vote), "{count} votes");
    }
}

#[test]
fn an_expired_revoked_or_misused_token_and_a_false_cluster_are_refused() {
    let first = Host::founder("");
    let new = Host::new("new");
    let expired = first.token("file-server --valid-for 1s");
    wait::blocking_let_pass("the lifetime of the token", Duration::from_secs(1));
    new.assert_refused(&expired, "has expired");

    let revoked = &first.documents("token create file-server")[0];
    first.run(&format!("token revoke {}", revoked["id"].as_str().unwrap())).unwrap();
    new.assert_refused(&revoked["token"].as_str().unwrap().parse().unwrap(), "was revoked");

    let token = first.token("voter");
    new.assert_refused(
        &Token { is_file_server: true, ..token.clone() },
        "is for a voter, not for a file server",
    );
    new.assert_refused(&Token { secret: Secret([0; 16]), ..token.clone() }, "does not know this token");
    assert!(new.run("join voter.12").unwrap_err().contains("not a whole token"));
    let of_old_release = token.to_string().replace(".v2.", ".");
    assert!(new.run(&format!("join {of_old_release}")).unwrap_err().contains("runs Holdfast 0.3.0"));
    let with_old_data = Host::new("old");
    make_dir(&with_old_data.path("data_dir/log"));
    with_old_data.assert_refused(&token, "From 0.3.0 or earlier");
    let impostor = Host::new("first");
    let mut join = impostor.command("join --name first --address 192.0.2.77");
    let refusal = Host::result_of(join.env("HOLDFAST_TOKEN", token.to_string())).unwrap_err();
    assert!(refusal.contains("node 1 has this name"), "{refusal}");
    let other = Host::founder("");
    let redirected = Token { address: other.address.clone(), ..token.clone() };
    new.assert_refused(&redirected, "has not proved that it is the cluster of this token");
    assert!(other.join(&token).unwrap_err().contains("a node of another cluster"));
    assert_eq!(first.documents("nodes list").len(), 1);

    // The control: the token still works, so the refused attempts have not used it up.
    new.join(&token).unwrap();
    assert_eq!(new.key(), None);
    Host::new("late").assert_refused(&token, "was used already");
    assert!(new.join(&first.token("file-server")).unwrap_err().contains("this machine is a voter"));
}

/// `/proc` and `/sys` stand for two mounts of a cluster file system: they have different device numbers, and
/// are no local disks.
#[test(Samba)]
fn a_file_server_with_other_file_ids_is_refused_before_anything_is_changed() {
    let tools = samba();
    let configure = |host: &Host, shares: &str| {
        let dir = host.dir.path();
        let section = format!(
            "[samba]\nrun_dir = {:?}\nsmb_conf = {:?}\nsmbd = {:?}\ntestparm = {:?}\n",
            host.path("run"),
            host.path("smb.conf"),
            tools.smbd(),
            tools.testparm()
        );
        fs::write(host.path("holdfast.toml"), configuration(dir) + &section).unwrap();
        let global = format!("[global]\nprivate dir = {}\n", dir.display());
        fs::write(host.path("smb.conf"), global + "[unmounted]\npath = /none\n[data]\n" + shares).unwrap();
    };
    // The sidecar starts without Samba. It reads its configuration again for each machine that asks.
    let first = Host::founder("");
    configure(&first, "path = /proc\n");
    let token = first.token("file-server");
    let new = Host::new("new");
    for (shares, why) in [
        ("path = /sys\n", r#"this machine has "path /sys" and "device number"#),
        ("path = /proc\nvfs objects = fileid\n", r#"this machine has "the module fileid""#),
        ("path = /proc\n[more]\npath = /proc\n", "the available share more differs"),
    ] {
        configure(&new, shares);
        new.assert_refused(&token, why);
        assert!(!joining::is_unfinished(&new.path("holdfast.toml")));
    }
    assert_eq!(first.documents("nodes list").len(), 1);

    configure(&new, "path = /proc\n");
    let printed = new.join(&token).unwrap();
    assert!(printed.contains("not checked  the file ids of share unmounted:"), "{printed}");
    assert!(printed.contains("is node 2"), "{printed}");
}

/// The token is valid for 1,000 joins. Otherwise it would be used up, and the damaged requests would not
/// reach the code after the token check.
#[test]
async fn no_damaged_request_gets_a_voter_the_key_or_stops_the_sidecar() {
    let first = Host::founder("");
    let token = first.token("voter --uses 1000");
    Host::new("control").join(&token).unwrap();
    let applicant =
        Applicant { name: "new".to_owned(), address: net::free_endpoint().to_string(), public_key: [4; 65] };
    let mut request = Request {
        secret: token.secret,
        is_file_server: false,
        attempt: Secret([1; 32]),
        applicant: None,
        is_preview: false,
    };
    join::ask(&token, &(&request).into()).await.unwrap().0.expect_err("it asks for the key");
    let preview = Request { is_preview: true, ..request.clone() };
    let grant = join::ask(&token, &(&preview).into()).await.unwrap().0.unwrap();
    let preview = grant.preview.unwrap();
    assert!(grant.key.is_empty() && preview.key_hash.is_empty());
    assert!(preview.facts.is_empty() && preview.users.is_none(), "it has got the accounts");
    request.applicant = Some(applicant);
    let sound = JoinRequest::from(&request).encode_to_vec();
    let mut granted = 0;
    for position in 0..sound.len() - 90 {
        let mut damaged = sound.clone();
        damaged[position] ^= 0x10;
        let Ok(request) = JoinRequest::decode(&*damaged) else { continue };
        if let Ok(grant) = join::ask(&token, &request).await.unwrap().0 {
            assert!(grant.key.is_empty() && grant.welcome.unwrap().node_id > 2, "{position}");
            granted += 1;
        }
    }
    assert!(granted > 0);
    first.run("settings show").unwrap();
}

#[test]
async fn an_interrupted_join_is_repeated_with_its_used_token() {
    let first = Host::founder("");
    let token = first.token("file-server");
    let new = Host::new("new");
    joining::join(&new.path("holdfast.toml"), &token, new.name.to_owned(), new.address.clone(), false)
        .await
        .unwrap();
    // Remove the files that the join has written, as if its response had been lost.
    fs::remove_dir_all(new.path("tls")).unwrap();
    ["node.toml", "clusterd.key"].iter().for_each(|file| fs::remove_file(new.path(file)).unwrap());

    assert!(new.join(&token).unwrap().contains("is node 2"));
    assert_eq!(new.key().unwrap(), first.key().unwrap());
    assert!(new.join(&token).unwrap().contains("Nothing was changed"));
}

#[test]
async fn a_replayed_request_gets_nothing_new() {
    let first = Host::founder("");
    let run = |arguments: &str| drop(first.run(arguments).unwrap());
    let revoke = || Authority::beside(&first.path("tls")).revoke(&[node_certificate(3)]).unwrap();
    let add_key =
        || fs::write(first.path("clusterd.key"), [first.key().unwrap(), vec![7; 32]].concat()).unwrap();
    let changes: [(_, &dyn Fn(), _); 3] = [
        ("removed", &|| run("nodes remove 2"), "was used for node 2"),
        ("revoked", &revoke, "was used for node 3"),
        ("outdated", &add_key, "has changed since"),
    ];
    for (name, change, why) in changes {
        let token = first.token("file-server");
        let new = Host::new(name);
        joining::join(&new.path("holdfast.toml"), &token, name.to_owned(), new.address.clone(), false)
            .await
            .unwrap();
        change();
        let refusal = new.join(&token).unwrap_err();
        assert!(refusal.contains(why), "{refusal}");
    }
    assert_eq!(first.documents("nodes list").len(), 3);
}

#[test]
fn a_closed_port_a_taken_port_and_a_clone_are_refused_before_anything_is_changed() {
    let first = Host::founder("");
    let token = first.token("voter");
    let mut new = Host::new("new");
    let rival = std::net::TcpListener::bind(&new.address).unwrap();
    new.assert_refused(&token, "another program listens");
    drop(rival);
    // The sidecar would listen elsewhere, so that nothing answers at its address.
    let text = configuration(new.dir.path());
    fs::write(new.path("holdfast.toml"), format!("{text}listen = '{}'\n", net::free_endpoint())).unwrap();
    new.assert_refused(&token, "open that port");
    fs::write(new.path("holdfast.toml"), text).unwrap();
    new.join(&token).unwrap();

    // The clone has the files of a node whose address is elsewhere.
    replace_in(&new.path("node.toml"), &new.address, "192.0.2.77:7400");
    new.address = net::free_endpoint().to_string();
    assert!(new.join(&first.token("voter")).unwrap_err().contains("If it is a clone"));
}

#[test]
fn the_status_says_why_the_sidecar_does_not_run() {
    let mut first = Host::founder("");
    first.kill();
    assert!(first.run("status").unwrap_err().contains("was killed"));
    let _rival = std::net::TcpListener::bind(&first.address).unwrap();
    first.run("run").unwrap_err();
    let status = first.run("status").unwrap_err();
    assert!(status.contains("exited with this error") && status.contains(&first.address), "{status}");
}

#[test]
fn an_interrupted_init_is_repeated() {
    let mut first = Host::new("first");
    let init = format!("init --name first --address {}", first.address);
    // Interrupt `init` by sending its output to `/dev/full`. It fails when it first prints, which is after it
    // has written its files.
    let full = fs::File::create("/dev/full").unwrap();
    assert!(!first.command(&init).stdout(full).status().unwrap().success());
    // Repeat the test for an `init` that was interrupted before it wrote its last file.
    fs::remove_file(first.path("node.toml")).unwrap();
    let full = fs::File::create("/dev/full").unwrap();
    assert!(!first.command(&init).stdout(full).status().unwrap().success());
    let key = first.key().unwrap();

    assert!(first.run(&init).unwrap().contains("    voter.v2."));
    assert_eq!(first.key().unwrap(), key);
    first.start();
    assert!(first.run(&init).unwrap_err().contains("a node already"));
}

#[test]
fn init_takes_other_options_until_the_node_has_run() {
    let mut first = Host::new("first");
    first.run(&format!("init --name wrong --address {} --profile vm", first.address)).unwrap();
    let (key, token) = (first.key(), first.token("voter"));
    first.run("init --name first").unwrap();
    assert_eq!(first.key(), key);
    let timeout =
        NodeFile::load(&first.path("holdfast.toml")).unwrap().unwrap().initial.unwrap().node_down_after_ms;
    assert_eq!(timeout, Some(Profile::Vm.timing().node_down_after_ms));

    first.start();
    assert_eq!(first.documents("nodes")[0]["name"], "first");
    Host::new("second").join(&token).unwrap();
}

#[test]
fn init_refuses_the_databases_of_an_earlier_cluster() {
    let first = Host::new("first");
    let old = make_dir(&first.path("databases"));
    std::os::unix::fs::symlink("copy", old.join("current")).unwrap();
    let samba =
        format!("[samba]\nrun_dir = '/none'\nsmb_conf = '/none'\n[samba.clusterd]\ndata_dir = {old:?}\n");
    fs::write(first.path("holdfast.toml"), configuration(first.dir.path()) + &samba).unwrap();
    let refusal = first.run("init --name first --address 127.0.0.1").unwrap_err();
    assert!(refusal.contains("has the databases of a cluster"), "{refusal}");
}

#[test(Long)]
fn the_first_machine_is_restored_from_its_backup_and_admits_another() {
    let mut first = Host::founder("");
    let archives = tempfile::tempdir().unwrap();
    let file = archives.path().join("first").display().to_string();
    let warns =
        || first.run(&format!("backup {file}.early")).unwrap_err().contains("no other node had joined");
    wait::blocking_until!(warns(), "the backup of a cluster of one");
    let mut others = ["second", "third"].map(Host::new);
    for (host, role) in others.iter_mut().zip(["file-server", "voter"]) {
        host.join(&first.token(role)).unwrap();
        host.start();
    }
    first.until_all_vote(3);
    others.iter().for_each(|host| host.until_all_vote(3));
    first.run(&format!("backup {file}")).unwrap();

    first.kill();
    fs::remove_dir_all(first.dir.path()).unwrap();
    first.run(&format!("restore {file}")).unwrap();
    first.start();
    first.until_all_vote(3);

    let mut new = Host::new("new");
    new.join(&first.token("file-server")).unwrap();
    new.start();
    assert_eq!(new.key().unwrap(), others[0].key().unwrap());
}

#[test]
fn a_member_that_has_lost_the_key_fetches_only_the_key() {
    let first = Host::founder("");
    let second = Host::new("second");
    second.join(&first.token("file-server")).unwrap();
    fs::remove_file(second.config().key_file()).unwrap();
    let certificate = fs::read(second.path("tls/cert.pem")).unwrap();

    assert!(second.join(&first.token("file-server")).unwrap().contains("now has the key"));

    assert_eq!(second.key().unwrap(), first.key().unwrap());
    assert_eq!(fs::read(second.path("tls/cert.pem")).unwrap(), certificate);
}

#[test(Long)]
fn a_lost_machine_is_replaced_and_the_first_node_forms_no_second_cluster() {
    let mut first = Host::founder("--profile vm");
    let mut others = ["second", "third"].map(Host::new);
    for (host, role) in others.iter_mut().zip(["file-server", "voter"]) {
        host.join(&first.token(role)).unwrap();
        host.start();
    }
    first.until_all_vote(3);
    assert!(first.config().node_file.unwrap().initial.is_none(), "the profile is in no file");
    let timeout = Profile::Vm.timing().node_down_after_ms;
    assert_eq!(others[1].documents("settings show")[0]["settings"]["node_down_after_ms"], timeout);
    let (Ok(status) | Err(status)) = others[1].run("status");
    assert!(!status.contains("other settings"), "{status}");

    let token = first.token("file-server --replace second");
    let mut replacement = Host::new("second");
    replacement.assert_refused(&token, "still answers");
    others[0].kill();
    assert!(wait::blocking_until!(replacement.join(&token), "the silence of the node").contains("is node 2"));
    replacement.start();
    replacement.until_all_vote(3);

    first.kill();
    fs::remove_dir_all(first.path("data_dir")).unwrap();
    first.start();
    first.until_all_vote(3);
}

/// Imitates `holdfast init --from-ctdb` on CTDB's node 2, in a cluster whose nodes 1 and 3 have been deleted
/// from CTDB's node list. CTDB's nodes 0, 2 and 4 must get the Holdfast ids 1, 3 and 5.
#[test(Long)]
fn expected_nodes_get_their_ids_in_any_order() {
    let [mut lowest, mut first, mut highest, mut voter] =
        ["lowest", "first", "highest", "vote"].map(Host::new);
    let peer = |id, host: &Host| Peer::unnamed(id, host.address.clone());
    let initial = Initial { expected_nodes: vec![peer(1, &lowest), peer(5, &highest)], ..Initial::default() };
    let founding =
        Founding::plan(&first.path("holdfast.toml"), &Template::default(), peer(3, &first), initial);
    founding.unwrap().write().unwrap();
    first.start();
    lowest.assert_refused(&first.token("voter"), "is expected as a file server");
    for (host, role, id) in
        [(&mut voter, "voter", 6), (&mut highest, "file-server", 5), (&mut lowest, "file-server", 1)]
    {
        host.join(&first.token(role)).unwrap();
        assert_eq!(host.config().node.id, id);
        host.start();
    }
    lowest.until_all_vote(4);
}

/// Otherwise the `clusterd` of the new server could start first, and the cluster would have no users.
#[test(Samba, Long)]
fn no_file_server_joins_before_the_cluster_has_the_users_of_the_first() {
    let site = SambaSite::new(samba()).unwrap();
    let smb_conf = site.smbd("first", SmbdOptions::default()).unwrap().config_file();
    let mut first = Host::new("first");
    let [run, databases, key] = ["run", "databases", "clusterd.key"].map(|name| first.path(name));
    let samba = format!("[samba]\nrun_dir = {run:?}\nsmb_conf = {smb_conf:?}\n");
    let clusterd = format!("[samba.clusterd]\ndata_dir = {databases:?}\nkey = {key:?}\n");
    fs::create_dir(run).unwrap();
    fs::write(first.path("holdfast.toml"), configuration(first.dir.path()) + &samba + &clusterd).unwrap();
    first.run(&format!("init --name first --address {} --write-smb-conf", first.address)).unwrap();
    first.start();
    let token = first.token("file-server");
    let new = Host::new("new");
    new.assert_refused(&token, "has not given the cluster its users");

    let _clusterd = ProcessGroup::spawn(first.command("clusterd")).unwrap();
    new.join(&token).unwrap();
}

#[test]
fn init_and_join_say_what_a_slow_disk_costs() {
    let syncs = |ms: u32| {
        let hook = |name| format!("int {name}(int fd) {{ return usleep({ms} * 1000); }}\n");
        Preload::compile(&["#include <unistd.h>\n".into(), hook("fsync"), hook("fdatasync")].concat())
            .unwrap()
    };
    for (ms, is_slow) in [(0, false), (10, true)] {
        let (library, mut first, second) = (syncs(ms), Host::new("first"), Host::new("second"));
        let mut init = first.command(&format!("init --name first --address {}", first.address));
        let printed = Host::result_of(init.envs([library.variable()])).unwrap();
        assert_eq!(printed.contains("put data_dir on an SSD"), is_slow, "{printed}");

        first.start();
        let mut join = second.command(&format!("join --name second --address {}", second.address));
        join.env("HOLDFAST_TOKEN", first.token("voter").to_string()).envs([library.variable()]);
        let printed = Host::result_of(&mut join).unwrap();
        assert_eq!(printed.contains("put data_dir on an SSD"), is_slow, "{printed}");
    }
}
