//! Tests every supported version of Samba: the version that is installed on this machine, and the versions
//! that have their own root directories.

use std::collections::BTreeSet;

use programs::smbtorture::{self, TestResult};
use samba::OpenImage;
use shim_protocol::page::NODE_SLOTS;

use super::placing::{open_databases, orphan};
use crate::prelude::*;

/// The time limit for one `smbtorture` test, with ample margin for a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(120);

/// The number of files that the test opens. Each node must allocate open ids from its own slot of the id
/// space. With this many opens, random ids would not all fall into one slot by chance.
const OPENS: usize = 16;

/// Options for an `smbd` that preloads the shim.
fn with_shim() -> SmbdOptions {
    let shim = harness::shim().unwrap();
    let env = vec![("LD_PRELOAD".to_owned(), shim.display().to_string())];
    SmbdOptions { env, ..SmbdOptions::default() }
}

/// If only the shim is installed, without a run directory and a sidecar, `smbd` works as usual.
#[test(EverySamba, Smbtorture, Long)]
async fn without_a_sidecar_smbd_works_as_if_the_shim_were_not_there() {
    let tools = samba();
    let version = tools.version().expect("smbd says its version");
    assert!(runner::samba_version().is_none_or(|root| version.starts_with(&format!("{root}."))), "{version}");
    let (site, smbd) = single_smbd(tools, with_shim().without_posix_locking()).await;
    let maps = fs::read_to_string(format!("/proc/{}/maps", smbd.pid().unwrap())).unwrap();
    assert!(maps.contains("libholdfast_tdb.so"), "the shim is not loaded");

    let client = Client::new(site.credentials());
    let (session, share) = smbd.connect(&client).await.unwrap();
    let open = share.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap();
    assert!(open.is_durable(), "Samba {version}");
    open.write(0, version.as_bytes()).await.unwrap();
    open.lock(&[LockElement::exclusive(0, 1)]).await.unwrap();
    session.drop_connection().await;

    let session = client.reconnect(smbd.address(), session.id()).await.unwrap();
    let share = session.tree_connect(&smbd.share()).await.unwrap();
    let open = share.create(open.reconnect_request()).await.unwrap();
    open.lock(&[LockElement::unlock(0, 1)]).await.unwrap();
    open.close().await.unwrap();
    assert_eq!(fs::read(site.share_dir().join("file")).unwrap(), version.as_bytes());

    let report = smbtorture::run(&site, smbd.address(), "smb2.durable-open.reopen2", TEST_TIMEOUT);
    let report = report.await.unwrap();
    assert_eq!(report.result, TestResult::Success, "Samba {version}: {}", report.output);
}

/// Tests reclaims between every pair of Samba versions. No cluster is involved: the test copies the opens
/// from the records of a dead `smbd` into the databases of another.
#[test(EverySamba, Long)]
async fn open_of_each_version_is_given_back_by_each_version() {
    // Skip the Samba versions that are not installed. This test also runs once for each version, and the run
    // for a missing version is reported as ignored.
    let in_roots = runner::root_versions().map(SambaTools::in_root);
    let from = samba();
    for to in in_roots.chain([SambaTools::find()]).flatten() {
        give_back(&from, &to).await;
    }
}

async fn give_back(from: &SambaTools, to: &SambaTools) {
    let context = format!("from {} to {}", from.layout(), to.layout());
    let (site, mut dead) = single_smbd(from.clone(), SmbdOptions::default().without_posix_locking()).await;

    let client = Client::new(site.credentials());
    let (session, share) = dead.connect(&client).await.unwrap();
    let requests = [
        CreateRequest::durable_v2_with_lease("report.docx"),
        CreateRequest::durable_v2_with_batch("plan.xlsx"),
        CreateRequest::new("notes.txt").with_oplock(OplockLevel::Batch).durable_v1(),
    ];
    let mut opens = Vec::new();
    for request in requests {
        let file = site.share_dir().join(&request.path);
        make_file(&file, "written before the death");
        let open = share.create(request).await.unwrap();
        assert!(open.is_durable(), "{context}");
        open.lock(&[LockElement::exclusive(10, 20)]).await.unwrap();
        opens.push(open);
    }
    let mut images = dead.images(from.layout());
    // Plain Samba saves a file's metadata when the client disconnects, and compares it at the reclaim. So
    // disconnect the client, and copy the saved metadata into the images.
    dead.lose_client(&session).await.unwrap();
    for (image, later) in images.iter_mut().zip(dead.images(from.layout())) {
        image.update_open_global(&later.open_global().encode(from.layout())).unwrap();
    }
    assert_eq!(images.len(), opens.len(), "{context}");
    dead.kill().unwrap();

    let (_site, survivor) = survivor(&site, &dead, to).await;
    place(to, &survivor, &images);
    let (session, share) = survivor.connect(&client).await.unwrap();
    for open in opens {
        let again = reclaim(&share, &open).await.unwrap_or_else(|lost| panic!("{context}: {lost:?}"));
        assert!(
            again.lease_state() == LeaseState::NONE || again.lease_state() == LeaseState::READ_WRITE_HANDLE
        );
        assert_eq!(again.read(0, 24).await.unwrap(), b"written before the death", "{context}");
        // A successful unlock proves that the lock has survived.
        again.lock(&[LockElement::unlock(10, 20)]).await.unwrap_or_else(|error| panic!("{context}: {error}"));
        again.close().await.unwrap();
    }
    session.drop_connection().await;
}

