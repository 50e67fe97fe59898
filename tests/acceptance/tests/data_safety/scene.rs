//! Provides one interface for two kinds of server: a cluster with Holdfast, and a single `smbd` without
//! Holdfast.

use std::os::unix::fs::MetadataExt;

use serde_json::Value;
use statedb::{ClusterVersion, DurableFileId};

use crate::prelude::*;

/// The time limit for a step. It is much longer than a failover takes on a busy machine, and shorter than
/// SMB's timeouts.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(12);

/// The contents of a file before and after a change. The size is the same.
pub(crate) const OLD: &[u8] = b"old contents";
pub(crate) const NEW: &[u8] = b"new contents";

/// A day in 2001, in seconds since 1970.
pub(crate) const LONG_AGO: u32 = 1_000_000_000;

/// The kind of server that a test runs against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Samba without Holdfast.
    Plain,
    /// Holdfast with its default durability.
    Strict,
    /// Holdfast with `holdfast:durability = relaxed`.
    Relaxed,
}

pub(crate) struct Scene {
    pub(crate) cluster: Cluster,
    pub(crate) mode: Mode,
    /// The node to which clients connect.
    pub(crate) node: usize,
}

impl Scene {
    pub(crate) async fn start(mode: Mode) -> Self {
        Self::start_with(mode, pair()).await
    }

    /// Starts a scene whose default share has a file system of its own, which can lose its page cache.
    pub(crate) async fn on_volume(mode: Mode, file_system: FileSystem) -> Self {
        Self::start_with(mode, pair().with_volume(SHARE, file_system)).await
    }

    /// Starts a scene. `options` describes the cluster for [`Mode::Strict`], and is adapted for the other
    /// modes.
    pub(crate) async fn start_with(mode: Mode, options: ClusterOptions) -> Self {
        let options = match mode {
            // With kernel locks, plain Samba would refuse each locked handle, whatever the test has done.
            Mode::Plain => ClusterOptions { smbd: options.smbd.clone().without_posix_locking(), ..options }
                .unprotected()
                .single(),
            Mode::Strict => options,
            Mode::Relaxed => options.with_share_option("holdfast:durability", "relaxed"),
        };
        let mut cluster = Cluster::start(options).await.unwrap();
        if mode != Mode::Plain {
            cluster.wait_for_version(ClusterVersion::NEWEST).await.unwrap();
        }
        Self { cluster, mode, node: 0 }
    }

    /// The `smbd` to which clients connect.
    pub(crate) fn smbd(&self) -> &Smbd {
        self.cluster.smbd(self.node)
    }

    /// A file or directory of the usual share, as the server sees it.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.cluster.site().share_dir().join(name)
    }

    /// Connects a new client machine to the usual share.
    pub(crate) async fn client(&self) -> Visitor {
        self.client_of(SHARE).await
    }

    pub(crate) async fn client_of(&self, share: &str) -> Visitor {
        // If a leftover open blocks a CREATE, Samba waits 35 s for it. Use a shorter request timeout, so that
        // such a wait fails the test.
        let request_timeout = 2 * TIMEOUT;
        self.enter(Client { request_timeout, ..Client::new(self.cluster.credentials()) }, share).await
    }

    /// Connects a client machine to its share again.
    pub(crate) async fn again(&self, visitor: &Visitor) -> Visitor {
        self.enter(visitor.client.clone(), &visitor.share).await
    }

    async fn enter(&self, client: Client, share: &str) -> Visitor {
        let smbd = self.cluster.smbd(self.node);
        let session = client.connect(smbd.address()).await.unwrap();
        let tree = session.tree_connect(&smbd.share_called(share)).await;
        let tree = tree.unwrap_or_else(|error| panic!("{:?}, share {share}: {error}", self.mode));
        Visitor { client, share: share.to_owned(), tree }
    }

    /// Kills the current node, and directs later connections to the next one. Without Holdfast, drops the
    /// connections of `visitors` instead.
    pub(crate) async fn fail(&mut self, visitors: impl IntoIterator<Item = &Visitor>) {
        if self.mode == Mode::Plain {
            for visitor in visitors {
                self.cluster.smbd(self.node).lose_client(visitor.tree.session()).await.unwrap();
            }
        } else {
            self.cluster.kill(self.node).unwrap();
            self.node = self.cluster.next_file_server(self.node);
        }
    }

    /// Waits until all changes are reported, so that a later change by a local program is noticed.
    pub(crate) async fn come_to_rest(&mut self) {
        if self.mode != Mode::Plain {
            self.cluster.wait_until_at_rest(self.node).await.unwrap();
        }
    }

    /// Waits until the cluster knows each open file as it is, also after a change by another program.
    pub(crate) async fn wait_for_reports(&self) {
        let is_reported = |open: &statedb::Open| {
            let file = self.path(&open.description.path).metadata().unwrap();
            let known = open.description.file_state.unwrap();
            known.synced.change_time_ns == file.ctime() * 1_000_000_000 + file.ctime_nsec()
                && !known.is_changing
        };
        wait::until!(self.cluster.opens(self.node).await.unwrap().iter().all(is_reported), "the reports");
    }

    /// Like [`Self::fail`], but the volumes also lose their unsynced changes.
    pub(crate) async fn cut_power(&mut self, visitors: impl IntoIterator<Item = &Visitor>) {
        self.fail(visitors).await;
        self.cluster.lose_page_cache().unwrap();
    }

    /// Restarts the node that was killed most recently, so that the cluster can survive another failure.
    pub(crate) async fn repair(&mut self) {
        if self.mode != Mode::Plain {
            let servers = self.cluster.file_servers().len();
            self.cluster.start_node((self.node + servers - 1) % servers).await.unwrap();
        }
    }

    /// Runs a `holdfast` command, and returns the JSON documents that it prints.
    pub(crate) fn ask(&self, verb: &[&str]) -> Vec<Value> {
        let output = self.cluster.holdfast(self.node, verb).args(["--output", "json"]).output().unwrap();
        assert!(output.status.success(), "{verb:?}: {}", String::from_utf8_lossy(&output.stderr));
        serde_json::Deserializer::from_slice(&output.stdout).into_iter().map(Result::unwrap).collect()
    }

    /// Waits until no handle of the latest failover is waiting for its client, and returns the report of that
    /// failover.
    pub(crate) async fn finished_failover(&mut self) -> Value {
        self.cluster.wait_for_failover(self.node, |failover| failover.waiting == 0).await.unwrap();
        self.ask(&["failovers", "show"]).remove(0)
    }

    /// The paths of all opens that the cluster knows, sorted.
    pub(crate) fn handles(&self) -> Vec<String> {
        let handles = self.ask(&["handles"]);
        let mut paths: Vec<_> =
            handles.iter().map(|open| open["path"].as_str().unwrap().to_owned()).collect();
        paths.sort();
        paths
    }
}

