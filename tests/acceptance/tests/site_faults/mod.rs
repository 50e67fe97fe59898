//! Faults of the site: its switch, its power, its firewall, and machines that do not come back.

mod authority;
mod fences;
mod majorities;
mod nfs;
mod outages;
mod power_cuts;
mod watchdog;

use crate::prelude::*;

/// The time within which a majority that runs has to serve.
const SERVES_WITHIN: Duration = Duration::from_secs(30);

/// Waits until `node` grants a durable handle, and restarts each `smbd` that ends meanwhile. The time limit
/// is shorter than the minute after which a recovery gives up on an absent node.
async fn assert_serves(cluster: &mut Cluster, node: usize, case: &str) {
    let client = Client { request_timeout: SERVES_WITHIN, ..Client::new(cluster.credentials()) };
    let granted = timeout(SERVES_WITHIN, async {
        wait::until!(
            {
                cluster.restart_self_fenced().await;
                let open = async {
                    let (session, share) = cluster.connect(&client, node).await?;
                    let open = share.create(CreateRequest::durable_v2_with_lease(case)).await?;
                    open.close().await?;
                    session.logoff().await.map(|()| open.is_durable())
                };
                open.await.is_ok_and(|is_durable| is_durable)
            },
            "a durable handle"
        );
    });
    if granted.await.is_err() {
        let logs = Vec::from_iter((0..cluster.len()).map(|node| cluster.sidecar_log(node)));
        panic!("{case}: nobody is served\n{}", logs.join("\n\n"));
    }
}