/// Starts an `smbd` of the Samba version in `tools`. It serves the same share as `dead`, with the same users
/// and SIDs.
async fn survivor(site: &SambaSite, dead: &Smbd, tools: &SambaTools) -> (SambaSite, Smbd) {
    let of_its_own = SambaSite::new(tools.clone()).unwrap();
    let path = ("path".to_owned(), site.share_dir().display().to_string());
    let options = SmbdOptions { share_options: vec![path], ..SmbdOptions::default() };
    let mut smbd = of_its_own.smbd("survivor", options.without_posix_locking()).unwrap();
    let private = |smbd: &Smbd| smbd.config_file().with_file_name("private");
    for file in ["passdb.tdb", "secrets.tdb"] {
        fs::copy(private(dead).join(file), private(&smbd).join(file)).unwrap();
    }
    smbd.start().await.unwrap();
    (of_its_own, smbd)
}

fn place(tools: &SambaTools, smbd: &Smbd, images: &[OpenImage]) {
    let layout = tools.layout();
    let images: Vec<_> = images.iter().map(|image| image.in_layout(layout).unwrap()).collect();
    let orphans: Vec<_> = images.iter().map(orphan).collect();
    for placed in open_databases(smbd, layout).unwrap().place(&orphans) {
        placed.unwrap();
    }
}

/// Each node has its own set of open ids. The shim pretends that the ids of all other nodes are already in
/// use, so that `smbd`'s allocator skips them.
#[test(EverySamba, Long)]
async fn opens_of_each_version_have_ids_of_their_own_node_and_survive_its_death() {
    let tools = samba();
    let version = tools.version();
    let mut cluster = Cluster::start(ClusterOptions::with_samba(PROGRAM, tools)).await.unwrap();
    let (client, session, share) = new_client(&cluster, 0).await;
    let mut opens = Vec::new();
    for file in 0..OPENS {
        let request = CreateRequest::durable_v2_with_lease(format!("file{file}"));
        let open = share.create(request).await.unwrap();
        assert!(open.is_durable(), "Samba {version:?}");
        opens.push(open);
    }
    let slot = |id: u64| id % u64::from(NODE_SLOTS);
    let slots: BTreeSet<_> = opens.iter().map(|open| slot(open.file_id().persistent)).collect();
    assert_eq!(slots.len(), 1, "Samba {version:?}: ids of the slots {slots:?}");
    opens[0].lock(&[LockElement::exclusive(0, 1)]).await.unwrap();
    let closed = CreateRequest::new("closed").with_oplock(OplockLevel::Batch).durable_v1();
    let closed = share.create(closed).await.unwrap();
    let claim_of_closed = closed.reconnect_request();
    closed.close().await.unwrap();
    // `smbd` responds to a CLOSE before it is committed. Send a CREATE, which does wait for its commit, to be
    // sure that the CLOSE above is committed too.
    share.create(CreateRequest::durable_v2_with_lease("last")).await.unwrap();

    cluster.kill(0).unwrap();

    let session = client.reconnect(cluster.smb_address(1), session.id()).await.unwrap();
    let share = session.tree_connect(&cluster.share(1)).await.unwrap();
    let reclaimed = reclaim(&share, &opens[0]).await;
    let reclaimed = reclaimed.unwrap_or_else(|lost| panic!("Samba {version:?}: {lost:?}"));
    // A successful unlock proves that the lock has survived.
    reclaimed.lock(&[LockElement::unlock(0, 1)]).await.unwrap();
    let refused = share.create(claim_of_closed).await.map(drop).unwrap_err();
    assert_eq!(refused.status(), Some(NtStatus::OBJECT_NAME_NOT_FOUND), "Samba {version:?}");
}
