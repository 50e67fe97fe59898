//! Lets an `smbd` with `bind interfaces only` listen at the cluster's public addresses.
//!
//! With that option, `smbd` opens one socket for each address of its `interfaces`, once, when it starts. A
//! public address arrives later. So this module adds the public addresses to the list that `smbd` goes
//! through, and lets it bind them while another machine has them. It adds only addresses in the networks of
//! `interfaces`, so Samba serves no network that the administrator has excluded.

use std::ffi::{OsStr, c_int};
use std::net::IpAddr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, mem, ptr, thread};

use libc::{sockaddr, sockaddr_in, sockaddr_in6, sockaddr_storage, socklen_t};

use crate::abi::syslog::Problem;
use crate::abi::{interfaces, keeping_errno, version};
use crate::self_fence::instance::{self, Process};

/// How long `smbd` waits for the sidecar's list. At boot, the two programs start at almost the same time.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

static LISTENERS: OnceLock<Listeners> = OnceLock::new();

/// Whether `smbd` has begun to open its sockets. Later callers of `iface_count` want real interfaces.
static HAS_BEGUN: AtomicBool = AtomicBool::new(false);

#[derive(Default)]
struct Listeners {
    public: Vec<IpAddr>,
    /// The public addresses that follow Samba's own in its list.
    added: Vec<sockaddr_storage>,
}

impl Listeners {
    fn of(process: &Process) -> Self {
        // SAFETY: the function takes no arguments.
        if version::is_unknown() || !unsafe { interfaces::lp_bind_interfaces_only() } {
            return Self::default();
        }
        let public = read_list(process);
        let is_missing = |address: &sockaddr_storage| {
            let address = ptr::from_ref(address).cast();
            // SAFETY: both functions only read the address.
            unsafe { interfaces::iface_local(address) && !interfaces::ismyaddr(address) }
        };
        Self { added: public.iter().map(encode).filter(is_missing).collect(), public }
    }
}

fn read_list(process: &Process) -> Vec<IpAddr> {
    let page = Path::new(OsStr::from_bytes(process.page_path.to_bytes()));
    let run_dir = page.ancestors().nth(Path::new(shim_protocol::PAGE_FILE).components().count());
    let file = run_dir.unwrap_or(page).join(shim_protocol::ADDRESSES_FILE);
    let began_at = Instant::now();
    while !file.exists() && began_at.elapsed() < LIST_TIMEOUT {
        thread::sleep(POLL_INTERVAL);
    }
    let list = fs::read_to_string(file).inspect_err(|_| Problem::NoAddresses.log_once());
    list.unwrap_or_default().lines().filter_map(|line| line.parse().ok()).collect()
}

/// Counts Samba's interfaces, and the added addresses if `smbd` is about to listen.
#[unsafe(no_mangle)]
extern "C" fn iface_count() -> c_int {
    // SAFETY: the function takes no arguments.
    let own = unsafe { interfaces::iface_count() };
    match instance::current() {
        Some(process) if process.main_pid == instance::pid() && !HAS_BEGUN.load(Ordering::Relaxed) => {
            own + keeping_errno(|| LISTENERS.get_or_init(|| Listeners::of(process))).added.len() as c_int
        }
        _ => own,
    }
}

/// The address of an interface. Null if there is none with that index.
#[unsafe(no_mangle)]
extern "C" fn iface_n_sockaddr_storage(index: c_int) -> *const sockaddr_storage {
    HAS_BEGUN.store(true, Ordering::Relaxed);
    // SAFETY: the functions take no pointers.
    let (own, count) = unsafe { (interfaces::iface_n_sockaddr_storage(index), interfaces::iface_count()) };
    let added = || LISTENERS.get()?.added.get(usize::try_from(index - count).ok()?);
    added().map_or(own, ptr::from_ref)
}

/// Interposes the C library's `bind`, and allows a public address that this machine does not have now.
///
/// # Safety
///
/// `address` must point to `len` readable bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn bind(socket: c_int, address: *const sockaddr, len: socklen_t) -> c_int {
    // SAFETY: the caller's arguments are passed through. The option's value is an `int`.
    unsafe {
        if let Some(listeners) = LISTENERS.get()
            && decode(address, len).is_some_and(|address| listeners.public.contains(&address))
        {
            // The option also applies to IPv6. If it fails, so does `bind`, and Samba logs that.
            let on: c_int = 1;
            let size = size_of::<c_int>() as socklen_t;
            libc::setsockopt(socket, libc::IPPROTO_IP, libc::IP_FREEBIND, (&raw const on).cast(), size);
        }
        interfaces::bind(socket, address, len)
    }
}

fn encode(address: &IpAddr) -> sockaddr_storage {
    // SAFETY: all zeros is a valid `sockaddr_storage`, which is large enough and aligned for each family.
    unsafe {
        let mut storage: sockaddr_storage = mem::zeroed();
        match address {
            IpAddr::V4(address) => {
                storage.ss_family = libc::AF_INET as _;
                (*(&raw mut storage).cast::<sockaddr_in>()).sin_addr.s_addr = address.to_bits().to_be();
            }
            IpAddr::V6(address) => {
                storage.ss_family = libc::AF_INET6 as _;
                (*(&raw mut storage).cast::<sockaddr_in6>()).sin6_addr.s6_addr = address.octets();
            }
        }
        storage
    }
}

/// # Safety
///
/// `address` must be null, or point to `len` readable bytes.
unsafe fn decode(address: *const sockaddr, len: socklen_t) -> Option<IpAddr> {
    let holds = |size: usize| !address.is_null() && len as usize >= size;
    // SAFETY: each read is within the `len` bytes.
    unsafe {
        let family = holds(size_of::<sockaddr_in>()).then(|| address.read_unaligned().sa_family)?;
        match c_int::from(family) {
            libc::AF_INET => {
                Some(address.cast::<sockaddr_in>().read_unaligned().sin_addr.s_addr.to_ne_bytes().into())
            }
            libc::AF_INET6 if holds(size_of::<sockaddr_in6>()) => {
                Some(address.cast::<sockaddr_in6>().read_unaligned().sin6_addr.s6_addr.into())
            }
            _ => None,
        }
    }
}
