//! Tests updating Samba while the sidecars keep running. The new version is known, unknown, or patched by a
//! vendor. Unknown and patched versions are imitated by changing a string in copies of Samba's libraries.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst},
    },
};

use crate::prelude::*;

/// A test that takes longer than this counts as hung.
const HUNG_AFTER: Duration = Duration::from_secs(300);

/// The holder of the clients' address while no node serves.
const NOWHERE: usize = usize::MAX;

/// Makes a Samba report the unknown version 4.99.
fn unknown(tools: SambaTools) -> SambaTools {
    let version = tools.version().unwrap();
    tools.with_text(&version, &format!("4.99{}", &version[4..])).unwrap()
}

/// Renames a field in a Samba's durable cookie, as a vendor's patch might.
fn patched(tools: SambaTools) -> SambaTools {
    tools.with_text("write_time_forced", "field_of_a_vendor").unwrap()
}

async fn start(tools: SambaTools) -> Cluster {
    Cluster::start(ClusterOptions::with_samba(PROGRAM, tools)).await.unwrap()
}

async fn install(cluster: &mut Cluster, node: usize, tools: &SambaTools) {
    cluster.smbd_mut(node).install(tools.clone());
    cluster.restart_smbd(node).await.unwrap();
}

/// Waits until the status reports the cluster as unprotected and mentions `reason`.
async fn until_unprotected(cluster: &mut Cluster, reason: &str) {
    let says_so = |status: &StatusResponse| !status.is_protected && format!("{status:?}").contains(reason);
    cluster.wait_until(reason, 2, says_so).await.unwrap();
}

/// Runs `holdfast doctor`, asserts that it fails, and returns its output with the whitespace collapsed.
fn checked(cluster: &Cluster, tools: &SambaTools) -> String {
    let mut check = cluster.holdfast(0, &["doctor"]);
    check.arg("--shim").arg(harness::shim().unwrap()).envs(tools.smbd_environment());
    let output = check.output().unwrap();
    assert!(!output.status.success());
    String::from_utf8(output.stdout).unwrap().split_whitespace().collect::<Vec<_>>().join(" ")
}

async fn enters(cluster: &Cluster, node: usize) -> bool {
    let client = Client::new(cluster.credentials());
    matches!(timeout(Duration::from_secs(3), cluster.connect(&client, node)).await, Ok(Ok(_)))
}

async fn until_enters(cluster: &Cluster, node: usize) {
    wait::until!(enters(cluster, node).await, "the share at node {node}");
}

#[test(Samba, Long)]
async fn an_unknown_samba_serves_at_one_node_without_durable_handles_and_self_fences() {
    let tools = unknown(samba());
    // The control: without Holdfast, handles are durable and two nodes serve the share.
    let plain = ClusterOptions::with_samba(PROGRAM, tools.clone()).unprotected();
    let plain = Cluster::start(plain).await.unwrap();
    let (_session, share) = plain.connect(&Client::new(plain.credentials()), 0).await.unwrap();
    assert!(share.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap().is_durable());
    until_enters(&plain, 1).await;
    drop(plain);

    let options = ClusterOptions::with_samba(PROGRAM, tools.clone()).with_time_for_sidecars();
    let mut cluster = Cluster::start(options).await.unwrap();
    until_unprotected(&mut cluster, "Samba 4.99").await;
    let found = checked(&cluster, &tools);
    assert!(found.contains("is unknown") && found.contains("compared with"), "{found}");
    let client = Client::new(cluster.credentials());
    // Make a tree connect fail in Samba after Holdfast has admitted it. The node must then release the share
    // again. Otherwise it would prevent the other nodes from serving clients.
    cluster.smbd(1).configure("[missing]\npath = /does/not/exist\n").unwrap();
    let failed = client.connect(cluster.smb_address(1)).await.unwrap();
    assert!(failed.tree_connect(&cluster.smbd(1).share_called("missing")).await.is_err());
    cluster.wait_for_log(1, "released a share").await.unwrap();
    let (session, share) = cluster.connect(&client, 0).await.unwrap();
    let open = share.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap();
    assert!(!open.is_durable());
    open.write(0, b"first").await.unwrap();
    assert!(!enters(&cluster, 1).await, "two nodes serve the share");

    restart_sidecar(&mut cluster, 0);
    until_enters(&cluster, 0).await;
    assert!(!enters(&cluster, 1).await, "the restarted sidecar has forgotten the client");
    open.write(0, b"again").await.unwrap();

    session.drop_connection().await;
    let (_session, share) = cluster.connect(&client, 1).await.unwrap();
    let open = share.create(CreateRequest::new("file")).await.unwrap();
    assert_eq!(open.read(0, 5).await.unwrap(), b"again");

    cluster.kill_sidecar(1).unwrap();
    until_enters(&cluster, 2).await;
    assert!(open.write(0, b"split").await.is_err(), "the node without a sidecar was not fenced");
}

