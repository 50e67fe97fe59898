//! `holdfast ui`: the cluster in a browser.
//!
//! The page shows user and file names, which some local users are not allowed to see. For that reason, the
//! page is served by this command, not by the sidecar. The command queries the sidecar with the permissions
//! of the operator who runs it. A random key in the URL authorizes the browser.
//!
//! The page is one self-contained file. Its Content-Security-Policy allows only its own script and style, so
//! a client-supplied name cannot inject code.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use anyhow::Context;
use clap::Args;
use daemon::api::http::{self, Answer, content, text};
use hyper::header::{CONTENT_SECURITY_POLICY, HeaderValue, REFERRER_POLICY};
use hyper::{StatusCode, Uri};
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use proto::pb::ops::v1::{ActivityRequest, HandlesRequest, Sample};
use samba::user_names::UserNames;
use serde_json::{Value, json};
use statedb::DurableFileId;
use support::error_chain::chain;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::output::print;
use super::{events, failovers, handles, status};
use crate::connect::{Connection, Target, ask};

const HTML: &str = include_str!("ui.html");

/// The placeholder in the page for the nonce of the Content-Security-Policy.
const NONCE: &str = "NONCE";

/// Maximum number of handles in one response.
const HANDLES_MAX: u64 = 256;

/// Maximum number of events in one response.
const EVENTS_MAX: u64 = 100;

#[derive(Debug, Args)]
pub(super) struct Ui {
    #[command(flatten)]
    target: Target,
    /// The port on 127.0.0.1. Defaults to any free port. To use a browser on another machine, forward the
    /// port: `ssh -t -L 8400:127.0.0.1:8400 NODE holdfast ui --port 8400`
    #[arg(long)]
    port: Option<u16>,
}

pub(super) fn run(ui: &Ui) -> anyhow::Result<()> {
    ask(async {
        let node = ui.target.connect().await?;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, ui.port.unwrap_or(0)));
        let listener = TcpListener::bind(address).await;
        let listener = listener.with_context(|| format!("cannot listen on {address}; try another --port"))?;
        let page = Page::new(node, &ui.target);
        print(&format!(
            "Open this address in a browser. It works until you press Ctrl-C:\n\n    {}\n",
            page.url(listener.local_addr()?)
        ))?;
        http::serve(listener, page, CancellationToken::new()).await;
        Ok(())
    })
}

/// The page and its data source.
#[derive(Debug)]
pub(super) struct Page {
    node: Connection,
    /// The secret first segment of every URL path.
    key: u128,
    user_names: Arc<Mutex<UserNames>>,
}

impl http::Site for Page {
    async fn answer(&self, uri: &Uri) -> Answer {
        let path = uri.path().strip_prefix('/').and_then(|path| path.split_once('/'));
        // Comparing integers takes constant time, so timing does not leak the key.
        let Some((_, path)) = path.filter(|(key, _)| u128::from_str_radix(key, 16) == Ok(self.key)) else {
            let why = "the address is incomplete, or its `holdfast ui` has ended\n";
            return text(StatusCode::NOT_FOUND, why);
        };
        let data = match path {
            "" => return page(),
            "status.json" => self.status().await,
            "handles.json" => self.handles(uri).await,
            "failover.json" => self.failover(uri).await,
            "events.json" => self.events(uri).await,
            "activity.json" => self.activity().await,
            _ => return text(StatusCode::NOT_FOUND, "there is no such page\n"),
        };
        match data {
            Ok(data) => content(StatusCode::OK, "application/json", data.to_string()),
            Err(error) => text(StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", chain(error.as_ref()))),
        }
    }
}

impl Page {
    /// Creates the web page, with a new random key for its URL.
    pub(super) fn new(node: Connection, target: &Target) -> Self {
        Self { node, key: rand::random(), user_names: Arc::new(Mutex::new(handles::user_names(target))) }
    }

    /// The page's URL when it is served at `address`, including the secret key.
    pub(super) fn url(&self, address: SocketAddr) -> String {
        format!("http://{address}/{:032x}/", self.key)
    }

    async fn status(&self) -> anyhow::Result<Value> {
        // Use the reports that the sidecar already has. Requesting fresh ones would mean waiting for the
        // slowest node.
        let status = self.node.status().await.inspect(super::names::learn)?;
        let failovers = failovers::fetch(&self.node, None).await?;
        let failovers = failovers.iter().map(failovers::failover_json);
        Ok(json!({ "status": status::status_json(&status), "failovers": failovers.collect::<Vec<_>>() }))
    }

