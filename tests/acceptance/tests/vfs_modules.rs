//! Tests failovers with commonly used VFS modules and share options, and with clients of several operating
//! systems. In each share, one file is deleted before the client returns, and only that file's handle may be
//! lost.

mod each_module;

use std::iter;

use crate::data_safety::scene::{Mode, Scene};
use crate::prelude::*;

/// The time limit for a tree connect after a node's death. Once the node is declared down, a client normally
/// waits for much less than this. The limit is shorter than the 15 s after which Holdfast refuses a waiting
/// tree connect.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(10);

const TIME_MACHINE: &str = "time machine";

/// A share, and the client that uses it.
struct Case {
    share: &'static str,
    options: &'static str,
    /// The name of the folder that contains the client's file. The path to the file consists of `depth`
    /// nested folders with this name.
    folder: &'static str,
    depth: usize,
    file: &'static str,
    system: ClientSystem,
    /// Whether the client also writes an alternate data stream of the file.
    has_stream: bool,
}

const fn case(share: &'static str, options: &'static str) -> Case {
    let system = ClientSystem::Windows;
    Case { share, options, folder: "folder", depth: 1, file: "file", system, has_stream: false }
}

const CASES: [Case; 14] = [
    Case {
        system: ClientSystem::MacOs,
        has_stream: true,
        ..case("macs", "vfs objects = catia fruit streams_xattr\nfruit:metadata = stream")
    },
    Case {
        system: ClientSystem::MacOs,
        has_stream: true,
        ..case(
            "netatalk",
            "vfs objects = catia fruit streams_xattr\nfruit:metadata = netatalk\nfruit:resource = file",
        )
    },
    // With `fruit:time machine`, the `fruit` module enables durable handles regardless of the share's other
    // options.
    Case {
        system: ClientSystem::MacOs,
        ..case(
            TIME_MACHINE,
            "vfs objects = fruit streams_xattr\nfruit:time machine = yes\n\
             kernel share modes = yes\nposix locking = yes\ndurable handles = no",
        )
    },
    Case { has_stream: true, ..case("depot", "vfs objects = streams_depot") },
    case("recycled", "vfs objects = recycle\nrecycle:repository = .bin\nrecycle:keeptree = yes"),
    case("snapshots", "vfs objects = shadow_copy2\nshadow:snapdir = .snapshots\nshadow:sort = desc"),
    case("acls", "vfs objects = acl_xattr\nacl_xattr:ignore system acls = yes\ninherit acls = yes"),
    case(
        "audited",
        "vfs objects = full_audit time_audit crossrename dirsort aio_pthread\nfull_audit:success = none",
    ),
    case("mapped", "vfs objects = fileid\nfileid:algorithm = fsname"),
    case("forced", "force user = bin\nforce group = mail\ncreate mask = 0600"),
    Case {
        file: ".hidden",
        ..case("hidden", "hide dot files = yes\nmap hidden = yes\nveto files = /*.exe/")
    },
    case("strict", "strict locking = yes\nstrict sync = yes\nstrict allocate = yes\ncase sensitive = yes"),
    Case { folder: "Ablage für Köln", file: "Übersicht €.xlsx", ..case("Büro 2", "msdfs root = yes") },
    Case { folder: LONG_NAME, depth: 12, ..case("deep", "") },
];

/// A name that is almost as long as Linux allows.
const LONG_NAME: &str = match str::from_utf8(&[b'x'; 250]) {
    Ok(name) => name,
    Err(_) => panic!("it is ASCII"),
};

impl Case {
    /// The folder of the client's file on the server.
    fn folder(&self, site: &SambaSite) -> PathBuf {
        let names = iter::repeat_n(self.folder, self.depth);
        iter::once(site.dir_of_share_apart(self.share)).chain(names.map(PathBuf::from)).collect()
    }

