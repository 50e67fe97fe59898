//! `holdfast ui`: the cluster in a browser.
//!
//! The page shows user and file names, which not every local user may see. So the sidecar does not serve the
//! page. This command does, and queries the sidecar with the operator's permissions. A random key in the URL
//! authorizes the browser.
//!
//! The page is one self-contained file. Its Content-Security-Policy allows only its own script and style, so
//! a client-supplied name cannot inject code.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};

use anyhow::Context;
use clap::Args;
use hyper::header::{CONTENT_SECURITY_POLICY, HeaderValue, REFERRER_POLICY};
use hyper::{StatusCode, Uri};
use percent_encoding::percent_decode_str;
use proto::pb::ops::v1::HandlesRequest;
use samba::user_names::UserNames;
use serde_json::{Value, json};
use statedb::DurableFileId;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::output::print;
use super::{failovers, handles, status};
use crate::api::http::{self, Answer, content, text};
use crate::cli::connect::{Connection, Target, ask};
use crate::support::error_chain::chain;

const HTML: &str = include_str!("ui.html");

/// The placeholder in the page for the nonce of the Content-Security-Policy.
const NONCE: &str = "NONCE";

/// Maximum number of handles in one response.
const HANDLES_MAX: u64 = 256;

/// Maximum number of failovers in one response.
const FAILOVERS_MAX: usize = 16;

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
        let page = Page {
            node,
            key: rand::random(),
            user_names: Arc::new(Mutex::new(handles::user_names(&ui.target))),
        };
        print(&format!(
            "Open this address in a browser. It works until you press Ctrl-C:\n\n    http://{}/{:032x}/\n",
            listener.local_addr()?,
            page.key
        ))?;
        http::serve(listener, page, CancellationToken::new()).await;
        Ok(())
    })
}

/// The page and its data source.
#[derive(Debug)]
struct Page {
    node: Connection,
    /// The secret first segment of every URL path.
    key: u128,
    user_names: Arc<Mutex<UserNames>>,
}

impl http::Site for Page {
    async fn answer(&self, uri: &Uri) -> Answer {
        let path = uri.path().strip_prefix('/').and_then(|path| path.split_once('/'));
        let data = match path {
            // Comparing integers takes constant time, so timing does not leak the key.
            Some((key, path)) if u128::from_str_radix(key, 16) == Ok(self.key) => match path {
                "" => return page(),
                "status.json" => self.status().await,
                "handles.json" => self.handles(uri.query().unwrap_or("")).await,
                _ => return text(StatusCode::NOT_FOUND, "there is no such page\n"),
            },
            _ => {
                return text(
                    StatusCode::NOT_FOUND,
                    "the address is incomplete, or its `holdfast ui` has ended\n",
                );
            }
        };
        match data {
            Ok(data) => content(StatusCode::OK, "application/json", data.to_string()),
            Err(error) => text(StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", chain(error.as_ref()))),
        }
    }
}

impl Page {
    async fn status(&self) -> anyhow::Result<Value> {
        let status = status::fetch_from(&self.node).await?;
        let failovers = failovers::fetch(&self.node, None).await?;
        let failovers = failovers.iter().take(FAILOVERS_MAX).map(failovers::failover_json);
        Ok(json!({ "status": status::status_json(&status), "failovers": failovers.collect::<Vec<_>>() }))
    }

    /// One page of handles in id order, filtered by the query parameters `after` and `path`.
    async fn handles(&self, query: &str) -> anyhow::Result<Value> {
        let parameter = |name: &str| {
            let value = query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
            let value = value.map(|value| percent_decode_str(value).decode_utf8_lossy().into_owned());
            value.filter(|value| !value.is_empty())
        };
        let limit = parameter("limit").and_then(|limit| limit.parse().ok()).unwrap_or(HANDLES_MAX);
        let request = HandlesRequest {
            after: parameter("after")
                .and_then(|after| after.parse().ok())
                .map(|after: DurableFileId| after.0),
            path: parameter("path"),
            limit: limit.clamp(1, HANDLES_MAX),
            ..HandlesRequest::default()
        };
        Ok(handles::handles_json(&self.node, request, &self.user_names).await?.into())
    }
}

/// The page, with a new nonce.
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
