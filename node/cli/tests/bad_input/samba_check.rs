//! Tests what `holdfast doctor` reports for correct and for misconfigured Samba installations.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use runner::wait;
use serde_json::Value;

use crate::sidecar::{Ended, Sidecar, Site, assert_says, end, holdfast};
use crate::smbd::Smbd;

/// Sets up a test node that uses the Samba installed on this machine. `shares` holds the share sections for
/// its `smb.conf`.
fn site(shares: &str) -> Site {
    let site = Site::with_real_samba();
    let directories = ["lock", "private", "state", "cache", "pid"].map(|name| {
        let dir = site.path(name);
        fs::create_dir(&dir).expect("a directory");
        let option = if name == "private" { "private dir".to_owned() } else { format!("{name} directory") };
        format!("{option} = {}\n", dir.display())
    });
    let text = format!(
        "[global]\nnetbios name = HOLDFAST\nlog file = {}\n{}",
        site.path("log").display(),
        directories.concat()
    );
    fs::write(site.path("smb.conf"), text + shares).expect("a configuration");
    site
}

/// Like [`site`], with one share whose options allow durable handles.
fn sound_site() -> Site {
    let site = site("[data]\n");
    let smb_conf = site.path("smb.conf");
    let text = fs::read_to_string(&smb_conf).expect("it is there");
    fs::write(&smb_conf, format!("{text}path = {}\n", site.path("").display())).expect("it is ours");
    site
}

/// Returns a library to stand in for the shim. Any library will do, because the loader can preload them all.
fn library() -> PathBuf {
    let found = [
        "/lib/x86_64-linux-gnu/libz.so.1",
        "/usr/lib/x86_64-linux-gnu/libtdb.so.1",
        "/usr/lib64/libtdb.so.1",
    ];
    found.into_iter().map(PathBuf::from).find(|path| path.exists()).expect("libtdb is installed with smbd")
}

fn check(site: &Site, shim: &Path) -> Ended {
    let mut command = holdfast(["doctor", "--output", "json", "--config"]);
    command.arg(site.config()).arg("--shim").arg(shim);
    end(command)
}

fn report(ended: &Ended) -> Value {
    serde_json::from_str(&ended.stdout).expect("JSON on standard output")
}

/// The findings about `what`, as "verdict: found → advice".
fn findings(report: &Value, what: &str) -> Vec<String> {
    let findings = report["findings"].as_array().expect("findings");
    let of_it = findings.iter().filter(|finding| finding["what"] == what);
    of_it
        .map(|finding| format!("{}: {} → {}", finding["verdict"], finding["found"], finding["advice"]))
        .collect()
}

#[test(Samba)]
fn a_correct_samba_passes() {
    let site = sound_site();
    let ended = check(&site, &library());
    let report = report(&ended);
    for what in
        ["configuration", "smbd", "shim", "libtdb", "smb.conf", "running smbd", "topology", "identity"]
    {
        assert!(findings(&report, what)[0].starts_with("\"ok\""), "{what}: {report:#}");
    }
}

#[test(Samba)]
fn all_problems_are_reported_with_advice() {
    let site = site("[bad]\npath = /nonexistent\nkernel oplocks = yes\ndurable handles = no\n");
    let conf = site.path("smb.conf");
    let clustered = fs::read_to_string(&conf).expect("it is there").replace(
        "[global]\n",
        &format!("[global]\nclustering = yes\nctdbd socket = {}\n", site.path("no-ctdbd").display()),
    );
    fs::write(&conf, clustered).expect("it is ours");
    let ended = check(&site, &site.path("no-shim.so"));
    assert!(!ended.success);
    let report = report(&ended);
    assert_says(&findings(&report, "shim").concat(), &["problem", "no-shim.so", "--shim"]);
    assert_says(
        &findings(&report, "smb.conf").concat(),
        &["kernel oplocks = Yes", "durable handles = No", "unprotected_shares"],
    );
    assert_says(&findings(&report, "topology").concat(), &["no-ctdbd", "start ctdbd"]);
}

