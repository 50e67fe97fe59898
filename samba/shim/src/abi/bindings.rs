//! Checks that Samba's calls really reach the functions that this library interposes.
//!
//! The linker or another preloaded library may have bound one of Samba's calls to a function other than the
//! shim's. The shim cannot detect this by waiting for the calls to arrive: some calls happen only when a
//! client reclaims a handle, and a standby node has no clients. So this module inspects the relocations of
//! the Samba library that makes the calls, and reads the addresses that the loader has written there.

use std::ffi::{CStr, OsStr, c_char, c_int, c_void};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::{mem, ptr, slice};

/// The functions that the shim interposes, grouped by the Samba library that calls them. In each pair, the
/// first element is a symbol that the Samba library defines. We use that symbol to find the library. The
/// second element lists the interposed functions that the library calls.
const HOOKS: [(&CStr, &[&CStr]); 2] = [
    (
        c"smb_vfs_call_connect",
        &[
            c"_tevent_loop_wait",
            c"_tevent_req_done",
            c"_tevent_req_nterror",
            c"dbwrap_parse_record",
            c"dbwrap_record_get_value",
            c"dbwrap_record_store",
            c"dbwrap_record_storev",
            c"lp__use_sendfile",
            c"lp_durable_handles",
            c"lp_posix_locking",
            c"lp_vfs_objects",
            c"messaging_send",
            c"ndr_pull_vfs_default_durable_cookie",
            c"ndr_push_fsctl_net_iface_info",
            c"ndr_push_smbXsrv_open_globalB",
            c"sendmsg",
            c"serverid_exists",
            c"share_access_check",
            c"smb2_create_blob_parse",
            c"tevent_req_post",
        ],
    ),
    (
        c"db_open_tdb",
        &[
            c"map_nt_error_from_tdb",
            c"tdb_chainlock",
            c"tdb_chainunlock",
            c"tdb_delete",
            c"tdb_get_seqnum",
            c"tdb_parse_record",
            c"tdb_storev",
        ],
    ),
];

/// The argument of `dladdr1` that asks for a [`LinkMap`].
const RTLD_DL_LINKMAP: c_int = 2;

/// The tags under which the dynamic section lists the string table and the symbol table (`elf(5)`).
const DT_STRTAB: usize = 5;
const DT_SYMTAB: usize = 6;

/// The dynamic-section tags that give the address and the size of the two relocation tables: `DT_RELA` with
/// `DT_RELASZ`, and `DT_JMPREL` with `DT_PLTRELSZ`.
const RELOCATIONS: [(usize, usize); 2] = [(7, 8), (23, 2)];

/// The first members of `struct link_map`: one loaded library.
#[repr(C)]
struct LinkMap {
    base: usize,
    name: *const c_char,
    /// The dynamic section: pairs of tag and value, terminated by tag 0.
    dynamic: *const [usize; 2],
}

/// `Elf64_Rela`.
#[repr(C)]
struct Relocation {
    offset: usize,
    info: u64,
    addend: i64,
}

/// Returns the comma-separated names of the interposed functions for which Samba's calls would bypass the
/// shim.
pub(crate) fn unbound_hooks() -> Vec<u8> {
    let unbound = HOOKS.iter().flat_map(|(defined, hooks)| {
        let caller = library_of(look_up(defined));
        hooks.iter().filter(move |hook| !caller.is_some_and(|caller| caller.calls_this_library(hook)))
    });
    unbound.map(|hook| hook.to_bytes()).collect::<Vec<_>>().join(&b", "[..])
}

/// The file from which this library was loaded.
pub(crate) fn own_file() -> Option<&'static Path> {
    let name = library_of(own_file as *const c_void)?.name;
    // SAFETY: the loader keeps the name of each library as a C string.
    Some(Path::new(OsStr::from_bytes(unsafe { CStr::from_ptr(name) }.to_bytes())))
}

/// The function to which the loader binds a name.
fn look_up(name: &CStr) -> *const c_void {
    // SAFETY: the string argument is NUL-terminated.
    unsafe { libc::dlsym(libc::RTLD_DEFAULT, name.as_ptr()) }
}

fn library_of(address: *const c_void) -> Option<&'static LinkMap> {
    let mut library = ptr::null_mut();
    // SAFETY: both output arguments are writable, and `dladdr1` accepts any address. The result stays valid,
    // because Samba never unloads its libraries.
    unsafe {
        let is_found = libc::dladdr1(address, &mut mem::zeroed(), &mut library, RTLD_DL_LINKMAP) != 0;
        library.cast::<LinkMap>().as_ref().filter(|_| is_found)
    }
}

impl LinkMap {
    /// Whether this loaded library references the function `name`, and all its references resolve to the
    /// shim.
    fn calls_this_library(&self, name: &CStr) -> bool {
        let is_in = |library: Option<&Self>, address| {
            library.zip(library_of(address)).is_some_and(|(one, other)| ptr::eq(one, other))
        };
        let this = library_of(unbound_hooks as *const c_void);
        // With lazy binding, a relocation points into the calling library until the function is first called.
        // In that case, look the name up to predict which function the loader will choose.
        let target = |address| if is_in(Some(self), address) { look_up(name) } else { address };
        let targets = self.targets_of(name).unwrap_or_default();
        !targets.is_empty() && targets.into_iter().all(|address| is_in(this, target(address)))
    }

    /// The address that the loader has written into each relocation for `name`.
    fn targets_of(&self, name: &CStr) -> Option<Vec<*const c_void>> {
        let names = self.table::<c_char>(DT_STRTAB)?;
        let symbols = self.table::<libc::Elf64_Sym>(DT_SYMTAB)?;
        // SAFETY: the loader has mapped this library's string table, symbol table and relocation tables. The
        // loader itself has followed the same indexes and offsets as the code below.
        unsafe {
            let tables = RELOCATIONS.into_iter().filter_map(|(table, len)| {
                Some(slice::from_raw_parts(
                    self.table::<Relocation>(table)?,
                    self.value(len)? / size_of::<Relocation>(),
                ))
            });
            let of_name = tables.flatten().filter(|relocation| {
                let symbol = &*symbols.add((relocation.info >> 32) as usize);
                CStr::from_ptr(names.add(symbol.st_name as usize)) == name
            });
            Some(
                of_name
                    .map(|relocation| *((self.base + relocation.offset) as *const *const c_void))
                    .collect(),
            )
        }
    }

    fn table<T>(&self, tag: usize) -> Option<*const T> {
        // On most architectures, the loader has already turned the entry into an absolute address. A value
        // below the library's base address is still an offset, so we add the base ourselves.
        let address = self.value(tag)?;
        Some(if address < self.base { self.base + address } else { address } as *const T)
    }

    fn value(&self, tag: usize) -> Option<usize> {
        // SAFETY: the iteration stops at the terminating entry, so nothing beyond it is read.
        let entries = (0..).map(|index| unsafe { self.dynamic.add(index).read() });
        entries.take_while(|[tag, _]| *tag != 0).find(|[found, _]| *found == tag).map(|[_, value]| value)
    }
}
