//! The links of a DFS namespace lead clients to the node that serves their share.

use std::{net::IpAddr, process::Command};

use harness::samba::SMB_PORT;
use nix::sched::{CloneFlags, unshare};

use crate::prelude::*;

/// Three nodes that serve a DFS namespace. Each node has its own copy of the DFS links.
struct Site {
    cluster: Cluster,
    smbclient: PathBuf,
}

impl Site {
    async fn start(samba: SambaTools) -> Self {
        let smbclient = samba.program("smbclient").unwrap();
        let mut options = ClusterOptions::with_samba(PROGRAM, samba);
        // Use the standard port, because clients cannot follow a DFS referral to any other.
        options.smbd.port = Some(SMB_PORT);
        let mut cluster = Cluster::start(options).await.unwrap();
        // Restart the nodes with the DFS settings, now that their addresses are known.
        cluster.kill_all().unwrap();
        let servers = (0..cluster.len())
            .map(|node| {
                format!("{{ node = {}, host = \"{}\" }}", node_id(node), cluster.smb_address(node).ip())
            })
            .collect::<Vec<_>>()
            .join(", ");
        for node in 0..cluster.len() {
            let directory = cluster.smbd(node).config_file().with_file_name("dfs");
            fs::create_dir(&directory).unwrap();
            let share = format!("[dfs]\npath = {}\nmsdfs root = yes\n", directory.display());
            cluster.smbd(node).configure(&share).unwrap();
            let config = fs::read_to_string(cluster.config_file(node)).unwrap();
            let dfs = format!(
                "[samba.dfs]\nshare = \"dfs\"\nservers = [{servers}]\nlinks = [{{ name = \"{SHARE}\" }}]\n"
            );
            fs::write(cluster.config_file(node), config + &dfs).unwrap();
        }
        cluster.start_all().await.unwrap();
        Self { cluster, smbclient }
    }

    fn host(&self, node: usize) -> IpAddr {
        self.cluster.smb_address(node).ip()
    }

    /// Waits until the link on node `of` lists node `to` as its first target.
    #[track_caller]
    fn wait_for_link(&self, of: usize, to: usize) {
        let link = self.cluster.smbd(of).config_file().with_file_name("dfs").join(SHARE);
        let expected = format!(r"msdfs:{}\{SHARE},", self.host(to));
        let text = || fs::read_link(&link).map(|text| text.display().to_string()).unwrap_or_default();
        wait::blocking_until!(
            wait::is(text(), |text| text.starts_with(&expected)),
            "{expected:?} in {link:?}"
        );
    }

    /// The node that `smbclient` reaches when it follows the link on node `from`.
    #[track_caller]
    fn followed(&self, from: usize) -> usize {
        let credentials = self.cluster.credentials();
        let mut smbclient = Command::new(&self.smbclient);
        smbclient.arg(format!("//{}/dfs", self.host(from))).args(["--configfile", "/dev/null"]);
        smbclient.arg("--user").arg(format!("{}%{}", credentials.user, credentials.password));
        smbclient.arg("--command").arg(format!("cd {SHARE}; showconnect"));
        let output = smbclient.output().unwrap();
        let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        let is_there = |node: &usize| printed.contains(&format!("//{}/{SHARE}", self.host(*node)));
        (0..self.cluster.len()).find(is_there).unwrap_or_else(|| panic!("{}: {printed}", output.status))
    }
}

#[test(Samba, Smbclient, Networks, Long)]
fn smbclient_follows_the_links_to_the_serving_node_through_a_failover_and_back() {
    let samba = samba();
    // Move this thread and its children into a new network namespace, where the SMB port is free.
    unshare(CloneFlags::CLONE_NEWNET).expect("root makes namespaces; a container needs CAP_SYS_ADMIN");
    assert!(Command::new("ip").args(["link", "set", "lo", "up"]).status().unwrap().success());
    on_this_thread(follow_the_links(samba));
}

async fn follow_the_links(samba: SambaTools) {
    let mut site = Site::start(samba).await;
    let client = Client::new(site.cluster.credentials());

    // While a client uses the share at a node, the links of all nodes lead there.
    let (session, share) = site.cluster.connect(&client, 1).await.unwrap();
    let open = share.create(CreateRequest::durable_v2_with_lease("report")).await.unwrap();
    for from in 0..3 {
        site.wait_for_link(from, 1);
    }
    assert_eq!((site.followed(0), site.followed(2)), (1, 1));

    // Kill the serving node. A client that still gets the old link falls back to the link's next target.
    site.cluster.kill(1).unwrap();
    let next = site.followed(0);
    assert_ne!(next, 1);
    drop((share, session));
    let (session, share) = site.cluster.connect(&client, next).await.unwrap();
    let open = reclaim(&share, &open).await.unwrap();
    for from in [0, 2] {
        site.wait_for_link(from, next);
        assert_eq!(site.followed(from), next);
    }

    // When the dead node is back and serves the share again, the link leads clients there.
    site.cluster.start_node(1).await.unwrap();
    site.wait_for_link(1, next);
    assert_eq!(site.followed(1), next);
    open.close().await.unwrap();
    share.disconnect().await.unwrap();
    drop(session);
    let (_session, _share) = site.cluster.connect(&client, 1).await.unwrap();
    let third = if next == 0 { 2 } else { 0 };
    site.wait_for_link(third, 1);
    assert_eq!(site.followed(third), 1);
}
