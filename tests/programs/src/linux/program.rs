//! The programs that can run in the guest.

use derive_more::Display;

/// A program that can run in the guest. Each variant names a class in `tests/linux/programs.py`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, clap::ValueEnum)]
#[display(rename_all = "kebab-case")]
pub enum Program {
    /// SQLite with one writer.
    Sqlite,
    /// Commits of git.
    Git,
    /// Copies a directory tree with rsync, and then renames the copy.
    Rsync,
    /// fio with verification.
    Fio,
    /// ext4 on a loop device.
    LoopDevice,
    /// LibreOffice Writer saves a document.
    LibreOffice,
    /// One of several SQLite writers that share a database. Needs a continuously available share.
    SharedSqlite,
}

impl Program {
    /// The programs that work with ordinary durable handles. `SharedSqlite` is left out because it needs
    /// persistent handles.
    pub const USUAL: [Self; 6] =
        [Self::Sqlite, Self::Git, Self::Rsync, Self::Fio, Self::LoopDevice, Self::LibreOffice];
}
