//! Follows `second-site.md`, with clients that go through DFS.

use std::cell::RefCell;
use std::net::IpAddr;

use programs::linux::{Guest, Kernel};

use super::sites::{DISTANCE, GUIDE, PACKAGES, PROJECTS, REMOTE, Sites, Writers, connect};
use crate::guide;
use crate::prelude::*;

/// Copies a file into the share with `smbclient`, through the links of `host`. The file's name is its
/// contents. Returns whether that has succeeded.
async fn put(sites: &Sites, host: IpAddr, name: &str) -> bool {
    let (site, credentials) = (sites.cluster.0.site(), sites.cluster.0.credentials());
    let file = site.dir().join("upload");
    fs::write(&file, name).unwrap();
    let mut smbclient = tokio::process::Command::new(site.tools().program("smbclient").unwrap());
    smbclient.arg(format!("//{host}/dfs")).args(["--configfile", "/dev/null", "--user"]);
    smbclient.arg(format!("{}%{}", credentials.user, credentials.password));
    smbclient.arg("--command").arg(format!(r"put {} {PROJECTS}\{name}", file.display()));
    let output = smbclient.kill_on_drop(true).output().await.unwrap();
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    let is_copied = output.status.success() && !printed.contains("NT_STATUS");
    if !is_copied {
        eprintln!("smbclient at {host}: {}", printed.trim());
    }
    is_copied
}

/// Follows a section of the guide while `smbclient` copies one file after the other. Then asserts that the
/// copy at `site` has them all.
async fn move_under_smbclient(sites: &Sites, section: &str, site: usize) {
    let written = RefCell::new(Vec::new());
    let write = async {
        for name in (0..).map(|number| format!("{}-{number}", rand::random::<u32>())) {
            if put(sites, sites.hosts()[0], &name).await {
                written.borrow_mut().push(name);
            }
        }
    };
    let moved = async {
        wait::until!(!written.borrow().is_empty(), "a file before the move");
        // A dry run would find the writer's files by chance.
        sites.follow(guide::steps(GUIDE, section).last().unwrap()).await;
        let before = written.borrow().len();
        wait::until!(written.borrow().len() > before + 1, "files after the move");
    };
    tokio::select!(() = write => {}, () = moved => {});
    let written = written.into_inner();
    assert!(!sites.copies[1 - site].join(written.last().unwrap()).exists(), "the old copy was written to");
    for name in written {
        assert_eq!(fs::read_to_string(sites.copies[site].join(&name)).ok(), Some(name));
    }
}

