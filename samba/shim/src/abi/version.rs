//! Finds the version of the running Samba, and checks that its structures match the table of known versions.

use std::ffi::{CStr, CString, c_char, c_void};
use std::fmt::Write as _;
use std::io::Write as _;
use std::sync::OnceLock;

use shim_protocol::Release;

use super::layout::{self, STRUCTURE_LEN_MAX};
use super::release::name;
use super::{Opaque, real, symbols};

/// The Samba structures whose fields we check against the table of versions: those that Samba stores in its
/// databases, and the oplock break message. Some are listed under two names, because Samba 4.25 dropped the
/// suffix `0`.
const STRUCTURES: [&str; 11] = [
    "smbXsrv_open_global0",
    "smbXsrv_open_global",
    "smbXsrv_tcon_global0",
    "smbXsrv_tcon_global",
    "share_mode_data",
    "share_mode_entry",
    "delete_token",
    "vfs_default_durable_cookie",
    "leases_db_value",
    "leases_db_file",
    "oplock_break_message",
];

/// The expected first members of `struct smbXsrv_tcon`, in the format that `fields_of` returns. Samba keeps
/// this structure only in memory, so it is checked separately from `STRUCTURES`.
const TCON_START: &str = "table db_rec local_id/4 global";

real! {
    fn ndr_print_struct_string(
        parent: Opaque, print: *mut c_void, name: *const c_char, structure: *const u64
    ) -> *const c_char;
}

/// Describes the version of Samba into which this library is loaded.
pub(crate) struct Running {
    /// Its version, such as `4.17.12-Debian`. Empty if Samba does not say.
    pub(crate) name: String,
    /// Describes how the running Samba's symbols and structures differ from its entry in the table of
    /// versions. The string is empty if the table has no entry for this Samba.
    pub(crate) differences: String,
    known: Option<&'static Release>,
    is_unknown: bool,
}

pub(crate) fn running() -> &'static Running {
    static RUNNING: OnceLock<Running> = OnceLock::new();
    RUNNING.get_or_init(|| {
        let is_samba = ["samba_version_string", "smb_register_vfs"].map(address_of) != [None; 2];
        let name = name();
        let release = Release::named(&name);
        let differences =
            release.map(|release| release.differences(&fields()).join("; ")).unwrap_or_default();
        let known = release.filter(|_| differences.is_empty());
        Running { name, differences, known, is_unknown: is_samba && known.is_none() }
    })
}

/// Returns the running Samba's entry in the table of versions, or `None` if its structures are unknown.
pub(crate) fn known() -> Option<&'static Release> {
    running().known
}

/// Whether this process runs a version of Samba whose structures the shim does not know. If so, the shim must
/// not access any of Samba's structures.
pub(crate) fn is_unknown() -> bool {
    running().is_unknown
}

fn address_of(name: &str) -> Option<*mut c_void> {
    let name = CString::new(name).ok()?;
    // SAFETY: the string argument is NUL-terminated.
    Some(unsafe { libc::dlsym(libc::RTLD_DEFAULT, name.as_ptr()) }).filter(|address| !address.is_null())
}

/// Describes the running Samba in the format that [`Release::differences`] expects. The text lists the fields
/// of Samba's structures, any missing symbols, and the first member that is at an unexpected offset.
fn fields() -> String {
    let line = |structure: &&str| Some(format!("{structure}: {}\n", fields_of(structure)?));
    let mut lines = String::from_iter(STRUCTURES.iter().filter_map(line));
    let Some(release) = Release::named(&name()) else { return lines };
    let missing = symbols::missing(release);
    for symbol in &missing {
        let _ = writeln!(lines, "{}{symbol}", Release::MISSING);
    }
    // Verifying the offsets calls Samba's functions, so it is possible only if no symbol is missing.
    if missing.is_empty()
        && let Err(member) = verify_offsets(release)
    {
        let _ = writeln!(lines, "{}{member}", Release::MOVED);
    }
    lines
}

/// Checks the structures that Samba keeps only in memory. The error names the first member that has moved.
fn verify_offsets(release: &Release) -> Result<(), &'static str> {
    if !fields_of("smbXsrv_tcon").is_some_and(|fields| fields.starts_with(TCON_START)) {
        return Err("smbXsrv_tcon.global");
    }
    super::token::verify(fields_of)?;
    layout::verify(release)
}

fn fields_of(structure: &str) -> Option<String> {
    if !ndr_print_struct_string::SYMBOL.exists() {
        return None;
    }
    let print = address_of(&format!("ndr_print_{structure}"))?;
    let zeros = vec![0_u64; STRUCTURE_LEN_MAX];
    // SAFETY: `ndr_print_struct_string` only reads the structure in `zeros`, and accepts null pointers in
    // that structure. It returns null or a C string that talloc has allocated.
    unsafe {
        let text = ndr_print_struct_string(std::ptr::null_mut(), print, c"".as_ptr(), zeros.as_ptr());
        let printed = (!text.is_null()).then(|| CStr::from_ptr(text).to_string_lossy())?;
        let fields = Vec::from_iter(printed.lines().filter_map(field_of));
        super::tevent::_talloc_free(text.cast_mut().cast(), c"holdfast".as_ptr());
        Some(fields.join(" "))
    }
}

/// Extracts the field name from a line that `ndr_print_*` has printed, and appends the field's length if the
/// line shows it. Returns `None` if the line has no field.
fn field_of(line: &str) -> Option<String> {
    let (name, value) = line.split_once(": ")?;
    let name =
        Some(name.trim()).filter(|name| name.starts_with(|first: char| first.is_ascii_alphabetic()))?;
    let bytes = value.strip_prefix("0x").and_then(|digits| digits.find(' ')).map(|digits| digits / 2);
    let items = || value.strip_prefix("ARRAY(")?.trim_end_matches(')').parse().ok();
    Some(bytes.or_else(items).map_or_else(|| name.to_owned(), |len| format!("{name}/{len}")))
}

/// Prints the fields of Samba's structures if `HOLDFAST_PRINT_FIELDS` is set. This runs when the library is
/// loaded, so `smbd -V` is enough to get the list, and no server has to be started.
#[used]
#[unsafe(link_section = ".init_array")]
static PRINT_FIELDS: extern "C" fn() = {
    extern "C" fn print_fields() {
        if std::env::var_os(shim_protocol::PRINT_FIELDS_ENV).is_some() {
            let _ = std::io::stdout().write_all(fields().as_bytes());
        }
    }
    print_fields
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_printed_field_is_reduced_to_its_name_and_length() {
        for (line, field) in [
            ("    : struct delete_token", None),
            ("        name_hash                : 0x00000000 (0)", Some("name_hash/4")),
            ("        update_write_time_on_close: 0x00 (0)", Some("update_write_time_on_close/1")),
            ("        lock_sequence_array: ARRAY(64)", Some("lock_sequence_array/64")),
            ("        time                     : Thu Jan  1 01:00:00 1970 CET.0", Some("time")),
            ("               0: SMB2_LEASE_READ", None),
            ("skipping zero buffer bytes", None),
        ] {
            assert_eq!(field_of(line).as_deref(), field);
        }
    }
}
