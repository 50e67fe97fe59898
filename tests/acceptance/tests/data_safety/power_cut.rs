//! Tests every kind of change by cutting the node's power just after the change is acknowledged.
//!
//! Syncing one file also commits the metadata of other files in the same file system, which could hide a
//! missing sync. Each change therefore gets its own share and volume. Nothing else happens on that volume
//! after the change.

use std::{
    collections::BTreeMap,
    fs::File,
    io::Read,
    os::unix::fs::{MetadataExt, OpenOptionsExt},
};

use futures::future::join_all;
use rustix::fs::{fgetxattr, flistxattr};

use crate::data_safety::scene::{LONG_AGO, Mode, NEW, Scene, Visitor, assert_none, reading};
use crate::prelude::*;

/// The name of the file that each share contains at the start. Its size is `LEN`.
const FILE: &str = "file";
const LEN: usize = 16 * WRITE_LEN;

const WRITE_LEN: usize = 64 << 10;

/// An allocation size that exceeds the contents of every file in these tests.
const ALLOCATION: u64 = 8 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Append,
    WriteInPlace,
    /// A write that `smbd` performs in its main thread instead of its thread pool.
    WriteWithoutAio,
    /// A write followed by a sync of another file, which puts the new write time on disk but not the data.
    WriteAndCommitTimes,
    FlushWithoutStrictSync,
    TruncateWithSyncAlways,
    RenameWithSyncAlways,
    Extend,
    Allocate,
    Zero,
    CopyChunk,
    SetWriteTime,
    SetAttributes,
    Create,
    CreateInNewDirectory,
    Overwrite,
    MoveToOtherDirectory,
    Delete,
    /// The client writes to a stream. A stream's open is never durable, so the client also holds a durable
    /// open of the file itself.
    WriteStream,
    /// A durable open reads what an ordinary open has written.
    ReadOthersWrite,
    ReadOthersWriteAndCommitTimes,
    /// A client asks for no durable handle, as macOS 12 does, and keeps the file open.
    WriteWithoutDurableHandle,
    ExtendWithoutDurableHandle,
    CreateWithoutDurableHandle,
    /// A Linux client makes the following changes through non-durable opens, and closes those opens
    /// immediately.
    DeleteAsLinux,
    RenameAsLinux,
    RenameDirectoryAsLinux,
}

impl Change {
    const ALL: [Self; 27] = [
        Self::Append,
        Self::WriteInPlace,
        Self::WriteWithoutAio,
        Self::WriteAndCommitTimes,
        Self::FlushWithoutStrictSync,
        Self::TruncateWithSyncAlways,
        Self::RenameWithSyncAlways,
        Self::Extend,
        Self::Allocate,
        Self::Zero,
        Self::CopyChunk,
        Self::SetWriteTime,
        Self::SetAttributes,
        Self::Create,
        Self::CreateInNewDirectory,
        Self::Overwrite,
        Self::MoveToOtherDirectory,
        Self::Delete,
        Self::WriteStream,
        Self::ReadOthersWrite,
        Self::ReadOthersWriteAndCommitTimes,
        Self::WriteWithoutDurableHandle,
        Self::ExtendWithoutDurableHandle,
        Self::CreateWithoutDurableHandle,
        Self::DeleteAsLinux,
        Self::RenameAsLinux,
        Self::RenameDirectoryAsLinux,
    ];