/// The node with the patched Samba does not tell the cluster when it changes a file. Once that node has
/// served the share, the cache of an orphan's client may be stale. From then on, no node may let that client
/// reclaim the orphan.
#[test(Samba, Long)]
async fn a_patched_samba_is_named_and_the_orphans_are_closed_before_it_serves() {
    let tools = patched(samba());
    let mut cluster = start(samba()).await;
    cluster.wait_for_protection(2).await.unwrap();
    install(&mut cluster, 1, &tools).await;
    let difference = "vfs_default_durable_cookie has field_of_a_vendor/1 and lacks write_time_forced/1";
    until_unprotected(&mut cluster, difference).await;
    let found = checked(&cluster, &tools);
    assert!(found.contains(difference), "{found}");

    let (client, _session, share) = new_client(&cluster, 0).await;
    let orphan = open_durable(&share, "file").await;
    cluster.kill_smbd(0).unwrap();
    let (other, _share) = cluster.connect(&Client::new(cluster.credentials()), 1).await.unwrap();
    assert!(cluster.opens(1).await.unwrap().is_empty());
    other.drop_connection().await;
    let (_session, share) = cluster.connect(&client, 2).await.unwrap();
    assert!(reclaim(&share, &orphan).await.is_err());

    install(&mut cluster, 1, &samba()).await;
    cluster.start_smbd(0).await.unwrap();
    cluster.wait_for_protection(2).await.unwrap();
}

/// Renames one of Samba's symbols at a time, so that the shim cannot find it. Each new name has the same GNU
/// hash as the old name, so Samba's own libraries still find the function.
///
/// The shim needs the first symbol in the list only for its VFS module. It uses the other two symbols for
/// that module too, and also to delay tree connects if the Samba version is unknown.
#[test(EverySamba, Long)]
async fn a_samba_that_lacks_a_symbol_serves_without_protection_and_the_symbol_is_named() {
    for (symbol, renamed) in [
        ("allow_access_nolog", "allow_access_nolpF"),
        ("lp_autoloaded", "lp_autoloadfC"),
        ("lp_const_servicename", "lp_const_servicenanD"),
    ] {
        let mut cluster = start(samba().with_symbol(symbol, renamed).unwrap()).await;

        until_unprotected(&mut cluster, &format!("the symbol {symbol} is missing")).await;

        let (_session, share) = cluster.connect(&Client::new(cluster.credentials()), 0).await.unwrap();
        let open = share.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap();
        assert!(!open.is_durable());
        open.write(0, b"data").await.unwrap();
        assert!(!enters(&cluster, 1).await, "two nodes serve the share");
    }
}

/// A library that imitates a Samba with an additional member in `files_struct`. It shifts the fields only in
/// the first two handles, which are the ones that the shim checks.
const BACKPORT: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <string.h>
static int calls;
void fsp_set_fd(char *fsp, int fd) {
    ((typeof(fsp_set_fd) *)dlsym(RTLD_NEXT, "fsp_set_fd"))(fsp, fd);
    calls++;
    SHIFT;
}"#;

#[test(EverySamba, Long)]
async fn a_samba_with_one_more_private_member_serves_without_protection() {
    for (shift, finding) in [
        ("if (calls == 1) memmove(fsp + 136, fsp + 128, 128)", "files_struct.fsp_name has moved"),
        ("if (calls == 2) *(unsigned *)(fsp + 124) <<= 1", "files_struct.fsp_flags has moved"),
    ] {
        let preload = Preload::compile(&BACKPORT.replace("SHIFT", shift)).unwrap();
        let mut cluster = Cluster::start(separate().with_preload(&preload)).await.unwrap();

        until_unprotected(&mut cluster, finding).await;

        let (_session, share) = cluster.connect(&Client::new(cluster.credentials()), 0).await.unwrap();
        let open = share.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap();
        assert!(!open.is_durable());
        open.write(0, b"data").await.unwrap();
    }
}

