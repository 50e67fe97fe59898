//! Clients change their files on storage that takes seconds for each change, and their node fails meanwhile.

use std::{cell::Cell, os::unix::fs::MetadataExt};

use futures::future::join_all;
use tokio_util::sync::CancellationToken;

use crate::data_safety::scene::{LONG_AGO, Mode, Scene, assert_none};
use crate::prelude::*;

/// The size of each file at the start. Its bytes are `FILLED`.
const LEN: usize = 64;
const FILLED: u8 = 0xFF;

/// Builds a library with which each change of a file whose name begins with `slow` takes 2 s. The change
/// reaches the file after half of that time.
pub(crate) fn slow_changes() -> Preload {
    let source = r#"
        #define _GNU_SOURCE
        #include <dlfcn.h>
        #include <stdio.h>
        #include <string.h>
        long readlink(const char *, char *, long);
        int sleep(int), *__errno_location(void);

        static int is_slow(int fd) {
            char link[32], path[4096] = "";
            sprintf(link, "/proc/self/fd/%d", fd);
            return readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/slow");
        }
        #define SLOW(name, condition) long slow_##name(long, long, long, long, long, long) __asm__(#name); \
            long slow_##name(long a, long b, long c, long d, long e, long f) { \
                long (*next)(long, long, long, long, long, long) = dlsym(RTLD_NEXT, #name); \
                int delay = (condition) ? 1 : 0; \
                sleep(delay); \
                long result = next(a, b, c, d, e, f); \
                int error = *__errno_location(); \
                sleep(delay); \
                *__errno_location() = error; \
                return result; \
            }
        SLOW(pwrite, is_slow(a)) SLOW(pwrite64, is_slow(a))
        SLOW(ftruncate, is_slow(a)) SLOW(ftruncate64, is_slow(a))
        SLOW(fallocate, is_slow(a)) SLOW(fallocate64, is_slow(a))
        SLOW(futimens, is_slow(a)) SLOW(fsetxattr, is_slow(a)) SLOW(copy_file_range, is_slow(c))
        SLOW(renameat, strstr((char *)b, "slow")) SLOW(renameat2, strstr((char *)b, "slow"))"#;
    Preload::compile(source).unwrap()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Write,
    /// 32 writes are in flight together.
    ManyWrites,
    Extend,
    Zero,
    CopyChunk,
    SetWriteTime,
    SetAttributes,
    Rename,
}

impl Change {
    const ALL: [Self; 8] = [
        Self::Write,
        Self::ManyWrites,
        Self::Extend,
        Self::Zero,
        Self::CopyChunk,
        Self::SetWriteTime,
        Self::SetAttributes,
        Self::Rename,
    ];

    /// The name of the file after `count` changes.
    fn name(self, fault: Fault, count: usize) -> String {
        format!("slow {fault:?} {self:?} {}", if self == Self::Rename { count } else { 0 })
    }

    /// Makes change number `number`, counted from 1.
    async fn make(self, open: &Opened, fault: Fault, number: usize) -> Result<(), SmbError> {
        let at = number as u64;
        match self {
            Self::Write => open.write(at, &[0]).await.map(drop),
            Self::ManyWrites => open.write_pipelined(0, &[number as u8; 32], 1, 32).await,
            Self::Extend => open.set_end_of_file(LEN as u64 + at).await,
            Self::Zero => open.set_zero_data(at, 1).await,
            Self::CopyChunk => open.copy_chunk(open, 0, LEN as u64 + at - 1, 1).await,
            Self::SetWriteTime => open.set_last_write_time(LONG_AGO + number as u32).await,
            Self::SetAttributes => {
                open.set_attributes([FileAttributes::HIDDEN, FileAttributes::ARCHIVE][number % 2]).await
            }
            Self::Rename => open.rename(&self.name(fault, number), false).await,
        }
    }

