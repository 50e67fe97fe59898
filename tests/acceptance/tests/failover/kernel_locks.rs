//! With Samba's default `posix locking = yes`, SMB clients and the programs on a file server see each other's
//! byte-range locks. Plain Samba then refuses to reclaim a handle with locks.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    thread,
};

use harness::local_program::{Held, LocalFile, Owner};

use crate::data_safety::held_responses::controlled_syncs;
use crate::prelude::*;

const FILE: &str = "counter";
const COUNTER: Range<i64> = 0..8;
const LOCK: [LockElement; 1] = [LockElement::exclusive(0, 8)];
const UNLOCK: [LockElement; 1] = [LockElement::unlock(0, 8)];

fn new_counter(cluster: &Cluster, owner: Owner) -> LocalFile {
    let path = cluster.site().share_dir().join(FILE);
    make_file(&path, [0; 16]);
    LocalFile::open(&path, owner)
}

async fn is_reclaimed(user: &ConnectedClient, open: &mut Opened) -> bool {
    match user.share.create(open.reconnect_request()).await {
        Ok(reclaimed) => *open = reclaimed,
        refused => {
            assert_refused(refused, NtStatus::OBJECT_NAME_NOT_FOUND);
            return false;
        }
    }
    true
}

/// Some of the locks overlap, and the kernel has no equivalent of the last two.
async fn locks_come_back(options: ClusterOptions) {
    let mut cluster = Cluster::start(options).await.unwrap();
    let local = new_counter(&cluster, Owner::Process);
    let seen = || [0, 7, 15, 25, i64::MAX - 1, i64::MAX].map(|offset| local.held_at(offset));
    let expected = [Held::Exclusive, Held::Exclusive, Held::Shared, Held::Not, Held::Exclusive, Held::Not];
    let mut user = ConnectedClient::connect(&cluster, 0).await;
    let mut open = user.open(FILE).await;
    for lock in [
        LOCK[0],
        LockElement::shared(4, 16),
        LockElement::exclusive(1 << 62, 1 << 62),
        LockElement::exclusive(25, 0),
        LockElement::exclusive(u64::MAX - 8, 1),
    ] {
        open.lock(&[lock]).await.unwrap();
    }
    assert_eq!(seen(), expected);

    cluster.smbd(0).lose_client(&user.session).await.unwrap();
    user.reconnect(&cluster, 0).await;
    if !cluster.has_holdfast() {
        // Samba 4.17 even crashes in this refusal.
        user.share.create(open.reconnect_request()).await.expect_err("plain Samba has given it back");
        return;
    }
    open = user.reclaim(&open).await;
    assert_eq!(seen(), expected, "after a reconnect");

    for node in [1, 0] {
        open.write(8, b"busy").await.unwrap();
        if node == 1 {
            cluster.drain(0).await.unwrap();
        } else {
            cluster.undrain(0).await.unwrap();
            cluster.start_node(0).await.unwrap();
            cluster.wait_for_protection(0).await.unwrap();
            open.write(8, b"more").await.unwrap();
            cluster.kill(1).unwrap();
        }
        user.reconnect(&cluster, node).await;
        open = user.reclaim(&open).await;
        assert_eq!(seen(), expected, "at node {node}");
    }

    open.lock(&UNLOCK).await.unwrap();
    assert_eq!(seen()[..3], [Held::Not, Held::Shared, Held::Shared]);
    open.close().await.unwrap();
    assert_eq!(seen(), [Held::Not; 6]);
}

#[test(EverySamba, Long)]
async fn local_programs_see_the_locks_after_a_reconnect_a_drain_and_a_death() {
    for options in pair().plain_and_protected() {
        locks_come_back(options).await;
    }
}

#[test(Samba, Long)]
async fn local_programs_see_the_locks_that_move_between_active_nodes() {
    locks_come_back(all_active()).await;
}

/// A node that is cut off pauses its processes, which keep their locks.
#[test(Samba, Long)]
async fn a_paused_process_gives_its_locks_to_the_node_that_has_taken_over() {
    let cluster = Cluster::start(pair().with_wires()).await.unwrap();
    let local = new_counter(&cluster, Owner::Process);
    let mut user = ConnectedClient::connect(&cluster, 0).await;
    let open = user.open(FILE).await;
    open.lock(&LOCK).await.unwrap();

    cluster.cut_off(0);
    user.reconnect(&cluster, 1).await;
    assert_eq!(local.held_at(0), Held::Exclusive);
    let open = user.reclaim(&open).await;

    assert_eq!([0, i64::MAX].map(|offset| local.held_at(offset)), [Held::Exclusive, Held::Not]);
    open.lock(&UNLOCK).await.unwrap();
    assert_eq!(local.held_at(0), Held::Not);
}

