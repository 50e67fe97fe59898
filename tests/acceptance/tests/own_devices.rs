//! The harness freezes, fills and shuts down only its own file systems.
//!
//! In each test, a second file system of the test stands for the machine's own, so that a missing check harms
//! nothing else.

use harness::volume::Volume;

use crate::prelude::*;

#[track_caller]
fn assert_is_refused<T: std::fmt::Debug>(result: std::io::Result<T>) {
    let refusal = result.unwrap_err().to_string();
    assert!(refusal.contains("not on the test's own"), "{refusal}");
}

/// Leaves the bare mount point, as a failed mount does.
fn unmount(at: &Path) {
    drop(Mounted::over(at.to_owned()));
}

#[test(Ext4, Ci)]
fn a_volume_that_is_not_mounted_leaves_the_file_system_below_it_alone() {
    let dir = tempfile::tempdir().unwrap();
    let below = Volume::mount(FileSystem::Ext4, &dir.path().join("below")).unwrap();
    let volume = Volume::mount(FileSystem::Ext4, &below.dir().join("volume")).unwrap();
    let snapshot = volume.snapshot().unwrap();
    fs::write(volume.dir().join("unsynced"), "lost").unwrap();
    volume.cut_power().unwrap();
    assert!(!volume.dir().join("unsynced").exists());

    unmount(volume.dir());
    let cut = volume.cut_power();
    fs::write(below.dir().join("file"), "it still works").unwrap();
    assert_is_refused(cut);
    assert_is_refused(volume.roll_back(&snapshot));
    assert_is_refused(volume.sync());
}

#[test(Ext4, Long)]
fn storage_that_is_not_mounted_leaves_the_file_system_below_it_alone() {
    let dir = tempfile::tempdir().unwrap();
    let below = Volume::mount(FileSystem::Ext4, &dir.path().join("below")).unwrap();
    let at = make_dir(&below.dir().join("storage"));
    let mut storage = Storage::mount(&at).unwrap();
    storage.freeze().and_then(|()| storage.thaw()).unwrap();
    storage.change_device().unwrap();
    storage.fill().and_then(|()| storage.make_space()).unwrap();

    unmount(&at);
    assert_is_refused(storage.freeze());
    assert_is_refused(storage.fill());
    assert_is_refused(storage.change_device());
}