    fn request(&self, file: &str) -> CreateRequest {
        let path = format!("{}{file}", format!(r"{}\", self.folder).repeat(self.depth));
        CreateRequest { system: self.system, ..CreateRequest::durable_v2_with_lease(path) }
    }
}

fn options() -> SmbdOptions {
    let sections = CASES.iter().map(|case| format!("[{}]\n{}\n", case.share, case.options));
    SmbdOptions {
        shares_apart: CASES.iter().map(|case| case.share.to_owned()).collect(),
        more_lines: sections.collect(),
        ..SmbdOptions::default()
    }
}

/// The opens of a client in one share.
struct Opens {
    kept: Opened,
    /// The file of this open is deleted on the server.
    missing: Opened,
}

async fn open_all(session: &Session, smbd: &Smbd) -> Vec<Opens> {
    let mut opens = Vec::new();
    for case in &CASES {
        let share = session.tree_connect(&smbd.share_called(case.share)).await.unwrap();
        let create = async |request| {
            let open = share.create(request).await;
            open.unwrap_or_else(|refusal| panic!("{}: {refusal}", case.share))
        };
        let kept = create(case.request(case.file)).await;
        let missing = create(case.request("missing")).await;
        assert!(kept.is_durable() && missing.is_durable(), "{}: {kept:?} {missing:?}", case.share);
        kept.lock(&[LockElement::exclusive(0, 1)]).await.unwrap();
        kept.write(0x10_0000, b"written").await.unwrap();
        if case.has_stream {
            let path = format!("{}:notes", kept.path());
            let lease = Lease::request(LeaseState::READ_WRITE_HANDLE);
            let stream = create(CreateRequest::new(path).with_lease(lease).durable_v2()).await;
            assert!(!stream.is_durable(), "Samba returns no streams");
            stream.write(0, b"a note").await.unwrap();
            stream.close().await.unwrap();
        }
        opens.push(Opens { kept, missing });
    }
    opens
}

async fn reclaim_all(session: &Session, smbd: &Smbd, opens: &[Opens]) {
    for (Case { share, .. }, Opens { kept, missing }) in CASES.iter().zip(opens) {
        let asked_at = Instant::now();
        let tree = session.tree_connect(&smbd.share_called(share)).await;
        let tree = tree.unwrap_or_else(|refusal| panic!("{share}: {refusal}"));
        assert!(asked_at.elapsed() < ADMISSION_TIMEOUT, "{share}: let in after {:?}", asked_at.elapsed());
        let kept = reclaim(&tree, kept).await.unwrap_or_else(|lost| panic!("{share}: {lost:?}"));
        kept.lock(&[LockElement::unlock(0, 1)]).await.unwrap();
        assert_eq!(kept.read(0x10_0000, 7).await.unwrap(), b"written", "{share}");
        let refusal = tree.create(missing.reconnect_request()).await.expect_err(share);
        assert_eq!(refusal.status(), Some(NtStatus::OBJECT_NAME_NOT_FOUND), "{share}: {refusal}");
    }
}

#[test(EverySamba, VfsModules, Root)]
async fn opens_survive_the_death_of_their_node_whatever_modules_their_share_has() {
    for mode in [Mode::Plain, Mode::Strict] {
        let mut scene = Scene::start_with(mode, ClusterOptions { smbd: options(), ..pair() }).await;
        let folders = CASES.map(|case| make_dir(&case.folder(&scene.cluster.site())));
        let client = scene.client_of("IPC$").await;
        if mode == Mode::Strict {
            assert_one_serving_node(&scene.cluster, TIME_MACHINE).await;
        }
        let opens = open_all(client.tree.session(), scene.smbd()).await;
        assert!(mode == Mode::Plain || !warns_of(&scene.cluster.status(0).await.unwrap(), TIME_MACHINE));

        scene.fail([&client]).await;
        folders.iter().for_each(|folder| fs::remove_file(folder.join("missing")).unwrap());
        reclaim_all(scene.again(&client).await.tree.session(), scene.smbd(), &opens).await;
        if mode == Mode::Strict {
            assert_no_contradiction(&scene.cluster, 1).await;
        }
    }
}

/// Asserts that only one node serves the share. Otherwise a client of the second node could change a file
/// that a client of the first one caches.
async fn assert_one_serving_node(cluster: &Cluster, share: &str) {
    let enter =
        async |node: usize| connect_to_share(cluster, &Client::new(cluster.credentials()), node, share).await;
    let entered = enter(1).await.unwrap();
    let refusal = enter(0).await.unwrap_err();
    assert_eq!(refusal.status(), Some(NtStatus::SHARE_UNAVAILABLE), "{share}: {refusal}");
    entered.disconnect().await.unwrap();
}

#[test(Samba, Long)]
async fn locks_that_a_module_takes_within_a_create_come_back() {
    let locks = |scene: &Scene| {
        let mut list = std::process::Command::new(samba().program("smbstatus").unwrap());
        list.args(["--byterange", "-s"]).arg(scene.smbd().config_file());
        String::from_utf8_lossy(&list.output().unwrap().stdout).matches(" 92233720368547").count()
    };
    for mode in [Mode::Plain, Mode::Strict] {
        let options = pair().with_share_option("vfs objects", "fruit streams_xattr");
        let options = options.with_share_option("fruit:locking", "netatalk");
        let mut scene = Scene::start_with(mode, options).await;
        let client = scene.client().await;
        // Ask for `FILE_READ_DATA` and `FILE_WRITE_DATA` explicitly, because the `fruit` module does not map
        // generic rights to them.
        let request =
            CreateRequest { desired_access: AccessMask(0x3), ..CreateRequest::durable_v2_with_lease("file") };
        let open = client.durable(request).await;
        let before = locks(&scene);
        assert!(before > 0);
        scene.fail([&client]).await;
        let _open = scene.again(&client).await.reclaim(&open).await.unwrap();
        assert_eq!(locks(&scene), before, "{mode:?}");
    }
}
