//! Judges the [marks](shim_protocol::mark) that `smbd` finds on the roots of the shares.

use std::collections::BTreeMap;
use std::io;

use health::Topic;
use nix::errno::Errno;
use parking_lot::Mutex;
use proto::pb::ops::v1::Finding;
use shim_protocol::Reply;
use shim_protocol::mark::{Claim, Mark};
use statedb::ShareName;

/// Each text about a mark that keeps this cluster out names this option of `smb.conf`.
pub const REPLACES_OPTION: &str = "holdfast:replaces";

const GUIDE: &str = "docs/operating/mark.md";

/// What the rehearsals of one incarnation have found. A client's root may be its own, and its user may be
/// able to change the mark there, so what a tree connect finds concerns that tree connect alone.
#[derive(Debug, Default)]
pub(crate) struct Marks(Mutex<BTreeMap<ShareName, Trouble>>);

#[derive(Debug)]
enum Trouble {
    Unmarked(io::Error),
    OtherCluster(String),
    /// This holds for all shares, even those that have no mark.
    Outdated(String),
}

/// The fields of [`shim_protocol::Request::CheckMark`].
pub(crate) struct Reading<'a> {
    pub found: &'a [u8],
    pub replaced: &'a str,
    pub errno: u32,
    pub is_rehearsal: bool,
}

impl Marks {
    /// Says what `smbd` is to do about the mark on the root of `share`. `own` is the mark of this cluster.
    pub(crate) fn judge(&self, share: &ShareName, own: Mark, reading: &Reading<'_>) -> Reply {
        let refusal = |why: &String| Reply::ForeignStorage { why: why.clone().into() };
        let errno = reading.errno.cast_signed();
        let (reply, trouble) = match own.claim(reading.found, reading.replaced) {
            Claim::Own => (Reply::Proceed, None),
            Claim::Free if errno == 0 => (Reply::WriteMark { mark: own.to_string().into() }, None),
            Claim::Free if errno == Errno::EROFS as i32 => (Reply::Proceed, None),
            Claim::Free => (Reply::Proceed, Some(Trouble::Unmarked(io::Error::from_raw_os_error(errno)))),
            Claim::OtherCluster(found) => {
                let why = other_cluster(share, found);
                (refusal(&why), Some(Trouble::OtherCluster(why)))
            }
            Claim::LaterGeneration(found) => {
                let why = format!(
                    "the mark on share {share} shows that node {} was forced to serve alone, and this node has missed that: let it reach that node; if that node is gone for good, add \"{REPLACES_OPTION} = {}\" to [global] in smb.conf; see {GUIDE}",
                    found.generation.1,
                    found.name_for(own.cluster)
                );
                (refusal(&why), Some(Trouble::Outdated(why)))
            }
        };
        let mut troubles = self.0.lock();
        match trouble {
            Some(trouble) if reading.is_rehearsal => drop(troubles.insert(share.clone(), trouble)),
            None if reading.is_rehearsal || reply == Reply::Proceed => drop(troubles.remove(share)),
            _ => {}
        }
        // A rehearsal of another share goes on, or two shares could keep each other refused for ever.
        match troubles
            .iter()
            .find(|(other, trouble)| *other != share && matches!(trouble, Trouble::Outdated(_)))
        {
            Some((_, Trouble::Outdated(why))) if !reading.is_rehearsal => refusal(why),
            _ => reply,
        }
    }

    /// Says why this node must not serve a share, if a rehearsal has found a reason.
    pub(crate) fn refusal(&self, share: &ShareName) -> Option<String> {
        self.0.lock().iter().find_map(|(marked, trouble)| match trouble {
            Trouble::Outdated(why) => Some(why.clone()),
            Trouble::OtherCluster(why) if marked == share => Some(why.clone()),
            _ => None,
        })
    }

    /// Whether a rehearsal has found the mark of a later generation.
    pub(crate) fn are_of_later_generation(&self) -> bool {
        self.0.lock().values().any(|trouble| matches!(trouble, Trouble::Outdated(_)))
    }

    /// Returns the findings that the failed rehearsals do not give. Forgets the shares that are gone.
    pub(crate) fn findings(&self, exists: impl Fn(&ShareName) -> bool) -> Vec<Finding> {
        let mut troubles = self.0.lock();
        troubles.retain(|share, _| exists(share));
        let outdated = troubles.values().find_map(|trouble| match trouble {
            Trouble::Outdated(why) => {
                Some(Topic::Mount.finding(format!("it serves no share, because {why}")))
            }
            _ => None,
        });
        let unmarked = troubles.iter().find_map(|(share, trouble)| match trouble {
            Trouble::Unmarked(error) => Some(Topic::Advice.finding(format!(
                "share {share} cannot be marked ({error}), so nothing keeps a second cluster from its files: see {GUIDE}"
            ))),
            _ => None,
        });
        outdated.into_iter().chain(unmarked).collect()
    }
}

/// Tells the operator that `found`, the mark of another cluster, is on the root of `share`.
#[must_use]
pub fn other_cluster(share: &ShareName, found: Mark) -> String {
    let id = found.cluster;
    format!(
        "share {share} has the mark of another cluster, {id:016x}: if that one is gone for good, add \"{REPLACES_OPTION} = {id:016x}\" to [global] in smb.conf; see {GUIDE}"
    )
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn only_a_rehearsal_that_finds_a_later_generation_closes_the_other_shares() {
        let own = Mark { cluster: 1, generation: (0, 0), inode: 2 };
        let [data, home] = ["data", "home"].map(ShareName::new);
        let marks = Marks::default();
        let judge = |share, found: Mark, is_rehearsal| {
            let found = found.to_string();
            marks.judge(
                share,
                own,
                &Reading { found: found.as_bytes(), replaced: "", errno: 0, is_rehearsal },
            )
        };
        let later = Mark { generation: (9, 3), ..own };
        for (found, is_rehearsal, closes) in [
            (later, false, [false, false]),
            (Mark { cluster: 5, ..own }, true, [true, false]),
            (later, true, [true, true]),
        ] {
            assert_matches!(judge(&data, found, is_rehearsal), Reply::ForeignStorage { .. });
            assert_eq!([&data, &home].map(|share| marks.refusal(share).is_some()), closes);
            assert_eq!(marks.are_of_later_generation(), closes[1]);
            assert_eq!(judge(&home, own, false) != Reply::Proceed, closes[1]);
        }
        assert_eq!(judge(&data, own, true), Reply::Proceed);
        assert_eq!(marks.refusal(&home), None);
    }
}
