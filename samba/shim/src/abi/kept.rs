//! Gives ids to the handles, tree connects and requests that the shim remembers beyond one call from Samba.
//!
//! Their pointers are borrowed for that call, and cannot be stored. An id can. It is never used again, and
//! resolves to nothing once Samba has freed the object.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::c_void;
use std::mem::ManuallyDrop;
use std::ptr::NonNull;

use super::tevent;

/// The type of an object. An id of another type resolves to nothing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Type {
    Handle,
    Tree,
    Request,
}

struct Table {
    by_address: BTreeMap<usize, (Type, u64)>,
    by_id: BTreeMap<u64, (Type, NonNull<c_void>)>,
    last_id: u64,
}

thread_local! {
    // This is never dropped, because Samba may still free objects while the process exits.
    static TABLE: ManuallyDrop<RefCell<Table>> = const {
        ManuallyDrop::new(RefCell::new(Table { by_address: BTreeMap::new(), by_id: BTreeMap::new(), last_id: 0 }))
    };
}

fn table<R>(action: impl FnOnce(&mut Table) -> R) -> R {
    TABLE.with(|table| action(&mut table.borrow_mut()))
}

/// Bounds the lifetime of what is resolved from an id to a part of one call from Samba.
pub(crate) struct Scope(());

impl Scope {
    pub(crate) fn new() -> Self {
        Self(())
    }
}

/// Removes an object from the table.
struct Entry(u64);

impl Drop for Entry {
    fn drop(&mut self) {
        table(|table| {
            table.by_id.remove(&self.0).map(|(_, object)| table.by_address.remove(&object.addr().get()))
        });
    }
}

/// The id of an object, which gets one if it has none.
///
/// # Safety
///
/// `object` is a talloc allocation of this type.
pub(super) unsafe fn id_of(object: NonNull<c_void>, of_type: Type) -> u64 {
    if let Some(id) = known_at(object.addr().get(), of_type) {
        return id;
    }
    let id = table(|table| {
        table.last_id += 1;
        table.by_address.insert(object.addr().get(), (of_type, table.last_id));
        table.by_id.insert(table.last_id, (of_type, object));
        table.last_id
    });
    // SAFETY: the caller upholds this function's safety contract.
    unsafe { tevent::keep(object.as_ptr(), Entry(id)) };
    id
}

/// The id of the object at an address, if it has one. Any address is harmless.
pub(super) fn known_at(address: usize, of_type: Type) -> Option<u64> {
    table(|table| table.by_address.get(&address).filter(|(found, _)| *found == of_type).map(|(_, id)| *id))
}

pub(super) fn resolve(id: u64, of_type: Type) -> Option<NonNull<c_void>> {
    table(|table| table.by_id.get(&id).filter(|(found, _)| *found == of_type).map(|(_, object)| *object))
}

/// A number that no object has.
pub(crate) fn new_number() -> u64 {
    table(|table| {
        table.last_id += 1;
        table.last_id
    })
}
