//! The headline and the title of `holdfast ui` say only what the page knows now.

use super::browser::Browser;
use crate::command_line::Page;
use crate::prelude::*;

const HEADLINE: &str = "#verdict h2";

/// The page keeps a verdict for 3 s.
const EXPIRED_AFTER: Duration = Duration::from_secs(4);

async fn title(browser: &mut Browser) -> String {
    browser.with("html", "document.title").await.as_str().unwrap().to_owned()
}

async fn until_green(browser: &mut Browser) {
    browser.shows("#verdict.good h2", &["Protected: "]).await;
    wait::until!(title(browser).await == "✓ Holdfast", "the mark in the title");
}

async fn assert_is_unknown(browser: &mut Browser, expected_title: &str) {
    let verdict = browser.with("#verdict", "it.className + ' ' + it.textContent").await;
    let verdict = verdict.as_str().unwrap();
    assert!(verdict.starts_with("warn Unknown: ") && !verdict.contains("Protected"), "{verdict}");
    assert_eq!(title(browser).await, expected_title);
}

#[test(Samba, Packages(&["chromium", "fonts-liberation"]), Manual)]
async fn the_page_shows_no_verdict_that_it_cannot_vouch_for() {
    let mut browser = Browser::start().await;
    let mut cluster = start_cluster().await;
    let page = Page::open(&cluster, 2);
    browser.open(&page.url()).await;
    until_green(&mut browser).await;

    // The node hangs.
    cluster.pause_sidecar(2);
    wait::let_pass("the life of a verdict", EXPIRED_AFTER).await;
    assert_is_unknown(&mut browser, "? Holdfast").await;
    cluster.resume_sidecar(2);
    until_green(&mut browser).await;

    // The tab is hidden.
    browser.hide().await;
    assert_is_unknown(&mut browser, "Holdfast").await;
    browser.show().await;
    until_green(&mut browser).await;

    // A selection freezes nothing, and stays where the text has not changed.
    let select = "getSelection().selectAllChildren(it)";
    browser.with(HEADLINE, select).await;
    cluster.kill(0).unwrap();
    browser.shows(HEADLINE, &["without a spare"]).await;
    assert_eq!(title(&mut browser).await, "! Holdfast");
    let name = browser.shows("#nodes b", &[]).await;
    browser.with("#nodes b", select).await;
    cluster.start_node(0).await.unwrap();
    until_green(&mut browser).await;
    assert!(!browser.shows("#nodes", &[]).await.contains("unreachable"));
    assert_eq!(browser.with("html", "getSelection().toString()").await, name);

    // The quorum is lost, and then the node of the page dies too.
    browser.with(HEADLINE, select).await;
    [0, 1].into_iter().for_each(|node| cluster.kill(node).unwrap());
    browser.shows("#verdict.bad h2", &["no quorum"]).await;
    cluster.start_node(0).await.unwrap();
    cluster.start_node(1).await.unwrap();
    until_green(&mut browser).await;
    [2, 1].into_iter().for_each(|node| cluster.kill(node).unwrap());
    browser.shows("#verdict", &["operator.sock"]).await;
    assert_is_unknown(&mut browser, "? Holdfast").await;
}