    fn share_option(self) -> &'static str {
        match self {
            Self::WriteWithoutAio => "aio write size = 0",
            Self::FlushWithoutStrictSync => "strict sync = no",
            Self::TruncateWithSyncAlways | Self::RenameWithSyncAlways => "sync always = yes",
            Self::Allocate => "strict allocate = yes",
            Self::WriteStream => "vfs objects = streams_xattr",
            _ => "",
        }
    }

    fn commits_times(self) -> bool {
        matches!(self, Self::WriteAndCommitTimes | Self::ReadOthersWriteAndCommitTimes)
    }

    /// Makes the change. Returns the client's durable open together with the file's current path. Returns
    /// `None` if there is no such open.
    async fn make(self, client: &Visitor, dir: &Path) -> Option<(Opened, &'static str)> {
        let mut path = FILE;
        let open = match self {
            Self::Create => {
                path = "new";
                client.open(path).await
            }
            Self::CreateInNewDirectory => {
                make_directory(client, "new").await;
                make_directory(client, r"new\below").await;
                path = r"new\below\file";
                client.open(path).await
            }
            Self::Overwrite => {
                let request = CreateRequest::durable_v2_with_lease(FILE);
                client.durable(CreateRequest { disposition: CreateDisposition::OverwriteIf, ..request }).await
            }
            Self::ReadOthersWrite | Self::ReadOthersWriteAndCommitTimes => {
                // Keep the handle open, because its CLOSE would sync the file.
                client
                    .tree
                    .create(CreateRequest::new(FILE).with_lease(Lease::request(LeaseState::READ)))
                    .await
                    .unwrap()
                    .write(0, NEW)
                    .await
                    .unwrap();
                client.durable(reading(FILE)).await
            }
            Self::CreateWithoutDurableHandle => client.tree.create(CreateRequest::new("new")).await.unwrap(),
            Self::DeleteAsLinux
            | Self::RenameAsLinux
            | Self::WriteWithoutDurableHandle
            | Self::ExtendWithoutDurableHandle => client.tree.create(CreateRequest::new(FILE)).await.unwrap(),
            Self::RenameDirectoryAsLinux => client.tree.create(directory("directory")).await.unwrap(),
            _ => client.open(FILE).await,
        };
        let write = async |offset| open.write_pipelined(offset, &vec![2; LEN], WRITE_LEN, 8).await.unwrap();
        match self {
            Self::Append => write(LEN as u64).await,
            Self::WriteInPlace
            | Self::WriteWithoutAio
            | Self::WriteAndCommitTimes
            | Self::WriteWithoutDurableHandle => write(0).await,
            Self::FlushWithoutStrictSync => {
                write(0).await;
                open.flush().await.unwrap();
            }
            Self::TruncateWithSyncAlways => open.set_end_of_file(WRITE_LEN as u64).await.unwrap(),
            Self::Extend | Self::ExtendWithoutDurableHandle => {
                open.set_end_of_file(2 * LEN as u64).await.unwrap()
            }
            Self::Allocate => open.set_allocation_size(ALLOCATION).await.unwrap(),
            Self::Zero => {
                open.set_sparse().await.unwrap();
                open.set_zero_data(0, WRITE_LEN as u64).await.unwrap();
            }
            Self::CopyChunk => open.copy_chunk(&open, 0, LEN as u64, 4096).await.unwrap(),
            Self::SetWriteTime => open.set_last_write_time(LONG_AGO).await.unwrap(),
            Self::SetAttributes => open.set_attributes(FileAttributes::HIDDEN).await.unwrap(),
            Self::RenameWithSyncAlways | Self::MoveToOtherDirectory => {
                path = if self == Self::MoveToOtherDirectory { r"directory\file" } else { "renamed" };
                open.rename(path, false).await.unwrap();
            }
            Self::RenameAsLinux | Self::RenameDirectoryAsLinux => {
                open.rename("renamed", false).await.unwrap();
                open.close().await.unwrap();
                return None;
            }
            Self::Delete | Self::DeleteAsLinux => {
                open.set_delete_pending(true).await.unwrap();
                open.close().await.unwrap();
                return None;
            }
            Self::WriteStream => client.write("file:stream", NEW).await,
            Self::ReadOthersWrite | Self::ReadOthersWriteAndCommitTimes => {
                assert!(open.read(0, 100).await.unwrap().starts_with(NEW));
            }
            Self::Create
            | Self::CreateInNewDirectory
            | Self::CreateWithoutDurableHandle
            | Self::Overwrite => {}
        }
        if self.commits_times() {
            File::create(dir.join("of another program")).unwrap().sync_all().unwrap();
        }
        open.is_durable().then_some((open, path))
    }
}

fn directory(path: &str) -> CreateRequest {
    CreateRequest { options: CreateOptions::DIRECTORY_FILE, ..CreateRequest::new(path) }
}

async fn make_directory(client: &Visitor, path: &str) {
    client.tree.create(directory(path)).await.unwrap().close().await.unwrap();
}

/// The properties of a file that clients can change.
#[derive(PartialEq)]
struct FileState {
    contents: Vec<u8>,
    /// The extended attributes, which include the DOS attributes and the streams.
    extended_attributes: BTreeMap<Vec<u8>, Vec<u8>>,
    has_old_write_time: bool,
    has_allocation: bool,
}

/// Returns the state of all files below `dir`. Leaves their access times unchanged, because plain Samba would
/// otherwise refuse the reclaims.
fn files_below(dir: &Path) -> BTreeMap<PathBuf, FileState> {
    let mut files = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            files.extend(files_below(&path));
            continue;
        }
        let mut file = File::options().read(true).custom_flags(libc::O_NOATIME).open(&path).unwrap();
        let metadata = file.metadata().unwrap();
        let mut contents = Vec::new();
        let mut names = [0; 1024];
        file.read_to_end(&mut contents).unwrap();
        let len = flistxattr(&file, &mut names).unwrap();
        let names = names[..len].split(|&byte| byte == 0).filter(|name| name.starts_with(b"user."));
        let attributes = names.map(|name| {
            let mut value = [0; 1024];
            let len = fgetxattr(&file, name, &mut value).unwrap();
            (name.to_vec(), value[..len].to_vec())
        });
        let state = FileState {
            contents,
            extended_attributes: attributes.collect(),
            has_old_write_time: metadata.mtime() == i64::from(LONG_AGO),
            has_allocation: metadata.blocks() * 512 >= ALLOCATION,
        };
        files.insert(path, state);
    }
    files
}

