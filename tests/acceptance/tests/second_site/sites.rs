//! A pair and a remote node that are set up as `second-site.md` says, with real ssh and rsync.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use harness::machines::Machine;
use harness::samba::SMB_PORT;
use tokio_util::task::AbortOnDropHandle;

use crate::guide::{self, Step};
use crate::prelude::*;
use crate::real_storage::Logged;

pub(super) const GUIDE: &str = "second-site.md";
pub(super) const PACKAGES: &[&str] = &["rsync", "openssh-server", "acl", "attr"];
pub(super) const PROJECTS: &str = "projects";
pub(super) const REMOTE: usize = 2;

/// The delay of the remote node's links, in each direction.
pub(super) const DISTANCE: Duration = Duration::from_millis(50);

pub(super) struct Sites {
    pub(super) cluster: Logged,
    pub(super) machines: Vec<Arc<Machine>>,
    /// The directory of the share at the main site, and at the remote node.
    pub(super) copies: [PathBuf; 2],
}

impl Sites {
    /// Call this [`in_network`].
    pub(super) async fn start() -> Self {
        let machines = Vec::from_iter((0..3).map(|_| Arc::new(Machine::separate())));
        let options = with_share_apart(PROJECTS).on(&machines).with_public_address().with_wires();
        let options = ClusterOptions { voters: 0, remote: Some(REMOTE), wire_delay: DISTANCE, ..options };
        let cluster = Logged(Cluster::start(options).await.unwrap());
        let site = cluster.0.site();
        let copies = [site.dir_of(PROJECTS), make_dir(&site.dir().join("copy"))];
        let mut sites = Self { cluster, machines, copies };
        sites.cluster.0.kill_all().unwrap();
        sites.machines[REMOTE].sh(&format!("mount --bind {:?} {:?}", sites.copies[1], sites.copies[0]));
        sites.start_sshds();

        let [section, hook, first_copy, scheduled] = &guide::steps(GUIDE, "Set it up")[..] else {
            panic!("the guide has other steps");
        };
        (0..3).for_each(|node| sites.install(node, section, hook));
        sites.cluster.0.start_all().await.unwrap();
        sites.cluster.0.wait_for_protection(0).await.unwrap();
        sites.address_at(0).await;
        sites.cluster.0.wait_for_protection(0).await.unwrap();
        let refusal = sites.run(REMOTE, "shares sync projects").await.unwrap_err();
        assert!(refusal.contains("--overwrite"), "{refusal}");
        sites.follow(first_copy).await;
        sites.follow(scheduled).await;
        sites
    }

    /// Gives each machine a host key of its own, and root one key for all of them.
    fn start_sshds(&self) {
        let key = self.cluster.0.site().dir().join("key");
        self.machines[0].sh(&format!("ssh-keygen -qt ed25519 -N '' -f {key:?}"));
        for machine in &self.machines {
            machine.sh(&format!(
                "mkdir -p /root/.ssh /run/sshd; mount -t tmpfs -o mode=700 none /root/.ssh; cd /root/.ssh
                 mount -t tmpfs none /etc/ssh
                 cp {key:?} id_ed25519; cp {key:?}.pub authorized_keys; ssh-keygen -qt ed25519 -N '' -f host
                 /usr/sbin/sshd -f /dev/null -h /root/.ssh/host -o PidFile=none -o StrictModes=no"
            ));
        }
    }

