//! Makes patched copies of Samba's libraries, so that tests can imitate other builds of Samba.
//!
//! [`bind`] imitates the linker option `-Bsymbolic-functions`, which Ubuntu uses for Samba. A library that is
//! linked with this option calls its own functions, even if a preloaded library defines functions with the
//! same names. The real linker achieves this by emitting direct calls. In the patched copies, the calls still
//! pass through the global offset table, but the loader no longer looks up the functions by name. `bind` does
//! not imitate the inlining that link-time optimisation performs.

use std::{fs, io, path::Path, process::Command};

use anyhow::Result;
use object::{
    Endianness, Object, ObjectSection, ObjectSymbol, ObjectSymbolTable, SymbolIndex, SymbolKind,
    elf::{self, Rela64},
    pod,
    read::elf::ElfFile64,
};

use crate::files::prepare;

/// The name prefixes of Samba's public libraries. Its private libraries are recognised by their directory,
/// `samba`.
const PUBLIC_LIBRARIES: [&str; 10] = [
    "libdcerpc",
    "libldb",
    "libndr",
    "libsamba",
    "libsamdb",
    "libsmb",
    "libtalloc",
    "libtdb",
    "libtevent",
    "libwbclient",
];

/// The contents of a library after it has been patched, or the reason why patching failed.
pub(super) type Changed = Result<Vec<u8>, Box<dyn std::error::Error + Send + Sync>>;

/// Applies `change` to each of Samba's libraries, and writes the results into the directory `to`. `ldd` must
/// be a command that lists the libraries of `smbd`. The paths that it prints are taken to be relative to
/// `root`.
pub(super) fn copy(
    ldd: &mut Command,
    root: &Path,
    to: &Path,
    change: impl Fn(&[u8]) -> Changed,
) -> Result<()> {
    let listed = crate::process::stdout_of(ldd).map_err(prepare(to))?;
    // A line looks like "libsmbconf.so.0 => /lib/x86_64-linux-gnu/libsmbconf.so.0 (0x00007f5e3c000000)".
    for line in listed.lines() {
        let [name, "=>", path, _] = line.split_whitespace().collect::<Vec<_>>()[..] else { continue };
        if path.contains("/samba/") || PUBLIC_LIBRARIES.iter().any(|prefix| name.starts_with(prefix)) {
            let path = root.join(path.trim_start_matches('/'));
            let changed = fs::read(&path).and_then(|library| change(&library).map_err(io::Error::other));
            fs::write(to.join(name), changed.map_err(prepare(&path))?).map_err(prepare(to))?;
        }
    }
    Ok(())
}

/// Returns a copy of `library` in which the C string `from` is replaced by `to` throughout the given ELF
/// section. Both strings must have the same length.
pub(super) fn replace(library: &[u8], section: &str, from: &str, to: &str) -> Changed {
    let constants = ElfFile64::<Endianness>::parse(library)?;
    let constants = constants.section_by_name(section).and_then(|section| section.file_range());
    let (start, len) = constants.unwrap_or_default();
    let mut changed = library.to_vec();
    let start = usize::try_from(start)?;
    for at in memchr::memmem::find_iter(&library[start..][..usize::try_from(len)?], &format!("{from}\0")) {
        changed[start + at..][..from.len()].copy_from_slice(to.as_bytes());
    }
    Ok(changed)
}

/// Patches a library so that its calls to its own functions cannot be intercepted by a preloaded library. The
/// patch turns the relocations of these functions into relative relocations. The patched library must be
/// loaded with `LD_BIND_NOW`. With lazy binding, the loader would reject relative relocations in the
/// procedure linkage table.
pub(super) fn bind(library: &[u8]) -> Changed {
    let file = ElfFile64::<Endianness>::parse(library)?;
    let endian = file.endian();
    let symbols = file.dynamic_symbol_table().ok_or("no dynamic symbols")?;
    let relative = match file.architecture() {
        object::Architecture::X86_64 => elf::R_X86_64_RELATIVE,
        object::Architecture::Aarch64 => elf::R_AARCH64_RELATIVE,
        other => return Err(format!("unknown relocations of {other:?}").into()),
    };
    let mut bound = library.to_vec();
    for section in [".rela.dyn", ".rela.plt"].into_iter().filter_map(|name| file.section_by_name(name)) {
        let (start, len) = section.file_range().ok_or("relocations outside the file")?;
        let bytes = &mut bound[usize::try_from(start)?..][..usize::try_from(len)?];
        let relocations = pod::slice_from_all_bytes_mut::<Rela64<Endianness>>(bytes);
        for relocation in relocations.map_err(|()| "incomplete relocations")? {
            let index = relocation.r_sym(endian, false);
            if index == 0 {
                continue;
            }
            let symbol = symbols.symbol_by_index(SymbolIndex(index as usize))?;
            if symbol.is_definition() && symbol.kind() == SymbolKind::Text {
                let address = i64::try_from(symbol.address())? + relocation.r_addend.get(endian);
                relocation.r_addend.set(endian, address);
                relocation.set_r_info(endian, false, 0, relative);
            }
        }
    }
    Ok(bound)
}
