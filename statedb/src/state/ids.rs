//! Identifier types. Each kind of identifier has its own newtype, so that the compiler catches mix-ups.

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;
use std::sync::Arc;

use derive_more::Display;

/// The position of an entry in the Raft log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
#[display("{term}/{index}")]
pub struct LogId {
    /// The term of the leader that proposed the entry.
    pub term: u64,
    /// The position of the entry in the log. The first entry has index 0.
    pub index: u64,
}

/// Identifies a node, which consists of a sidecar and its SMB service. The operator chooses the id, and it
/// never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
pub struct NodeId(pub u64);

/// A number that identifies one start of a node's SMB service. Each start gets a higher number. The number is
/// the fencing token: the cluster refuses all requests from an incarnation that was superseded or is dead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
pub struct Incarnation(pub u64);

/// A random id that identifies one run of an SMB service. Restarting only the sidecar changes neither this id
/// nor the incarnation number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instance(pub [u8; 16]);

/// The owner of a connected open: a node, in one of its incarnations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
#[display("{node}.{incarnation}")]
pub struct Owner {
    /// The node.
    pub node: NodeId,
    /// The incarnation of its SMB service.
    pub incarnation: Incarnation,
}

/// The persistent half of an SMB2 FileId (MS-SMB2 3.3.1.10, `Open.DurableFileId`): unique in the
/// cluster, and the same before and after a reconnect. All commands and logs show it in hexadecimal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
#[display("{_0:x}")]
pub struct DurableFileId(pub u64);

/// The CreateGuid of a durable v2 request (MS-SMB2 2.2.13.2.11). All zero for a v1 handle.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CreateGuid(pub [u8; 16]);

/// The ClientGuid that a client sends in its NEGOTIATE request to identify itself (MS-SMB2 2.2.3).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientGuid(pub [u8; 16]);

/// A lease key (MS-SMB2 2.2.13.2.8). It identifies a lease only together with the ClientGuid.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseKey(pub [u8; 16]);

/// A file, as the file system identifies it. The key must be the same on every node that can serve the file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
#[display("{device:x}:{inode}:{extid}")]
pub struct FileKey {
    /// The device the file is on.
    pub device: u64,
    /// Its inode number.
    pub inode: u64,
    /// Samba's extension id: 0, except for streams and the like.
    pub extid: u64,
}

/// The name of a share, in lower case: SMB compares share names without regard to case.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
pub struct ShareName(Arc<str>);

impl ShareName {
    /// The name, converted to lower case.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self(name.to_lowercase().into())
    }

    /// The name, in lower case.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// A directory that contains files of a share. The path is absolute, has no links, and is the same for the
/// SMB servers of all nodes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
pub struct Directory(Arc<str>);

impl Directory {
    /// The directory with this path.
    #[must_use]
    pub fn new(path: &str) -> Self {
        Self(path.into())
    }

    /// Its path.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether `other` is this directory or lies below it.
    #[must_use]
    pub fn contains(&self, other: &Self) -> bool {
        let rest = other.0.strip_prefix(self.0.trim_end_matches('/'));
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    /// Whether the two directories have files in common, because one contains the other.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        self.contains(other) || other.contains(self)
    }

    /// The closest common ancestor of this directory and `other`.
    pub(super) fn common(&self, other: &Self) -> Self {
        let above = |path: &str| path.rfind('/').map_or(0, |slash| slash.max(1));
        let mut common = self.clone();
        while !common.contains(other) && common.0.len() > 1 {
            common = Self::new(&common.0[..above(&common.0)]);
        }
        common
    }
}

/// A security identifier in its string form, `S-1-5-21-…`: the `DurableOwner` of an open.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
pub struct Sid(pub Arc<str>);

/// The identity of a clustered application. It lets a new instance of the application take over the files of
/// the earlier instance (MS-SMB2 2.2.13.2.13 and 2.2.13.2.15).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AppInstance {
    /// `Open.AppInstanceId`.
    pub id: [u8; 16],
    /// `Open.ApplicationInstanceVersionHigh` and `Low`, if the client gave a version.
    pub version: Option<AppInstanceVersion>,
}

/// Orders the instances of an application: the later instance has the greater version. `high` is compared
/// first, then `low`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AppInstanceVersion {
    /// The more significant half.
    pub high: u64,
    /// The less significant half.
    pub low: u64,
}

/// Identifies a lease on the server. The client's GUID is part of the id, because a lease key is unique only
/// within one client (MS-SMB2 3.3.1.11).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId {
    /// The client.
    pub client_guid: ClientGuid,
    /// The lease key.
    pub key: LeaseKey,
}

impl FromStr for DurableFileId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        u64::from_str_radix(text.strip_prefix("0x").unwrap_or(text), 16).map(Self)
    }
}

macro_rules! display_hex {
    ($($name:ident),+) => {$(
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
            }
        }
    )+};
}
display_hex!(Instance, CreateGuid, ClientGuid, LeaseKey);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn share_names_are_compared_without_regard_to_case() {
        assert_eq!(ShareName::new("Data"), ShareName::new("DATA"));
        assert_eq!(ShareName::new("Ärzte").as_str(), "ärzte");
    }

    #[test]
    fn a_directory_contains_what_is_below_it() {
        let contains = |one: &str, other: &str| Directory::new(one).contains(&Directory::new(other));
        assert!(contains("/srv", "/srv") && contains("/srv", "/srv/data") && contains("/", "/srv"));
        assert!(!contains("/srv/data", "/srv") && !contains("/srv", "/srv2") && !contains("/srv", "/"));
        for (one, other, common) in [
            ("/srv/a", "/srv/b", "/srv"),
            ("/srv", "/srv/b", "/srv"),
            ("/srv/a", "/home/b", "/"),
            ("/a", "/", "/"),
        ] {
            assert_eq!(Directory::new(one).common(&Directory::new(other)).as_str(), common, "{one} {other}");
        }
    }

    #[test]
    fn identities_display_as_logs_and_scripts_write_them() {
        let owner = Owner { node: NodeId(1), incarnation: Incarnation(2) };
        let guid = CreateGuid([0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 255]);
        for (displayed, expected) in [
            (LogId { term: 3, index: 12 }.to_string(), "3/12"),
            (owner.to_string(), "1.2"),
            (FileKey { device: 0xFD01, inode: 42, extid: 0 }.to_string(), "fd01:42:0"),
            (DurableFileId(0x1553_D5C0).to_string(), "1553d5c0"),
            (guid.to_string(), "000102030405060708090a0b0c0d0eff"),
        ] {
            assert_eq!(displayed, expected);
        }
    }
}
