//! Invalid configurations: `holdfast run` names the file and reports all problems in it together.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::sidecar::{Site, assert_says, free_endpoint, holdfast, refused};

/// A valid configuration. It sets all timeouts, so that the tests do not depend on the defaults.
const SOUND: &str = r#"
[cluster]
name = "files"
[cluster.timing]
heartbeat_interval_ms = 60
leader_lease_ms = 300
disk_sync_max_ms = 100
self_fence_after_ms = 1200
clock_skew_max_ms = 50
node_down_after_ms = 1300
[node]
plain_text = true
data_dir = "/nonexistent/holdfast"
"#;

fn refused_config(text: &str) -> String {
    let site = Site::alone();
    site.write_node_file(&site.members);
    let path = site.write_config(text);
    let error = refused_file(&path);
    assert_says(&error, &[&path.display().to_string()]);
    error
}

fn refused_file(path: &Path) -> String {
    let mut command = holdfast(["run", "--config"]);
    command.arg(path);
    refused(command)
}

#[test]
fn unsafe_times_are_refused_with_the_inequality() {
    let text = SOUND.replace("self_fence_after_ms = 1200", "self_fence_after_ms = 1250");
    let inequality = "self_fence_after_ms (1250) + clock_skew_max_ms (50) < node_down_after_ms (1300)";
    assert_says(&refused_config(&text), &["[cluster.timing]", inequality, "does not hold"]);

    let text = SOUND.replace("disk_sync_max_ms = 100", "disk_sync_max_ms = 1000");
    let inequality = "2 × disk_sync_max_ms (1000) ≤ self_fence_after_ms (1200) does not hold";
    assert_says(&refused_config(&text), &["[cluster.timing]", inequality]);
}

#[test]
fn numbers_at_the_end_of_their_range_do_not_overflow() {
    for value in ["heartbeat_interval_ms = 60", "self_fence_after_ms = 1200", "leader_lease_ms = 300"] {
        let (name, _) = value.split_once(" = ").expect("a name and a value");
        let error = refused_config(&SOUND.replace(value, &format!("{name} = {}", i64::MAX)));
        assert_says(&error, &["[cluster.timing]", &format!("{name} ({})", i64::MAX), "does not hold"]);
    }
    let error = refused_config(&SOUND.replace("heartbeat_interval_ms = 60", "heartbeat_interval_ms = -1"));
    assert_says(&error, &["line 5", "heartbeat_interval_ms", "-1"]);
}

#[test]
fn all_problems_are_reported_together() {
    let site = Site::alone();
    let node_file = r#"
        id = 9
        role = "file-server"
        nodes = [
            { id = 1, address = "nowhere" },
            { id = 1, address = ":7400" },
            { id = 0, address = "a host:7400" },
            { id = 4, address = "127.0.0.1:0" },
        ]
        "#;
    std::fs::write(site.path("node.toml"), node_file).expect("a file");
    let path = site.write_config(
        r#"
        [cluster]
        name = ""
        [cluster.timing]
        heartbeat_interval_ms = 60
        leader_lease_ms = 100
        [cluster.limits]
        state_bytes_max = 0
        [node]
        data_dir = ""
        log = "node=loud"
        [samba]
        run_dir = ""
        smb_conf = ""
        "#,
    );
    let error = refused_file(&path);
    assert_says(
        &error,
        &[
            &path.display().to_string(),
            "[cluster] name: must have 1 to 64 bytes",
            "nodes in node.toml: 4 given; use 3 or 5",
            "\"nowhere\", is not host:port",
            "\":7400\", is not host:port",
            "\"a host:7400\", is not host:port",
            "\"127.0.0.1:0\", is not host:port",
            "id 1 is given to nowhere and to :7400",
            "ids begin at 1",
            "3 × heartbeat_interval_ms (60) ≤ leader_lease_ms (100) does not hold",
            "[cluster.limits] state_bytes_max = 0",
            "id = 9 in node.toml: the cluster has no such node",
            "[node] data_dir: must not be empty",
            "[node] log = \"node=loud\"",
            "[samba] run_dir: must not be empty",
            "[samba] smb_conf: must not be empty",
        ],
    );
}

