//! Encodes the groups that a user got at logon, so that they can be replicated with an open.
//!
//! A domain controller lists a user's groups only at logon, so another node cannot look them up. The rest of
//! the user's security token comes from the machine's own databases: local groups, privileges and Unix ids.
//! Those parts are not replicated. Each node derives them itself, as it would at a logon. A takeover
//! rehearsal therefore reveals any differences between the nodes in those parts.
//!
//! # Encoding
//!
//! The encoded groups are stored, and their format is the same for all versions of Samba. The groups are
//! encoded by domain, with two lists for each domain. The first list contains the numbers that follow `S-1-`
//! in the domain's SID. The second contains the RIDs of the groups in sorted order, each as the difference
//! from the previous RID. A list begins with its length. All numbers are in LEB128, so a group usually takes
//! one or two bytes.

use std::collections::{BTreeMap, BTreeSet};

use crate::abi::smbd::Fsp;
use crate::abi::token::{self, Sid};

/// The maximum length of the encoded groups, in bytes. Windows allows about 1,000 groups in a token, and a
/// RID takes at most five bytes.
const ENCODED_LEN_MAX: usize = 8 * 1024;

/// The prefixes of SIDs that need not be replicated, because every machine adds them to a user's token by
/// itself: Everyone, Network, Authenticated Users, BUILTIN (MS-DTYP 2.4.2.4), and Samba's SIDs for Unix ids.
const DERIVED: [&[u32]; 5] = [&[1, 0], &[5, 2], &[5, 11], &[5, 32], &[22]];

/// Encodes the group memberships of the user who opened `fsp`. Returns `None` if the groups are unknown or
/// their encoding is too long.
pub(crate) fn of_open(fsp: Fsp) -> Option<Vec<u8>> {
    let mut groups = token::groups_of(fsp)?;
    groups.retain(|group| !group.is_of_this_machine());
    Some(encode(&groups)).filter(|bytes| bytes.len() <= ENCODED_LEN_MAX)
}

fn encode(groups: &[Sid]) -> Vec<u8> {
    let mut domains: BTreeMap<Vec<u32>, BTreeSet<u32>> = BTreeMap::new();
    for mut numbers in groups.iter().filter_map(Sid::numbers) {
        if !DERIVED.iter().any(|derived| numbers.starts_with(derived))
            && let Some(rid) = numbers.pop()
        {
            domains.entry(numbers).or_default().insert(rid);
        }
    }
    let mut bytes = Vec::new();
    for (domain, rids) in domains {
        let previous = std::iter::once(&0_u32).chain(&rids);
        let differences = Vec::from_iter(rids.iter().zip(previous).map(|(rid, previous)| rid - previous));
        put_list(&mut bytes, &domain);
        put_list(&mut bytes, &differences);
    }
    bytes
}

/// Decodes the result of [`of_open`]. Returns `None` if the bytes are malformed.
pub(crate) fn decode(mut bytes: &[u8]) -> Option<Vec<Sid>> {
    if bytes.len() > ENCODED_LEN_MAX {
        return None;
    }
    let mut groups = Vec::new();
    while !bytes.is_empty() {
        let mut numbers = take_list(&mut bytes)?;
        numbers.push(0);
        for difference in take_list(&mut bytes)? {
            let rid = numbers.last_mut()?;
            *rid = rid.checked_add(difference)?;
            groups.push(Sid::new(&numbers)?);
        }
    }
    Some(groups)
}

fn put_list(bytes: &mut Vec<u8>, numbers: &[u32]) {
    for mut number in std::iter::once(numbers.len() as u32).chain(numbers.iter().copied()) {
        while number >= 0x80 {
            bytes.push(number as u8 | 0x80);
            number >>= 7;
        }
        bytes.push(number as u8);
    }
}

fn take_list(bytes: &mut &[u8]) -> Option<Vec<u32>> {
    let len = take_number(bytes)?;
    (0..len).map(|_| take_number(bytes)).collect()
}

fn take_number(bytes: &mut &[u8]) -> Option<u32> {
    let mut number = 0_u64;
    for shift in (0..u32::BITS).step_by(7) {
        let byte = *bytes.split_off_first()?;
        number |= u64::from(byte & 0x7F) << shift;
        if byte < 0x80 {
            return number.try_into().ok();
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_groups_of_the_logon_are_encoded_and_have_the_documented_bytes() {
        let token: [&[u32]; 6] =
            [&[5, 21, 9, 515], &[1, 0], &[18, 1], &[5, 21, 9, 513], &[5, 32, 545], &[22, 2, 100]];
        let bytes = encode(&token.map(|numbers| Sid::new(numbers).unwrap()));
        assert_eq!(bytes, [3, 5, 21, 9, 2, 0x81, 4, 2, 1, 18, 1, 1]);
    }

    #[test]
    fn a_thousand_groups_take_two_kibibytes_and_survive_the_round_trip() {
        let numbers = Vec::from_iter((1..=1000).map(|group| vec![5, 21, u32::MAX, 0, 128, group * 500]));
        let bytes = encode(&Vec::from_iter(numbers.iter().map(|numbers| Sid::new(numbers).unwrap())));
        assert!(bytes.len() <= 2048);
        assert_eq!(Vec::from_iter(decode(&bytes).unwrap().iter().filter_map(Sid::numbers)), numbers);
    }

    #[test]
    fn malformed_groups_are_refused() {
        let malformed: [&[u8]; 4] =
            [&[1, 5], &[0xFF; 6], &[1, 5, 2, 0xFF, 0xFF, 0xFF, 0xFF, 0x0F, 1], &[16; 34]];
        for bytes in malformed {
            assert!(decode(bytes).is_none(), "{bytes:?}");
        }
    }
}
