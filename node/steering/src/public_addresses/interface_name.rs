//! The checked name of a network interface.

use std::str::FromStr;

use derive_more::Display;
use serde::{Deserialize, Serialize};

/// The name of a network interface. It is safe as an argument of a command, and as a part of a path.
#[derive(Clone, Debug, Display, PartialEq, Eq, Deserialize, Serialize)]
#[serde(try_from = "String")]
pub struct InterfaceName(pub(super) String);

impl TryFrom<String> for InterfaceName {
    type Error = String;

    fn try_from(name: String) -> Result<Self, String> {
        let is_valid = name.len() < libc::IFNAMSIZ
            && name.starts_with(|first: char| first.is_ascii_alphanumeric())
            && name.chars().all(|letter| letter.is_ascii_alphanumeric() || "._-".contains(letter));
        if !is_valid {
            return Err(format!(
                "{name:?} is not the name of an interface, such as eth1 or bond0.20: see `ip link`"
            ));
        }
        Ok(Self(name))
    }
}

impl FromStr for InterfaceName {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        name.to_owned().try_into()
    }
}
