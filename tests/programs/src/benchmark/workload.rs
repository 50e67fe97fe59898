//! Workloads that imitate the SMB requests of a Windows PC during everyday work.

use std::{fs, io, os::unix::fs::PermissionsExt, path::Path};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use derive_more::Display;
use futures::{StreamExt, TryStreamExt, stream};

use super::netbench;
use harness::smb_client::{CreateRequest, Lease, LeaseState, LockElement, Opened, Tree};

/// The contents of a small file.
const SMALL: [u8; 4096] = [1; _];

/// The size of the writes of a large copy.
const MEBIBYTE: usize = 1 << 20;

/// The number of concurrent writes while a large file is copied.
const IN_FLIGHT: usize = 8;

/// The number of files in each directory that `make_tree` creates.
const PER_DIRECTORY: u32 = 100;

/// The write time that the client sets on each copied file, in seconds since 1970. It stands for the write
/// time of the original file.
const SOURCE_TIME: u32 = 1_000_000_000;

/// A kind of everyday work. Each client works in its own directory. Opens are durable unless a variant says
/// otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, ValueEnum)]
#[display(rename_all = "kebab-case")]
pub enum Workload {
    /// Copies a file of 4 KiB as Explorer does: creates the file, sets its size (end of file), writes the
    /// data, sets the timestamps, and closes it.
    ExplorerCopy,
    /// Like explorer-copy, but does not set the size of the file before writing.
    Unzip,
    /// Saves as an office program does: writes and flushes a new file of 256 KiB, renames both versions, and
    /// deletes the old one.
    Save,
    /// Opens a file, marks it for deletion, and closes it.
    Delete,
    /// Opens, reads and closes a file of 4 KiB.
    Read,
    /// Writes 1 MiB of a large file, with eight writes in flight.
    LargeCopy,
    /// Copies a file of 4 KiB as smbclient does: without a durable handle, and without setting its times.
    Put,
    /// Changes a record of a shared database: locks, writes and unlocks, without a lease or a durable handle.
    Database,
    /// Writes once to a file on which 100 other clients have read leases.
    BesideReaders,
    /// Plays the start of the NetBench trace from Debian's package dbench. Runs only if it is selected.
    NetBench,
}

impl Workload {
    /// Returns how many units of work (files, saves or MiB) this workload should process. `files` is the size
    /// of the run, expressed as a number of small files.
    pub(super) fn units(self, files: u32) -> u32 {
        match self {
            Self::Save => files / 2,
            Self::BesideReaders | Self::NetBench => 1,
            _ => files,
        }
    }

    /// Whether it makes sense to divide the work among threads on one connection, as `robocopy /MT` does.
    pub fn has_threads(self) -> bool {
        matches!(self, Self::ExplorerCopy | Self::Unzip | Self::Delete)
    }
}

/// A client that is ready to run a workload on `units` files, saves or MiB.
pub(super) struct Worker<'a> {
    workload: Workload,
    units: u32,
    share: &'a Tree,
    home: String,
    /// A file that is opened before the measurement, and is still open after it. `Save` replaces this file,
    /// and `LargeCopy` writes to it.
    held: Option<Opened>,
    /// The opens of [`Self::add_readers`].
    readers: Vec<Opened>,
}

impl<'a> Worker<'a> {
    /// Prepares a worker by creating its directory `home`, with the files that the workload needs. `root` is
    /// the local path of the share.
    pub(super) async fn prepare(
        workload: Workload,
        units: u32,
        share: &'a Tree,
        root: &Path,
        home: String,
    ) -> Result<Self> {
        let has_files = matches!(workload, Workload::Read | Workload::Delete);
        make_tree(&root.join(&home), units, has_files)?;
        let mut worker = Self { workload, units, share, home, held: None, readers: Vec::new() };
        // Open a file before the measurement begins. The first open on a connection is untypical, because the
        // shim never defers the replication of that open.
        let held = match workload {
            Workload::Database => share.create(CreateRequest::new(worker.path("file"))).await?,
            Workload::BesideReaders => share.create(worker.shared_open()).await?,
            _ => worker.open("file").await?,
        };
        if workload == Workload::LargeCopy {
            held.set_end_of_file(u64::from(units) * MEBIBYTE as u64).await?;
        }
        held.flush().await?;
        worker.held = Some(held);
        Ok(worker)
    }

    /// Lets each of `readers` open the worker's file with a durable handle and a read lease.
    pub(super) async fn add_readers(&mut self, readers: &[Tree]) -> Result<()> {
        for reader in readers {
            let open = reader.create(self.shared_open()).await?;
            ensure!(open.is_durable(), "a reader has got no durable handle");
            self.readers.push(open);
        }
        Ok(())
    }

    /// Runs the workload. This is the part that the benchmark times.
    pub(super) async fn run(&mut self) -> Result<()> {
        match self.workload {
            Workload::LargeCopy => self.copy_large_file().await,
            Workload::Save => self.save_repeatedly().await,
            Workload::Put => self.put_files().await,
            Workload::Database => self.change_records().await,
            Workload::BesideReaders => write(self.held.as_ref().context("no file is open")?, 0, &SMALL).await,
            Workload::NetBench => netbench::play(self.share, &self.home).await,
            Workload::Read => self.for_each_file(read).await,
            Workload::Delete => {
                self.for_each_file(async |open| Ok(open.set_delete_pending(true).await?)).await
            }
            Workload::Unzip => self.for_each_file(fill).await,
            Workload::ExplorerCopy => {
                self.for_each_file(async |open| {
                    open.set_end_of_file(SMALL.len() as u64).await?;
                    fill(open).await
                })
                .await
            }
        }
    }