/// Starts a process that is called `smbd` and does nothing.
fn sleeping_smbd(site: &Site, environment: &[(&str, &Path)]) -> Sidecar {
    let program = site.path("bin/smbd");
    if !program.exists() {
        fs::create_dir(site.path("bin")).expect("a directory");
        // Copy the file with `cp`, so that this process never has it open for writing. Otherwise running it
        // could fail with ETXTBSY.
        let copied = Command::new("cp").arg("/bin/sleep").arg(&program).status();
        assert!(copied.expect("cp").success());
    }
    let mut command = Command::new(program);
    command.arg("600").envs(environment.iter().copied());
    let smbd = Sidecar::spawn(command);
    fs::write(site.path("pid/smbd.pid"), format!("{}\n", smbd.pid())).expect("a pid file");
    smbd
}

#[test(Samba, Ci)]
fn an_unprotected_smbd_is_reported() {
    let site = site("");
    let found = || findings(&report(&check(&site, &library())), "running smbd").concat();
    let found_with = |environment: &[(&str, &Path)], expected: &[&str]| {
        let _running = sleeping_smbd(&site, environment);
        // Poll, because the dynamic loader may not have loaded the library yet.
        let is_found = || expected.iter().all(|expected| found().contains(expected));
        wait::blocking_until!(is_found(), "{expected:?} in {}", found());
    };
    // Any library with the name of the shim will do.
    let shim = site.path("libholdfast_tdb.so");
    fs::copy(library(), &shim).expect("a copy");
    let preload = ("LD_PRELOAD", shim.as_path());
    let run_dir = ("HOLDFAST_RUN_DIR", site.run_dir.as_path());
    found_with(&[], &["problem", "runs without libholdfast_tdb.so", "LD_PRELOAD"]);
    found_with(&[preload], &["problem", "without HOLDFAST_RUN_DIR"]);
    found_with(&[preload, ("HOLDFAST_RUN_DIR", Path::new("run"))], &["problem", "HOLDFAST_RUN_DIR=run"]);
    found_with(&[preload, run_dir], &["ok", "has loaded the shim"]);
    fs::remove_file(site.path("pid/smbd.pid")).expect("it is ours");
    assert_says(&found(), &["ok", "none"]);
}

/// The test covers how the sidecar treats an `smbd` that runs without the shim. If no `smbd` with the shim
/// has ever connected on this node, the sidecar only warns. Once an `smbd` with the shim has connected, the
/// sidecar terminates any `smbd` that lacks the shim. Setting `end_unprotected_smbd` to false turns this
/// termination off.
#[test(Samba, Ci)]
fn an_unprotected_smbd_is_ended_only_if_the_node_was_protected_before() {
    let mut site = sound_site();
    let warnings = |site: &Site| site.status()["warnings"].to_string();
    let is_reported = |site: &Site, text: &str| {
        wait::blocking_until!(warnings(site).contains(text), "{text:?} in {}", warnings(site));
    };

    let mut sidecar = site.start();
    let mut smbd = sleeping_smbd(&site, &[]);
    is_reported(&site, "its clients are not protected until it is restarted");
    wait::blocking_let_pass("several checks, one a second", Duration::from_secs(3));
    smbd.assert_lives();
    assert_eq!(sidecar.log().matches("runs without libholdfast_tdb.so").count(), 1, "{}", sidecar.log());
    drop(smbd);

    Smbd::welcome(&site.run_dir);
    assert!(!warnings(&site).contains("smbd"), "a protected smbd: {}", warnings(&site));
    assert_eq!(sleeping_smbd(&site, &[]).wait_for_end().exit_code, None, "a signal ends it");
    is_reported(&site, "it is ended");
    sidecar.assert_lives();
    sidecar.stop();

    site.end_unprotected_smbd = false;
    let _sidecar = site.start();
    let mut smbd = sleeping_smbd(&site, &[]);
    is_reported(&site, "another node may serve the same files at the same time");
    wait::blocking_let_pass("several checks, one a second", Duration::from_secs(3));
    smbd.assert_lives();
}
