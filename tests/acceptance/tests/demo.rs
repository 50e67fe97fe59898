//! The demo, which is the first thing that new users run.

use std::{fs::File, os::unix::process::CommandExt, process::Command};

use harness::{net, process::ProcessGroup};
use nix::unistd::{Uid, User};

use crate::prelude::*;

/// Runs the demo with these arguments, and returns its output and its JSON report. Also checks that the SVG
/// recording contains every printed line.
fn demo(arguments: &[&str]) -> (String, serde_json::Value) {
    let dir = tempfile::tempdir().unwrap();
    let json = dir.path().join("demo.json");
    let svg = dir.path().join("demo.svg");
    let mut demo = without_root(dir.path());
    let output = demo.args(arguments).arg("--json").arg(&json).arg("--svg").arg(&svg).output().unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{printed}\n{}", String::from_utf8_lossy(&output.stderr));
    let svg = fs::read_to_string(svg).unwrap();
    for line in printed.lines().filter(|line| !line.is_empty()) {
        assert!(svg.contains(&format!(">{line}</text>")), "{line} is not in {svg}");
    }
    (printed, serde_json::from_slice(&fs::read(json).unwrap()).unwrap())
}

/// A command that runs the demo as an ordinary user, who may be unable to enter root's build directory.
fn without_root(dir: &Path) -> Command {
    if !Uid::effective().is_root() {
        return Command::new(PROGRAM);
    }
    set_mode(dir, 0o777);
    let mut demo = Command::new(dir.join("demo"));
    fs::copy(PROGRAM, dir.join("demo")).unwrap();
    fs::copy(harness::shim().unwrap(), dir.join("libholdfast_tdb.so")).unwrap();
    if let Some(program) = harness::shipped("holdfast") {
        fs::copy(program, dir.join("holdfast")).unwrap();
        demo.env("HOLDFAST_TEST_BINARIES", dir);
    }
    let user = User::from_name("bin").unwrap().unwrap();
    demo.current_dir(dir).uid(user.uid.as_raw()).gid(user.gid.as_raw());
    demo
}

fn program(name: &str) -> Command {
    let mut command = Command::new(PROGRAM);
    command.arg0(name);
    command
}

fn assert_all_kept(document: &serde_json::Value) {
    let files = document["files"].as_array().unwrap();
    assert_eq!(files.len(), 3);
    assert!(files.iter().all(|file| file["kept"] == true), "{document:#}");
    assert_ne!(document["victim"], document["survivor"]);
}

#[test(Ci, Alone)]
fn without_samba_the_demo_simulates_the_smb_servers() {
    let (printed, document) = demo(&["--without-samba"]);
    assert!(printed.contains("3 of 3 handles survived their node."), "{printed}");
    assert_all_kept(&document);
}

#[test(Samba, Ci, Alone)]
fn with_samba_the_demo_kills_a_real_smbd() {
    let (printed, document) = demo(&[]);
    assert!(printed.contains("a real smbd") && printed.contains("Timeout: default (3 s)"), "{printed}");
    assert_eq!(document["timing"]["node_down_after_ms"], 3000);
    assert_all_kept(&document);
}

/// Starts a program with its output in a file.
fn spawn(mut command: Command, output: &Path) -> ProcessGroup {
    let file = File::create(output).unwrap();
    command.stdout(file.try_clone().unwrap()).stderr(file);
    ProcessGroup::spawn(command).unwrap()
}

/// Waits until a program has printed `text` this many times. Returns all its output.
async fn wait_for(program: &mut ProcessGroup, output: &Path, text: &str, times: usize) -> String {
    let printed = || fs::read_to_string(output).unwrap();
    let is_there = || printed().matches(text).count() >= times;
    wait::until!(is_there() || !program.is_running(), "{text:?} in:\n{}", printed());
    assert!(is_there(), "no {text:?} in:\n{}", printed());
    printed()
}

/// Starts `demo --keep`, which prints some commands to try. Runs each of them unchanged in a shell, and then
/// stops the demo with Ctrl-C. Returns the names of the commands.
async fn try_the_printed_commands(arguments: &[&str]) -> Vec<String> {
    let outputs = tempfile::tempdir().unwrap();
    let temporary = tempfile::tempdir().unwrap();
    // The share will be inside this directory, so the SMB user needs access to it.
    set_mode(temporary.path(), 0o755);
    let output = outputs.path().join("demo");
    let ui_output = outputs.path().join("ui");
    let mut command = Command::new(crate::PROGRAM);
    command.arg("--keep").args(arguments).env("TMPDIR", temporary.path());
    let mut demo = spawn(command, &output);
    let printed = wait_for(&mut demo, &output, "The node restarts", 1).await;

    let (_, commands) = printed.split_once("another terminal").unwrap();
    let mut commands = commands.lines().filter_map(|line| line.strip_prefix("    "));
    let export = commands.next().unwrap();
    let mut names = Vec::new();
    for line in commands {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-ec", &format!("{export}\n{line}")]);
        names.push(line.split(" //").next().unwrap().to_owned());
        if line == "holdfast ui" {
            let mut ui = spawn(shell, &ui_output);
            let printed = wait_for(&mut ui, &ui_output, "/\n", 1).await;
            let (_, url) = printed.trim_end().split_once("http://").unwrap();
            let (host, key) = url.split_once('/').unwrap();
            let path = format!("/{key}handles.json");
            let (_, handles) = net::http(host.parse().unwrap(), "GET", &path, host).await.unwrap();
            assert!(handles.contains("ledger.db"), "{handles}");
            continue;
        }
        let result = shell.output().unwrap();
        let expected = match line {
            "holdfast status" => "3 handles",
            "holdfast failovers" => "3 reclaimed",
            "kill-node" => "",
            _ => "ledger.db",
        };
        let has_expected = String::from_utf8_lossy(&result.stdout).contains(expected);
        // Exit code 1 means that the command worked but printed a warning, for example about a slow disk.
        assert!(matches!(result.status.code(), Some(0 | 1)) && has_expected, "{line}: {result:?}");
    }
    wait_for(&mut demo, &output, "3 of 3 handles survived", 2).await;

    kill(Pid::from_raw(demo.pid()), Signal::SIGINT).unwrap();
    assert!(demo.wait(wait::LIMIT).await.is_some(), "Ctrl-C does not end the demo");
    assert_eq!(fs::read_dir(&temporary).unwrap().count(), 0, "the demo has left files behind");
    names
}

