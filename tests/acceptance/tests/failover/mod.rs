//! Nodes with separate `smbd`s: what happens to the handles of SMB clients when something fails.

mod abandoned_opens;
mod byte_range_locks;
mod changed_files;
mod claims_ahead;
mod closes;
mod dfs;
mod drain;
mod fence;
mod files_in_several_shares;
mod kernel_locks;
mod kinds_of_shares;
mod node_failures;
pub(crate) mod orphans;
pub(crate) mod placing;
mod reclaim;
mod samba_updates;
mod samba_versions;
mod settings;
mod share_access;
mod slow_disks;
mod smb_conf;
mod smbd_failures;
mod starvation;
mod symbolic;
mod upgrade;
