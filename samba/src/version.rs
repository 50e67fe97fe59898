//! The version of Samba, which determines the layout of its records.

use std::ffi::OsStr;
use std::time::Duration;

use derive_more::Display;
use thiserror::Error;

use crate::process::{self, CommandError};

/// The timeout for `smbd -V`, which takes milliseconds.
const VERSION_TIMEOUT: Duration = Duration::from_secs(10);

/// A version of Samba.
#[derive(Clone, Debug, PartialEq, Eq, Display)]
#[display("{major}.{minor}.{patch}{vendor}")]
pub struct SambaVersion {
    /// Always 4 so far.
    pub major: u32,
    /// The minor version, which determines the layout.
    pub minor: u32,
    /// The patch release, which does not affect the layout.
    pub patch: u32,
    /// The distribution's suffix with its hyphen, such as `-Debian`. Often empty.
    pub vendor: String,
}

impl SambaVersion {
    /// Runs an `smbd` binary to get its version. Blocks for at most ten seconds.
    ///
    /// # Errors
    ///
    /// [`VersionError`] if `smbd -V` fails, times out or prints something else.
    pub fn of_smbd(smbd: impl AsRef<OsStr>) -> Result<Self, VersionError> {
        let output = process::output(smbd.as_ref(), &[OsStr::new("-V")], VERSION_TIMEOUT)?;
        Self::parse(&output)
    }

    /// Parses the output of `smbd -V`: `Version 4.17.12-Debian`.
    ///
    /// # Errors
    ///
    /// [`VersionError::Malformed`] for any other text.
    pub fn parse(printed: &str) -> Result<Self, VersionError> {
        let malformed = || VersionError::Malformed { printed: printed.trim().to_owned() };
        let version = printed.trim().strip_prefix("Version ").ok_or_else(malformed)?;
        let numbers_end = version.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(version.len());
        let (numbers, vendor) = version.split_at(numbers_end);
        let mut numbers = numbers.split('.').map(str::parse);
        match (numbers.next(), numbers.next(), numbers.next(), numbers.next()) {
            (Some(Ok(major)), Some(Ok(minor)), Some(Ok(patch)), None) => {
                Ok(Self { major, minor, patch, vendor: vendor.to_owned() })
            }
            _ => Err(malformed()),
        }
    }
}

/// The layout of the records of a version of Samba.
///
/// A layout belongs to a minor version and is never guessed. Storing a record in the wrong layout loses at
/// least a handle, and may make smbd fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
#[display("4.{}", self.number() % 100)]
pub enum Layout {
    /// Samba 4.17. Checked on 4.17.12; patch releases of a stable series do not change stored structures.
    V4_17,
    /// Samba 4.19. Checked on 4.19.5.
    V4_19,
    /// Samba 4.20 and 4.21. Not tested; the source up to 4.21.10 was compared with 4.19 and 4.22.
    V4_21,
    /// Samba 4.22. Checked on 4.22.11.
    V4_22,
    /// Samba 4.25. Checked on 4.25.1.
    V4_25,
}

impl Layout {
    /// The known versions, for messages.
    const KNOWN: &str = "4.17.x, 4.19.x to 4.22.x and 4.25.x";

    /// All layouts, in the order of their versions.
    pub const ALL: [Self; 5] = [Self::V4_17, Self::V4_19, Self::V4_21, Self::V4_22, Self::V4_25];

    /// The layout of a version.
    ///
    /// # Errors
    ///
    /// [`VersionError::Unknown`] if the version is not supported.
    pub fn for_version(version: &SambaVersion) -> Result<Self, VersionError> {
        match (version.major, version.minor) {
            (4, 17) => Ok(Self::V4_17),
            (4, 19) => Ok(Self::V4_19),
            (4, 20 | 21) => Ok(Self::V4_21),
            (4, 22) => Ok(Self::V4_22),
            (4, 25) => Ok(Self::V4_25),
            _ => Err(VersionError::Unknown { version: version.clone() }),
        }
    }

    /// Whether the records of this layout have Samba's structure version 1. Version 1 adds persistent
    /// handles, and the CreateAction of an open.
    pub(crate) fn has_version_1(self) -> bool {
        match self {
            Self::V4_17 | Self::V4_19 | Self::V4_21 | Self::V4_22 => false,
            Self::V4_25 => true,
        }
    }