/// The local program stands for a dead machine, whose locks an NFS server keeps for a while. The client
/// cannot ask for its other handle meanwhile. The control is a client that really stays away.
#[test(Samba, Long)]
async fn no_handle_expires_while_a_reclaim_waits_for_its_locks() {
    let mut cluster = Cluster::start(all_active()).await.unwrap();
    let local = new_counter(&cluster, Owner::Description);
    let mut user = ConnectedClient::connect(&cluster, 0).await;
    let locked = user.open(FILE).await;
    locked.lock(&LOCK).await.unwrap();
    let brief = |name| CreateRequest::durable_v2_with_lease(name).durable_v2_for(Duration::from_secs(3));
    let other = user.share.create(brief("other")).await.unwrap();
    let _control = user.share.create(brief("control")).await.unwrap();

    cluster.kill(0).unwrap();
    wait::until!(local.try_lock(COUNTER), "the dead node's lock");
    cluster.wait_for_failover(1, |failover| failover.waiting == 3).await.unwrap();
    user.reconnect(&cluster, 1).await;
    let release = async {
        wait::let_pass("the other handle's timeout", Duration::from_secs(4)).await;
        local.unlock(COUNTER);
    };
    tokio::join!(user.reclaim(&locked), release);
    user.reclaim(&other).await;
    cluster.wait_for_failover(1, |it| (it.reclaimed, it.expired) == (2, 1)).await.unwrap();
}

/// Each file was written just before the death. The local program takes its range before the declaration.
#[test(EverySamba, Long)]
async fn a_handle_is_refused_if_a_local_program_has_or_has_used_its_range() {
    let mut cluster = start_cluster().await;
    let mut user = ConnectedClient::connect(&cluster, 0).await;
    let mut files = Vec::new();
    for (name, owner) in [
        ("held", Owner::Process),
        ("held anonymously", Owner::Description),
        ("written", Owner::Process),
        ("only read", Owner::Process),
    ] {
        let open = user.open(name).await;
        open.lock(&[LockElement::shared(20, 1), LOCK[0]]).await.unwrap();
        open.write(0, &[0; 8]).await.unwrap();
        files.push((open, LocalFile::open(&cluster.site().share_dir().join(name), owner)));
    }
    wait::let_pass("a tick of the file system's clock", Duration::from_millis(20)).await;

    cluster.kill(0).unwrap();
    for (_, local) in &files {
        wait::until!(local.try_lock(COUNTER), "the dead node's lock");
    }
    files[2].1.count();
    files[2..].iter().for_each(|(_, local)| local.unlock(COUNTER));

    user.reconnect(&cluster, 1).await;
    for (open, local) in &files[..3] {
        assert_no_reclaim(&user.share, open).await;
        assert_eq!(local.held_at(20), Held::Not, "{}", open.path());
    }
    user.reclaim(&files[3].0).await;
    cluster.wait_for_failover(1, |failover| (failover.reclaimed, failover.lost) == (1, 3)).await.unwrap();
    for (open, local) in &files[..3] {
        local.unlock(COUNTER);
        user.share.create(alone(open.path())).await.unwrap().lock(&LOCK).await.unwrap();
    }
}

#[test(Samba, Long)]
async fn a_write_in_flight_costs_the_handle_only_if_a_local_program_competes_for_the_lock() {
    die_in_a_locked_write(Duration::ZERO).await;
}

#[test(Samba, Long)]
async fn a_local_program_still_competes_when_its_change_has_been_reported() {
    die_in_a_locked_write(Duration::from_secs(5)).await;
}

/// The node dies between a write and its sync. A local program has used only one of the two files, this long
/// before the lock.
async fn die_in_a_locked_write(pause: Duration) {
    let syncs = controlled_syncs(Duration::ZERO);
    let mut cluster = Cluster::start(pair().with_preload(&syncs)).await.unwrap();
    let (local, dir) = (new_counter(&cluster, Owner::Process), cluster.site().share_dir());
    let mut user = ConnectedClient::connect(&cluster, 0).await;
    let (shared, own) = (user.open(FILE).await, user.open("own").await);
    for open in [&shared, &own] {
        open.lock(&LOCK).await.unwrap();
        open.lock(&UNLOCK).await.unwrap();
    }
    wait::let_pass("a tick of the file system's clock", Duration::from_millis(20)).await;
    local.count();
    wait::let_pass("the time in which smbd looks at its files", pause).await;
    for open in [&shared, &own] {
        open.lock(&LOCK).await.unwrap();
        fs::write(dir.join(format!("{}.hold", open.path())), "").unwrap();
    }

    let die = async {
        let has_own = || fs::read(dir.join("own")).unwrap() == [7];
        wait::until!(local.counter() == 7 && has_own(), "the writes");
        cluster.kill(0).unwrap();
    };
    let (first, second, ()) = tokio::join!(shared.write(0, &[7]), own.write(0, &[7]), die);
    assert!(first.is_err() && second.is_err());
    [FILE, "own"].into_iter().for_each(|name| fs::remove_file(dir.join(format!("{name}.hold"))).unwrap());
    wait::until!(local.try_lock(COUNTER), "the dead node's lock");
    local.count();
    local.unlock(COUNTER);

    user.reconnect(&cluster, 1).await;
    assert_no_reclaim(&user.share, &shared).await;
    user.reclaim(&own).await;
}

