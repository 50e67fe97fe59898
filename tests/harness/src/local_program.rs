//! A program on a file server that uses a share's file directly, with the kernel's byte-range locks.

use std::{fs, ops::Range, os::unix::fs::FileExt, path::Path};

use nix::{
    errno::Errno,
    fcntl::{FcntlArg, fcntl},
    libc,
};

/// Who owns the locks of a [`LocalFile`]. The kernel tells others only of a process that does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// The process, as with `lockf`. It loses them when it closes any descriptor of the file.
    Process,
    /// The open file description, as in `smbd`.
    Description,
}

/// What others hold of a byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Held {
    /// No lock.
    Not,
    /// Only shared locks.
    Shared,
    /// An exclusive lock.
    Exclusive,
}

/// A file that is open for reading and writing. Its methods panic if a system call fails.
#[derive(Debug)]
pub struct LocalFile {
    file: fs::File,
    owner: Owner,
}

impl LocalFile {
    /// Opens an existing file.
    #[must_use]
    pub fn open(path: &Path, owner: Owner) -> Self {
        Self { file: fs::File::options().read(true).write(true).open(path).expect("the file exists"), owner }
    }

    /// Takes an exclusive lock. Returns false if somebody else has a part of the range.
    #[must_use]
    pub fn try_lock(&self, range: Range<i64>) -> bool {
        self.set(libc::F_WRLCK, range)
    }

    /// Releases a range.
    pub fn unlock(&self, range: Range<i64>) {
        assert!(self.set(libc::F_UNLCK, range));
    }

    /// What others hold of the byte at `offset`.
    #[must_use]
    pub fn held_at(&self, offset: i64) -> Held {
        let mut lock = libc::flock { l_start: offset, l_len: 1, ..flock(libc::F_WRLCK, 0..1) };
        fcntl(&self.file, FcntlArg::F_OFD_GETLK(&mut lock)).expect("the range is valid");
        match lock.l_type.into() {
            libc::F_WRLCK => Held::Exclusive,
            libc::F_RDLCK => Held::Shared,
            _ => Held::Not,
        }
    }

    /// The number in the first eight bytes.
    #[must_use]
    pub fn counter(&self) -> u64 {
        let mut bytes = [0; 8];
        self.file.read_exact_at(&mut bytes, 0).expect("the file has a counter");
        u64::from_le_bytes(bytes)
    }

    /// Adds one to [`Self::counter`].
    pub fn count(&self) {
        self.file.write_all_at(&(self.counter() + 1).to_le_bytes(), 0).expect("the storage works");
    }

    fn set(&self, kind: libc::c_int, range: Range<i64>) -> bool {
        let lock = flock(kind, range);
        let command = match self.owner {
            Owner::Process => FcntlArg::F_SETLK(&lock),
            Owner::Description => FcntlArg::F_OFD_SETLK(&lock),
        };
        match fcntl(&self.file, command) {
            Ok(_) => true,
            Err(Errno::EAGAIN | Errno::EACCES) => false,
            Err(error) => panic!("cannot lock a file: {error}"),
        }
    }
}

fn flock(kind: libc::c_int, range: Range<i64>) -> libc::flock {
    let l_type = kind.try_into().expect("a kind of lock");
    libc::flock { l_type, l_whence: 0, l_start: range.start, l_len: range.end - range.start, l_pid: 0 }
}
