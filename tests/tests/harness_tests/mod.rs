//! Tests of the harness, on which the other tests rely.

mod disks;
mod fault_injection;
mod smb_client;
