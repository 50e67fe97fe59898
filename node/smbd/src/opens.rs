//! The opens: how their changes are replicated, how orphans are placed, and when a client may enter.

pub(crate) mod capture;
pub(crate) mod ctdb;
pub(crate) mod group_commit;
pub(crate) mod local_opens;
pub(crate) mod orphans;
pub(crate) mod persistent;
pub(crate) mod tree_connects;