    /// Whether `file` has the first `count` changes. It may have the next one too.
    fn has(self, file: &Path, count: usize) -> bool {
        let (contents, time) = (fs::read(file).unwrap(), file.metadata().unwrap().mtime());
        match self {
            Self::Write | Self::Zero => contents[1..=count].iter().all(|byte| *byte == 0),
            Self::ManyWrites => {
                contents[..32].iter().all(|byte| (count..=count + 1).contains(&usize::from(*byte)))
            }
            Self::Extend | Self::CopyChunk => contents.len() >= LEN + count,
            Self::SetWriteTime => (0..=1).contains(&(time - i64::from(LONG_AGO) - count as i64)),
            // The next change undoes an attribute, and a name is checked when the file is found.
            Self::SetAttributes | Self::Rename => true,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    PowerCut,
    /// The node's storage goes on working.
    NetworkCut,
    Drain,
}

/// Lets the node fail while one client for each kind of change is busy. Returns what has gone wrong.
async fn fail_during_slow_changes(scene: &mut Scene, fault: Fault) -> Vec<String> {
    let mut clients = Vec::new();
    for change in Change::ALL {
        make_file(&scene.path(&change.name(fault, 0)), [FILLED; LEN]);
        scene.cluster.volume(SHARE).sync().unwrap();
        let client = scene.client().await;
        clients.push((change, client.open(&change.name(fault, 0)).await, client, Cell::new(0)));
    }
    let is_reset = CancellationToken::new();
    let work = clients.iter().map(async |(change, open, _, count)| {
        loop {
            match is_reset.run_until_cancelled(change.make(open, fault, count.get() + 1)).await {
                Some(Ok(())) => count.set(count.get() + 1),
                None | Some(Err(SmbError::Disconnected { .. })) => break,
                Some(Err(error)) => panic!("{change:?}: {error}"),
            }
        }
    });
    let node = scene.node;
    let failure = async {
        wait::until!(clients.iter().all(|(.., count)| count.get() > 0), "a change of each kind");
        wait::let_pass("a random part of a change", Duration::from_millis(rand::random_range(0..2000))).await;
        match fault {
            Fault::PowerCut => return scene.cut_power([]).await,
            Fault::NetworkCut => scene.cluster.cut_off(node),
            Fault::Drain => scene.cluster.drain(node).await.map(drop).unwrap(),
        }
        scene.node = scene.cluster.next_file_server(node);
        if fault == Fault::NetworkCut {
            // The node's `smbd` waits. At a public address, the next node would now reset the connections.
            let is_down = |status: &StatusResponse| !status.nodes[node].up;
            scene.cluster.wait_until("the takeover", scene.node, is_down).await.unwrap();
            is_reset.cancel();
        }
    };
    tokio::join!(join_all(work), failure);

    let mut wrong = Vec::new();
    for (change, open, client, count) in &clients {
        let client = scene.again(client).await;
        let names = [count.get(), count.get() + 1].map(|count| change.name(fault, count));
        let name = names.iter().find(|name| scene.path(name).exists()).expect("a rename is lost");
        let (is_kept, reclaimed) =
            (change.has(&scene.path(name), count.get()), client.reclaim_as(open, name).await);
        if !is_kept || reclaimed.is_err() {
            wrong.push(format!("{fault:?}, {change:?}: kept: {is_kept}, {:?}", reclaimed.map(drop)));
        }
    }
    wrong
}

/// The clock of `smbd` is `ahead_s` seconds ahead of the clock that gives the files their times.
async fn no_fault_costs_a_handle(ahead_s: i32) {
    let (slow, clock) = (slow_changes(), Preload::clock(ahead_s).unwrap());
    let options =
        pair().with_wires().with_volume(SHARE, FileSystem::Ext4).with_preload(&slow).with_preload(&clock);
    let mut scene = Scene::start_with(Mode::Strict, options).await;

    let mut wrong = fail_during_slow_changes(&mut scene, Fault::PowerCut).await;
    scene.repair().await;
    wrong.extend(fail_during_slow_changes(&mut scene, Fault::Drain).await);
    scene.cluster.undrain(1).await.unwrap();
    scene.cluster.start_all().await.unwrap();
    wrong.extend(fail_during_slow_changes(&mut scene, Fault::NetworkCut).await);

    assert_none("lost", &wrong);
}

#[test(Samba, Ext4, Long)]
async fn slow_changes_cost_no_handle_if_the_clock_is_five_minutes_ahead() {
    no_fault_costs_a_handle(300).await;
}

#[test(EverySamba, Ext4, Long)]
async fn slow_changes_cost_no_handle_if_the_clock_is_five_minutes_behind() {
    no_fault_costs_a_handle(-300).await;
}
