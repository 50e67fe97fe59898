//! The name in a certificate, which says what its owner may do.

use std::str::FromStr;

use derive_more::Display;

/// The role of a caller in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
#[display(rename_all = "kebab-case")]
pub enum Role {
    /// Another node of the cluster.
    Node,
    /// An SMB server that runs on this node's machine and talks to the sidecar over gRPC.
    SmbServer,
    /// A person or program that administers the cluster.
    Operator,
    /// A person or program that watches the cluster, and changes nothing.
    Viewer,
}

impl Role {
    /// All roles.
    pub const ALL: [Self; 4] = [Self::Node, Self::SmbServer, Self::Operator, Self::Viewer];
}

/// The name in a certificate: a role and an identifier. `node-2` is the node with the id 2, and
/// `operator-anna` is an operator.
#[derive(Clone, Debug, PartialEq, Eq, Display)]
#[display("{role}-{which}")]
pub struct CertificateName {
    /// The role.
    pub role: Role,
    /// The identifier: a node's id, or any name for the other roles.
    pub which: String,
}

/// The maximum length of a certificate name, in bytes. The name must fit into one label of a DNS name.
const NAME_LEN_MAX: usize = 63;

impl CertificateName {
    /// The id of the node, if it is a node's name.
    #[must_use]
    pub fn node(&self) -> Option<u64> {
        if self.role == Role::Node { self.which.parse().ok() } else { None }
    }
}

impl FromStr for CertificateName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || {
            format!(
                "{text:?} is not a name of a certificate: write node-ID, operator-NAME, viewer-NAME or smb-server-NAME, with small letters, digits and hyphens"
            )
        };
        let of_role = |role: Role| Some((role, text.strip_prefix(&role.to_string())?.strip_prefix('-')?));
        let (role, which) = Role::ALL.into_iter().find_map(of_role).ok_or_else(invalid)?;
        let is_name = which.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
            && !which.is_empty()
            && !which.ends_with('-')
            && text.len() <= NAME_LEN_MAX;
        // Leading zeros are refused, because `node-02` would be a second name for node 2.
        let is_id = || which.parse::<u64>().is_ok_and(|id| id > 0 && id.to_string() == which);
        if !is_name || (role == Role::Node && !is_id()) {
            return Err(invalid());
        }
        Ok(Self { role, which: which.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_a_role_and_is_a_label_of_a_dns_name() {
        for text in ["node-1", "node-18446744073709551615", "operator-anna", "viewer-a-b-2", "smb-server-x"] {
            assert_eq!(text.parse::<CertificateName>().expect(text).to_string(), text);
        }
        let long = format!("viewer-{}", "x".repeat(57));
        for text in [
            "",
            "node",
            "node-",
            "node-0",
            "node-02",
            "node-+2",
            "node-a",
            "anna",
            "admin-anna",
            "operator-Anna",
            "operator-a.b",
            "operator-a/../b",
            "viewer-a-",
            "smb-server",
            &long,
        ] {
            let error = text.parse::<CertificateName>().expect_err(text);
            assert!(error.contains("write node-ID"), "{error}");
        }
    }
}
