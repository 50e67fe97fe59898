//! Corrupts one byte of the stored state while the node is down. The node must either report the damage when
//! it starts, or load the correct state in spite of it.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::sidecar::{Sidecar, Site, assert_says, files_under};
use crate::smbd::Smbd;
use runner::wait;

/// About how many bytes of each file are changed, one at a time.
const OFFSETS_PER_FILE: usize = 32;

/// Starts the node of `site`, which must be stopped, and returns whether it refuses to run. If it refuses,
/// asserts that its error mentions the damage. If it runs, asserts that it still knows all `shares`.
fn is_refused(site: &Site, shares: &serde_json::Value, damage: &str) -> bool {
    let mut sidecar = Sidecar::spawn(site.run());
    let mut status;
    wait::blocking_until!(
        {
            status = site.try_status().ok().filter(|status| status["role"] == "leader");
            status.is_some() || sidecar.has_ended()
        },
        "{damage}: a node that runs or ends"
    );
    if let Some(status) = status {
        assert_eq!(status["shares"], *shares, "{damage} changed what is served");
        sidecar.stop();
        return false;
    }
    let error = sidecar.wait_for_failure();
    let data_dir = site.data_dir.display().to_string();
    assert_says(&error, &["cannot start on", &data_dir, "is damaged", "move the node's data directory away"]);
    true
}

/// Chooses the offsets to corrupt: the first byte, the last byte, and an even sample of the non-zero bytes.
/// Zeros are skipped, because a database file consists mostly of unused zeros.
fn offsets(file: &Path) -> BTreeSet<usize> {
    let bytes = fs::read(file).expect("it is there");
    let written: Vec<_> = (0..bytes.len()).filter(|offset| bytes[*offset] != 0).collect();
    let step = (written.len() / OFFSETS_PER_FILE).max(1);
    let ends = (!bytes.is_empty()).then(|| [0, bytes.len() - 1]);
    written.into_iter().step_by(step).chain(ends.into_iter().flatten()).collect()
}

/// Changes one bit of a byte, calls `look`, and restores the byte.
fn with_damage(file: &Path, offset: usize, look: impl FnOnce()) {
    let offset = u64::try_from(offset).expect("a file's length");
    let handle = fs::File::options().read(true).write(true).open(file).expect("it is ours");
    let mut byte = [0];
    handle.read_exact_at(&mut byte, offset).expect("it is there");
    handle.write_all_at(&[byte[0] ^ 1], offset).expect("it is ours");
    look();
    handle.write_all_at(&byte, offset).expect("it is ours");
}

/// The test corrupts one byte of the node's stored state. The node must then either refuse to start or come
/// up with the correct state. Not every corruption causes a refusal. If sled drops data because of a wrong
/// checksum, the node restores the data by applying entries from the undamaged Raft log again. Some bytes do
/// not matter at all, such as the checksum of sled's own parameters.
#[test(Libtdb, Long)]
fn a_changed_byte_of_the_stored_state_is_reported_or_has_no_effect() {
    let mut site = Site::with_scripted_samba();
    let sidecar = site.start();
    let mut smbd = Smbd::welcome(&site.run_dir);
    for share in ["data", "home", "scans"] {
        assert_eq!(smbd.tree_connect(share).expect("an answer"), Some(shim_protocol::Reply::Proceed));
    }
    let shares = site.status()["shares"].clone();
    assert_eq!(shares.as_array().map(Vec::len), Some(3));
    wait::blocking_until!(site.data_dir.join("applied").exists(), "the checkpoint with the settings");
    sidecar.stop();

    // Run the node without Samba from here on, because loading the stored state does not need it.
    site.smbd = None;
    let mut refused = 0;
    for file in files_under(&site.data_dir.join("applied")) {
        for offset in offsets(&file) {
            let damage = format!("byte {offset} of {}", file.display());
            with_damage(&file, offset, || refused += usize::from(is_refused(&site, &shares, &damage)));
        }
    }
    assert!(refused > 0, "no damage was noticed");
}
