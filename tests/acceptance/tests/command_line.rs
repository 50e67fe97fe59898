//! Every command for operators, against one cluster of three nodes. The SMB servers are simulated.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{BufRead, BufReader},
    net::SocketAddr,
    process::{Child, Command, Output, Stdio},
};

use daemon::node_file::NodeFile;
use harness::{
    cluster::{RUN_AS, RUN_AS_HOLDFAST},
    net,
};
use proto::pb::ops::v1::{ChangeNodesRequest, NewNode, change_nodes_request::Change};
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};
use serde_json::Value;
use statedb::{CreateGuid, Reclaim, Request};
use tempfile::TempDir;

use crate::prelude::*;

/// Runs commands, and remembers which of them were run.
#[derive(Default)]
struct Operator {
    ran: BTreeSet<String>,
}

impl Operator {
    /// Runs a `holdfast` command against the given node, by passing the node's address with `--address`.
    fn ask(&mut self, cluster: &Cluster, node: usize, verb: &str, arguments: &[&str]) -> Output {
        let address = cluster.address(node).to_string();
        let tls = certificate(cluster, "operator-x").display().to_string();
        self.run(verb, &[arguments, &["--address", &address, "--tls", &tls]].concat())
    }

    /// Runs a command. `verb` is its name without `holdfast`.
    fn run(&mut self, verb: &str, arguments: &[&str]) -> Output {
        self.ran.insert(verb.to_owned());
        let mut command = Command::new(PROGRAM);
        command.env(RUN_AS, RUN_AS_HOLDFAST).args(verb.split(' ')).args(arguments);
        command.output().expect("it was built")
    }

    /// Runs a command with `--output json`, and returns the JSON documents that it prints. Asserts that their
    /// fields match the documentation.
    #[track_caller]
    fn json(&mut self, verb: &str, arguments: &[&str]) -> Vec<Value> {
        let output = self.run(verb, &[arguments, &["--output", "json"]].concat());
        let parse = |line: &str| serde_json::from_str(line).expect("a line is a document");
        let documents: Vec<Value> = text(&output.stdout).lines().map(parse).collect();
        assert!(!documents.is_empty(), "{}", text(&output.stderr));
        documents.iter().for_each(|document| assert_is_documented(verb, document));
        documents
    }

    /// Like `json`, but sends the command to the given node.
    #[track_caller]
    fn ask_json(&mut self, cluster: &Cluster, node: usize, verb: &str, arguments: &[&str]) -> Vec<Value> {
        let address = cluster.address(node).to_string();
        let tls = certificate(cluster, "operator-x").display().to_string();
        self.json(verb, &[arguments, &["--address", &address, "--tls", &tls]].concat())
    }
}

fn text(output: &[u8]) -> String {
    String::from_utf8(output.to_vec()).expect("UTF-8")
}

/// Asserts that a command exited with `code`, and returns its standard output.
#[track_caller]
fn printed(output: &Output, code: i32) -> String {
    let (out, error) = (text(&output.stdout), text(&output.stderr));
    assert_eq!(output.status.code(), Some(code), "{out}{error}");
    out
}

#[track_caller]
fn assert_says(output: &str, expected: &[&str]) {
    for part in expected {
        assert!(output.contains(part), "{part:?} is missing in:\n{output}");
    }
}

/// Asserts that a document of a command has exactly the fields that the manual lists.
pub(crate) fn assert_is_documented(verb: &str, document: &Value) {
    let fields: BTreeSet<_> = document.as_object().expect("an object").keys().cloned().collect();
    assert_eq!(Some(&fields), documented_fields().get(verb), "the fields of `holdfast {verb}`");
}

/// Returns the JSON fields that `docs/operating/command-line.md` lists for each command.
fn documented_fields() -> BTreeMap<String, BTreeSet<String>> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/operating/command-line.md");
    let page = fs::read_to_string(path).expect("the page exists");
    let mut fields: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let (mut verb, mut is_heading, mut column) = (None, false, 0);
    for event in Parser::new_ext(&page, Options::ENABLE_TABLES) {
        match event {
            Event::Start(Tag::Heading { .. }) => (verb, is_heading) = (None, true),
            Event::End(TagEnd::Heading(_)) => is_heading = false,
            Event::Start(Tag::TableRow) => column = 0,
            Event::End(TagEnd::TableCell) => column += 1,
            Event::Code(code) if is_heading => verb = code.strip_prefix("holdfast ").map(str::to_owned),
            Event::Code(code) if column == 0 => {
                if let Some(verb) = &verb {
                    fields.entry(verb.clone()).or_default().insert(code.into_string());
                }
            }
            _ => {}
        }
    }
    fields
}