/// Takes the lock, marks the file as in use, and returns the counter.
async fn begin_update(open: &Opened) -> u64 {
    while let Err(refusal) = open.lock(&LOCK).await {
        assert_eq!(refusal.status(), Some(NtStatus::LOCK_NOT_GRANTED), "{refusal}");
    }
    open.write(8, b"in use").await.unwrap();
    u64::from_le_bytes(open.read(0, 8).await.unwrap().try_into().unwrap())
}

async fn end_update(open: &Opened, counter: u64) {
    open.write(0, &(counter + 1).to_le_bytes()).await.unwrap();
    open.lock(&UNLOCK).await.unwrap();
}

/// The node dies twice in the middle of the user's update. The first time, the local program goes on, so the
/// user has to begin again. The second time, it rests.
async fn count_together(options: ClusterOptions) {
    const ROUNDS: u64 = 25;
    let mut cluster = Cluster::start(options).await.unwrap();
    let local = new_counter(&cluster, Owner::Process);
    let state = Arc::new((local, AtomicU64::new(0), AtomicBool::new(false)));
    let start_local = || {
        let state = Arc::clone(&state);
        state.2.store(false, SeqCst);
        thread::spawn(move || {
            let (local, updates, stops) = &*state;
            while !stops.load(SeqCst) {
                // To a file system's coarse clock, two writes within a few milliseconds look like one.
                wait::blocking_let_pass("a tick of that clock", Duration::from_millis(15));
                if local.try_lock(COUNTER) {
                    local.count();
                    updates.fetch_add(1, SeqCst);
                    local.unlock(COUNTER);
                }
            }
        })
    };
    let stop_local = |thread: thread::JoinHandle<()>| {
        state.2.store(true, SeqCst);
        thread.join().unwrap();
    };
    let mut user = ConnectedClient::connect(&cluster, 0).await;
    let mut open = user.open(FILE).await;
    let mut updates = 0;
    for (dying, does_local_rest) in [(0, false), (1, true)] {
        let program = start_local();
        for _ in 0..ROUNDS {
            let before = state.1.load(SeqCst);
            end_update(&open, begin_update(&open).await).await;
            updates += 1;
            wait::until!(state.1.load(SeqCst) > before, "an update by the local program");
        }
        let counter = begin_update(&open).await;
        let before = state.1.load(SeqCst);
        if does_local_rest {
            stop_local(program);
            cluster.kill(dying).unwrap();
        } else {
            cluster.kill(dying).unwrap();
            wait::until!(state.1.load(SeqCst) > before + 2, "updates during the failover");
            stop_local(program);
        }

        user.reconnect(&cluster, 1 - dying).await;
        let survives = is_reclaimed(&user, &mut open).await;
        if survives {
            end_update(&open, counter).await;
            updates += 1;
        } else {
            open = user.open(FILE).await;
        }
        assert_eq!(state.0.counter(), updates + state.1.load(SeqCst), "updates are lost");
        assert_eq!(survives, does_local_rest && cluster.has_holdfast());
        if dying == 0 {
            cluster.start_node(0).await.unwrap();
            if cluster.has_holdfast() {
                cluster.wait_for_protection(0).await.unwrap();
            }
        }
    }
}

#[test(EverySamba, Ci)]
async fn a_user_and_a_local_program_lose_no_update_of_a_counter_in_a_failover() {
    for options in pair().plain_and_protected() {
        count_together(options).await;
    }
}

#[test(Samba, Long)]
async fn without_posix_locking_a_handle_comes_back_and_the_kernel_has_no_lock() {
    let mut cluster = Cluster::start(pair().with_share_option("posix locking", "no")).await.unwrap();
    let local = new_counter(&cluster, Owner::Process);
    let mut user = ConnectedClient::connect(&cluster, 0).await;
    let open = user.open(FILE).await;
    open.lock(&LOCK).await.unwrap();
    cluster.kill(0).unwrap();
    user.reconnect(&cluster, 1).await;
    let open = user.reclaim(&open).await;
    assert_eq!(local.held_at(0), Held::Not);
    open.lock(&UNLOCK).await.unwrap();
}

#[test(Samba, Long)]
async fn kernel_oplocks_stay_on_and_the_status_says_what_they_cost() {
    let mut options = pair();
    options.smbd.global_options.push(("kernel oplocks".to_owned(), "yes".to_owned()));
    let mut cluster = Cluster::start(options).await.unwrap();
    let status = cluster.wait_for_warning(0, "with which Samba grants no durable handle").await.unwrap();
    assert!(!status.is_protected);

    let (_, session, share) = new_client(&cluster, 0).await;
    let mut breaks = session.breaks();
    let open = share.create(CreateRequest::durable_v2_with_batch(FILE)).await.unwrap();
    assert!(!open.is_durable());
    let path = cluster.site().share_dir().join(FILE);
    let reader = tokio::task::spawn_blocking(|| fs::read(path));
    breaks.next(Duration::from_secs(20)).await.expect("the local open breaks the oplock");
    open.write(0, b"cached").await.unwrap();
    open.close().await.unwrap();
    assert_eq!(reader.await.unwrap().unwrap(), b"cached");
}
