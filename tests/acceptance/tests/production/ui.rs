//! `holdfast ui` in a real browser.

use std::sync::Arc;

use harness::machines::Machine;

use super::browser::Browser;
use crate::command_line::Page;
use crate::moved_addresses::{at_all_addresses, connect};
use crate::prelude::*;

/// A file name that the page must escape. SMB forbids `<` in names, so the name contains HTML entities
/// instead of a tag. They reveal whether the page parses the name as HTML. The name also contains U+202E,
/// which would reverse the following text if it were not escaped.
const HOSTILE: &str = "&lt;b&gt; ' invoice\u{202e}fdp.exe";
const HOSTILE_ESCAPED: &str = r"&lt;b&gt; ' invoice\u{202e}fdp.exe";

/// The CSS selector for the newest failover.
const NEWEST: &str = "#failovers article";

fn row(node: usize) -> String {
    format!("#nodes tbody tr:nth-child({})", node + 1)
}

#[test(Samba, Networks, Packages(&["chromium", "fonts-liberation"]), Manual)]
fn the_page_follows_a_failover_and_a_drain() {
    on_machines(3, follow);
}

/// With `UPDATE=1`, this test also regenerates the screenshot in the README.
#[test(Samba, Networks, Packages(&["chromium", "fonts-liberation"]), Manual)]
fn the_page_is_green_after_a_failover_that_went_well() {
    on_machines(3, take_picture);
}

/// Connects to the public address, once it is on this machine.
async fn connect_at(machines: &[Arc<Machine>], node: usize, client: &Client) -> Tree {
    let address = Machine::free_address();
    wait::until!(machines[node].has_address(address), "the address on node {node}");
    wait::until!(connect(client, address, SHARE).await, "the share").1
}