    /// Closes what is still open.
    pub(super) async fn finish(self) -> Result<()> {
        for open in self.readers.iter().chain(&self.held) {
            open.close().await?;
        }
        Ok(())
    }

    async fn for_each_file(&self, work: impl AsyncFn(&Opened) -> Result<()>) -> Result<()> {
        for number in 0..self.units {
            let open = self.open(&name_of(number)).await?;
            work(&open).await?;
            open.close().await?;
        }
        Ok(())
    }

    async fn put_files(&self) -> Result<()> {
        for number in 0..self.units {
            let open = self.share.create(CreateRequest::new(self.path(&name_of(number)))).await?;
            write(&open, 0, &SMALL).await?;
            open.close().await?;
        }
        Ok(())
    }

    async fn change_records(&self) -> Result<()> {
        let open = self.held.as_ref().context("no file is open")?;
        for record in 0..self.units {
            open.lock(&[LockElement::exclusive(u64::MAX / 2, 1)]).await?;
            write(open, record, &SMALL).await?;
            open.lock(&[LockElement::unlock(u64::MAX / 2, 1)]).await?;
        }
        Ok(())
    }

    async fn save_repeatedly(&mut self) -> Result<()> {
        let data = vec![1; MEBIBYTE / 4];
        for _ in 0..self.units {
            let old = self.held.take().context("no file is open")?;
            let new = self.open("new").await?;
            write(&new, 0, &data).await?;
            new.flush().await?;
            old.rename(&self.path("old"), false).await?;
            new.rename(&self.path("file"), false).await?;
            old.set_delete_pending(true).await?;
            old.close().await?;
            self.held = Some(new);
        }
        Ok(())
    }

    async fn copy_large_file(&self) -> Result<()> {
        let open = self.held.as_ref().context("no file is open")?;
        let data = vec![1; MEBIBYTE];
        let writes = stream::iter(0..self.units).map(|block| write(open, block, &data));
        writes.buffer_unordered(IN_FLIGHT).try_collect().await
    }

    fn shared_open(&self) -> CreateRequest {
        CreateRequest::new(self.path("file")).with_lease(Lease::request(LeaseState::READ_HANDLE)).durable_v2()
    }

    fn path(&self, name: &str) -> String {
        format!(r"{}\{name}", self.home)
    }

    async fn open(&self, name: &str) -> Result<Opened> {
        open_durable(self.share, self.path(name)).await
    }
}

/// Makes `count` files in the directory `home` of a share whose root is `root`, and opens them all.
pub(super) async fn open_many(share: &Tree, root: &Path, home: &str, count: u32) -> Result<Vec<Opened>> {
    make_tree(&root.join(home), count, true)?;
    let paths = stream::iter(0..count).map(|number| format!(r"{home}\{}", name_of(number)));
    paths.then(|path| open_durable(share, path)).try_collect().await
}

async fn open_durable(share: &Tree, path: String) -> Result<Opened> {
    let open = share.create(CreateRequest::durable_v2_with_lease(path)).await?;
    ensure!(open.is_durable(), "the server granted no durable handle");
    Ok(open)
}

fn name_of(number: u32) -> String {
    format!(r"{}\{number}", number / PER_DIRECTORY)
}

/// Creates the directories for `files` files. If `with_files` is set, also creates the files.
fn make_tree(home: &Path, files: u32, with_files: bool) -> io::Result<()> {
    let open_to_all = |path: &Path| fs::set_permissions(path, PermissionsExt::from_mode(0o777));
    for number in 0..files {
        let directory = home.join((number / PER_DIRECTORY).to_string());
        if number % PER_DIRECTORY == 0 {
            fs::create_dir_all(&directory)?;
            open_to_all(&directory)?;
        }
        if with_files {
            let file = directory.join(number.to_string());
            fs::write(&file, SMALL)?;
            open_to_all(&file)?;
        }
    }
    open_to_all(home)
}

async fn read(open: &Opened) -> Result<()> {
    ensure!(open.read(0, SMALL.len() as u32).await? == SMALL, "a file has other contents");
    Ok(())
}

/// Writes the contents of a small file, and sets its write time.
async fn fill(open: &Opened) -> Result<()> {
    write(open, 0, &SMALL).await?;
    Ok(open.set_last_write_time(SOURCE_TIME).await?)
}

/// Writes `data` as block number `block` of the file. Each block is `data.len()` bytes long.
async fn write(open: &Opened, block: u32, data: &[u8]) -> Result<()> {
    let written = open.write(u64::from(block) * data.len() as u64, data).await? as usize;
    ensure!(written == data.len(), "{written} of {} bytes were written", data.len());
    Ok(())
}

/// A random name for the directory of one client.
pub(super) fn new_home() -> String {
    format!("{:016x}", rand::random::<u64>())
}
