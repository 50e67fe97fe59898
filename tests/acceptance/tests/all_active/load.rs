//! Long-running tests. Set `HOLDFAST_ROUNDS` to change how many nodes they kill or how many files they open.

use std::{cell::Cell, net::SocketAddr};

use futures::future::{join_all, select_all};
use harness::net;
use programs::smbtorture::{self, TestResult};

use super::until_vacuumed;
use crate::prelude::*;

fn rounds(default: usize) -> usize {
    std::env::var("HOLDFAST_ROUNDS").map_or(default, |rounds| rounds.parse().unwrap())
}

/// Repeatedly acquires an exclusive open or a byte-range lock, until the connection ends. `grants` counts the
/// acquisitions of all competitors.
async fn compete(
    client: &Client,
    server: SocketAddr,
    is_byte: bool,
    grants: &Cell<u64>,
) -> Result<(), SmbError> {
    let share = client.connect(server).await?.tree_connect(r"\\cluster\share").await?;
    let bytes = share.create(CreateRequest::new("bytes")).await?;
    loop {
        let taken = match is_byte {
            true => bytes.lock(&[LockElement::exclusive(0, 1)]).await.map(|()| None),
            false => share.create(alone("file")).await.map(Some),
        };
        let is_conflict = |error: &SmbError| {
            matches!(error.status(), Some(NtStatus::LOCK_NOT_GRANTED | NtStatus::SHARING_VIOLATION))
        };
        if !taken.as_ref().is_err_and(is_conflict) {
            let file = taken?;
            // The open or lock may have been granted by a node that has died since. A successful echo proves
            // that we still hold it.
            share.session().echo().await?;
            let own = grants.replace(grants.get() + 1) + 1;
            wait::let_pass("the time for a rival to get in", Duration::from_millis(5)).await;
            let has_rival = grants.get() != own;
            share.session().echo().await?;
            assert!(!has_rival, "two holders");
            match file {
                Some(file) => file.close().await?,
                None => bytes.lock(&[LockElement::unlock(0, 1)]).await?,
            }
        }
        wait::let_pass("the pace of a competitor", Duration::from_millis(5)).await;
    }
}

#[test(EverySamba, Manual, Alone)]
async fn a_file_and_a_byte_never_have_two_holders_while_nodes_die() {
    let mut cluster = Cluster::start(all_active().with_wires()).await.unwrap();
    let grants = [Cell::new(0), Cell::new(0)];
    let credentials = cluster.credentials();
    let servers = [0, 1, 2].map(|node| cluster.smb_address(node));
    let competitor = async |number: usize| {
        let kind = number % 2;
        let server = servers[number % 3];
        loop {
            let error = compete(&Client::new(credentials.clone()), server, kind == 1, &grants[kind])
                .await
                .unwrap_err();
            assert!(error.status().is_none(), "{error}");
            wait::let_pass("the pause before a reconnect", Duration::from_millis(50)).await;
        }
    };
    let deaths = async {
        for round in 0..rounds(1000) {
            let victim = rand::random_range(0..3);
            wait::let_pass("a random time", Duration::from_millis(rand::random_range(100..300))).await;
            match round % 4 {
                0 => cluster.pause(victim),
                1 => cluster.cut_off(victim),
                2 => cluster.kill_clusterd(victim),
                _ => cluster.kill(victim).unwrap(),
            }
            cluster
                .wait_until("the result", (victim + 1) % 3, |status| !status.nodes[victim].up)
                .await
                .unwrap();
            cluster.resume(victim);
            cluster.rejoin(victim);
            let before = grants.clone();
            cluster.kill_smbd(victim).unwrap();
            cluster.start_all().await.unwrap();
            wait::until!(
                {
                    cluster.restart_self_fenced().await;
                    grants.iter().zip(&before).all(|(now, before)| now != before)
                },
                "progress in round {round}"
            );
        }
    };
    tokio::select! {
        _ = select_all((0..6).map(|number| Box::pin(competitor(number)))) => unreachable!(),
        () = deaths => eprintln!("grants of the file and of the byte: {:?}", grants.each_ref().map(Cell::get)),
    }
    for node in 0..3 {
        let log = fs::read_to_string(cluster.smbd(node).config_file().with_file_name("log")).unwrap()
            + &cluster.sidecar_log(node);
        assert_eq!(log.lines().find(|line| line.to_lowercase().contains("panic")), None);
    }
}