    /// Whether `smbd` keeps a disconnected open that has byte-range locks under a lease without write
    /// caching. Newer versions close such an open, as Windows does (smbtorture's
    /// durable-open.lock-noW-lease): 4.20 from 4.20.6 on, and 4.21 from 4.21.1 on. Earlier releases of 4.20
    /// and 4.21 are treated like the later ones, so that the result depends only on the layout.
    pub(crate) fn keeps_locks_without_write_caching(self) -> bool {
        match self {
            Self::V4_17 | Self::V4_19 => true,
            Self::V4_21 | Self::V4_22 | Self::V4_25 => false,
        }
    }

    /// Whether `smbd` grants a reclaim while the file has other opens. It does since 4.20.6 and 4.21.1.
    #[must_use]
    pub fn reclaims_beside_other_opens(self) -> bool {
        !self.keeps_locks_without_write_caching()
    }

    /// The number of the layout in stored images. Never reused.
    pub(crate) fn number(self) -> u16 {
        match self {
            Self::V4_17 => 417,
            Self::V4_19 => 419,
            Self::V4_21 => 421,
            Self::V4_22 => 422,
            Self::V4_25 => 425,
        }
    }

    /// The layout with this number.
    pub(crate) fn from_number(number: u16) -> Option<Self> {
        Self::ALL.into_iter().find(|layout| layout.number() == number)
    }
}

/// The version of Samba cannot be determined or is not supported.
#[derive(Debug, Error)]
pub enum VersionError {
    /// smbd could not be run.
    #[error("cannot get the version of smbd; check that it is installed, and its path")]
    Command(#[from] CommandError),
    /// The output of smbd has another format.
    #[error("{printed:?} is not what smbd -V prints, such as \"Version 4.17.12-Debian\"")]
    Malformed {
        /// The output.
        printed: String,
    },
    /// The record layout of this version is unknown.
    #[error(
        "Samba {version} is not supported, only {known}; \
         install one of these, or a Holdfast release that supports this version",
        known = Layout::KNOWN
    )]
    Unknown {
        /// The version.
        version: SambaVersion,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_of_distributions_are_parsed() {
        for (printed, shown, layout) in [
            ("Version 4.17.12-Debian\n", "4.17.12-Debian", Layout::V4_17),
            ("Version 4.19.5-Ubuntu\n", "4.19.5-Ubuntu", Layout::V4_19),
            ("Version 4.20.2\n", "4.20.2", Layout::V4_21),
            ("Version 4.21.3\n", "4.21.3", Layout::V4_21),
            (
                "Version 4.22.11-Debian-4.22.11+dfsg-0+deb13u1\n",
                "4.22.11-Debian-4.22.11+dfsg-0+deb13u1",
                Layout::V4_22,
            ),
            ("Version 4.25.1-Debian-4.25.1+dfsg-1\n", "4.25.1-Debian-4.25.1+dfsg-1", Layout::V4_25),
        ] {
            let version = SambaVersion::parse(printed).unwrap();
            assert_eq!(version.to_string(), shown);
            assert_eq!(Layout::for_version(&version).unwrap(), layout);
        }
    }

    #[test]
    fn unknown_version_is_refused_by_name() {
        for unknown in ["4.16.4", "4.18.0", "4.23.0-Debian", "4.24.5", "4.26.0", "3.17.0", "5.17.0"] {
            let version = SambaVersion::parse(&format!("Version {unknown}")).unwrap();
            let message = Layout::for_version(&version).unwrap_err().to_string();
            assert!(message.contains(unknown) && message.contains(Layout::KNOWN), "{message}");
        }
    }

    #[test]
    fn every_layout_has_its_own_number() {
        for layout in Layout::ALL {
            assert_eq!(Layout::from_number(layout.number()), Some(layout));
            assert_eq!(layout.number().to_string(), layout.to_string().replace('.', ""));
        }
        assert_eq!(Layout::from_number(418), None);
    }

    #[test]
    fn anything_else_is_no_version() {
        for printed in
            ["", "4.17.12", "Version", "Version 4.17", "Version 4.17.12.1", "Version 4.x.1", "Version 4..1"]
        {
            assert!(
                matches!(SambaVersion::parse(printed), Err(VersionError::Malformed { .. })),
                "{printed:?}"
            );
        }
    }
}
