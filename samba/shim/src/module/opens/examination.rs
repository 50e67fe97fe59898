//! Reads the sizes and times of files whose processes have ended while they were changing them. A reclaim or
//! a deletion compares the file with the result.
//!
//! This runs in a [deleter](super::deletion), as the user of the opens. Like a rehearsal, it opens no file's
//! data, and loads no module that would record an access.

use shim_protocol::paths::RelativePath;
use shim_protocol::{Examination, FileStamp, NamedFile};

use super::reclaim;
use crate::abi::Opaque;
use crate::abi::smbd::{self, Conn, FileId};
use crate::abi::tevent::Frame;
use crate::module::shares::impersonation::{as_user, c_string, connect_unchecked, session_of, share_named};
use crate::module::shares::tree_connect;

/// Returns the list of [`shim_protocol::Request::Examined`]. The connection lasts until `frame` is dropped.
pub(crate) fn examine(frame: &Frame, job: &Examination) -> Vec<Option<FileStamp>> {
    let session = session_of(frame, &job.owner, job.groups.as_deref(), job.uid).ok();
    let Some(((session, _), share)) = session.zip(share_named(frame, &job.share)) else {
        return vec![None; job.files.len()];
    };
    let Some(conn) = enter(frame, share, job, session) else { return Vec::new() };
    let stamp_of = |NamedFile { file, path }: &NamedFile| {
        let (file, path) = (FileId::from(*file), RelativePath::new(path)?);
        let (found, _) = reclaim::find(conn, conn.directory(), path.as_c_str(), (file, file.inode)).ok()?;
        Some(found.stamp)
    };
    let examine_all = || {
        let found = Vec::from_iter(job.files.iter().map(stamp_of));
        let is_mounted = found.iter().any(Option::is_some)
            || tree_connect::device_of(conn, conn.directory()) == Some(job.root_device);
        if is_mounted { found } else { Vec::new() }
    };
    as_user(conn, session, examine_all).unwrap_or_else(|_| vec![None; job.files.len()])
}

fn enter<'a>(frame: &'a Frame, share: libc::c_int, job: &Examination, session: Opaque) -> Option<Conn<'a>> {
    let root = c_string(&job.directory).ok()?;
    let connect = || connect_unchecked(frame, share, &root, session, c"");
    // SAFETY: the session exists, and the two calls are made as a pair.
    unsafe {
        match connect() {
            // Root has no privileges on some storage, such as NFS with root_squash.
            Err(libc::EACCES) if smbd::smbd_become_authenticated_pipe_user(session) => {
                let connected = connect();
                smbd::smbd_unbecome_authenticated_pipe_user();
                connected.ok()
            }
            connected => connected.ok(),
        }
    }
}
