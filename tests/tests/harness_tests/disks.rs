//! Disks that sync slowly.

use harness::slow_disk::for_smbd;

use crate::prelude::*;

#[test(Samba)]
async fn a_sync_by_smbd_takes_as_long_as_asked_for() {
    let (site, delay) = (SambaSite::new(samba()).unwrap(), Duration::from_millis(200));
    let slow = for_smbd(delay).unwrap();
    let share_options = vec![("sync always".to_owned(), "yes".to_owned())];
    let options = SmbdOptions { env: vec![slow.variable()], share_options, ..SmbdOptions::default() };
    let mut smbd = site.smbd("alone", options).unwrap();
    smbd.start().await.unwrap();
    let (_session, share) = smbd.connect(&Client::new(site.credentials())).await.unwrap();
    let open = share.create(CreateRequest::new("file")).await.unwrap();
    let started = Instant::now();
    open.write(0, b"data").await.unwrap();
    assert!(started.elapsed() >= delay, "the write took {:?}", started.elapsed());
}
