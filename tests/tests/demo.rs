//! The demo, which is the first thing that new users run.

use std::process::Command;

/// Runs the demo with these arguments. Returns its output and its JSON document.
fn demo(arguments: &[&str]) -> (String, serde_json::Value) {
    let dir = tempfile::tempdir().unwrap();
    let json = dir.path().join("demo.json");
    let output =
        Command::new(env!("CARGO_BIN_EXE_demo")).args(arguments).arg("--json").arg(&json).output().unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{printed}\n{}", String::from_utf8_lossy(&output.stderr));
    (printed, serde_json::from_slice(&std::fs::read(json).unwrap()).unwrap())
}

fn assert_all_kept(document: &serde_json::Value) {
    let files = document["files"].as_array().unwrap();
    assert_eq!(files.len(), 3);
    assert!(files.iter().all(|file| file["kept"] == true), "{document:#}");
    assert_ne!(document["victim"], document["survivor"]);
}

#[test(Alone)]
fn without_samba_the_demo_simulates_the_smb_servers() {
    let (printed, document) = demo(&["--without-samba"]);
    assert!(printed.contains("3 of 3 handles survived their node."), "{printed}");
    assert_all_kept(&document);
}

#[test(Samba, Alone)]
fn with_samba_the_demo_kills_a_real_smbd() {
    let (printed, document) = demo(&[]);
    assert!(printed.contains("a real smbd"), "{printed}");
    assert_all_kept(&document);
}

/// The client opens the same files again after each death, and so purges the opens that it has left at a
/// survivor.
#[test(Samba, Long, Alone)]
fn no_handle_is_lost_when_one_node_after_another_dies() {
    let bench =
        Command::new(env!("CARGO_BIN_EXE_bench")).args(["--only", "failover", "--kills", "6"]).output();
    let output = bench.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}
