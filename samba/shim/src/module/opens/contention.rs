//! Asks the sidecar about the disconnected opens that are in the way of a CREATE, where Samba's own purge
//! would not do.

use shim_protocol::{Reply, Request, TdbError};

use crate::abi::smbd::{self, FileId};
use crate::abi::status::{self, Status};
use crate::abi::tevent::Frame;
use crate::module::data::driver;
use crate::module::shares::wanted::Wanted;
use crate::{connection, self_fence};

/// Lets the sidecar end the disconnected delete-on-close opens that conflict with a CREATE, and waits until
/// the file is deleted. Samba would purge these opens too, but would then open the file. Returns whether the
/// file is gone. Fails if such an open stays and has marked the file for deletion, or if an orphan reserves
/// the file.
pub(crate) fn settle(wanted: &Wanted) -> Result<bool, Status> {
    let Wanted { conn, name, .. } = *wanted;
    let file = wanted.file().filter(|file| name.stream().is_none() && may_be_contended(*file));
    let (Some(file), Some(directory), Some(fsp)) = (file, wanted.directory, name.handle()) else {
        return Ok(false);
    };
    let access = wanted.specific_access();
    // SAFETY: both handles exist.
    if unsafe { smbd::smbd_check_access_rights_fsp(directory, fsp, false, access) } != status::SUCCESS {
        return Ok(false);
    }
    // SAFETY: `conn` is the tree connect of a client.
    let client_guid = unsafe { conn.client_guid() };
    let request = Request::Contending { file: file.key(), access, client_guid };
    let is_gone = match connection::ask(&request) {
        Some(Reply::Refuse { tdb_error: TdbError::Exists }) => return Err(status::DELETE_PENDING),
        Some(Reply::Unavailable { .. }) => return Err(status::FILE_NOT_AVAILABLE),
        Some(Reply::Retry) => {
            conn.find(&Frame::new(), name.path()).err() == Some(status::OBJECT_NAME_NOT_FOUND)
        }
        _ => false,
    };
    if is_gone {
        // SAFETY: Samba has not begun to open the file.
        unsafe { name.forget_file() };
    }
    Ok(is_gone)
}

fn may_be_contended(file: FileId) -> bool {
    let Some(page) = self_fence::page() else { return false };
    let key = file.key();
    // Linux often opens a file again that only it has open, which needs no question.
    let is_alone = || driver::query(|process| process.has_file_alone(file));
    page.may_delete_file(&key) || (page.may_reserve_file(&key) && !is_alone())
}
