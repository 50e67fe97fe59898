//! Lists of the `smbtorture` tests that exercise Holdfast's guarantees.

/// The common prefix of the durable handle suites.
pub const SUITES: &str = "smb2.durable-";

/// The reclaim test that plain Samba fails, because it closes a handle with delete-on-close at a disconnect.
pub(super) const DELETE_ON_CLOSE_TEST: &str = "smb2.durable-open.delete_on_close2";

/// Tests in which a client reconnects and must get its open back. If the proxy kills the node before the
/// reconnect, these tests check Holdfast's main guarantee.
pub const RECLAIM_TESTS: [&str; 17] = [
    "smb2.durable-open.reopen2",
    "smb2.durable-open.reopen2-lease",
    "smb2.durable-open.reopen2-lease-v2",
    "smb2.durable-open.reopen2a",
    "smb2.durable-open.lock-oplock",
    "smb2.durable-open.lock-lease",
    "smb2.durable-open.file-position",
    "smb2.durable-open.alloc-size",
    "smb2.durable-open.read-only",
    "smb2.durable-open.delete_on_close1",
    DELETE_ON_CLOSE_TEST,
    "smb2.durable-v2-open.reopen2",
    "smb2.durable-v2-open.reopen2b",
    "smb2.durable-v2-open.reopen2-lease",
    "smb2.durable-v2-open.reopen2-lease-v2",
    "smb2.durable-v2-open.durable-v2-setinfo",
    "smb2.durable-v2-delay.durable_v2_reconnect_delay",
];

/// Tests in which a client sets up a new session while its old session is still connected. The new session
/// takes over the opens of the old one. If several nodes serve the share, the two sessions are on different
/// nodes.
pub const TAKEOVER_TESTS: [&str; 4] = [
    "smb2.durable-open.reopen1a",
    "smb2.durable-open.reopen1a-lease",
    "smb2.durable-v2-open.reopen1a",
    "smb2.durable-v2-open.reopen1a-lease",
];

/// Tests in which a second client opens the file. If several nodes serve the share, the second client
/// connects to the surviving node.
pub const INTRUDER_TESTS: [&str; 5] = [
    "smb2.durable-open.oplock",
    "smb2.durable-open.lease",
    "smb2.durable-open.open2-lease",
    "smb2.durable-open.open2-oplock",
    "smb2.durable-v2-delay.durable_v2_reconnect_delay_msec",
];
