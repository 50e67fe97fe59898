//! Tests of the harness, on which the other tests rely.

mod disks;
mod smb_client;
