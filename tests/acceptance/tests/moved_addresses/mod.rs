//! The address of a file server moves to another machine, and its clients follow it with their handles.

mod address_list;
pub(crate) mod domain_members;
mod fixed_addresses;
mod idle_clients;
pub(crate) mod public_addresses;
mod stranded_clients;
mod waiting_clients;

use std::net::{IpAddr, SocketAddr};

use harness::samba::SMB_PORT;

use crate::prelude::*;

/// The log filter that the sidecars must use for [`until_known`] to work.
pub(crate) const LOG_CLIENTS: &str = "info,steering::idle_clients=trace";

/// Waits until all other file servers have learned of this session's connection.
pub(crate) async fn until_known(cluster: &Cluster, session: &Session) {
    let client = format!("client: {} ", session.client_address());
    let knowing =
        || cluster.file_servers().filter(|node| cluster.sidecar_log(*node).contains(&client)).count();
    wait::until!(knowing() >= cluster.file_servers().len() - 1, "{client}in the logs");
}

/// Connects to the floating address of the service, rather than to a machine's fixed address.
pub(crate) async fn connect(
    client: &Client,
    address: IpAddr,
    share: &str,
) -> Result<(Session, Tree), SmbError> {
    let session = client.connect(SocketAddr::new(address, SMB_PORT)).await?;
    let share = session.tree_connect(&share_at(address, share)).await?;
    Ok((session, share))
}

fn share_at(address: IpAddr, share: &str) -> String {
    format!(r"\\{address}\{share}")
}

/// A client that always uses the same address, and has a handle there.
pub(crate) struct FaithfulClient {
    pub(crate) client: Client,
    address: IpAddr,
    share: &'static str,
    pub(crate) session: Session,
    pub(crate) open: Opened,
}

impl FaithfulClient {
    pub(crate) async fn new(
        client: Client,
        address: IpAddr,
        share: &'static str,
        request: CreateRequest,
    ) -> Self {
        let (session, tree) = connect(&client, address, share).await.unwrap();
        let open = tree.create(request).await.unwrap();
        assert!(open.is_durable(), "{open:?}");
        Self { client, address, share, session, open }
    }

    /// Waits, without sending anything, until the client notices that its server is gone. Then reconnects to
    /// the same address, and reclaims the client's handle.
    pub(crate) async fn follow(&mut self, cluster: &Cluster) {
        let noticed = timeout(wait::LIMIT, self.session.ended()).await;
        assert!(noticed.is_ok(), "the client has noticed nothing:\n{}", cluster.sidecar_log(1));
        let session =
            self.client.reconnect(SocketAddr::new(self.address, SMB_PORT), self.session.id()).await.unwrap();
        let tree = session.tree_connect(&share_at(self.address, self.share)).await.unwrap();
        self.open = reclaim(&tree, &self.open).await.unwrap();
        self.session = session;
    }
}

/// Returns a release that runs `holdfast` with `command` as a prefix.
pub(crate) fn started_by(command: &str, dir: &Path) -> Release {
    let program = dir.join("holdfast");
    write_program(&program, &format!("exec {command} {PROGRAM} \"$@\""));
    Release::Build(program)
}

/// Options with which `smbd` also listens at addresses that its machine acquires later.
pub(crate) fn at_all_addresses() -> SmbdOptions {
    let everywhere = ("bind interfaces only".to_owned(), "no".to_owned());
    SmbdOptions { global_options: vec![everywhere], ..SmbdOptions::default() }
}
