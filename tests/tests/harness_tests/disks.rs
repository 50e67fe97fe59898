//! Disks that lose their page cache, or sync slowly.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt,
    time::{Duration, Instant},
};

use harness::{
    samba::{SambaSite, SmbdOptions},
    slow_disk::for_smbd,
    smb_client::{Client, CreateRequest},
    volume::{FileSystem, Volume},
};

use crate::samba;

#[test(Ext4, Xfs)]
fn a_power_cut_discards_what_was_not_synced_and_keeps_the_device_number() {
    for file_system in [FileSystem::Ext4, FileSystem::Xfs] {
        let dir = tempfile::tempdir().unwrap();
        let volume = Volume::mount(file_system, &dir.path().join("volume")).unwrap();
        let file = volume.dir().join("file");
        fs::write(&file, "synced").unwrap();
        let flushes = volume.flushes().unwrap();
        volume.sync().unwrap();
        assert!(volume.flushes().unwrap() > flushes, "{file_system:?}");
        let device = file.metadata().unwrap().dev();
        io::Write::write_all(&mut File::options().write(true).open(&file).unwrap(), b"cached").unwrap();

        volume.cut_power().unwrap();

        assert_eq!(fs::read_to_string(&file).unwrap(), "synced", "{file_system:?}");
        assert_eq!(file.metadata().unwrap().dev(), device, "{file_system:?}");
    }
}

#[test(Samba)]
async fn a_sync_by_smbd_takes_as_long_as_asked_for() {
    let tools = samba();
    let (site, delay) = (SambaSite::new(tools).unwrap(), Duration::from_millis(200));
    let slow = for_smbd(delay).unwrap();
    let share_options = vec![("sync always".to_owned(), "yes".to_owned())];
    let options = SmbdOptions { env: vec![slow.variable()], share_options, ..SmbdOptions::default() };
    let mut smbd = site.smbd("alone", options).unwrap();
    smbd.start().await.unwrap();
    let session = Client::new(site.credentials()).connect(smbd.address()).await.unwrap();
    let share = session.tree_connect(&smbd.share()).await.unwrap();
    let open = share.create(CreateRequest::new("file")).await.unwrap();
    let started = Instant::now();
    open.write(0, b"data").await.unwrap();
    assert!(started.elapsed() >= delay, "the write took {:?}", started.elapsed());
}
