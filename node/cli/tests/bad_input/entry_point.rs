//! Runs `holdfast container` with an invalid environment or image. The command must fail before it writes
//! anything.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use crate::sidecar::{assert_says, holdfast, refused};

/// Runs `holdfast container` with `changes` applied to a valid environment, and returns its error. By
/// default, PATH contains no programs.
fn refusal(changes: &[(&str, &str)]) -> String {
    let mut command = holdfast(["container"]);
    command.env_clear().env("PATH", "/nonexistent").env("HOLDFAST_SECRET", "s".repeat(32));
    command.env("HOLDFAST_PEERS", "a,b,c").env("HOLDFAST_ADDRESS", "a").envs(changes.iter().copied());
    refused(command)
}

#[test]
fn a_wrong_variable_is_named_with_its_remedy() {
    for (variable, value, remedy) in [
        ("HOLDFAST_SECRET", "", "set exactly one"),
        ("HOLDFAST_SECRET", "hunter2", "at least 32 characters"),
        ("HOLDFAST_SECRET_FILE", "/nonexistent", "cannot read /nonexistent"),
        ("HOLDFAST_SECRET_FILE", "/dev/zero", "too long"),
        ("HOLDFAST_PEERS", "", "list the founding nodes"),
        ("HOLDFAST_PEERS", "a,b", "list 3, 5 or 7"),
        ("HOLDFAST_PEERS", "a,,c", "is not HOST or HOST:PORT"),
        ("HOLDFAST_PEERS", "a,b.one,B.two", "occurs twice"),
        ("HOLDFAST_PEERS", "a,b,192.0.2.3", "write NAME=192.0.2.3"),
        ("HOLDFAST_PEERS", "b", "cannot grow"),
        ("HOLDFAST_ADDRESS", "a:7401", "has a at a:7400"),
        ("HOLDFAST_TOPOLOGY", "both", "all-active, active-passive"),
        ("HOLDFAST_TOPOLOGY", "grpc", "holdfast run"),
        ("HOLDFAST_STORAGE", "ceph", "cephfs"),
        ("HOLDFAST_FAILOVER_ADDRESSES", "0.0.0.0", "0.0.0.0/0"),
        ("HOLDFAST_DEDICATED", "yes", "true or false"),
        ("HOLDFAST_FAILOVER_ADDRESSES", "10.0.0.0/8, 192.0.2.10/24", "192.0.2.10 for this address alone"),
        ("HOLDFAST_PROFILE", "slow", "fast"),
        ("HOLDFAST_CLUSTER", &"c".repeat(65), "64 bytes"),
        ("HOLDFAST_LOG", "node=loud", "not usable"),
        ("HOLDFAST_DAEMONS", "nmbd", "smbd,winbindd"),
        ("HOLDFAST_UI", "8400", "ADDRESS:PORT"),
    ] {
        let error = refusal(&[(variable, value)]);
        assert_says(&error, &[variable, remedy]);
        assert!(!error.contains("hunter2"), "{error}");
    }
}

#[test]
fn an_image_without_smbd_or_cluster_support_is_refused() {
    assert_says(&refusal(&[]), &["no smbd in PATH", "an image with Samba"]);

    let dir = tempfile::tempdir().unwrap();
    let smbd = dir.path().join("smbd");
    fs::write(&smbd, "#!/bin/sh\necho 'Cluster support features: NONE'\n").unwrap();
    fs::set_permissions(&smbd, fs::Permissions::from_mode(0o755)).unwrap();
    assert_says(&refusal(&[("PATH", dir.path().to_str().unwrap())]), &["without cluster support"]);
}

#[test(Samba)]
fn an_image_that_cannot_load_the_library_is_refused() {
    let damaged = tempfile::NamedTempFile::new().unwrap();
    let path = format!("{}:/usr/sbin", std::env::var("PATH").unwrap());
    let shim = damaged.path().to_str().unwrap();
    let error = refusal(&[("PATH", &path), ("HOLDFAST_SHIM", shim)]);
    assert_says(&error, &["cannot load Holdfast's library", shim, "glibc"]);
}
