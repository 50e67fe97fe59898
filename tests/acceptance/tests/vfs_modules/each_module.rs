//! Runs each VFS module of `modules.txt` through the connections that the shim makes without a client: those
//! of the rehearsals and of the deleter. A module may use a part of such a connection that Samba has left
//! empty. To run only some modules, list them in the environment variable `MODULES`, separated by spaces.

use std::env;

use anyhow::{Context, anyhow, ensure};
use proto::pb::ops::v1::{NodeReport, Outlook};

use crate::data_safety::scene::{EXPIRES_AT_ONCE, Mode, NEW, Scene, TIMEOUT, Visitor, assert_none};
use crate::prelude::*;

/// A line of `modules.txt`.
struct Case {
    share: String,
    section: String,
    flags: Vec<String>,
}

impl Case {
    /// The cases for the Samba of this test.
    fn all() -> Vec<Self> {
        let text = fs::read_to_string("tests/vfs_modules/modules.txt").unwrap();
        let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        let (minor, _) = samba().release();
        let wanted = env::var("MODULES").ok();
        let applies = |case: &Self| {
            let bound = |name| case.value(name).map_or(minor, |bound| bound.parse().unwrap());
            (bound("from=")..=bound("until=")).contains(&minor)
                && wanted.as_ref().is_none_or(|wanted| wanted.split(' ').any(|it| it == case.share))
        };
        lines.map(Self::parse).filter(applies).collect()
    }

    fn parse(line: &str) -> Self {
        let [modules, flags, options] = Vec::from_iter(line.splitn(3, '|').map(str::trim))[..] else {
            panic!("three fields are expected: {line}")
        };
        let share = modules.split(' ').next().unwrap().to_owned();
        let section = format!("[{share}]\nvfs objects = {modules}\n{}\n", options.replace("; ", "\n"));
        Self { share, section, flags: flags.split(", ").map(str::to_owned).collect() }
    }

    fn value(&self, prefix: &str) -> Option<&str> {
        self.flags.iter().find_map(|flag| flag.strip_prefix(prefix))
    }

    fn is_lost(&self) -> bool {
        self.value("lost").is_some()
    }

    fn marked(&self, scene: &Scene) -> PathBuf {
        scene.cluster.site().dir_of(&self.share).join("marked")
    }

    /// Opens a file that is to survive, and marks another one for deletion.
    async fn prepare(&self, scene: &Scene, client: &Visitor) -> anyhow::Result<Opened> {
        let path = self.value("file=").unwrap_or(r"folder\kept.pmr");
        for folder in path.match_indices('\\').map(|(end, _)| &path[..end]) {
            let request =
                CreateRequest { options: CreateOptions::DIRECTORY_FILE, ..CreateRequest::new(folder) };
            client.tree.create(request).await?.close().await?;
        }
        let kept = client.tree.create(CreateRequest::durable_v2_with_lease(path)).await?;
        ensure!(kept.is_durable());
        kept.write(0, NEW).await?;
        if self.value("no-deletion").is_none() {
            let marked = CreateRequest::durable_v2_with_lease("marked").durable_v2_for(EXPIRES_AT_ONCE);
            let marked = client.tree.create(marked).await?;
            marked.set_delete_pending(true).await?;
            ensure!(marked.is_durable() && self.marked(scene).exists());
        }
        Ok(kept)
    }

    async fn check(&self, scene: &Scene, client: &Visitor, kept: &Opened) -> anyhow::Result<()> {
        let reclaimed = client.reclaim(kept).await;
        if self.is_lost() {
            ensure!(scene.mode != Mode::Plain || reclaimed.is_err(), "plain Samba gives the file back");
        } else {
            let kept = reclaimed.map_err(|status| anyhow!("the reclaim: {status}"))?;
            ensure!(kept.read(0, NEW.len() as u32).await? == NEW);
            kept.write(0, b"more").await?;
        }
        let deleted = async { wait::until!(!self.marked(scene).exists(), "the deletion") };
        timeout(TIMEOUT, deleted).await.context("the deletion")
    }
}

/// Fails if a process of any `smbd` has crashed.
#[track_caller]
fn assert_no_crash(cluster: &Cluster) {
    for node in cluster.file_servers() {
        let log = fs::read(cluster.smbd(node).config_file().with_file_name("log")).unwrap();
        let log = String::from_utf8_lossy(&log);
        let is_crash = |line: &&str| line.contains("INTERNAL ERROR") || line.contains("PANIC");
        let crash = Vec::from_iter(log.lines().skip_while(|line| !is_crash(line)).take(40));
        assert!(crash.is_empty(), "the smbd of node {node} has crashed:\n{}", crash.join("\n"));
    }
}

/// Waits until the spare node has rehearsed a reclaim in each share, and has found no fault in the share.
async fn rehearse(cluster: &Cluster, cases: &[Case]) {
    for case in cases {
        let hash = statedb::fnv_1a(case.share.as_bytes());
        let has_tried = |report: &NodeReport| report.reclaimed_shares.contains(&hash);
        let is_done = |status: StatusResponse| {
            assert_no_crash(cluster);
            let share = status.shares.iter().find(|it| it.share == case.share);
            status.nodes[1].report.as_ref().is_some_and(has_tried)
                && (case.is_lost()
                    || share
                        .is_some_and(|it| it.outlook() == Outlook::Protected && it.would_survive == it.opens))
        };
        wait::until!(
            is_done(cluster.status(1).await.unwrap()),
            "a rehearsal in {}: {:?}",
            case.share,
            cluster.status(1).await.unwrap().warnings
        );
    }
}

#[test(EverySamba, VfsModules, Root)]
async fn each_module_runs_through_a_rehearsal_a_failover_and_a_deletion_without_a_crash() {
    let cases = Case::all();
    assert!(!cases.is_empty(), "there is no such module");
    let smbd = SmbdOptions {
        shares_apart: cases.iter().map(|case| case.share.clone()).collect(),
        more_lines: cases.iter().map(|case| case.section.as_str()).collect(),
        ..SmbdOptions::default()
    };
    for mode in [Mode::Plain, Mode::Strict] {
        eprintln!("{mode:?}");
        let mut scene = Scene::start_with(mode, ClusterOptions { smbd: smbd.clone(), ..pair() }).await;
        let (mut clients, mut wrong) = (Vec::new(), Vec::new());
        for case in &cases {
            let client = scene.client_of(&case.share).await;
            match case.prepare(&scene, &client).await {
                Ok(kept) => clients.push((case, client, kept)),
                Err(error) => wrong.push(format!("{}, before the failover: {error:#}", case.share)),
            }
        }
        if mode == Mode::Strict && wrong.is_empty() {
            rehearse(&scene.cluster, &cases).await;
        }

        scene.fail(clients.iter().map(|(_, client, _)| client)).await;
        for (case, client, kept) in &clients {
            let checked = case.check(&scene, &scene.again(client).await, kept).await;
            wrong.extend(checked.err().map(|error| format!("{}: {error:#}", case.share)));
            assert_no_crash(&scene.cluster);
        }
        assert_none("modules that fail", &wrong);
    }
}
