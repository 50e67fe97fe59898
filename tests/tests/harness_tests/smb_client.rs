//! The SMB2 client with one unmodified `smbd`.
//!
//! These tests do not concern Holdfast. They show that the other tests can rely on the client.

use std::time::Duration;

use harness::{
    samba::SmbdOptions,
    smb_client::{
        Break, Client, CreateRequest, LeaseState, LockElement, LockSequence, NtStatus, OplockLevel,
    },
    workload::reclaim,
};

use crate::{common::single_smbd, samba};

#[test(Samba)]
async fn data_and_locks_are_there_after_the_reclaim() {
    let (site, smbd) = single_smbd(samba(), SmbdOptions::default()).await;
    let client = Client::new(site.credentials());
    let (session, share) = smbd.connect(&client).await.unwrap();
    let open = share.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap();
    assert_eq!(open.write(0, b"hold fast").await.unwrap(), 9);
    open.lock(&[LockElement::exclusive(0, 4), LockElement::shared(100, 1)]).await.unwrap();

    smbd.lose_client(&session).await.unwrap();
    let (_session, share) = smbd.connect(&client).await.unwrap();
    let open = reclaim(&share, &open).await.unwrap();
    assert_eq!(open.read(5, 100).await.unwrap(), b"fast");
    let unlock = [LockElement::unlock(0, 4)];
    open.lock(&unlock).await.unwrap();
    assert_eq!(open.lock(&unlock).await.unwrap_err().status(), Some(NtStatus::RANGE_NOT_LOCKED));
    open.close().await.unwrap();
}

#[test(Samba)]
async fn a_lock_that_is_sent_again_is_recognised_by_its_sequence() {
    let (site, smbd) = single_smbd(samba(), SmbdOptions::default()).await;
    let client = Client::new(site.credentials());
    let (_session, share) = smbd.connect(&client).await.unwrap();
    let open = share.create(CreateRequest::durable_v2_with_batch("file")).await.unwrap();
    let lock = [LockElement::exclusive(0, 1)];
    let sequence = LockSequence { index: 1, number: 1 };
    open.lock_with_sequence(&lock, sequence).await.unwrap();
    open.lock_with_sequence(&lock, sequence).await.unwrap();
    let next = LockSequence { index: 1, number: 2 };
    assert_eq!(
        open.lock_with_sequence(&lock, next).await.unwrap_err().status(),
        Some(NtStatus::LOCK_NOT_GRANTED)
    );
}

#[test(Samba)]
async fn a_waiting_lock_is_granted_when_the_other_one_goes() {
    let (site, smbd) = single_smbd(samba(), SmbdOptions::default()).await;
    let (_session, share) = smbd.connect(&Client::new(site.credentials())).await.unwrap();
    let holder = share.create(CreateRequest::new("file")).await.unwrap();
    let waiter = share.create(CreateRequest::new("file")).await.unwrap();
    holder.lock(&[LockElement::exclusive(0, 1)]).await.unwrap();

    // The first response to the waiting lock is STATUS_PENDING, which the client must not take for the final
    // one.
    let wanted = [LockElement::exclusive(0, 1).waiting()];
    let waiting = waiter.lock(&wanted);
    let unlock = async {
        wait::let_pass("the time after which smbd says STATUS_PENDING", Duration::from_millis(300)).await;
        holder.lock(&[LockElement::unlock(0, 1)]).await.unwrap();
    };
    let (waited, ()) = tokio::join!(waiting, unlock);
    waited.unwrap();
}

#[test(Samba)]
async fn lease_and_oplock_breaks_arrive_and_can_be_acknowledged() {
    let (site, smbd) = single_smbd(samba(), SmbdOptions::default()).await;
    let (session, share) = smbd.connect(&Client::new(site.credentials())).await.unwrap();
    let mut breaks = session.breaks();
    let (_other_session, other_share) = smbd.connect(&Client::new(site.credentials())).await.unwrap();

    let leased = share.create(CreateRequest::durable_v2_with_lease("leased")).await.unwrap();
    let key = leased.response().lease.unwrap().key;
    let intruder = other_share.create(CreateRequest::new("leased"));
    let holder = async {
        let notification = breaks.next(wait::LIMIT).await.unwrap();
        let Break::Lease { key: broken, current, new, ack_required: true, .. } = notification else {
            panic!("{notification:?}")
        };
        assert_eq!((broken, current, new), (key, LeaseState::READ_WRITE_HANDLE, LeaseState::READ_HANDLE));
        share.acknowledge_lease_break(key, new).await.unwrap();
    };
    let (intruder, ()) = tokio::join!(intruder, holder);
    intruder.unwrap();

    let batch = share.create(CreateRequest::durable_v2_with_batch("batch")).await.unwrap();
    let intruder = other_share.create(CreateRequest::new("batch"));
    let holder = async {
        let notification = breaks.next(wait::LIMIT).await.unwrap();
        let expected = Break::Oplock { file_id: batch.file_id(), level: OplockLevel::LevelII };
        assert_eq!(notification, expected);
        batch.acknowledge_oplock_break(OplockLevel::LevelII).await.unwrap();
    };
    let (intruder, ()) = tokio::join!(intruder, holder);
    intruder.unwrap();
}