    /// Follows the steps of the guide that change a node's files. Hosts are given by address, because Linux's
    /// client has no resolver here.
    fn install(&self, node: usize, section: &Step, hook: &Step) {
        let cluster = &self.cluster.0;
        let with_addresses = |text: &str| {
            let name = |index: usize| (format!("files{}", index + 1), self.machines[index].address());
            let names = (0..3).map(name).chain([("files".to_owned(), Machine::free_address())]);
            names.fold(text.to_owned(), |text, (name, address)| text.replace(&name, &address.to_string()))
        };
        let links = cluster.smbd(node).config_file().with_file_name("dfs");
        fs::create_dir(&links).unwrap();
        cluster
            .smbd(node)
            .configure(&format!("[dfs]\npath = {}\nmsdfs root = yes\n", links.display()))
            .unwrap();
        let config = fs::read_to_string(cluster.config_file(node)).unwrap();
        fs::write(cluster.config_file(node), config + &with_addresses(&section.block)).unwrap();
        let hooks = cluster.hooks_dir(node);
        let commands = with_addresses(&hook.block)
            .replace("/usr/share/doc/holdfast", concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
            .replace("/etc/holdfast/hooks.d", hooks.to_str().unwrap());
        self.machines[node].sh(&commands);
        replace_in(&hooks.join("60-rsync"), "/var/lib/", &format!("{}-", hooks.display()));
    }

    /// Runs `holdfast` on a node. Returns its output, or else its error.
    pub(super) async fn run(&self, node: usize, arguments: &str) -> Result<String, String> {
        let arguments = Vec::from_iter(arguments.split_whitespace());
        self.cluster.0.run(node, &arguments).await.map_err(|error| error.to_string())
    }

    /// Runs the command of a step on the nodes that its last "On" names, and compares the output.
    pub(super) async fn follow(&self, Step { text, block, output }: &Step) {
        let text = text.to_lowercase();
        let (_, place) = text.rsplit_once("on `").expect("a step says where it is done");
        let names = Vec::from_iter(place.split([' ', ',', '`']).filter(|word| !["", "and"].contains(word)));
        let numbers = names.iter().map_while(|name| name.strip_prefix("files")?.parse::<usize>().ok());
        // At the same time, as a schedule does.
        let on_each = numbers.map(async |number| {
            let printed = self.run(number - 1, block.strip_prefix("holdfast").unwrap()).await;
            let printed = printed.unwrap_or_else(|error| panic!("{block}{error}"));
            eprintln!("files{number}# {block}{printed}");
            assert!(guide::shows(output, &printed), "the guide shows:\n{output}");
        });
        assert!(!futures::future::join_all(on_each).await.is_empty(), "no node is named in {text}");
    }

    pub(super) fn cut_power(&mut self, node: usize) {
        self.machines[node].unplug();
        self.cluster.0.kill(node).unwrap();
    }

    pub(super) async fn start_all(&mut self) {
        self.machines.iter().for_each(|machine| machine.plug_in());
        self.cluster.0.start_all().await.unwrap();
    }

    /// The node of the pair that has the public address.
    pub(super) async fn active(&self) -> usize {
        // A machine that was killed keeps the address on its interface for a while.
        let holder = async || {
            let nodes = self.cluster.0.status(REMOTE).await.ok()?.nodes;
            nodes.iter().position(|node| node.up && !node.public_addresses.is_empty())
        };
        wait::until!(holder().await, "the public address")
    }

    /// Moves the public address to a node of the pair. On a pair, only a drain does that.
    pub(super) async fn address_at(&mut self, node: usize) {
        let holder = self.active().await;
        if holder != node {
            self.cluster.0.drain(holder).await.unwrap();
            wait::until!(self.active().await == node, "the address at the other node");
            self.cluster.0.undrain(holder).await.unwrap();
            self.cluster.0.start_smbd(holder).await.unwrap();
        }
    }

    /// The addresses at which clients reach the two sites.
    pub(super) fn hosts(&self) -> [IpAddr; 2] {
        [Machine::free_address(), self.machines[REMOTE].address()]
    }

    /// The site that has the current copy, as an index of [`Self::copies`].
    pub(super) async fn current(&self, asked: usize) -> usize {
        let shares = self.cluster.0.status(asked).await.unwrap().shares;
        let share = shares.into_iter().find(|share| share.share == PROJECTS).unwrap();
        usize::from(share.placement.unwrap().site != 0)
    }
}

/// Connects to a share at a host.
pub(super) async fn connect(client: &Client, host: IpAddr, share: &str) -> Result<Tree, SmbError> {
    let session = client.connect(SocketAddr::new(host, SMB_PORT)).await?;
    session.tree_connect(&format!(r"\\{host}\{share}")).await
}

/// The name of each file, and the number of its records.
type Written = Mutex<Vec<(String, u64)>>;

/// A client at each site that writes whenever it is let in, whatever DFS says.
pub(super) struct Writers {
    /// What each site has acknowledged.
    written: [Arc<Written>; 2],
    _tasks: [AbortOnDropHandle<()>; 2],
}

impl Writers {
    pub(super) fn start(sites: &Sites) -> Self {
        let written = [Arc::default(), Arc::default()];
        let _tasks = [0, 1].map(|site| {
            let (client, host) = (Client::new(sites.cluster.0.credentials()), sites.hosts()[site]);
            let written = Arc::clone(&written[site]);
            AbortOnDropHandle::new(tokio::spawn(async move {
                loop {
                    let _refused = Self::write(&client, host, &written).await;
                    wait::let_pass("the pace of the attempts", Duration::from_millis(100)).await;
                }
            }))
        });
        Self { written, _tasks }
    }

    async fn write(client: &Client, host: IpAddr, written: &Written) -> anyhow::Result<()> {
        static FILES: AtomicU64 = AtomicU64::new(0);
        const PATIENCE: Duration = Duration::from_secs(3);
        let share = timeout(PATIENCE, connect(client, host, PROJECTS)).await??;
        let name = format!("log {}", FILES.fetch_add(1, Ordering::Relaxed));
        let open = timeout(PATIENCE, share.create(CreateRequest::new(&name))).await??;
        written.lock().unwrap().push((name, 0));
        for record in 0_u64.. {
            timeout(PATIENCE, open.write(8 * record, &record.to_le_bytes())).await??;
            written.lock().unwrap().last_mut().unwrap().1 += 1;
            wait::let_pass("the pace of the writes", Duration::from_millis(5)).await;
        }
        Ok(())
    }

    /// The number of writes that a site has acknowledged.
    pub(super) fn count(&self, site: usize) -> u64 {
        self.written[site].lock().unwrap().iter().map(|(_, records)| records).sum()
    }

    /// Waits until a site acknowledges another write.
    pub(super) async fn wait_for(&self, site: usize) {
        let before = self.count(site);
        wait::until!(self.count(site) > before, "a write at site {site}");
    }

    /// Asserts that a copy has every write that either site has acknowledged.
    #[track_caller]
    pub(super) fn assert_all_in(&self, copy: &Path) {
        for (name, records) in self.written.iter().flat_map(|written| written.lock().unwrap().clone()) {
            let expected = Vec::from_iter((0..records).flat_map(u64::to_le_bytes));
            let found = fs::read(copy.join(&name)).unwrap_or_else(|error| panic!("{name}: {error}"));
            assert!(found.starts_with(&expected), "{name} has {} of {} bytes", found.len(), expected.len());
        }
    }
}
