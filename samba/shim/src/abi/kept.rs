//! Gives ids to the handles, tree connects and requests that the shim remembers beyond one call from Samba.
//!
//! Their pointers are borrowed for that call, and cannot be stored. An id can. It is never used again, and
//! resolves to nothing once Samba has freed the object.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::{c_char, c_int, c_void};
use std::mem::ManuallyDrop;
use std::ptr::NonNull;

use super::{Opaque, real};

real! {
    fn talloc_named_const(parent: Opaque, len: usize, name: *const c_char) -> Opaque;
    fn _talloc_set_destructor(memory: Opaque, destructor: extern "C" fn(Opaque) -> c_int) -> ();
}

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
    /// What is called when an object is freed.
    on_free: BTreeMap<u64, fn(u64)>,
    last_id: u64,
}

thread_local! {
    // This is never dropped, because Samba may still free objects while the process exits.
    static TABLE: ManuallyDrop<RefCell<Table>> = const {
        ManuallyDrop::new(RefCell::new(Table { by_address: BTreeMap::new(), by_id: BTreeMap::new(), on_free: BTreeMap::new(), last_id: 0 }))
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

/// Moves `value` into a talloc child of `parent`, so that it is dropped when `parent` is freed. Returns the
/// value's new address. Like any allocation of Rust, it aborts the process if there is not enough memory.
///
/// # Safety
///
/// `parent` is a talloc allocation.
pub(super) unsafe fn keep<T>(parent: Opaque, value: T) -> NonNull<T> {
    extern "C" fn destructor<T>(memory: Opaque) -> c_int {
        // SAFETY: `keep` has written the value, and talloc calls this destructor once.
        unsafe { memory.cast::<T>().drop_in_place() };
        0
    }
    // SAFETY: talloc returns memory of this length, with the alignment of malloc.
    unsafe {
        let memory = NonNull::new(talloc_named_const(parent, size_of::<T>(), c"holdfast".as_ptr()));
        let memory = memory.unwrap_or_else(|| std::alloc::handle_alloc_error(std::alloc::Layout::new::<T>()));
        memory.cast::<T>().write(value);
        _talloc_set_destructor(memory.as_ptr(), destructor::<T>);
        memory.cast()
    }
}

/// Removes an object from the table.
struct Entry(u64);

impl Drop for Entry {
    fn drop(&mut self) {
        let on_free = table(|table| {
            table.by_id.remove(&self.0).map(|(_, object)| table.by_address.remove(&object.addr().get()));
            table.on_free.remove(&self.0)
        });
        on_free.into_iter().for_each(|on_free| on_free(self.0));
    }
}

/// Calls `action` with the id of an object when Samba frees it. This replaces an earlier action.
pub(crate) fn on_free(id: u64, action: fn(u64)) {
    table(|table| table.by_id.contains_key(&id).then(|| table.on_free.insert(id, action)));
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
    unsafe { keep(object.as_ptr(), Entry(id)) };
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
