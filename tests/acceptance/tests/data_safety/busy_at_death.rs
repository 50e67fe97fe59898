//! A process ends while it is changing files, and a local job then rewrites some of them.

use std::cell::Cell;

use futures::future::join_all;
use nix::sys::time::TimeSpec;

use crate::data_safety::held_responses::{SILENCE, controlled_syncs};
use crate::data_safety::scene::{EXPIRES_AT_ONCE, Mode, NEW, OLD, Scene, TIMEOUT, Visitor};
use crate::prelude::*;

/// How long a test waits for a deletion that must not happen.
const NO_DELETION_WITHIN: Duration = Duration::from_millis(1500);

fn deleting(path: &str) -> CreateRequest {
    let options = CreateOptions::NON_DIRECTORY_FILE | CreateOptions::DELETE_ON_CLOSE;
    CreateRequest { options, ..CreateRequest::durable_v2_with_lease(path) }
}

/// Opens files in each way that a job's rewrite could harm, and locks their first bytes.
async fn open_all(client: &Visitor, name: &str) -> [Opened; 4] {
    let opens = [
        client.open(&format!("{name}, leased")).await,
        client.durable(CreateRequest::durable_v2_with_batch(format!("{name}, batch"))).await,
        client.durable(deleting(&format!("{name}, temporary"))).await,
        client.open(&format!("{name}, marked")).await,
    ];
    opens[3].set_delete_pending(true).await.unwrap();
    for open in &opens {
        open.lock(&[LockElement::exclusive(0, 1)]).await.unwrap();
    }
    opens
}

/// Writes to the files. With [`controlled_syncs`], their syncs never end, so the files stay in the state
/// "being changed". Returns the files that hold the syncs.
async fn begin_changes(scene: &Scene, opens: &[&Opened]) -> Vec<PathBuf> {
    let holds = Vec::from_iter(opens.iter().map(|open| scene.path(&format!("{}.hold", open.path()))));
    holds.iter().for_each(|hold| fs::write(hold, "").unwrap());
    let _ = timeout(SILENCE, join_all(opens.iter().map(|open| open.write(0, OLD)))).await;
    wait::until!(opens.iter().all(|open| fs::read(scene.path(open.path())).unwrap() == OLD), "the writes");
    holds
}

fn rewrite(scene: &Scene, opens: &[&Opened]) {
    opens.iter().for_each(|open| make_file(&scene.path(open.path()), NEW));
}

async fn assert_job_keeps_its_data(scene: &Scene, opens: &[&Opened]) {
    wait::let_pass("the time for a wrong deletion", NO_DELETION_WITHIN).await;
    for path in opens.iter().map(|open| open.path()) {
        assert_eq!(fs::read(scene.path(path)).ok().as_deref(), Some(NEW), "{:?}: {path}", scene.mode);
    }
}

/// Reclaims and closes the opens of [`open_all`], whose files nobody else has changed.
async fn assert_undisturbed(scene: &Scene, client: &Visitor, opens: &[Opened; 4]) {
    let mut breaks = client.tree.session().breaks();
    let reclaimed = join_all(opens.iter().map(async |open| client.reclaim(open).await.unwrap())).await;
    assert_eq!(breaks.next(SILENCE).await, None);
    for open in reclaimed {
        open.close().await.unwrap();
    }
    assert_eq!(opens.each_ref().map(|open| scene.path(open.path()).exists()), [true, true, false, false]);
}

/// Reclaims and closes opens whose files are in doubt. Each comes back with its lock, and loses its cache.
async fn assert_distrusted(scene: &Scene, client: &Visitor, opens: &[Opened]) {
    let (mut breaks, other) = (client.tree.session().breaks(), scene.client().await);
    for open in opens {
        let open = client.reclaim(open).await.unwrap();
        match breaks.next(TIMEOUT).await {
            Some(Break::Lease { key, new: LeaseState::NONE, .. }) => {
                client.tree.acknowledge_lease_break(key, LeaseState::NONE).await.unwrap();
            }
            Some(Break::Oplock { file_id, level: OplockLevel::None }) if file_id == open.file_id() => {
                open.acknowledge_oplock_break(OplockLevel::None).await.unwrap();
            }
            other => panic!("{}: the client keeps a stale cache: {other:?}", open.path()),
        }
        let rival = other.tree.create(CreateRequest::new(open.path())).await.unwrap();
        assert_refused(rival.lock(&[LockElement::exclusive(0, 1)]).await, NtStatus::LOCK_NOT_GRANTED);
        rival.close().await.unwrap();
        open.close().await.unwrap();
    }
}

