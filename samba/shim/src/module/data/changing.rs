//! A change in flight.

use std::mem::ManuallyDrop;

use shim_core::{ChangeId, Event, FileId, Handle, Operation, Path, Verdict};

use super::{driver, requests};
use crate::abi::kept;
use crate::abi::smbd::{Conn, Fsp};
use crate::abi::tevent::Request;

/// Samba cancels an asynchronous write by freeing its request, which drops this value.
pub(crate) struct Changing(ChangeId);

impl Changing {
    /// Returns when the change may begin.
    pub(crate) fn begin(
        conn: Conn,
        file: FileId,
        handle: Option<Handle>,
        operation: Operation,
        request: Option<Request>,
    ) -> Self {
        let (id, request) = (ChangeId(kept::new_number()), request.and_then(requests::describe));
        driver::run(Event::ChangeBegins {
            id,
            file,
            handle,
            mode: driver::mode_in(conn),
            operation,
            request,
        });
        Self(id)
    }

    /// Notes that the change has added or removed a name in `directory`, or moved one `to` another.
    pub(crate) fn has_changed_entry(&self, directory: Fsp, to: Option<Fsp>) {
        driver::run(Event::EntryChanged { id: self.0, directory: path_of(directory), to: to.map(path_of) });
    }

    /// Returns when Samba may go on.
    pub(crate) fn end(self) {
        driver::run(Event::ChangeEnds(ManuallyDrop::new(self).0));
    }

    /// Ends an asynchronous write. The verdict says whether its `request` may be completed.
    pub(crate) fn end_write(self, request: Request) -> Option<Verdict> {
        driver::run(Event::WriteEnds { id: ManuallyDrop::new(self).0, request: request.0 })
    }
}

impl Drop for Changing {
    fn drop(&mut self) {
        driver::run(Event::WriteCancelled(self.0));
    }
}

pub(crate) fn path_of(fsp: Fsp) -> Path {
    Path { tree: fsp.conn().id(), name: fsp.name().path().into() }
}