#[test(Alone)]
async fn without_samba_the_commands_for_a_kept_cluster_work_as_printed() {
    let tried = try_the_printed_commands(&["--without-samba"]).await;
    assert_eq!(
        tried,
        ["holdfast status", "holdfast handles", "holdfast failovers", "kill-node", "holdfast ui"]
    );
}

#[test(Samba, Smbclient, Alone)]
async fn with_samba_the_commands_for_a_kept_cluster_work_as_printed() {
    let tried = try_the_printed_commands(&[]).await;
    assert!(tried.iter().any(|name| name == "smbclient"), "{tried:?}");
}

/// The drained node must stay alive. The other file server may be killed only after the undrain.
#[test(Samba, Alone)]
async fn the_client_of_a_kept_cluster_follows_a_drain_without_a_kill() {
    let outputs = tempfile::tempdir().unwrap();
    let output = outputs.path().join("demo");
    let mut command = Command::new(crate::PROGRAM);
    command.arg("--keep");
    let mut demo = spawn(command, &output);
    let printed = wait_for(&mut demo, &output, "The node restarts", 1).await;
    let export = printed.lines().find(|line| line.starts_with("    export ")).unwrap();
    let (_, rest) = printed.split_once("serves the client, now node ").unwrap();
    let (serving, _) = rest.split_once('.').unwrap();
    let run = |line: &str| {
        let result = Command::new("/bin/sh").args(["-ec", &format!("{export}\n{line}")]).output().unwrap();
        assert!(result.status.success(), "{line}: {result:?}");
    };

    run(&format!("holdfast nodes drain --force {serving}"));
    let printed = wait_for(&mut demo, &output, "3 of 3 handles survived the reconnect", 1).await;
    // The only kill is the one with which the demo begins.
    assert_eq!(printed.matches("SIGKILL").count(), 1, "{printed}");

    run("kill-node");
    wait_for(&mut demo, &output, "is not killed", 1).await;
    run(&format!("holdfast nodes undrain {serving}"));
    run("kill-node");
    wait_for(&mut demo, &output, "3 of 3 handles survived their node", 2).await;

    kill(Pid::from_raw(demo.pid()), Signal::SIGINT).unwrap();
    assert!(demo.wait(wait::LIMIT).await.is_some(), "Ctrl-C does not end the demo");
}

/// After each node's death, the client opens the same files again. This purges the opens from the previous
/// round, which the client left behind on a surviving node.
#[test(Samba, Manual, Alone)]
fn no_handle_is_lost_when_one_node_after_another_dies() {
    let bench = program("bench").args(["--only", "failover", "--kills", "6"]).output();
    let output = bench.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}

#[test(Samba, Manual)]
fn the_benchmark_of_everyday_work_runs_with_delayed_round_trips() {
    let json = tempfile::NamedTempFile::new().unwrap();
    let arguments =
        "--only everyday --files 20 --clients 2 --round-trips 2000 --sync-delay 0 --json".split(' ');
    let output = program("bench").args(arguments).arg(json.path()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let figures: serde_json::Value = serde_json::from_reader(json).unwrap();
    let figures = &figures["pair"]["everyday"][0];
    // The test has asked for round trips of 2 ms. The benchmark subtracts the relays' measured overhead from
    // that delay, but never goes below a fifth of it, which is 0.4 ms.
    assert!(figures["round_trip_ms"].as_f64() > Some(0.4), "{figures:#}");
    // A save takes seven round trips of at least 0.4 ms. Two clients save in parallel, which halves the time
    // per save.
    assert!(figures["work"]["save"]["2"]["plain"]["ms"].as_f64() > Some(1.4), "{figures:#}");
}

/// Checks the library that delays the syncs of `smbd`, which the benchmark uses to simulate slow disks.
#[test(Samba)]
async fn a_sync_by_smbd_takes_as_long_as_asked_for() {
    let delay = Duration::from_millis(200);
    let slow = harness::slow_disk::for_smbd(delay, Path::new("/dev/null")).unwrap();
    let options = separate().with_preload(&slow).with_share_option("sync always", "yes");
    let (site, smbd) = single_smbd(samba(), options.smbd).await;
    let (_session, share) = smbd.connect(&Client::new(site.credentials())).await.unwrap();
    let open = share.create(CreateRequest::new("file")).await.unwrap();
    let started = Instant::now();
    open.write(0, b"data").await.unwrap();
    assert!(started.elapsed() >= delay, "the write took {:?}", started.elapsed());
}
