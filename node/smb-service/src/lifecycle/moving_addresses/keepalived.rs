//! Reads the virtual addresses from the configuration of a running keepalived, which has no command that
//! lists them. See keepalived.conf(5).

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;

use support::processes;

use crate::context::server_addresses::MachineAddresses;

const DEFAULT_FILE: &str = "/etc/keepalived/keepalived.conf";
/// The short options without a value, which may precede `f` in one word.
const FLAGS: &str = "BCDGIPRVXadlmnx";
const FILE_LEN_MAX: u64 = 1 << 20;

/// The call blocks.
pub(super) fn virtual_addresses() -> MachineAddresses {
    // Any user can give a process that name.
    let is_of_root = |pid: &u32| fs::metadata(format!("/proc/{pid}")).is_ok_and(|it| it.uid() == 0);
    let file_of = |pid| {
        let command_line = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
        let file = file_in(&command_line);
        Some(format!("/proc/{pid}/{}/{file}", if file.starts_with('/') { "root" } else { "cwd" }))
    };
    let files = processes::named(|name| name == "keepalived").filter(is_of_root).filter_map(file_of);
    let mut found = MachineAddresses::default();
    for text in BTreeSet::from_iter(files.map(|file| read(&file))) {
        match text {
            Some(text) => add_from(&text, &mut found),
            None => found.may_lack_some = true,
        }
    }
    found
}

fn file_in(command_line: &str) -> &str {
    let mut words = command_line.split('\0');
    let value = words.find_map(|word| match word.strip_prefix("--") {
        Some(long) => long.strip_prefix("use-file"),
        None => word.strip_prefix('-')?.trim_start_matches(|it| FLAGS.contains(it)).strip_prefix('f'),
    });
    match value {
        Some("") => words.next().unwrap_or_default(),
        Some(value) => value.trim_start_matches('='),
        None => DEFAULT_FILE,
    }
}

fn read(file: &str) -> Option<String> {
    fs::metadata(file).ok().filter(|it| it.is_file() && it.uid() == 0)?;
    let mut bytes = Vec::new();
    let len = File::open(file).ok()?.take(FILE_LEN_MAX + 1).read_to_end(&mut bytes).ok()?;
    (len as u64 <= FILE_LEN_MAX).then(|| String::from_utf8_lossy(&bytes).into_owned())
}

/// Includes, parameters and conditions are not followed, and may hide further addresses.
fn add_from(text: &str, found: &mut MachineAddresses) {
    // The first word of the entry that has opened each block around the current one.
    let (mut blocks, mut first) = (Vec::new(), "");
    let lines = text.lines().filter_map(|line| line.split(['#', '!']).next());
    for entry in lines.flat_map(|line| line.split_inclusive(['{', '}'])) {
        if let Some(word) = entry.trim_end_matches(['{', '}']).split_whitespace().next() {
            first = word;
            found.may_lack_some |= word.starts_with("include") || word.starts_with(['@', '$', '~']);
            if let ["vrrp_instance", "virtual_ipaddress" | "virtual_ipaddress_excluded"] = blocks[..] {
                let address: Option<IpAddr> = word.split('/').next().and_then(|it| it.parse().ok());
                found.may_lack_some |= address.is_none();
                found.moving.extend(address);
            }
        }
        match entry.chars().next_back() {
            Some('{') => blocks.push(first),
            Some('}') => drop(blocks.pop()),
            _ => {}
        }
    }
}

#[test]
fn only_the_virtual_addresses_move() {
    for (text, moving, may_lack_some) in [
        (
            "unicast_peer {\n10.0.0.2\n}\nvirtual_ipaddress {\n10.0.0.9/24 brd 10.0.0.255\n}",
            "10.0.0.9",
            false,
        ),
        ("virtual_ipaddress\r\n{\r\n\t2001:db8::9 # old\r\n!10.0.0.8\r\n}\r\n", "2001:db8::9", false),
        ("virtual_ipaddress_excluded { 10.0.0.9 }\nstatic_ipaddress {\n10.0.0.8\n}", "10.0.0.9", false),
        ("virtual_ipaddress {\n10.0.0.9\n10.0.0.${LAST}\n}", "10.0.0.9", true),
        ("virtual_ipaddress {\n@files1 10.0.0.9\n}", "", true),
        ("}\nvrrp_instnce mistyped {\nvirtual_ipaddress {\n10.0.0.9\n}", "", false),
        ("include conf.d/*.conf", "", true),
    ] {
        let mut found = MachineAddresses::default();
        add_from(&format!("vrrp_instance files {{\n{text}\n}}"), &mut found);
        assert_eq!(found.moving, moving.parse().into_iter().collect(), "{text}");
        assert_eq!(found.may_lack_some, may_lack_some, "{text}");
    }
}

#[test]
fn the_file_is_that_of_the_command_line() {
    for words in ["-f\0/a", "-f/a", "-nGf\0/a", "--use-file\0/a", "--dont-fork\0--use-file=/a"] {
        assert_eq!(file_in(&format!("keepalived\0{words}\0")), "/a");
    }
    assert_eq!(file_in("keepalived\0--dont-fork\0"), DEFAULT_FILE);
}
