//! The SMB2 client with one unmodified `smbd`.
//!
//! These tests do not concern Holdfast. They show that the other tests can rely on the client.

use crate::prelude::*;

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
