//! Users can verify a failover with a shell script. This test checks that the script detects damaged data.

use std::{
    fs,
    os::unix::fs::FileExt,
    process::{Command, Stdio},
};

#[test(Manual, Packages(&["perl"]))]
fn the_check_script_finds_a_lost_write() {
    for (is_lost, expected) in [(false, "result: no error"), (true, "the file differs")] {
        let dir = tempfile::tempdir().unwrap();
        let mut script =
            Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/clients/check-failover.sh"));
        let script = script.arg(dir.path()).arg("5").stdout(Stdio::piped()).spawn().unwrap();
        let file = wait::blocking_until!(
            fs::read_dir(&dir).unwrap().flatten().find(|file| file.metadata().unwrap().len() > 0),
            "it writes"
        );
        if is_lost {
            fs::File::options().write(true).open(file.path()).unwrap().write_all_at(&[0], 0).unwrap();
        }
        let ended = script.wait_with_output().unwrap();
        let printed = String::from_utf8_lossy(&ended.stdout);
        assert!(printed.contains(expected) && ended.status.success() != is_lost, "{printed}");
    }
}
