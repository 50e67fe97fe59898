//! Validation helpers that several sections of the configuration use.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;

/// The longest path of a unix socket in bytes: `sun_path` without its terminating zero.
const SOCKET_PATH_LEN_MAX: usize = 107;

/// A list of problems, one on each line.
#[derive(Debug, PartialEq, Eq)]
pub struct Problems(pub Vec<String>);

impl fmt::Display for Problems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, problem) in self.0.iter().enumerate() {
            let newline = if position == 0 { "" } else { "\n" };
            write!(f, "{newline}  - {problem}")?;
        }
        Ok(())
    }
}

/// An error message for `setting` if the socket path `socket` is too long.
pub fn too_long_for_a_socket(setting: &str, value: &Path, socket: &Path) -> Option<String> {
    let len = socket.as_os_str().len();
    (len > SOCKET_PATH_LEN_MAX).then(|| {
        format!("{setting} = {value:?}: the path of the socket has {len} bytes, more than {SOCKET_PATH_LEN_MAX}; choose a shorter one")
    })
}

/// Whether the text has the form `host:port`. The host is a name, an IPv4 address, or an IPv6 address in
/// brackets.
pub fn is_host_and_port(address: &str) -> bool {
    let Some((host, port)) = address.rsplit_once(':') else { return false };
    let is_host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(host) => host.parse::<Ipv6Addr>().is_ok(),
        None => is_host(host),
    };
    is_host && port.parse::<u16>().is_ok_and(|port| port != 0)
}

/// Whether the text can be the name of a host, or an IPv4 address.
pub fn is_host(host: &str) -> bool {
    !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
}

/// Whether an address of the form `host:port` can only be reached from this machine.
pub fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let ip = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    host == "localhost" || ip.is_ok_and(|ip| ip.to_canonical().is_loopback())
}
