//! The mark on the storage, which says to which cluster a share's files belong.
//!
//! Raft keeps the nodes of one cluster apart. It cannot stop a second cluster, or a majority that has missed
//! `holdfast quorum force`. These have nothing in common with the rightful cluster but the storage.

pub mod mounted;

use std::ffi::CStr;
use std::fmt;

/// The extended attribute of a share's root that holds the mark.
///
/// Containers and NFS have only the namespace `user`, which Samba offers to clients as EAs. But Samba neither
/// lists nor changes an EA that begins with `user.DosStream.` in any case, and `streams_xattr` takes only
/// that very spelling for a stream. So even a Samba without Holdfast keeps this name from its clients.
pub const ATTRIBUTE: &CStr = c"user.dosstream.holdfast";

/// More bytes than a mark has.
pub const LEN_MAX: usize = 256;

/// A mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The id of the cluster.
    pub cluster: u64,
    /// When the cluster's generation began, in ms since 1970, and on which node. The greater one wins.
    pub generation: (u64, u64),
    /// The inode of the marked directory. A copy of the directory has the mark too, but another inode.
    pub inode: u64,
}

/// What the mark on a directory means for a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    /// The directory has the cluster's own mark.
    Own,
    /// The cluster may write its mark.
    Free,
    /// Another cluster has marked the directory.
    OtherCluster(Mark),
    /// A later generation of the cluster has marked the directory.
    LaterGeneration(Mark),
}

impl Mark {
    /// Returns `None` if `value` is no mark. Further words are left to later releases.
    #[must_use]
    pub fn parse(value: &[u8]) -> Option<Self> {
        let mut words = str::from_utf8(value).ok()?.split(' ');
        let mut number = |radix| u64::from_str_radix(words.next()?, radix).ok();
        Some(Self { cluster: number(16)?, generation: (number(10)?, number(10)?), inode: number(10)? })
    }

    /// Compares the attribute that a directory has with `self`, the mark that the cluster would give it.
    /// `replaced` is the share's option `holdfast:replaces`.
    #[must_use]
    pub fn claim(self, found: &[u8], replaced: &str) -> Claim {
        let Some(found) = Self::parse(found) else { return Claim::Free };
        let is_replaced = replaced.split([' ', '\t', ',']).any(|word| word == found.name_for(self.cluster));
        match () {
            () if found == self => Claim::Own,
            () if is_replaced => Claim::Free,
            () if found.cluster == self.cluster && found.generation > self.generation => {
                Claim::LaterGeneration(found)
            }
            () if found.cluster != self.cluster && found.inode == self.inode => Claim::OtherCluster(found),
            () => Claim::Free,
        }
    }

    /// The word in `holdfast:replaces` that lets `cluster` replace this mark. For the cluster's own mark it
    /// names the generation, so that a forgotten option does not admit a majority that is outdated later.
    #[must_use]
    pub fn name_for(self, cluster: u64) -> String {
        match self.cluster == cluster {
            true => format!("{cluster:016x}-{}", self.generation.0),
            false => format!("{:016x}", self.cluster),
        }
    }
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cluster, generation: (began_at_ms, node), inode } = self;
        write!(f, "{cluster:016x} {began_at_ms} {node} {inode}")
    }
}

#[cfg(test)]
mod tests {
    use super::Claim::{Free, LaterGeneration, OtherCluster, Own};
    use super::*;

    #[test]
    fn only_another_cluster_and_a_later_generation_keep_a_cluster_out() {
        let own = Mark { cluster: 0xA, generation: (500, 2), inode: 7 };
        let (other, later) = (Mark { cluster: 0xB, ..own }, Mark { generation: (501, 1), ..own });
        let copy_of_later = Mark { inode: 8, ..later };
        assert_eq!(own.to_string(), "000000000000000a 500 2 7");
        for (found, replaced, expected) in [
            (own, "", Own),
            (Mark { generation: (0, 0), ..own }, "", Free),
            (Mark { inode: 8, ..own }, "", Free),
            (other, "", OtherCluster(other)),
            (other, "000000000000000c", OtherCluster(other)),
            (other, "000000000000000c, 000000000000000b", Free),
            (Mark { inode: 8, ..other }, "", Free),
            (later, "", LaterGeneration(later)),
            (copy_of_later, "", LaterGeneration(copy_of_later)),
            (later, "000000000000000a 000000000000000a-400", LaterGeneration(later)),
            (later, "000000000000000a-501", Free),
        ] {
            assert_eq!(own.claim(found.to_string().as_bytes(), replaced), expected, "{found}, {replaced}");
        }
        assert_eq!(own.claim(format!("{other} more").as_bytes(), ""), OtherCluster(other));
        for no_mark in [&b""[..], b"b 1", b"\xFF"] {
            assert_eq!(own.claim(no_mark, ""), Free);
        }
    }
}
