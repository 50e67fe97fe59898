//! A handle with delete-on-close survives the loss of its connection. If it ends without its client, its file
//! is deleted.

use harness::smb_client::CreateAction;

use crate::data_safety::scene::{Mode, OLD, Scene, Visitor};
use crate::prelude::*;

/// Opens two files for deletion: `NAME` with FILE_DELETE_ON_CLOSE, and `NAME marked` with a later mark.
async fn open_for_deletion(client: &Visitor, name: &str, timeout: Duration) -> [Opened; 2] {
    let request = |path: &str| CreateRequest::durable_v2_with_lease(path).durable_v2_for(timeout);
    let options = CreateOptions::NON_DIRECTORY_FILE | CreateOptions::DELETE_ON_CLOSE;
    let first = client.durable(CreateRequest { options, ..request(name) }).await;
    let opens = [first, client.durable(request(&format!("{name} marked"))).await];
    for open in &opens {
        open.write(0, OLD).await.unwrap();
    }
    opens[1].set_delete_pending(true).await.unwrap();
    opens
}

#[test(EverySamba, Ci)]
async fn the_file_stays_until_the_handle_is_closed_purged_or_expired() {
    for (options, dies) in [(pair(), false), (pair(), true), (all_active(), true)] {
        let mut scene = Scene::start_with(Mode::Strict, options).await;
        let owner = scene.client().await;
        let closed = open_for_deletion(&owner, "closed", wait::LIMIT).await;
        let [_, kept] = open_for_deletion(&owner, "kept", wait::LIMIT).await;
        let purged = open_for_deletion(&owner, "purged", wait::LIMIT).await;
        let expired = open_for_deletion(&owner, "expired", Duration::from_secs(1)).await;
        if dies {
            scene.fail([&owner]).await;
        } else {
            scene.smbd().lose_client(owner.tree.session()).await.unwrap();
            // No client is connected, so the share has no serving node.
            wait::until!(!scene.path("expired").exists(), "the deletion without a client");
        }

        let colleague = scene.client().await;
        colleague.tree.create(stat("closed")).await.unwrap().close().await.unwrap();
        for open in &purged {
            let new = colleague.open(open.path()).await;
            assert_eq!((new.response().action, new.response().end_of_file), (CreateAction::Created, 0));
            new.close().await.unwrap();
        }
        wait::until!(
            expired.iter().all(|open| !scene.path(open.path()).exists()),
            "the deletion at the expiry"
        );

        let owner = scene.again(&owner).await;
        for open in &closed {
            let open = owner.reclaim(open).await.unwrap();
            assert_eq!(open.read(0, 100).await.unwrap(), OLD);
            open.close().await.unwrap();
            assert!(!scene.path(open.path()).exists(), "{}", open.path());
        }
        let kept = owner.reclaim(&kept).await.unwrap();
        kept.set_delete_pending(false).await.unwrap();
        kept.close().await.unwrap();
        assert_eq!(fs::read(scene.path(kept.path())).unwrap(), OLD);
        for open in &purged {
            owner.reclaim(open).await.unwrap_err();
            assert!(scene.path(open.path()).exists(), "the colleague's file is deleted");
        }
    }
}

/// Samba finds a mark for deletion by the hash of the file's name, so the reclaim must correct that name in
/// Samba's records.
#[test(EverySamba, Long)]
async fn a_mark_for_deletion_survives_after_an_interrupted_rename() {
    for options in [pair(), separate()] {
        let mut scene = Scene::start_with(Mode::Strict, options).await;
        let owner = scene.client().await;
        let mut opens = Vec::new();
        for name in ["closed", "purged"] {
            let open = owner.durable(CreateRequest::durable_v2_with_lease(name)).await;
            let path = format!("{name}, renamed");
            // Imitate a death between the rename and the store of its records. The write makes `smbd`
            // announce a change, as it does before a rename.
            fs::rename(scene.path(name), scene.path(&path)).unwrap();
            open.write(0, OLD).await.unwrap();
            opens.push(CreateRequest { path, ..open.reconnect_request() });
        }
        let first = scene.node;
        scene.fail([&owner]).await;
        let owner = scene.again(&owner).await;
        for request in &mut opens {
            let open = owner.tree.create(request.clone()).await.unwrap();
            request.path += " twice";
            open.rename(&request.path, false).await.unwrap();
            open.set_delete_pending(true).await.unwrap();
        }

        scene.cluster.start_node(first).await.unwrap();
        scene.fail([&owner]).await;
        let owner = scene.again(&owner).await;
        owner.tree.create(opens[0].clone()).await.unwrap().close().await.unwrap();
        assert!(!scene.path(&opens[0].path).exists(), "the CLOSE has left the file");
        let new = scene.client().await.open(&opens[1].path).await;
        assert_eq!(new.response().action, CreateAction::Created);
    }
}

/// The handle's own lease needs no break, so Samba would let the client write to the old file.
#[test(Samba, Long)]
async fn a_file_that_is_opened_again_instead_of_reclaimed_is_a_new_one() {
    let mut scene = Scene::start(Mode::Strict).await;
    let owner = scene.client().await;
    let [old, _] = open_for_deletion(&owner, "file", wait::LIMIT).await;
    scene.fail([&owner]).await;
    let owner = scene.again(&owner).await;
    let again = CreateRequest::new("file").with_lease(old.reconnect_request().lease.unwrap());
    let new = owner.tree.create(again).await.unwrap();
    assert_eq!(new.response().action, CreateAction::Created);
    owner.reclaim(&old).await.unwrap_err();
    new.close().await.unwrap();
    assert!(scene.path("file").exists());
}

#[test(Samba, Root)]
async fn a_user_without_access_ends_no_handle() {
    let mut scene = Scene::start_with(
        Mode::Strict,
        ClusterOptions { users: 2, ..pair() }.with_share_option("create mask", "0600"),
    )
    .await;
    let owner = scene.client().await;
    let opens = open_for_deletion(&owner, "private", wait::LIMIT).await;
    scene.fail([&owner]).await;
    let stranger = Client::new(scene.cluster.site().users().last().unwrap());
    let (_session, share) = scene.cluster.connect(&stranger, scene.node).await.unwrap();
    let owner = scene.again(&owner).await;
    for open in &opens {
        let overwrite = CreateRequest { disposition: CreateDisposition::OverwriteIf, ..stat(open.path()) };
        for request in [CreateRequest::new(open.path()), overwrite] {
            share.create(request).await.unwrap_err();
        }
        // Everybody may read attributes, unless the file is marked.
        if let Ok(attributes) = share.create(stat(open.path())).await {
            attributes.close().await.unwrap();
        }
        owner.reclaim(open).await.unwrap();
    }
}
