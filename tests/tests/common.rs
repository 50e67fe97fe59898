//! Steps that many tests take.

use harness::{
    cluster::{Cluster, ClusterOptions},
    samba::{SambaSite, SambaTools, Smbd, SmbdOptions},
    smb_client::{CreateRequest, NtStatus, Opened, Tree},
};

use crate::{PROGRAM, samba};

/// Three nodes with separate `smbd`s.
pub(crate) fn separate() -> ClusterOptions {
    ClusterOptions::with_samba(PROGRAM, samba())
}

/// Starts [`separate`] nodes.
pub(crate) async fn start_cluster() -> Cluster {
    Cluster::start(separate()).await.unwrap()
}

/// Starts a single `smbd` without a sidecar.
pub(crate) async fn single_smbd(tools: SambaTools, options: SmbdOptions) -> (SambaSite, Smbd) {
    let site = SambaSite::new(tools).unwrap();
    let mut smbd = site.smbd("alone", options).unwrap();
    smbd.start().await.unwrap();
    (site, smbd)
}

/// Opens a file with an RWH lease, and asserts that the open is durable.
pub(crate) async fn open_durable(share: &Tree, path: &str) -> Opened {
    let open = share.create(CreateRequest::durable_v2_with_lease(path)).await.unwrap();
    assert!(open.is_durable(), "{path}");
    open
}

/// Asserts that the server refuses a reclaim as it does for an unknown open.
pub(crate) async fn assert_no_reclaim(share: &Tree, open: &Opened) {
    let refusal = share.create(open.reconnect_request()).await.expect_err(open.path());
    assert_eq!(refusal.status(), Some(NtStatus::OBJECT_NAME_NOT_FOUND), "{}: {refusal}", open.path());
}