async fn take_picture(machines: &[Arc<Machine>]) {
    let public_addresses =
        format!("{{ address = \"{}\", preferred_node = {} }}", Machine::free_address(), node_id(0));
    let options = ClusterOptions { public_addresses, smbd: at_all_addresses(), ..pair().on(machines) };
    let mut cluster = Cluster::start(options).await.unwrap();
    let client = Client::new(cluster.credentials());
    let share = connect_at(machines, 0, &client).await;
    let mut opens = Vec::new();
    for name in ["annual budget.xlsx", "minutes.docx", "floor plan.dwg"] {
        opens.push(share.create(CreateRequest::durable_v2_with_lease(name)).await.unwrap());
    }
    cluster.kill(0).unwrap();
    let share = connect_at(machines, 1, &client).await;
    for open in &opens {
        reclaim(&share, open).await.unwrap();
    }
    cluster.start_node(0).await.unwrap();
    cluster.wait_for_protection(2).await.unwrap();

    let page = Page::open(&cluster, 2);
    let mut browser = Browser::start().await;
    browser.open(&page.url()).await;
    browser.shows("#verdict", &["Protected: ", "3 handles"]).await;
    browser.shows(NEWEST, &["3 reclaimed"]).await;
    let picture = browser.screenshot_through("#failovers").await;
    assert!(picture.starts_with(b"\x89PNG"));
    if std::env::var_os("UPDATE").is_some() {
        fs::write(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/images/ui.png"), picture).unwrap();
    }
}

async fn follow(machines: &[Arc<Machine>]) {
    let mut browser = Browser::start().await;
    let address = Machine::free_address().to_string();
    let public_addresses = format!("{{ address = \"{address}\", preferred_node = {} }}", node_id(0));
    let options = pair().on(machines);
    let mut cluster =
        Cluster::start(ClusterOptions { public_addresses, users: 2, smbd: at_all_addresses(), ..options })
            .await
            .unwrap();
    let users: Vec<_> = cluster.site().users().collect();
    let (client, other) = (Client::new(users[0].clone()), Client::new(users[1].clone()));
    let share = connect_at(machines, 0, &client).await;
    let kept = share.create(CreateRequest::durable_v2_with_lease("annual budget.ods")).await.unwrap();
    let share = connect_at(machines, 0, &other).await;
    let lost = share.create(CreateRequest::durable_v2_with_lease(HOSTILE)).await.unwrap();

    // The control: a healthy cluster.
    let page = Page::open(&cluster, 2);
    browser.open(&page.url()).await;
    browser.shows("#verdict", &["Protected: ", "2 handles"]).await;
    browser.shows("#failovers", &["no failover"]).await;
    browser.shows("#graph-lost", &["peak 0"]).await;
    browser.shows(&row(0), &[&address]).await;
    browser.shows("#handles", &["annual budget.ods", HOSTILE_ESCAPED]).await;
    let first = browser.shows(&format!("{} b", row(0)), &[]).await;
    let second = browser.shows(&format!("{} b", row(1)), &[]).await;

    browser.enter("#user", &users[1].user).await;
    browser.shows("#handles", &["1 to 1", HOSTILE_ESCAPED, &users[1].user]).await;
    browser.enter("#search", "annual bud").await;
    browser.shows("#handles", &["No handle matches"]).await;
    browser.enter("#user", "no such name").await;
    browser.shows("#handles", &["no such user"]).await;
    browser.enter("#user", &users[0].user).await;
    browser.shows("#handles", &["1 to 1", "annual budget.ods"]).await;

    cluster.kill(0).unwrap();
    browser.shows(NEWEST, &[&format!("{first} was unreachable"), "2 waiting"]).await;
    browser.shows("#verdict", &["without a spare"]).await;
    let (session, share) = cluster.connect(&client, 1).await.unwrap();
    let kept = reclaim(&share, &kept).await.unwrap();
    let (_session, share) = cluster.connect(&other, 1).await.unwrap();
    fs::write(cluster.site().share_dir().join(HOSTILE), "changed").unwrap();
    assert!(reclaim(&share, &lost).await.is_err());
    browser.shows(NEWEST, &["1 reclaimed, 1 lost", "Outage: "]).await;
    browser.shows("#events", &["its SMB service is down", HOSTILE_ESCAPED]).await;

    // Stop the web server of the UI. The page in the browser must then report that its data is stale. Then
    // restart the dead node, and check that its page shows the same history.
    drop(page);
    browser.shows("#live", &["data is stale"]).await;
    cluster.start_node(0).await.unwrap();
    let page = Page::open(&cluster, 0);
    browser.open(&page.url()).await;
    browser.shows("#node", &[&first]).await;
    browser.shows("#graph-lost", &["peak 1"]).await;
    browser.shows("#graph-disconnected", &["peak 2"]).await;
    browser.with("#failovers button", "it.click()").await;
    let reason = ["file-changed", "somebody else has changed its file", HOSTILE_ESCAPED, &users[1].user];
    assert!(!browser.shows("#lost", &reason).await.contains("budget"));
    browser.with("#lost button", "it.click()").await;

    cluster.drain(1).await.unwrap();
    session.ended().await;
    // Wait for the drain before reconnecting. On a busy machine, the tree connect could otherwise time out.
    cluster
        .wait_until("the release of the share", 0, |status| {
            status.shares.iter().all(|share| share.owner.is_none())
        })
        .await
        .unwrap();
    let _share = reclaim_at(&cluster, &client, 0, [&kept]).await;
    let drain = browser.shows(NEWEST, &[&format!("{second} was drained"), "1 reclaimed", "was back"]).await;
    assert!(!["Infinity", "NaN", "detected"].iter().any(|wrong| drain.contains(wrong)), "{drain}");
    browser.shows("#events", &[&format!("{second} is drained")]).await;
    browser.shows(&row(1), &["drained"]).await;
}

#[test(Samba, Networks, Packages(&["chromium", "fonts-liberation"]), Manual)]
fn the_page_names_a_missing_clusterd() {
    on_machines(3, async |machines| {
        let mut browser = Browser::start().await;
        let mut cluster = Cluster::start(all_active().on(machines)).await.unwrap();
        let page = Page::open(&cluster, 2);
        browser.open(&page.url()).await;
        browser.shows("#verdict", &["Protected: "]).await;
        browser.shows(&row(0), &["member"]).await;

        cluster.kill_clusterd(0);

        browser.shows("#verdict", &["A FAILOVER WOULD FAIL"]).await;
        browser.shows("body", &["its clusterd is not running"]).await;
    });
}

#[test(Packages(&["chromium", "fonts-liberation"]), Manual)]
async fn the_page_says_why_it_waits_and_its_verdict_waits_for_no_other_part() {
    let mut browser = Browser::start().await;
    let cluster = Cluster::start(without_samba()).await.unwrap();
    let page = Page::open(&cluster, 0);
    browser.stall(&["activity.json", "events.json", "handles.json"]).await;

    cluster.pause_sidecar(0);
    browser.open(&page.url()).await;
    browser.shows("#verdict", &["has not answered yet", "operator.sock"]).await;

    cluster.resume_sidecar(0);
    browser.shows("#verdict", &["0 handles"]).await;
}