/// Returns the full name of every command below `command` that has no subcommands of its own.
fn leaves(command: &clap::Command, prefix: &str) -> BTreeSet<String> {
    let verbs = command.get_subcommands().filter(|verb| verb.get_name() != "help");
    let verbs: Vec<_> = verbs.collect();
    if verbs.is_empty() {
        return [prefix.trim().to_owned()].into();
    }
    verbs.iter().flat_map(|verb| leaves(verb, &format!("{prefix} {}", verb.get_name()))).collect()
}

#[test(Ci, Alone)]
async fn every_command_answers_its_question() {
    let mut cluster = Cluster::start(without_samba()).await.unwrap();
    let servers = cluster.attach_servers().await.unwrap();
    let mut operator = Operator::default();

    // Begin with a healthy cluster in which one client opens a file.
    cluster.wait_until("every handle protected", 1, |status| status.is_protected).await.unwrap();
    assert_eq!(
        printed(&operator.ask(&cluster, 1, "shares", &[]), 0),
        "SHARE  SERVED BY  NOW  FAILOVER  HANDLES  WOULD SURVIVE\n"
    );
    let client = SimulatedClient::new("data");
    let open = client.open(&servers[0], "plans/report.odt").await.unwrap();
    cluster.catch_up(1).await.unwrap();
    let durable_file_id = open.durable_file_id;
    let id = durable_file_id.to_string();
    let status = &operator.ask_json(&cluster, 1, "status", &[])[0];
    assert_eq!((&status["protected"], &status["failure_tolerance"]), (&true.into(), &1.into()), "{status:#}");
    assert_says(&text(&operator.ask(&cluster, 1, "status", &[]).stdout), &["Protected: "]);
    assert_eq!(operator.ask_json(&cluster, 1, "nodes list", &[]).len(), 3);
    assert_says(&printed(&operator.ask(&cluster, 1, "shares", &[]), 0), &["data", "files1"]);

    let listed = &operator.ask_json(&cluster, 1, "handles list", &["--client", "192.0.2.7"])[0];
    assert_eq!((&listed["id"], &listed["node_id"]), (&id.clone().into(), &node_id(0).into()), "{listed:#}");
    assert!(listed["opened_at"].is_string(), "{listed:#}");
    let table = printed(&operator.ask(&cluster, 1, "handles", &["--path", "REPORT"]), 0);
    assert_says(&table, &[&id, "data/plans/report.odt", "192.0.2.7", "files1", "1 handle"]);
    for filter in [["--share", "other"], ["--user", "S-1-5-7"], ["--client", "192.0.2.8"], ["--after", &id]] {
        assert_says(&printed(&operator.ask(&cluster, 1, "handles", &filter), 0), &["0 handles"]);
    }
    let details = printed(&operator.ask(&cluster, 1, "handles show", &[&id]), 0);
    assert_says(&details, &["data/plans/report.odt", "connected through files1", "durable-v2"]);
    let refused = operator.ask(&cluster, 1, "handles close", &[&id]);
    assert_says(&text(&refused.stderr), &["connected through 1.", "smbstatus", "smbcontrol"]);
    assert_eq!(refused.status.code(), Some(1));

    // Let the client reclaim its handle, and then close a handle whose client is gone.
    let leave = async |node: usize| {
        assert!(servers[node].disconnect(durable_file_id).await.unwrap());
        servers[node].release_share(&client.share).await.unwrap();
    };
    leave(0).await;
    client.reclaim(&servers[1], &open).await.unwrap();
    let stranger = Reclaim { durable_file_id, create_guid: CreateGuid::default() };
    servers[1].request(Request::Claim(stranger)).await.unwrap_err();
    cluster.catch_up(2).await.unwrap();
    let explained = printed(&operator.ask(&cluster, 2, "handles explain", &[&id]), 0);
    assert_says(
        &explained,
        &["is connected through files2", "is reclaimed at files2", "is not given back at files2"],
    );
    leave(1).await;
    assert_eq!(operator.ask_json(&cluster, 2, "handles close", &[&id])[0]["closed"], true);
    let explained = &operator.ask_json(&cluster, 2, "handles explain", &[&id])[0];
    assert_eq!((&explained["exists"], &explained["close_reason"]), (&false.into(), &"operator".into()));
    let gone = operator.ask(&cluster, 2, "handles show", &[&id]);
    assert_says(&text(&gone.stderr), &["there is no handle", "holdfast handles explain"]);

    let events = operator.ask_json(&cluster, 2, "events", &[]);
    let about = |kind: &str| {
        let found = events.iter().find(|event| event["kind"] == kind);
        found.unwrap_or_else(|| panic!("no {kind} in {events:#?}"))
    };
    for kind in ["reclaimed", "reclaim-refused", "open-closed"] {
        let event = about(kind);
        assert_eq!((&event["what"]["id"], &event["path"]), (&id.clone().into(), &"plans/report.odt".into()));
        assert_eq!(event["client_address"], "192.0.2.7");
        assert!(event["time"].is_string(), "{event:#}");
    }
    let lines = printed(&operator.ask(&cluster, 2, "events", &[]), 0);
    assert_says(&lines, &["is closed by an operator  data/plans/report.odt  192.0.2.7"]);

    // Test the commands for settings, configuration and leadership transfer.
    let set = operator.ask(&cluster, 0, "settings set", &["locks_max=77"]);
    assert_says(&printed(&set, 0), &["locks_max"]);
    assert_eq!(operator.ask_json(&cluster, 0, "settings show", &[])[0]["settings"]["locks_max"], 77);
    let config = cluster.config_file(0).to_str().expect("UTF-8").to_owned();
    assert_says(&printed(&operator.run("doctor", &["--config", "/nonexistent"]), 3), &["PROBLEM"]);
    let shown = operator.json("config show", &["--config", &config]);
    let locks_max =
        shown.iter().find(|value| value["name"] == "cluster.limits.locks_max").expect("it is shown");
    assert_eq!((&locks_max["value"], &locks_max["origin"]), (&77.into(), &"cluster".into()));

    // Create a backup and a report. Their contents are tested in backup.rs and report.rs.
    let archives = TempDir::new().unwrap();
    let [backup, report] = ["backup", "report"].map(|name| archives.path().join(name).display().to_string());
    assert_eq!(operator.json("backup", &[&backup, "--config", &config])[0]["settings"], true);
    assert_says(&text(&operator.run("restore", &[&backup, "--config", &config]).stderr), &["a sidecar runs"]);
    assert_eq!(operator.json("report", &[&report, "--config", &config])[0]["with_names"], false);

    // Test the DFS commands. They need only a Samba configuration, not a running Samba.
    let links = DfsLinks::new(&config);
    let shown = &operator.json("dfs show", &["--config", &links.config])[0];
    assert_eq!((&shown["written"], &shown["targets"][0]["up"]), (&false.into(), &true.into()), "{shown:#}");
    std::os::unix::fs::symlink(r"msdfs:files2\plans,files1\plans", links.dir.path().join("plans")).unwrap();
    assert_says(
        &printed(&operator.run("dfs show", &["--config", &links.config]), 0),
        &[r"\\files2\plans  the link has led there before", r"\\files1\plans  site berlin, cost 0"],
    );
    let explain = ["--config", &links.config, "10.2.0.7"];
    let explained = &operator.json("dfs explain", &explain)[0];
    assert_eq!((&explained["site"], &explained["nearest_servers"][0]), (&"hamburg".into(), &"files2".into()));
    assert_says(
        &printed(&operator.run("dfs explain", &explain), 0),
        &["10.2.0.7 is in site hamburg (10.2.0.0/16), and this server is in site berlin", "files2"],
    );
    let missing = operator.run("dfs show", &["--config", &config]);
    assert_says(&text(&missing.stderr), &["has no [samba.dfs]"]);

    let leader = node_id(cluster.leader().await.unwrap());
    // Do not make node 3 the leader. It is drained below, which would cause another election.
    let next = if leader == 2 { "1" } else { "2" };
    let asked = if leader == 3 { 0 } else { 2 };
    let moved = &operator.ask_json(&cluster, asked, "leader transfer", &[next])[0];
    assert_eq!((moved["before"].as_u64(), moved["leader"].to_string()), (Some(leader), next.to_owned()));
    let refused = operator.ask(&cluster, asked, "leader transfer", &[next]);
    assert_says(&text(&refused.stderr), &["leads already"]);

    // Drain a node, as before maintenance. The node has no clients.
    let checked = &operator.ask_json(&cluster, 0, "nodes drain", &["3", "--dry-run"])[0];
    assert_eq!(
        (&checked["drained"], &checked["targets"]),
        (&false.into(), &vec![1, 2].into()),
        "{checked:#}"
    );
    let drained = operator.ask_json(&cluster, 0, "nodes drain", &["3"]);
    assert_eq!(drained[0]["failover"]["cause"], "drained");
    assert_says(&printed(&operator.ask(&cluster, 0, "nodes", &[]), 0), &["up, drained"]);
    cluster.catch_up(2).await.unwrap();
    let mut ready = |node, code| {
        let socket = daemon::config::Config::load(cluster.config_file(node)).unwrap().node.operator_socket;
        printed(&operator.run("ready", &["--socket", socket.to_str().expect("UTF-8")]), code)
    };
    assert_eq!(
        [ready(0, 0), ready(2, 2)],
        ["ready\n", "not ready: this node is drained; see `holdfast status`\n"]
    );
    assert_eq!(operator.ask_json(&cluster, 0, "nodes undrain", &["3"])[0]["drained"], false);
    let unknown = operator.ask(&cluster, 0, "nodes drain", &["9"]);
    assert_says(&text(&unknown.stderr), &["node 9 has never had an SMB service"]);
    let alive = operator.ask(&cluster, 0, "nodes confirm-fence", &["1"]);
    assert_says(&text(&alive.stderr), &["needs no storage fence"]);

    // Create a new cluster.
    let dir = tempfile::tempdir().unwrap();
    let of_server = dir.path().join("holdfast.toml").to_str().expect("UTF-8").to_owned();
    let samba = "[samba]\nrun_dir = \"/nonexistent\"\nsmb_conf = \"/nonexistent\"\n";
    fs::write(&of_server, crate::joining::configuration(dir.path()) + samba).unwrap();
    let init = ["--config", &of_server, "--name", "a", "--address", "127.0.0.1"];
    assert_says(
        &printed(&operator.run("init", &init), 0),
        &["a (127.0.0.1:7400) is node 1", "holdfast run", "    file-server.v2.", "    voter.v2."],
    );
    let token = &operator.json("token create", &["file-server", "--config", &of_server])[0];
    let joined = operator.run("join", &[token["token"].as_str().unwrap(), "--config", &of_server]);
    assert_says(&printed(&joined, 0), &["is node 1 already"]);
    operator.json("token revoke", &[token["id"].as_str().unwrap(), "--config", &of_server]);
    let tokens = operator.json("token list", &["--config", &of_server]);
    assert_eq!(Vec::from_iter(tokens.iter().map(|token| &token["state"])), ["valid", "valid", "revoked"]);
    let unprotected = operator.run("shares unprotect", &["Scratch", "--config", &of_server]);
    assert_says(&printed(&unprotected, 0), &["on each file server", "systemctl restart holdfast"]);
    assert_says(&fs::read_to_string(&of_server).unwrap(), &["\nunprotected_shares = [\"scratch\""]);

    // Generate the shell completions and the manual pages.
    assert_says(&printed(&operator.run("completions", &["bash"]), 0), &["handles"]);
    let pages = tempfile::tempdir().unwrap();
    printed(&operator.run("man", &[pages.path().to_str().expect("UTF-8")]), 0);
    assert!(pages.path().join("holdfast-handles-explain.1").exists());

    assert_says(&printed(&operator.run("samba versions", &[]), 0), &["4.17\n4.19\n"]);
    assert_eq!(operator.json("samba versions", &[])[0]["versions"][0], "4.17");

    cluster.wait_for_protection(0).await.unwrap();
    let doctor = &operator.json("doctor", &["--config", &config])[0];
    // Ignore findings about the cluster, because a busy test machine can cause a warning about a slow disk.
    let is_unexpected = |finding: &Value| finding["verdict"] != "ok" && finding["what"] != "cluster";
    assert!(!doctor["findings"].as_array().expect("a list").iter().any(is_unexpected), "{doctor:#}");

    // Kill a node, and let its client move to another node.
    let open = client.open(&servers[2], "plans/budget.ods").await.unwrap();
    cluster.kill(2).unwrap();
    // The dead node may have been the leader, so also wait for an election.
    let is_replaced = |status: &StatusResponse| {
        let dead = &status.nodes[2];
        status.leader.is_some_and(|leader| leader != 3) && !dead.is_reachable && !dead.up
    };
    cluster.wait_until("node 3 is silent, and another node leads", 0, is_replaced).await.unwrap();
    let status = printed(&operator.ask(&cluster, 0, "status", &[]), 1);
    assert_says(
        &status,
        &["Serving, but without a spare: no more node may fail", "unreachable", "warning: "],
    );
    let doctor = operator.run("doctor", &["--config", &config]);
    assert_says(&printed(&doctor, 1), &["PROBLEM", "without a spare"]);
    client.reclaim(&servers[0], &open).await.unwrap();
    cluster.wait_for_failover(0, |failover| failover.reclaimed == 1).await.unwrap();
    let failover = &operator.ask_json(&cluster, 0, "failovers list", &[])[0];
    assert_eq!((&failover["node_id"], &failover["cause"]), (&3.into(), &"silent".into()), "{failover:#}");
    let timeline = printed(&operator.ask(&cluster, 0, "failovers show", &[]), 0);
    assert_says(
        &timeline,
        &[
            "the SMB service of files3 is declared down",
            "the first handle is reclaimed at files1",
            "Handles: 1 reclaimed within",
            "data/plans/budget.ods",
            "TIME LEFT",
        ],
    );
    operator.ran.insert("ui".to_owned());
    let page = Page::open(&cluster, 0);
    assert_says(&page.get("").await, &["<!doctype html>"]);
    let status: Value = serde_json::from_str(&page.get("status.json").await).expect("JSON");
    assert_eq!((&status["status"]["opens"], &status["failovers"][0]["id"]), (&1.into(), &failover["id"]));
    let handles: Value =
        serde_json::from_str(&page.get("handles.json?path=plans%2Fbud").await).expect("JSON");
    assert_eq!(handles[0]["path"], "plans/budget.ods");
    assert_says(&page.get(&format!("failover.json?id={}", failover["id"])).await, &["plans/budget.ods"]);
    assert_says(
        &page.get(&format!("events.json?before={}", status["status"]["next_event"])).await,
        &["node-down"],
    );
    assert_says(&page.get("activity.json").await, &[r#""disconnected":1"#]);
    let without_key = net::http(page.address, "GET", "/status.json", "localhost").await.unwrap();
    let wrong_key = net::http(page.address, "GET", "/0/status.json", "localhost").await.unwrap();
    assert_eq!((without_key.0, wrong_key.0), (404, 404));

    assert_eq!(operator.ask_json(&cluster, 0, "drill", &["2"])[0]["passed"], false, "there is no spare");

    assert_eq!(operator.ask_json(&cluster, 0, "quorum check", &[])[0]["has_quorum"], true);
    // These commands must be refused, because the two remaining nodes still form a quorum. quorum.rs tests
    // them without a quorum. The last two need a volume, which real_storage/volumes.rs has.
    for (verb, arguments, refusal) in [
        ("quorum force", &["--others-are-off"][..], "a quorum is reachable"),
        ("quorum restore", &[][..], "does not serve alone by force"),
        ("volume force", &["--other-is-off"][..], "lists no volumes"),
        ("volume fence-peer", &[][..], "lists no volumes"),
    ] {
        let refused = operator.run(verb, &[arguments, &["--config", &config]].concat());
        assert_says(&text(&refused.stderr), &[refusal]);
        assert_eq!(refused.status.code(), Some(1));
    }

    let new = NewNode { name: "new".to_owned(), address: "127.0.0.1:1".to_owned() };
    let add = ChangeNodesRequest { change: Some(Change::Add(new)) };
    wait::until!(cluster.operator(0).await.unwrap().change_nodes(add.clone()).await, "a fourth node");
    cluster.wait_until("the fourth node", 0, |status| status.nodes.len() == 4).await.unwrap();
    assert_eq!(operator.ask_json(&cluster, 0, "nodes remove", &["new"])[0]["node_id"], 4);

    let mut all = leaves(&holdfast::command(), "");
    assert!(all.remove("run"), "the nodes of this cluster run it");
    assert!(all.remove("container"), "entry_point.rs runs it");
    // The `pki` commands are tested in certificates.rs, with real connections.
    all.retain(|verb| !verb.starts_with("pki "));
    // These commands need Samba, and are tested in all_active and public_addresses.rs.
    all.retain(|verb| !["clusterd", "databases ", "addresses "].iter().any(|it| verb.starts_with(it)));
    // These are tested in second_site.
    all.retain(|verb| !["shares move", "shares sync", "shares cancel"].contains(&verb.as_str()));
    operator.ran.retain(|verb| !["handles", "nodes", "shares"].contains(&verb.as_str()));
    assert_eq!(operator.ran, all, "every command is tested here");
}

/// A temporary directory for a DFS namespace, and a Holdfast configuration file that uses this namespace.
struct DfsLinks {
    config: String,
    dir: TempDir,
}

impl DfsLinks {
    /// Extends a node's configuration, which has no `[samba]` section yet, with a DFS namespace.
    fn new(config: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let [config_file, testparm, printed] =
            ["holdfast.toml", "testparm", "printed"].map(|name| dir.path().join(name));
        let smb_conf = format!(
            "[global]\\nhost msdfs = Yes\\nmsdfs shuffle referrals = No\\n[dfs]\\nmsdfs root = Yes\\npath = {}\\n",
            dir.path().display()
        );
        fs::write(&printed, format!("#!/bin/sh\nprintf '{smb_conf}'\n")).unwrap();
        // Let another process write the executable, because Linux would refuse to run the file while this
        // process had it open for writing.
        let copied = Command::new("install").args(["-m", "755"]).args([&printed, &testparm]).status();
        assert!(copied.expect("install").success());
        let samba = format!(
            r#"
            [samba]
            run_dir = "/nonexistent"
            smb_conf = "/nonexistent"
            testparm = "{}"
            [samba.dfs]
            share = "dfs"
            servers = [
                {{ node = 1, host = "files1", site = "berlin" }},
                {{ node = 2, host = "files2", site = "hamburg" }},
            ]
            links = [{{ name = "plans" }}]
            failback = false
            sites = [{{ name = "berlin" }}, {{ name = "hamburg", subnets = ["10.2.0.0/16"] }}]
            site_links = [{{ sites = ["berlin", "hamburg"] }}]
            "#,
            testparm.display()
        );
        fs::write(&config_file, fs::read_to_string(config).unwrap() + &samba).unwrap();
        fs::copy(NodeFile::beside(Path::new(config)), NodeFile::beside(&config_file)).unwrap();
        Self { config: config_file.to_str().expect("UTF-8").to_owned(), dir }
    }
}

/// A running `holdfast ui`, and the location of the web page that it serves.
pub(crate) struct Page {
    address: SocketAddr,
    /// The path of the page's URL, which contains the access key: `/KEY/`.
    path: String,
    process: Child,
}

impl Page {
    pub(crate) fn open(cluster: &Cluster, node: usize) -> Self {
        let mut command = cluster.holdfast(node, &["ui"]);
        let mut process = command.stdout(Stdio::piped()).spawn().expect("it was built");
        let lines = BufReader::new(process.stdout.take().expect("it is piped")).lines();
        let url = lines
            .map_while(Result::ok)
            .find_map(|line| Some(line.trim().strip_prefix("http://")?.to_owned()));
        let url = url.expect("it prints the address of the page");
        let (address, path) = url.split_once('/').expect("the address has a path");
        Self { address: address.parse().expect("an address"), path: format!("/{path}"), process }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}{}", self.address, self.path)
    }

    async fn get(&self, path: &str) -> String {
        let (status, answer) =
            net::http(self.address, "GET", &format!("{}{path}", self.path), "localhost").await.unwrap();
        assert_eq!(status, 200, "{answer}");
        answer
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