#[test]
fn a_run_directory_with_a_too_long_path_is_refused() {
    let run_dir = format!("/run/{}", "long".repeat(30));
    let text = format!("{SOUND}[samba]\nrun_dir = \"{run_dir}\"\nsmb_conf = \"/etc/samba/smb.conf\"\n");
    assert_says(&refused_config(&text), &["[samba] run_dir", &run_dir, "bytes", "choose a shorter one"]);
}

#[test]
fn a_misspelt_field_is_reported_with_its_line_and_the_valid_names() {
    let error = refused_config(&SOUND.replace("heartbeat_interval_ms", "heartbeat_ms"));
    assert_says(&error, &["line 5", "unknown field `heartbeat_ms`", "`heartbeat_interval_ms`"]);
}

#[test]
fn a_value_of_the_wrong_type_and_a_missing_section_are_reported() {
    let listen = SOUND.replace("plain", "listen = \"everywhere\"\nplain");
    assert_says(&refused_config(&listen), &["line 12", "listen", "invalid socket address"]);
    let (cluster, _) = SOUND.split_once("[node]").expect("it has one");
    assert_says(&refused_config(cluster), &["missing field `node`"]);
    assert_says(&refused_config("\u{0}\u{1}[["), &["line 1"]);
}

/// systemd restarts a failed sidecar at once. To avoid flooding the journal, a sidecar that cannot start must
/// therefore pause before it exits.
#[test]
fn a_sidecar_that_cannot_start_does_not_fill_the_log_of_systemd() {
    let started_at = Instant::now();
    let mut command = holdfast(["run", "--config", "/nonexistent"]);
    command.env("INVOCATION_ID", "1");
    refused(command);
    assert!(started_at.elapsed() >= Duration::from_secs(1), "{:?}", started_at.elapsed());
}

#[test]
fn a_file_that_cannot_be_read_is_reported_with_the_reason() {
    let site = Site::alone();
    let missing = site.path("missing.toml");
    assert_says(&refused_file(&missing), &[&missing.display().to_string(), "No such file"]);
    let directory = site.path("");
    assert_says(&refused_file(&directory), &["cannot read the configuration", "directory"]);
    let binary = site.path("binary.toml");
    std::fs::write(&binary, [0xff, 0xfe, 0]).expect("a file");
    assert_says(&refused_file(&binary), &[&binary.display().to_string(), "UTF-8"]);
}

/// Starts a node with the given address and without certificates, and returns its error message.
fn refused_with_tls(address: &str) -> String {
    let text = SOUND.replace("plain_text = true", "tls = \"/nonexistent/tls\"");
    let site = Site::alone();
    site.write_node_file(&[address]);
    refused_file(&site.write_config(&text))
}

#[test]
fn missing_certificates_are_reported_with_a_remedy() {
    let error = refused_with_tls(&free_endpoint().to_string());
    assert_says(&error, &["certificates of this node", "/nonexistent/tls/cert.pem", "`holdfast pki issue`"]);
}

#[test]
fn an_address_that_cannot_be_resolved_is_reported_with_a_remedy() {
    let address = "no-such-host.invalid:7400";
    let error = refused_with_tls(address);
    assert_says(&error, &["cannot resolve the address of this node", address, "[node] listen"]);
}

#[test]
fn the_address_of_another_machine_is_refused() {
    assert_says(&refused_with_tls("192.0.2.1:7400"), &["cannot listen on 192.0.2.1:7400", "node 1"]);
}

#[test]
fn a_data_directory_that_cannot_be_created_is_reported() {
    let mut site = Site::alone();
    let file = site.path("a-file");
    std::fs::write(&file, "").expect("a file");
    site.data_dir = file.join("data");
    let error = refused(site.run());
    assert_says(
        &error,
        &["cannot create the data directory", &site.data_dir.display().to_string(), "Not a directory"],
    );
}
