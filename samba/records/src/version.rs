//! The version of Samba, which determines the layout of its records.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use derive_more::Display;
use shim_protocol::{PRINT_FIELDS_ENV, Release};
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
    /// [`VersionError`] if `smbd -V` fails, times out or prints something other than a version.
    pub fn of_smbd(smbd: impl AsRef<OsStr>) -> Result<Self, VersionError> {
        Self::parse(&process::output(Command::new(smbd).arg("-V"), VERSION_TIMEOUT)?)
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

/// Returns the version of an `smbd` binary, and its entry in the table of known versions. Blocks for at most
/// twenty seconds.
///
/// If `shim` is given, it is preloaded into `smbd` to check that Samba's structures match the entry in the
/// table of known versions.
///
/// # Errors
///
/// [`VersionError`] if `smbd` cannot be run, or if this crate does not know the layout of its records.
pub fn installed(smbd: &Path, shim: Option<&Path>) -> Result<(&'static Release, SambaVersion), VersionError> {
    let version = SambaVersion::of_smbd(smbd)?;
    let known = Release::named(&version.to_string());
    let mut older =
        Release::ALL.iter().filter(|release| (4, release.minor) <= (version.major, version.minor));
    let nearest = older.next_back().unwrap_or(&Release::ALL[0]);
    let fields = match shim.map(|shim| fields_of(smbd, shim)) {
        // Report a failure of `fields_of` only if the version is known. An smbd of an unknown version may
        // crash while the shim prints Samba's structures. In that case, the code below reports the unknown
        // version instead of the crash.
        Some(Err(error)) if known.is_some() => return Err(error.into()),
        fields => fields.and_then(Result::ok).flatten(),
    };
    let differences = fields.map(|fields| nearest.differences(&fields).join("; "));
    match (known, differences) {
        (None, Some(differences)) => {
            let found =
                if differences.is_empty() { "its records have the same fields" } else { &differences };
            let unknown = not_in_table(&version.to_string());
            Err(VersionError::Unknown(format!("{unknown}; compared with {nearest}, {found}")))
        }
        (_, differences) => Ok((running(&version.to_string(), &differences.unwrap_or_default())?, version)),
    }
}

/// Runs `smbd` with the shim preloaded, and has the shim print the fields of Samba's record structures.
/// Returns that output, or `None` if the shim cannot be loaded.
fn fields_of(smbd: &Path, shim: &Path) -> Result<Option<String>, CommandError> {
    let environment = [("LD_PRELOAD", shim.as_os_str()), (PRINT_FIELDS_ENV, OsStr::new("1"))];
    let printed = process::output(Command::new(smbd).arg("-V").envs(environment), VERSION_TIMEOUT)?;
    Ok(Some(printed).filter(|printed| printed.contains(": ")))
}

/// Looks up a running `smbd` in the table of supported Samba versions. Both arguments are reported by its
/// shim. `differences` describes how Samba's structures deviate from the table, and is empty if they match.
///
/// # Errors
///
/// [`VersionError`] if this crate does not know the layout of that `smbd`'s records.
pub fn running(version: &str, differences: &str) -> Result<&'static Release, VersionError> {
    match Release::named(version) {
        None => Err(VersionError::Unknown(not_in_table(version))),
        Some(release) if differences.is_empty() => Ok(release),
        Some(_) => Err(VersionError::Unknown(format!(
            "Samba {version} differs from other builds of its version: {differences}"
        ))),
    }
}

fn not_in_table(version: &str) -> String {
    let known = Release::ALL.iter().map(Release::to_string).collect::<Vec<_>>().join(", ");
    format!("Samba {version} is unknown to this Holdfast, which knows {known}")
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
    /// This Samba version is not supported, or a vendor's patch has changed its structures or symbols.
    #[error("{0}")]
    Unknown(String),
}

#[cfg(test)]
mod tests {
    use shim_protocol::Layout;

    use super::*;

    #[test]
    fn versions_of_distributions_are_parsed() {
        for (shown, layout) in [
            ("4.17.12-Debian", Layout::V4_17),
            ("4.19.5-Ubuntu", Layout::V4_19),
            ("4.20.2", Layout::V4_21),
            ("4.22.11-Debian-4.22.11+dfsg-0+deb13u1", Layout::V4_22),
            ("4.23.6-Ubuntu-4.23.6+dfsg-1ubuntu2", Layout::V4_23),
            ("4.24.5-git.450.1a2b3c4SUSE-oS16.9-x86_64", Layout::V4_23),
            ("4.25.1-Debian-4.25.1+dfsg-1", Layout::V4_25),
        ] {
            let version = SambaVersion::parse(&format!("Version {shown}\n")).unwrap();
            assert_eq!(version.to_string(), shown);
            assert_eq!(running(shown, "").unwrap().layout, layout);
        }
    }

    #[test]
    fn unknown_records_are_reported_by_name() {
        for unknown in ["4.16.4", "4.18.0", "4.99.0-Debian", "3.17.0", "5.17.0"] {
            let message = running(unknown, "").unwrap_err().to_string();
            assert!(message.contains(unknown) && message.contains("4.17, 4.19"), "{message}");
        }
        let message = running("4.22.1", "delete_token is missing").unwrap_err().to_string();
        assert!(message.contains("4.22.1") && message.contains("delete_token is missing"), "{message}");
    }

    #[test]
    fn malformed_output_of_smbd_is_not_parsed_as_a_version() {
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