#[test(Samba, Smbclient, Networks, Packages(PACKAGES), Ci)]
fn a_share_moves_to_the_remote_node_and_back_and_survives_the_loss_of_the_main_site() {
    in_network(async {
        let mut sites = Sites::start().await;
        let [main, remote] = sites.copies.clone();
        let of_both = |sites: &Sites, command: &str| {
            [&main, &remote].map(|copy| sites.machines[0].sh(&format!("cd {copy:?}; {command}")))
        };
        sites.machines[0].sh(&format!(
            "cd {main:?}; echo old >plan; setfacl -m u:4711:rw plan; setfattr -n security.NTACL -v acl plan
             mkdir this next; echo 1 >this/year; echo 2 >next/year; touch -r this/year next/year"
        ));
        sites.run(REMOTE, "shares sync projects").await.unwrap();
        // Clients can change a file without changing its size or its write time.
        sites.machines[0]
            .sh(&format!("cd {main:?}; touch -r plan ../time; echo new >plan; touch -r ../time plan; mv this last; mv next this"));
        let other =
            connect(&Client::new(sites.cluster.0.credentials()), sites.hosts()[0], SHARE).await.unwrap();
        let bystander = other.create(CreateRequest::new("not durable")).await.unwrap();

        // An open file is listed, and holds the move up.
        let client = Client::new(sites.cluster.0.credentials());
        let share = connect(&client, sites.hosts()[0], PROJECTS).await.unwrap();
        let open = open_durable(&share, "budget").await;
        let listed = sites.cluster.0.holdfast(0, &["shares", "move", PROJECTS, "files3"]).output().unwrap();
        assert!(!listed.status.success() && String::from_utf8_lossy(&listed.stdout).contains("budget"));
        open.close().await.unwrap();
        sites.cluster.0.wait_until("the close", 0, |status| status.opens == 0).await.unwrap();
        sites.follow(&guide::steps(GUIDE, "Move the share")[0]).await;

        move_under_smbclient(&sites, "Move the share", 1).await;
        let [left, arrived] = of_both(&sites, "cat plan this/year; getfattr -dm- plan");
        assert!(left == arrived && left.contains("NTACL") && left.contains("posix_acl"), "{left}\n{arrived}");
        assert!(sites.run(1, "failovers").await.unwrap().contains(PROJECTS));
        follow_schedule(&sites).await;
        move_under_smbclient(&sites, "Move it back", 0).await;
        bystander.write(0, b"it has noticed nothing").await.unwrap();
        sites.cluster.0.wait_for_protection(0).await.unwrap();

        follow_schedule(&sites).await;
        assert!(put(&sites, sites.hosts()[0], "never-copied").await);
        (0..REMOTE).for_each(|node| sites.cut_power(node));
        let names_the_way = |status: &StatusResponse| status.notes.iter().any(|it| it.contains("--disaster"));
        sites.cluster.0.wait_until("the way to go on", REMOTE, names_the_way).await.unwrap();
        let [force, activate] = &guide::steps(GUIDE, "When the main site is lost")[..] else { panic!() };
        sites.follow(force).await;
        sites.cluster.0.start_smbd(REMOTE).await.unwrap();
        assert!(connect(&client, sites.hosts()[1], PROJECTS).await.is_err(), "it has taken over by itself");
        sites.follow(activate).await;
        wait::until!(put(&sites, sites.hosts()[1], "after-the-disaster").await, "the link to the copy");

        let writers = Writers::start(&sites);
        writers.wait_for(1).await;
        sites.machines.iter().for_each(|machine| machine.plug_in());
        for node in 0..REMOTE {
            sites.cluster.0.start_sidecar(node).unwrap();
        }
        let [restore, failback] = &guide::steps(GUIDE, "When it returns")[..] else { panic!() };
        let are_back = |status: &StatusResponse| status.nodes.iter().all(|node| node.report.is_some());
        sites.cluster.0.wait_until("the pair", REMOTE, are_back).await.unwrap();
        sites.follow(restore).await;
        sites.cluster.0.start_all().await.unwrap();
        sites.address_at(0).await;
        wait::until!(put(&sites, sites.hosts()[0], "after-the-return").await, "the links of the pair");
        assert!(connect(&client, sites.hosts()[0], PROJECTS).await.is_err() && writers.count(0) == 0);
        drop(writers);
        sites.cluster.0.wait_for_warning(0, "--overwrite").await.unwrap();
        // Consent lasts only for one attempt.
        let hook = write_hook(&sites.cluster.0, 0, "10-fails", r#"[ "$1" != sync ]"#);
        sites.run(0, "shares sync projects --overwrite").await.unwrap_err();
        fs::remove_file(hook).unwrap();
        for refused in ["shares sync projects", "shares move projects files1 --force"] {
            assert!(sites.run(0, refused).await.unwrap_err().contains("--overwrite"));
        }
        sites.run(REMOTE, "shares sync projects --overwrite").await.unwrap();
        let names = "ls never-copied after-the-* 2>/dev/null || true";
        assert_eq!(of_both(&sites, names), ["never-copied", "after-the-disaster\nafter-the-return"]);
        sites.follow(failback).await;
        assert_eq!(of_both(&sites, names), ["after-the-disaster\nafter-the-return"; 2]);
        sites.cluster.0.wait_for_protection(0).await.unwrap();
    });
}

#[test(Samba, Networks, Packages(PACKAGES))]
fn a_copy_is_not_overwritten_from_other_storage_nor_by_a_node_that_is_cut_off() {
    in_network(async {
        let mut sites = Sites::start().await;
        let [main, remote] = sites.copies.clone();
        make_file(&main.join("plan"), "plan");
        follow_schedule(&sites).await;
        for (node, refusal) in [(0, "is not what was copied here"), (REMOTE, "is not the earlier copy")] {
            sites.machines[node].sh(&format!("mount -t tmpfs none {main:?}; mkdir {main:?}/lost+found"));
            let error = sites.run(REMOTE, "shares sync projects").await.unwrap_err();
            assert!(error.contains(refusal) && remote.join("plan").exists(), "{error}");
            sites.machines[node].sh(&format!("umount {main:?}"));
        }

        let pid = remote.with_file_name("pid");
        write_hook(
            &sites.cluster.0,
            REMOTE,
            "10-slow",
            &format!(r#"[ "$1" != sync ] || {{ echo $$ >{pid:?}; sleep 600; }}"#),
        );
        let sync = sites.run(0, "shares sync projects files3");
        let (failed, hook) = tokio::join!(sync, async {
            let hook = wait::until!(fs::read_to_string(&pid).unwrap_or_default().trim().parse(), "the hook");
            sites.cluster.0.cut_off(REMOTE);
            hook
        });
        assert!(failed.is_err() && !shim_protocol::proc_stat::lives(hook), "the hook has outlived its job");

        sites.cluster.0.kill(REMOTE).unwrap();
        sites.cluster.0.rejoin(REMOTE);
        sites.start_all().await;
        fs::remove_file(&pid).unwrap();
        let mut sync = sites.cluster.0.holdfast(0, &["shares", "sync", PROJECTS, "files3"]).spawn().unwrap();
        let hook = wait::until!(fs::read_to_string(&pid).unwrap_or_default().trim().parse(), "the hook");
        sites.cluster.0.kill(REMOTE).unwrap();
        wait::until!(!shim_protocol::proc_stat::lives(hook), "the end of the hook with its sidecar");
        wait::until!(sync.try_wait().unwrap(), "the end of the command");

        // A machine without the node's data may lack its copy too.
        fs::remove_file(data_dir(&sites.cluster.0, REMOTE).join("placements")).unwrap();
        sites.start_all().await;
        let refusal = sites.run(0, "shares move projects files3 --disaster").await.unwrap_err();
        assert!(refusal.contains("no synchronisation to the remote node 3"), "{refusal}");
    });
}

async fn follow_schedule(sites: &Sites) {
    sites.follow(guide::steps(GUIDE, "Set it up").last().unwrap()).await;
}

#[test(Samba, Networks, Linux("current"), Packages(PACKAGES))]
fn linux_follows_a_forced_move_under_a_writer_and_finds_every_acknowledged_byte() {
    in_network(async {
        let sites = Sites::start().await;
        let mut guest = Guest::boot(Kernel::Current).await.unwrap();
        let path = format!("//{}/dfs/{PROJECTS}", sites.hosts()[0]);
        let mount =
            guest.mount_share(&path, &sites.cluster.0.credentials(), "vers=3.1.1").await.unwrap().path;
        for (site, node) in [(1, "files3"), (0, "files1")] {
            let file = format!("to-{node}");
            // The file stays open. A number counts as acknowledged when its write has returned.
            guest
                .sh(&format!(
                    r#"python3 -c "
import itertools, os
file = os.open('{mount}/{file}', os.O_WRONLY | os.O_CREAT | os.O_SYNC)
for number in itertools.count():
    os.write(file, b'%d\n' % number)
    print(number, flush=True)" >/run/acknowledged 2>/dev/null & echo $! >/run/writer"#
                ))
                .await
                .unwrap();
            wait::until!(guest.sh("test -s /run/acknowledged").await, "the first write");
            sites.run(0, &format!("shares move {PROJECTS} {node} --force")).await.unwrap();
            // The old site refuses the writer from now on.
            let stop = "kill -KILL $(cat /run/writer) || true; cat /run/acknowledged";
            let acknowledged = guest.sh(stop).await.unwrap();
            let follows = format!("mount -i -o remount {mount}; echo >{mount}/at-{node}");
            wait::until!(guest.sh(&follows).await, "the client at {node}");
            assert!(sites.copies[site].join(format!("at-{node}")).exists());
            let found = guest.sh(&format!("cat {mount}/{file}")).await.unwrap();
            assert!(found.starts_with(&acknowledged), "{} of {} bytes", found.len(), acknowledged.len());
        }
    });
}

/// The median time in which a new client logs on, opens a durable handle, writes and closes it.
async fn visit(sites: &Sites) -> Duration {
    let mut times = Vec::new();
    for _ in 0..21 {
        let began = Instant::now();
        let client = Client::new(sites.cluster.0.credentials());
        let share = connect(&client, sites.hosts()[0], PROJECTS).await.unwrap();
        let open = open_durable(&share, &format!("visit {}", rand::random::<u64>())).await;
        open.write(0, b"data").await.unwrap();
        open.close().await.unwrap();
        times.push(began.elapsed());
    }
    times.sort();
    times[times.len() / 2]
}

#[test(Samba, Networks, Packages(PACKAGES), Alone)]
fn the_pair_waits_for_the_remote_node_only_when_it_needs_its_vote() {
    in_network(async {
        let mut sites = Sites::start().await;
        let client = Client::new(sites.cluster.0.credentials());
        let share = connect(&client, sites.hosts()[0], PROJECTS).await.unwrap();
        let open = open_durable(&share, "budget").await;

        // The remote node hands the leadership back by itself.
        let _ = sites.run(0, "leader transfer files3").await;
        let leads = |status: &StatusResponse| status.leader.is_some_and(|leader| leader != node_id(REMOTE));
        sites.cluster.0.wait_until("a leader in the pair", 0, leads).await.unwrap();
        let healthy = visit(&sites).await;
        sites.cluster.0.cut_off(REMOTE);
        let without_link = visit(&sites).await;
        let is_missed = |status: &StatusResponse| status.summary.contains("without a spare");
        sites.cluster.0.wait_until("the loss of the link", 0, is_missed).await.unwrap();
        sites.cluster.0.rejoin(REMOTE);
        sites.cluster.0.kill(REMOTE).unwrap();
        sites.cluster.0.start_all().await.unwrap();
        sites.cluster.0.wait_for_protection(1).await.unwrap();

        sites.cut_power(0);
        wait::until!(sites.machines[1].has_address(sites.hosts()[0]), "the address");
        let share = wait::until!(connect(&client, sites.hosts()[0], PROJECTS).await, "the other node");
        reclaim(&share, &open).await.unwrap();
        let with_its_vote = visit(&sites).await;
        eprintln!(
            "healthy: {healthy:?}, without the link: {without_link:?}, one node down: {with_its_vote:?}"
        );
        assert!(healthy.max(without_link) < 2 * DISTANCE && 2 * DISTANCE < with_its_vote);
        assert_eq!(sites.cluster.0.status(1).await.unwrap().failure_tolerance, 0, "the copy is no spare");
    });
}