/// Clients that write without a pause, through an address that moves between the nodes.
struct Load {
    nodes: Vec<(SocketAddr, String)>,
    /// The index of the node to which the clients currently connect.
    node: AtomicUsize,
    writes: [AtomicU64; 4],
    reclaimed: AtomicU64,
    lost: AtomicU64,
    is_over: AtomicBool,
}

/// Asserts that each client's file has the last value that was acknowledged.
fn assert_last_writes(cluster: &Cluster, written: Vec<u64>) {
    for (number, last) in written.into_iter().enumerate() {
        let file = cluster.site().share_dir().join(format!("file{number}"));
        assert_eq!(fs::read(file).unwrap(), last.to_le_bytes());
    }
}

impl Load {
    /// Clients whose address is at `node`.
    fn at(cluster: &Cluster, node: usize) -> Arc<Self> {
        Arc::new(Self {
            nodes: cluster
                .file_servers()
                .map(|node| (cluster.smb_address(node), cluster.share(node)))
                .collect(),
            node: AtomicUsize::new(node),
            writes: Default::default(),
            reclaimed: AtomicU64::new(0),
            lost: AtomicU64::new(0),
            is_over: AtomicBool::new(false),
        })
    }

    /// Connects to the node that currently has the address. Panics if that node refuses the client.
    async fn connect(&self, client: &Client) -> (Session, Tree) {
        loop {
            let node =
                wait::until!(Some(self.node.load(SeqCst)).filter(|node| *node != NOWHERE), "the address");
            let (address, share) = &self.nodes[node];
            let connect = async {
                let session = client.connect(*address).await?;
                let share = session.tree_connect(share).await?;
                Ok::<_, SmbError>((session, share))
            };
            match connect.await {
                Ok(connected) => return connected,
                Err(error) => assert_ne!(node, self.node.load(SeqCst), "a client was refused: {error}"),
            }
        }
    }

    /// Repeatedly writes an increasing counter to a locked file. Returns the last value that was
    /// acknowledged.
    async fn write(self: Arc<Self>, client: Client, number: usize) -> u64 {
        let writes = &self.writes[number];
        let mut before = None::<Opened>;
        while !self.is_over.load(SeqCst) {
            let (_session, share) = self.connect(&client).await;
            let open = match before.take().filter(Opened::is_durable) {
                Some(open) => {
                    let again = reclaim(&share, &open).await.ok();
                    if again.is_some() { &self.reclaimed } else { &self.lost }.fetch_add(1, SeqCst);
                    again
                }
                None => None,
            };
            let open = match open {
                Some(open) => open,
                None => {
                    let request = CreateRequest::durable_v2_with_lease(format!("file{number}"));
                    let open = share.create(request).await.unwrap();
                    open.lock(&[LockElement::exclusive(0, 8)]).await.unwrap();
                    open
                }
            };
            while !self.is_over.load(SeqCst)
                && open.write(0, &(writes.load(SeqCst) + 1).to_le_bytes()).await.is_ok()
            {
                writes.fetch_add(1, SeqCst);
                wait::let_pass("the pace of the writes", Duration::from_millis(10)).await;
            }
            before = Some(open);
        }
        writes.load(SeqCst)
    }

    /// Waits until each client has written several times more.
    async fn progress(&self) {
        for writes in &self.writes {
            let wanted = writes.load(SeqCst) + 5;
            wait::until!(writes.load(SeqCst) >= wanted, "more writes");
        }
    }

    /// Updates each node as the guide says: drain, update, restart, undrain. The clients are always on the
    /// node that is updated next.
    async fn update(&self, cluster: &mut Cluster, nodes: &[usize], tools: &SambaTools) {
        for &node in nodes {
            self.progress().await;
            self.node.store((node + 1) % cluster.len(), SeqCst);
            cluster.drain(node).await.unwrap();
            let is_left = |status: &StatusResponse| {
                status
                    .shares
                    .iter()
                    .all(|share| share.owner.is_some_and(|owner| owner.node_id != node_id(node)))
            };
            cluster.wait_until("the shares released", node, is_left).await.unwrap();
            install(cluster, node, tools).await;
            cluster.undrain(node).await.unwrap();
        }
        self.progress().await;
    }
}