#[test(Samba, Manual)]
async fn the_databases_are_empty_again_after_a_million_opens() {
    const CLIENTS: usize = 6;
    let cluster = Cluster::start(all_active()).await.unwrap();
    let open_all = async |number: usize| {
        let client = ConnectedClient::connect(&cluster, number % 3).await;
        for _ in 0..rounds(1_000_000).div_ceil(CLIENTS) {
            let request = CreateRequest::new(rand::random_range(0..5000).to_string());
            client.share.create(request).await.unwrap().close().await.unwrap();
        }
        client.session.drop_connection().await;
    };
    join_all((0..CLIENTS).map(open_all)).await;
    until_vacuumed(&cluster).await;
}

#[test(EverySamba, Manual, Alone)]
async fn ten_handles_come_back_and_survivors_open_files_after_each_kind_of_death() {
    let mut cluster = Cluster::start(all_active().with_wires()).await.unwrap();
    for round in 0..rounds(9) {
        let victim = round % 3;
        let fault = ["SIGKILL", "SIGSTOP", "cut link"][round / 3 % 3];
        let mut owner = ConnectedClient::connect(&cluster, victim).await;
        let survivor = ConnectedClient::connect(&cluster, (victim + 1) % 3).await;
        let opens =
            join_all((0..10).map(async |number| owner.open(&format!("{round} {number}")).await)).await;
        let started = Instant::now();
        match fault {
            "SIGKILL" => cluster.kill(victim).unwrap(),
            "SIGSTOP" => cluster.pause(victim),
            _ => cluster.cut_off(victim),
        }
        let reclaim = async {
            owner.reconnect(&cluster, (victim + 2) % 3).await;
            (join_all(opens.iter().map(|open| owner.reclaim(open))).await, started.elapsed())
        };
        let open = async { (survivor.open(&round.to_string()).await, started.elapsed()) };
        let ((opens, reclaimed), (open, opened)) = tokio::join!(reclaim, open);
        eprintln!("{fault}: ten handles after {reclaimed:.2?}, a survivor's open after {opened:.2?}");
        for open in opens.iter().chain([&open]) {
            open.close().await.unwrap();
        }
        cluster.kill(victim).unwrap();
        cluster.rejoin(victim);
        cluster.start_all().await.unwrap();
        cluster.wait_for_protection(victim).await.unwrap();
    }
}

/// Runs `smbtorture` tests, sending each new connection to the next node. The result of a test is `None` if
/// it hangs.
async fn torture(options: ClusterOptions, tests: &[String]) -> Vec<(Option<TestResult>, Option<String>)> {
    let cluster = Cluster::start(options.with_time_for_sidecars()).await.unwrap();
    let nodes = [0, 1, 2].map(|node| cluster.smb_address(node));
    let address = forward(net::free_endpoint(), nodes.into_iter().cycle()).await;
    let mut results = Vec::new();
    for test in tests {
        let report = smbtorture::run(&cluster.site(), address, test, 2 * wait::LIMIT).await.ok();
        results.push(
            report.map_or((None, None), |report| {
                (Some(report.result), smbtorture::explanation(&report.output))
            }),
        );
    }
    results
}

#[test(EverySamba, Ctdb, Smbtorture, Manual)]
async fn smbtorture_across_nodes_has_the_same_results_as_with_ctdbd() {
    let suites = std::env::var("HOLDFAST_SUITES");
    let suites =
        suites.as_deref().unwrap_or("lease. lock. oplock. sharemode. durable-open. durable-v2-open.");
    let list = |suite| smbtorture::list(&crate::samba(), &format!("smb2.{suite}")).unwrap();
    let tests: Vec<_> = suites.split(' ').flat_map(list).collect();
    let (ours, theirs) =
        tokio::join!(torture(all_active(), &tests), torture(all_active().unprotected(), &tests));
    let passed = ours.iter().filter(|(result, _)| *result == Some(TestResult::Success)).count();
    eprintln!("{passed} of {} pass", tests.len());
    let different =
        tests.iter().zip(ours.iter().zip(&theirs)).filter(|(_, (ours, theirs))| ours.0 != theirs.0);
    let different: Vec<_> = different.map(|difference| format!("{difference:?}")).collect();
    assert!(different.is_empty() && passed > 0, "with clusterd, and with ctdbd:\n{}", different.join("\n"));
}