    /// Returns the failover that the query parameter `id` selects, including its handles.
    async fn failover(&self, uri: &Uri) -> anyhow::Result<Value> {
        let id = parameter(uri, "id").context("the id is missing")?.parse()?;
        let failover = failovers::fetch(&self.node, Some(id)).await?.pop();
        let mut failover = failovers::failover_json(&failover.context("the history has no such failover")?);
        self.with_names(move |names| {
            let handles = failover["handles"].as_array_mut().expect("it is a list");
            names.learn(handles.iter().filter_map(|handle| handle["user_sid"].as_str()));
            for handle in handles {
                handle["user"] = json!(handle["user_sid"].as_str().map(|sid| names.of(sid)));
            }
            failover
        })
        .await
    }

    /// Returns the newest events whose sequence numbers are lower than the query parameter `before`.
    async fn events(&self, uri: &Uri) -> anyhow::Result<Value> {
        let before = parameter(uri, "before").context("the number of an event is missing")?.parse()?;
        Ok(events::newest_json(&self.node, before, EVENTS_MAX).await?.into())
    }

    async fn activity(&self) -> anyhow::Result<Value> {
        let activity = self.node.answer(self.node.ops().activity(ActivityRequest {}).await)?;
        let sample = |Sample { unix_ms, opens, disconnected, services, requests, lost }| {
            json!({
                "unix_ms": unix_ms, "opens": opens, "disconnected": disconnected, "services": services,
                "requests": requests, "lost": lost,
            })
        };
        let samples: Vec<_> = activity.samples.into_iter().map(sample).collect();
        Ok(json!({ "samples": samples, "sample_ms": activity.sample_ms, "unix_ms": activity.unix_ms }))
    }

    /// Runs `look_up` on a blocking thread, because Samba's tools may take seconds.
    async fn with_names<T: Send + 'static>(
        &self,
        look_up: impl FnOnce(&mut UserNames) -> T + Send + 'static,
    ) -> anyhow::Result<T> {
        let names = Arc::clone(&self.user_names);
        let look_up = move || look_up(&mut names.lock());
        Ok(tokio::task::spawn_blocking(look_up).await?)
    }

    /// One page of handles in id order, filtered by the query parameters `after`, `path` and `user`.
    async fn handles(&self, uri: &Uri) -> anyhow::Result<Value> {
        let parameter = |name| parameter(uri, name);
        let mut durable_owner = None;
        if let Some(user) = parameter("user") {
            let sid = self.with_names(move |names| names.sid_of(&user)).await?;
            durable_owner =
                Some(sid.context("no such user is known on this machine; give the whole name, or the SID")?);
        }
        let limit = parameter("limit").and_then(|limit| limit.parse().ok()).unwrap_or(HANDLES_MAX);
        let request = HandlesRequest {
            after: parameter("after").and_then(|after| Some(after.parse::<DurableFileId>().ok()?.0)),
            path: parameter("path"),
            durable_owner,
            limit: limit.clamp(1, HANDLES_MAX),
            ..HandlesRequest::default()
        };
        let mut parts = self.node.answer(self.node.ops().handles(request).await)?;
        let mut all: Vec<Value> = Vec::new();
        while let Some(part) = self.node.next(&mut parts).await? {
            let documents = self.with_names(move |names| {
                let (clock, opens) = handles::decode(part, names)?;
                anyhow::Ok(Vec::from_iter(opens.iter().map(|open| handles::open_json(open, clock, names))))
            });
            all.extend(documents.await??);
        }
        Ok(all.into())
    }
}

/// A query parameter, unless it is empty. Browsers encode a space as `+`.
fn parameter(uri: &Uri, name: &str) -> Option<String> {
    let value = uri.query()?.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))?;
    let value = percent_decode_str(&value.replace('+', " ")).decode_utf8_lossy().into_owned();
    (!value.is_empty()).then_some(value)
}

/// Returns the HTML page, with a fresh nonce for its Content-Security-Policy.
fn page() -> Answer {
    let nonce = format!("{:032x}", rand::random::<u128>());
    let policy = format!(
        "default-src 'none'; script-src 'nonce-{nonce}'; style-src 'nonce-{nonce}'; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'"
    );
    let mut page = content(StatusCode::OK, "text/html; charset=utf-8", HTML.replace(NONCE, &nonce));
    let headers = page.headers_mut();
    let policy = HeaderValue::from_str(&policy).expect("it has only printable characters");
    headers.insert(CONTENT_SECURITY_POLICY, policy);
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    page
}
