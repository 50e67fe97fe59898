//! Tree connects, and what the shim knows of a client and its shares.
//!
//! | module | contents |
//! |---|---|
//! | `negotiate` | the capabilities with which Linux reclaims its handles at once |
//! | `tree_connect` | the gate at which a tree connect waits, and the options of a share |
//! | `mark` | the mark on a share's root, which keeps a second cluster out |
//! | `without_module` | the gate in an unknown Samba, which gets no module |
//! | `wanted` | the parameters of a client's CREATE |
//! | `impersonation` | connections to shares without a client, for deletions and rehearsals |
//! | `groups` | the user's groups, which are replicated with an open |
//! | `storage_session` | the CephFS sessions that the storage fence has to evict |
//! | `dead_mount` | errors that wait for a failover |
//! | `demand` | reports of whether a fault hurts clients |
//! | `other_mounts` | file ids that do not wait for the mounts of other shares |

pub(crate) mod dead_mount;
pub(crate) mod demand;
pub(crate) mod groups;
pub(crate) mod impersonation;
pub(crate) mod mark;
pub(crate) mod negotiate;
pub(crate) mod other_mounts;
pub(crate) mod storage_session;
pub(crate) mod tree_connect;
pub(crate) mod wanted;
pub(crate) mod without_module;