#[test(EverySamba, Long)]
async fn a_rewrite_after_the_takeover_costs_the_handle_and_is_never_deleted() {
    let syncs = controlled_syncs(Duration::ZERO);
    for (mode, options) in [(Mode::Plain, pair()), (Mode::Strict, pair()), (Mode::Strict, all_active())] {
        let mut scene = Scene::start_with(mode, options.with_preload(&syncs)).await;
        let client = scene.client().await;
        let (touched, untouched) = (open_all(&client, "touched").await, open_all(&client, "untouched").await);
        let abandoned = client.durable(deleting("abandoned").durable_v2_for(Duration::from_secs(4))).await;
        let rewritten = Vec::from_iter(touched.iter().chain([&abandoned]));
        let holds = begin_changes(&scene, &[rewritten.clone(), untouched.iter().collect()].concat()).await;

        scene.fail([&client]).await;
        holds.iter().for_each(|hold| fs::remove_file(hold).unwrap());
        if mode != Mode::Plain {
            scene.cluster.wait_for_failover(scene.node, |failover| failover.waiting > 0).await.unwrap();
        }
        let client = scene.again(&client).await;
        rewrite(&scene, &rewritten);

        for open in &touched {
            assert!(client.reclaim(open).await.is_err(), "{mode:?}: {} has a stale cache", open.path());
        }
        if mode != Mode::Plain {
            assert_undisturbed(&scene, &client, &untouched).await;
            wait::until!(scene.handles().is_empty(), "the end of the abandoned handle");
        }
        assert_job_keeps_its_data(&scene, &rewritten).await;
    }
}

async fn wait_for_examinations(scene: &Scene) {
    let is_examined = |open: &statedb::Open| open.description.file_state.unwrap().examined.is_some();
    wait::until!(scene.cluster.opens(scene.node).await.unwrap().iter().all(is_examined), "the examinations");
}

/// The control is in the previous test, because plain Samba has no fence.
#[test(EverySamba, Root, Long)]
async fn a_rewrite_before_the_fence_costs_the_lease_and_is_never_deleted() {
    let syncs = controlled_syncs(Duration::ZERO);
    let options = ClusterOptions { fence_agent: true, ..pair().with_preload(&syncs) };
    let mut scene = Scene::start_with(Mode::Strict, options).await;
    let agent = scene.cluster.hooks_dir(0).parent().unwrap().with_file_name("fence").join("agent");
    replace_in(&agent, "#!/bin/sh\n", "#!/bin/sh\nwhile [ -e \"$0.hold\" ]; do sleep 0.05; done\n");
    let client = scene.client().await;
    let (touched, untouched) = (open_all(&client, "touched").await, open_all(&client, "untouched").await);
    let abandoned = client.durable(deleting("abandoned").durable_v2_for(EXPIRES_AT_ONCE)).await;
    let rewritten = Vec::from_iter(touched.iter().chain([&abandoned]));
    let mut holds = begin_changes(&scene, &[rewritten.clone(), untouched.iter().collect()].concat()).await;
    holds.push(agent.with_added_extension("hold"));
    fs::write(agent.with_added_extension("hold"), "").unwrap();

    scene.fail([&client]).await;
    wait_for_examinations(&scene).await;
    rewrite(&scene, &rewritten);
    holds.iter().for_each(|hold| fs::remove_file(hold).unwrap());

    let client = scene.again(&client).await;
    assert_distrusted(&scene, &client, &touched).await;
    assert_undisturbed(&scene, &client, &untouched).await;
    assert_job_keeps_its_data(&scene, &rewritten).await;
}

#[test(EverySamba, Ci)]
async fn a_rewrite_after_the_crash_of_one_process_costs_the_lease_and_is_never_deleted() {
    let syncs = controlled_syncs(Duration::ZERO);
    let scene = Scene::start_with(Mode::Strict, pair().with_preload(&syncs)).await;
    let client = scene.client().await;
    let (touched, untouched) = (open_all(&client, "touched").await, open_all(&client, "untouched").await);
    let holds = begin_changes(&scene, &Vec::from_iter(touched.iter().chain(&untouched))).await;

    scene.smbd().kill_child(client.tree.session().client_address()).await.unwrap();
    holds.iter().for_each(|hold| fs::remove_file(hold).unwrap());
    let client = scene.again(&client).await;
    rewrite(&scene, &touched.each_ref());

    assert_distrusted(&scene, &client, &touched).await;
    assert_undisturbed(&scene, &client, &untouched).await;
    assert_job_keeps_its_data(&scene, &touched.each_ref()).await;
}