/// The timeout of a handle that expires as soon as it is disconnected.
pub(crate) const EXPIRES_AT_ONCE: Duration = Duration::from_millis(1);

/// A client machine that is connected to a share.
#[derive(Clone)]
pub(crate) struct Visitor {
    client: Client,
    share: String,
    pub(crate) tree: Tree,
}

impl Visitor {
    /// A durable open with an RWH lease.
    pub(crate) async fn open(&self, path: &str) -> Opened {
        self.durable(CreateRequest::durable_v2_with_lease(path)).await
    }

    pub(crate) async fn durable(&self, request: CreateRequest) -> Opened {
        let open = self.tree.create(request).await.unwrap();
        assert!(open.is_durable(), "{}: {:?}", open.path(), open.response());
        open
    }

    /// Writes to the start of a file through an open that is not durable, and closes it.
    pub(crate) async fn write(&self, path: &str, data: &[u8]) {
        let open = self.tree.create(CreateRequest::new(path)).await.unwrap();
        open.write(0, data).await.unwrap();
        open.close().await.unwrap();
    }

    /// Reclaims an open. Returns the unchanged open, or the status of the refusal.
    pub(crate) async fn reclaim(&self, open: &Opened) -> Result<Opened, NtStatus> {
        self.reclaim_as(open, open.path()).await
    }

    /// Like [`Self::reclaim`], for a file that has been renamed to `path`.
    pub(crate) async fn reclaim_as(&self, open: &Opened, path: &str) -> Result<Opened, NtStatus> {
        let request = CreateRequest { path: path.to_owned(), ..open.reconnect_request() };
        let reclaimed = self.tree.create(request).await;
        let reclaimed =
            reclaimed.map_err(|error| error.status().unwrap_or_else(|| panic!("{path}: {error}")))?;
        assert_eq!(reclaimed.difference_from(open), None, "{path}");
        Ok(reclaimed)
    }
}

/// A durable open with an RH lease, which several clients can have at a time.
pub(crate) fn sharing(path: &str) -> CreateRequest {
    CreateRequest::new(path).with_lease(Lease::request(LeaseState::READ_HANDLE)).durable_v2()
}

/// Like [`sharing`], but without write access.
pub(crate) fn reading(path: &str) -> CreateRequest {
    CreateRequest { desired_access: AccessMask::READ_DATA | AccessMask::READ_ATTRIBUTES, ..sharing(path) }
}

/// The id of an open as `holdfast` prints it.
pub(crate) fn id_of(open: &Opened) -> String {
    DurableFileId(open.file_id().persistent).to_string()
}

/// Returns the reason why an open was lost in a failover, or null if it was not lost.
pub(crate) fn close_reason(failover: &Value, open: &Opened) -> Value {
    let mut handles = failover["handles"].as_array().into_iter().flatten();
    handles
        .find(|handle| handle["id"] == id_of(open))
        .map_or(Value::Null, |handle| handle["close_reason"].clone())
}

/// Fails if any case of a table test went wrong, and lists all such cases.
#[track_caller]
pub(crate) fn assert_none(what: &str, wrong: &[String]) {
    assert!(wrong.is_empty(), "{what}:\n{}", wrong.join("\n"));
}