#[test(EverySamba, Long)]
async fn under_load_samba_is_updated_node_by_node_to_a_known_and_then_to_an_unknown_version() {
    let known = samba();
    let mut cluster = start(SambaTools::find().unwrap()).await;
    let unknown = unknown(known.clone());
    let load = Load::at(&cluster, 0);
    let writer = |number| Arc::clone(&load).write(Client::new(cluster.credentials()), number);
    let writers = futures::future::join_all((0..load.writes.len()).map(writer).collect::<Vec<_>>());
    let clients = load.writes.len() as u64;
    let updates = async {
        load.update(&mut cluster, &[0, 1, 2], &known).await;
        assert_eq!((load.reclaimed.load(SeqCst), load.lost.load(SeqCst)), (3 * clients, 0));
        cluster.wait_for_protection(2).await.unwrap();

        // Update node 0 a second time, so that the clients also move between two nodes with an unknown Samba.
        load.update(&mut cluster, &[0, 1, 2, 0], &unknown).await;
        assert_eq!(load.lost.load(SeqCst), clients, "each handle is lost at the first unknown node");
        until_unprotected(&mut cluster, "Samba 4.99").await;
        load.is_over.store(true, SeqCst);
    };
    let (written, ()) = timeout(HUNG_AFTER, async { tokio::join!(writers, updates) }).await.unwrap();
    assert_last_writes(&cluster, written);
}

/// Follows "With clusterd" in `upgrade.md`, from the installed Samba to another.
async fn update_with_clusterd(site: harness::cluster::Site, new: SambaTools) {
    let mut options = site.options(PROGRAM.into(), SambaTools::find().unwrap());
    options.smbd.global_options.push(("smb3 directory leases".to_owned(), "no".to_owned()));
    let mut cluster = Cluster::start(options).await.unwrap();
    let others = Vec::from_iter(cluster.file_servers().skip(1));
    let load = Load::at(&cluster, 1);
    let writer = |number| Arc::clone(&load).write(Client::new(cluster.credentials()), number);
    let writers = futures::future::join_all((0..load.writes.len()).map(writer).collect::<Vec<_>>());
    let update = async |cluster: &mut Cluster, node: usize| {
        cluster.smbd_mut(node).stop().await.unwrap();
        cluster.kill_clusterd(node);
        cluster.smbd_mut(node).install(new.clone());
    };
    let updates = async {
        load.progress().await;
        load.node.store(0, SeqCst);
        for &node in &others {
            cluster.run(node, &["nodes", "drain", &node_id(node).to_string(), "--force"]).await.unwrap();
            update(&mut cluster, node).await;
            cluster.undrain(node).await.unwrap();
        }
        load.progress().await;
        let began = Instant::now();
        load.node.store(NOWHERE, SeqCst);
        update(&mut cluster, 0).await;
        for &node in &others {
            cluster.start_smbd(node).await.unwrap();
        }
        load.node.store(1, SeqCst);
        load.progress().await;
        eprintln!("the clients have paused for {:?}", began.elapsed());
        cluster.start_smbd(0).await.unwrap();
        cluster.wait_for_protection(0).await.unwrap();
        load.is_over.store(true, SeqCst);
    };
    let (written, ()) = timeout(HUNG_AFTER, async { tokio::join!(writers, updates) }).await.unwrap();
    assert_eq!((load.reclaimed.load(SeqCst), load.lost.load(SeqCst)), (2 * load.writes.len() as u64, 0));
    assert_last_writes(&cluster, written);
}

#[test(OtherSambas, Long)]
async fn under_load_the_pair_gets_another_version_of_samba_and_keeps_its_handles() {
    update_with_clusterd(harness::cluster::Site::Pair, samba()).await;
}

#[test(OtherSambas, Long)]
async fn under_load_the_cluster_gets_another_version_of_samba_and_keeps_its_handles() {
    update_with_clusterd(harness::cluster::Site::Cluster, samba()).await;
}

/// Even a security fix changes the version that Samba compares between the nodes.
#[test(Samba, Ci)]
async fn under_load_the_pair_gets_a_security_fix_of_samba_and_keeps_its_handles() {
    let version = samba().version().unwrap();
    let fixed = samba().with_text(&version, &format!("{}9{}", &version[..5], &version[6..])).unwrap();
    update_with_clusterd(harness::cluster::Site::Pair, fixed).await;
}