/// The new `smbd` registers while the cluster still counts the dead ones as up. The controls are the files at
/// rest. Plain Samba has no handles after such an outage.
#[test(Samba, Long)]
async fn a_rewrite_while_all_nodes_are_down_costs_the_lease_and_is_never_deleted() {
    let syncs = controlled_syncs(Duration::ZERO);
    let mut scene = Scene::start_with(Mode::Strict, separate().with_preload(&syncs)).await;
    let client = scene.client().await;
    let touched = open_all(&client, "touched").await;
    let at_rest = open_all(&client, "at rest").await;
    scene.come_to_rest().await;
    let holds = begin_changes(&scene, &touched.each_ref()).await;

    scene.cluster.kill_all().unwrap();
    holds.iter().for_each(|hold| fs::remove_file(hold).unwrap());
    rewrite(&scene, &touched.each_ref());
    (1..scene.cluster.len()).for_each(|node| scene.cluster.start_sidecar(node).unwrap());
    scene.cluster.start_smbd(1).await.unwrap();
    scene.node = 1;

    scene.cluster.wait_for_failover(1, |failover| failover.waiting > 0).await.unwrap();
    let client = scene.again(&client).await;
    assert_distrusted(&scene, &client, &touched).await;
    assert_undisturbed(&scene, &client, &at_rest).await;
    assert_job_keeps_its_data(&scene, &touched.each_ref()).await;
}

/// After a rename without a response, a client may try the wrong name first. Samba notices that only when it
/// has reopened the file.
#[test(EverySamba, Long)]
async fn a_handle_in_doubt_survives_a_reclaim_under_a_wrong_name() {
    let syncs = controlled_syncs(Duration::ZERO);
    let scene = Scene::start_with(Mode::Strict, pair().with_preload(&syncs)).await;
    let client = scene.client().await;
    let open = client.open("file").await;
    open.lock(&[LockElement::exclusive(0, 1)]).await.unwrap();
    let holds = begin_changes(&scene, &[&open]).await;
    scene.smbd().kill_child(client.tree.session().client_address()).await.unwrap();
    holds.iter().for_each(|hold| fs::remove_file(hold).unwrap());
    let client = scene.again(&client).await;
    rewrite(&scene, &[&open]);

    assert_eq!(client.reclaim_as(&open, "other").await.err(), Some(NtStatus::INVALID_PARAMETER));
    assert_distrusted(&scene, &client, &[open]).await;
}

/// The rewrite looks like a backup, which only sets the access time.
#[test(Samba, Long)]
async fn a_rewrite_that_restores_the_write_time_leaves_no_stale_cache() {
    for mode in [Mode::Plain, Mode::Strict] {
        let mut scene = Scene::start(mode).await;
        make_file(&scene.path("file"), OLD);
        let client = scene.client().await;
        let open = client.open("file").await;
        open.lock(&[LockElement::exclusive(0, 1)]).await.unwrap();
        scene.come_to_rest().await;
        scene.fail([&client]).await;
        let client = scene.again(&client).await;

        wait::let_pass("Samba's resolution of the change time", Duration::from_secs(1)).await;
        let written = scene.path("file").metadata().unwrap().modified().unwrap();
        rewrite(&scene, &[&open]);
        let file = fs::File::open(scene.path("file")).unwrap();
        file.set_modified(written).unwrap();
        let (now, same) = (TimeSpec::UTIME_NOW, TimeSpec::UTIME_OMIT);
        nix::sys::stat::futimens(&file, &now, &same).unwrap();

        match mode {
            Mode::Plain => assert!(client.reclaim(&open).await.is_err()),
            _ => assert_distrusted(&scene, &client, &[open]).await,
        }
    }
}

#[test(EverySamba, Root, Ext4, Long)]
async fn a_busy_writer_keeps_its_lease_through_two_failovers_in_a_row() {
    for fence_agent in [false, true] {
        let options = ClusterOptions { fence_agent, ..pair().with_volume(SHARE, FileSystem::Ext4) };
        let mut scene = Scene::start_with(Mode::Strict, options).await;
        let mut client = scene.client().await;
        let mut open = client.open("file").await;
        for _ in 0..2 {
            let rounds = Cell::new(0);
            let writes = async {
                while open.write_pipelined(rounds.get() << 16, &[1; 1 << 16], 1 << 13, 8).await.is_ok() {
                    rounds.set(rounds.get() + 1);
                }
            };
            let failure = async {
                wait::until!(rounds.get() >= 5, "the first writes");
                scene.cut_power([]).await;
            };
            tokio::join!(writes, failure);

            client = scene.again(&client).await;
            let mut breaks = client.tree.session().breaks();
            open = client.reclaim(&open).await.unwrap();
            assert_eq!(breaks.next(SILENCE).await, None, "with a fence: {fence_agent}");
            scene.repair().await;
        }
    }
}