/// The result of a power cut for one change: whether the change survived, and whether the client reclaimed
/// its handle.
#[derive(Debug)]
struct Outcome {
    change: Change,
    #[expect(dead_code, reason = "it is printed")]
    file_system: FileSystem,
    /// Whether the files are as they were when the change was acknowledged.
    is_kept: bool,
    /// Whether the client reclaimed its handle, or `None` if it had no durable handle.
    is_reclaimed: Option<bool>,
}

impl Outcome {
    fn is_silent_loss(&self) -> bool {
        !self.is_kept && self.is_reclaimed == Some(true)
    }

    fn breaks_strict_durability(&self) -> bool {
        !self.is_kept || self.is_reclaimed == Some(false)
    }
}

/// Makes all changes, cuts the power, and reclaims the opens. Returns the outcomes that are wrong.
async fn wrong_outcomes(
    mode: Mode,
    file_systems: &[FileSystem],
    is_wrong: fn(&Outcome) -> bool,
) -> Vec<String> {
    let cases = file_systems
        .iter()
        .flat_map(|&on| Change::ALL.map(|change| (change, on, format!("{change:?}-{on:?}"))));
    let cases: Vec<_> = cases.collect();
    let mut options = pair();
    for (change, file_system, share) in &cases {
        options = options.with_volume(share, *file_system);
        options.smbd.more_lines += &format!("[{share}]\n{}\n", change.share_option());
    }
    let mut scene = Scene::start_with(mode, options).await;
    let site = scene.cluster.site();
    let mut clients = Vec::new();
    for (_, _, share) in &cases {
        let client = scene.client_of(share).await;
        client.write(FILE, &vec![1; LEN]).await;
        make_directory(&client, "directory").await;
        client.write(r"directory\other", NEW).await;
        clients.push(client);
    }
    cases.iter().for_each(|(_, _, share)| scene.cluster.volume(share).sync().unwrap());
    let changes = cases.iter().zip(&clients).map(async |((change, _, share), client)| {
        let dir = site.dir_of(share);
        (change.make(client, &dir).await, files_below(&dir))
    });
    let acknowledged = join_all(changes).await;

    scene.cut_power(&clients).await;

    let mut outcomes = Vec::new();
    for (((change, file_system, share), client), (open, files)) in
        cases.iter().zip(&clients).zip(acknowledged)
    {
        let is_kept = files_below(&site.dir_of(share)) == files;
        let is_reclaimed = match open {
            Some((open, path)) => Some(scene.again(client).await.reclaim_as(&open, path).await.is_ok()),
            None => None,
        };
        outcomes.push(Outcome { change: *change, file_system: *file_system, is_kept, is_reclaimed });
    }
    outcomes.into_iter().filter(is_wrong).map(|outcome| format!("{outcome:?}")).collect()
}

const BOTH: [FileSystem; 2] = [FileSystem::Ext4, FileSystem::Xfs];

#[test(Samba, VfsModules, Ext4, Xfs, Ci)]
async fn every_acknowledged_change_and_its_handle_survive_a_power_cut() {
    assert_none("lost", &wrong_outcomes(Mode::Strict, &BOTH, Outcome::breaks_strict_durability).await);
}

#[test(OtherSambas, Ext4)]
async fn changes_and_handles_survive_a_power_cut_with_other_versions_of_samba() {
    let wrong = wrong_outcomes(Mode::Strict, &[FileSystem::Ext4], Outcome::breaks_strict_durability);
    assert_none(&format!("lost with {:?}", samba().version()), &wrong.await);
}

#[test(Samba, VfsModules, Ext4, Xfs)]
async fn with_relaxed_durability_no_handle_comes_back_without_its_changes() {
    assert_none("silent", &wrong_outcomes(Mode::Relaxed, &BOTH, Outcome::is_silent_loss).await);
}

/// The control for the power-cut tests. It also shows that the simulated power cut really loses every kind of
/// change that is not synced. On a busy machine, the kernel's writeback would come before the power cut.
#[test(Samba, VfsModules, Ext4, Xfs, Alone)]
async fn without_holdfast_a_power_cut_takes_each_change_and_the_reclaim_is_refused() {
    // Plain Samba compares only metadata, so it may grant the reclaim if the times reached the disk but the
    // data did not.
    let is_wrong =
        |outcome: &Outcome| outcome.is_kept || (outcome.is_silent_loss() && !outcome.change.commits_times());
    assert_none("kept or reclaimed", &wrong_outcomes(Mode::Plain, &BOTH, is_wrong).await);
}
