//! Headless Chromium, driven through the DevTools protocol on a socket.

use std::{
    os::{fd::OwnedFd, unix::net},
    process::{Command, Stdio},
};

use harness::process::ProcessGroup;
use runner::wait;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::UnixStream,
    time::timeout,
};

/// The command that starts Chromium, which reads DevTools requests from descriptor 3 and responds on
/// descriptor 4. The sandbox is disabled because it does not work for root.
const START: &str = r#"exec chromium --headless --no-sandbox --disable-gpu --disable-background-networking \
    --no-proxy-server --window-size=1320,1400 --user-data-dir="$HOME" --remote-debugging-pipe 3<&1 4>&1 >&2"#;

/// A browser with one tab.
pub(crate) struct Browser {
    socket: BufReader<UnixStream>,
    session: Option<Value>,
    _process: ProcessGroup,
    _home: TempDir,
}

impl Browser {
    pub(crate) async fn start() -> Self {
        let home = tempfile::tempdir().unwrap();
        let (ours, theirs) = net::UnixStream::pair().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", START]).env("HOME", home.path()).env("TMPDIR", home.path());
        command.stdout(OwnedFd::from(theirs)).stderr(Stdio::null());
        ours.set_nonblocking(true).unwrap();
        let socket = BufReader::new(UnixStream::from_std(ours).unwrap());
        let mut browser =
            Self { socket, session: None, _process: ProcessGroup::spawn(command).unwrap(), _home: home };
        let tab = browser.call("Target.createTarget", json!({ "url": "about:blank" })).await;
        let attach = json!({ "targetId": tab["targetId"], "flatten": true });
        browser.session = Some(browser.call("Target.attachToTarget", attach).await["sessionId"].take());
        browser.call("Runtime.enable", json!({})).await;
        browser
    }

    pub(crate) async fn open(&mut self, url: &str) {
        self.call("Page.navigate", json!({ "url": url })).await;
    }

    /// Puts another tab in front, and waits until the page has noticed it.
    pub(crate) async fn hide(&mut self) {
        self.call("Target.createTarget", json!({ "url": "about:blank" })).await;
        wait::until!(self.with("html", "document.hidden").await == true, "a hidden page");
    }

    /// Undoes [`Self::hide`].
    pub(crate) async fn show(&mut self) {
        self.call("Page.bringToFront", json!({})).await;
    }

    /// From now on, requests for these files get no response.
    pub(crate) async fn stall(&mut self, files: &[&str]) {
        let patterns = Vec::from_iter(files.iter().map(|file| json!({ "urlPattern": format!("*/{file}*") })));
        self.call("Fetch.enable", json!({ "patterns": patterns })).await;
    }

    /// Waits until the visible text of an element has all these parts. Returns the text.
    pub(crate) async fn shows(&mut self, selector: &str, parts: &[&str]) -> String {
        wait::until!(
            {
                let text = self.with(selector, "it?.checkVisibility() ? it.innerText : ''").await;
                wait::is(text.as_str().unwrap().to_owned(), |text| {
                    parts.iter().all(|part| text.contains(part))
                })
            },
            "{parts:?} in {selector} of {}",
            self.with("body", "it.innerText").await
        )
    }

    /// A PNG of the page, from its top to the end of an element.
    pub(crate) async fn screenshot_through(&mut self, selector: &str) -> Vec<u8> {
        let height = self.with(selector, "Math.ceil(it.getBoundingClientRect().bottom) + 16").await;
        let width = self.with("html", "it.clientWidth").await;
        let clip = json!({ "x": 0, "y": 0, "width": width, "height": height, "scale": 1 });
        let picture = self.call("Page.captureScreenshot", json!({ "clip": clip })).await;
        data_encoding::BASE64.decode(picture["data"].as_str().unwrap().as_bytes()).unwrap()
    }

    /// Replaces the text of an input field.
    pub(crate) async fn enter(&mut self, selector: &str, text: &str) {
        self.with(selector, "it.focus(), it.select()").await;
        self.call("Input.insertText", json!({ "text": text })).await;
    }

    /// Evaluates JavaScript in which `it` is the first element that matches.
    pub(crate) async fn with(&mut self, selector: &str, script: &str) -> Value {
        let expression = format!("(it => ({script}))(document.querySelector({}))", json!(selector));
        let mut result = self.call("Runtime.evaluate", json!({ "expression": expression })).await;
        assert!(result["exceptionDetails"].is_null(), "{expression}: {result}");
        result["result"]["value"].take()
    }

    /// Calls a DevTools method. Panics if the page has thrown an exception since the previous call.
    async fn call(&mut self, method: &str, parameters: Value) -> Value {
        let mut request = json!({ "id": 1, "method": method, "params": parameters });
        if let Some(session) = &self.session {
            request["sessionId"] = session.clone();
        }
        self.socket.write_all(format!("{request}\0").as_bytes()).await.unwrap();
        loop {
            let mut bytes = Vec::new();
            timeout(wait::LIMIT, self.socket.read_until(0, &mut bytes)).await.expect(method).unwrap();
            assert_eq!(bytes.pop(), Some(0), "Chromium has ended");
            let mut message: Value = serde_json::from_slice(&bytes).unwrap();
            assert!(
                message["error"].is_null() && message["method"] != "Runtime.exceptionThrown",
                "{message}"
            );
            if message["id"] == 1 {
                return message["result"].take();
            }
        }
    }
}
