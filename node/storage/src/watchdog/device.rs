//! One open watchdog device, and what its driver really does with a timeout.

use std::ffi::CStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::{AtExit, FEED_INTERVAL, SPARED_FOR};

/// The kind of the requests in linux/watchdog.h.
const IOCTL_KIND: u32 = b'W' as u32;
const SET_TIMEOUT: u32 = 6;
const SET_PRETIMEOUT: u32 = 8;

const HAS_MAGIC_CLOSE: u32 = 0x100;
const HAS_PRETIMEOUT: u32 = 0x200;
const IS_ONLY_AN_ALARM: u32 = 0x400;

/// The identity of `ipmi_watchdog`. It has a magic close and a pretimeout, but reports no options.
const IPMI: &str = "IPMI";

/// The identities of the drivers whose source shows that the reset comes at the timeout.
const PUNCTUAL: [&str; 6] = [
    "HPE iLO2+ HW Watchdog Timer",
    IPMI,
    "SP5100 TCO timer",
    "Software Watchdog",
    "i6300ESB timer",
    "xen_wdt",
];

/// `struct watchdog_info`.
#[derive(Default)]
#[repr(C)]
struct Info {
    options: u32,
    firmware_version: u32,
    identity: [u8; 32],
}

/// How often the timeout passes between the last feeding and the reset.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Rounds {
    least: u32,
    most: u32,
}

impl Rounds {
    fn of(identity: &str, is_qemu: bool) -> Self {
        match identity {
            _ if PUNCTUAL.contains(&identity) => Self { least: 1, most: 1 },
            // Intel's TCO timer resets at its second expiry, and Linux allows for that only in version 1.
            // QEMU emulates version 2.
            "iTCO_wdt" if is_qemu => Self { least: 2, most: 2 },
            // Which TCO timer a real board has cannot be told, and `wdat_wdt` often drives one. Other
            // devices, such as `sbsa_gwdt`, can have two stages too.
            _ => Self { least: 1, most: 2 },
        }
    }
}

#[derive(Debug)]
pub(super) struct Device {
    file: File,
    rounds: Rounds,
}

impl Device {
    /// Opens the device, which starts and feeds it. A device that is no fence is stopped again.
    pub(super) fn open(path: &Path) -> Result<Self> {
        let file = File::options().append(true).open(path)?;
        let mut device = Self { file, rounds: Rounds { least: 1, most: 1 } };
        let configured = device.configure();
        if configured.is_err() {
            _ = device.feed(AtExit::Stops);
        }
        configured.map(|()| device)
    }

    fn configure(&mut self) -> Result<()> {
        let info = self.info().context("it is no watchdog")?;
        let identity = CStr::from_bytes_until_nul(&info.identity).unwrap_or_default().to_string_lossy();
        let says = |file, text| fs::read_to_string(file).is_ok_and(|found| found.trim() == text);
        let options = match &*identity {
            IPMI if says("/sys/module/ipmi_watchdog/parameters/action", "none") => IS_ONLY_AN_ALARM,
            IPMI => HAS_MAGIC_CLOSE | HAS_PRETIMEOUT,
            _ => info.options,
        };
        ensure!(options & IS_ONLY_AN_ALARM == 0, "it would not reset the machine");
        ensure!(options & HAS_MAGIC_CLOSE != 0, "it would stop when the sidecar crashes");
        // A pretimeout can panic the machine early: that of `hpwdt` does so 9 s before the timeout.
        if options & HAS_PRETIMEOUT != 0 {
            self.set(SET_PRETIMEOUT, 0).context("its pretimeout cannot be switched off")?;
        }
        self.rounds = Rounds::of(&identity, says("/sys/class/dmi/id/sys_vendor", "QEMU"));
        // An outage must not be the first to try the timeout that closing the device needs.
        self.spare_for(SPARED_FOR - FEED_INTERVAL)?;
        self.spare_for(SPARED_FOR / 2)
    }

    /// The latest time of the reset, if the machine is to be spared for [`SPARED_FOR`].
    pub(super) fn reset_within(&self) -> Duration {
        SPARED_FOR * self.rounds.most / self.rounds.least
    }

    pub(super) fn feed(&self, at_exit: AtExit) -> Result<()> {
        Ok((&self.file).write_all(if at_exit == AtExit::Stops { b"V" } else { b"." })?)
    }

    /// Sets the timeout, in whole seconds, so that the earliest reset is `time` after a feeding. This feeds
    /// the device too.
    pub(super) fn spare_for(&self, time: Duration) -> Result<()> {
        let wanted = u32::try_from((time / self.rounds.least).as_secs())?;
        let set = self.set(SET_TIMEOUT, wanted);
        let set = set.with_context(|| format!("its timeout cannot be set to {wanted} s"))?;
        ensure!(set == wanted, "it has a timeout of {set} s instead of {wanted} s");
        Ok(())
    }

    #[expect(unsafe_code, reason = "a watchdog is configured by ioctl(2)")]
    fn info(&self) -> io::Result<Info> {
        let mut info = Info::default();
        let request = libc::_IOR::<Info>(IOCTL_KIND, 0);
        // SAFETY: these are WDIOC_GETSUPPORT and its type.
        let result = unsafe { libc::ioctl(self.file.as_raw_fd(), request, &raw mut info) };
        if result == 0 { Ok(info) } else { Err(io::Error::last_os_error()) }
    }

    /// Returns the seconds that the driver has taken.
    #[expect(unsafe_code, reason = "a watchdog is configured by ioctl(2)")]
    fn set(&self, number: u32, mut seconds: u32) -> io::Result<u32> {
        let request = libc::_IOWR::<u32>(IOCTL_KIND, number);
        // SAFETY: the request has the size of its argument.
        let result = unsafe { libc::ioctl(self.file.as_raw_fd(), request, &raw mut seconds) };
        if result == 0 { Ok(seconds) } else { Err(io::Error::last_os_error()) }
    }
}

#[test]
fn the_others_wait_twice_as_long_unless_the_time_of_the_reset_is_known() {
    for (identity, is_qemu, least, wait_s) in [
        ("i6300ESB timer", true, 1, 20),
        ("iTCO_wdt", true, 2, 20),
        ("iTCO_wdt", false, 1, 40),
        ("wdat_wdt", true, 1, 40),
        ("", false, 1, 40),
    ] {
        let device =
            Device { file: tempfile::tempfile().expect("a file"), rounds: Rounds::of(identity, is_qemu) };
        assert_eq!((device.rounds.least, device.reset_within().as_secs()), (least, wait_s), "{identity}");
    }
}
