//! A fault at every request of everyday jobs, beside a lost connection to plain Samba. See
//! [`programs::busy::sweep`].

use programs::busy::sweep::{Case, Fault, Moment, Sweep};

use crate::data_safety::scene::assert_none;
use crate::prelude::*;

/// The faults that the handles have been through before the death.
const EARLIER: [Option<Fault>; 4] = [None, Some(Fault::Reconnect), Some(Fault::Drain), Some(Fault::Death)];

/// Every `n`th of `cases`, beginning at `first`.
fn sample(cases: &[Case], first: usize, n: usize) -> Vec<Case> {
    cases.iter().copied().skip(first).step_by(n).collect()
}

/// Fails if a case was worse, and then keeps the nodes' logs.
fn check(sweep: &Sweep, worse: anyhow::Result<Vec<String>>) {
    let worse = worse.unwrap_or_else(|error| vec![format!("{error:#}")]);
    let logs = std::env::temp_dir().join(format!("holdfast-every-request-{}", std::process::id()));
    if !worse.is_empty() {
        sweep.cluster().keep_logs(&logs).unwrap();
    }
    assert_none(&format!("worse than the control (logs: {})", logs.display()), &worse);
}

/// Runs each case once. Neighbouring cases get different earlier faults.
async fn die_at_every_request(options: ClusterOptions) {
    let mut sweep = Sweep::start(options.with_time_for_sidecars()).await.unwrap();
    let mut worse = Vec::new();
    let rounds = async {
        for (first, earlier) in EARLIER.into_iter().enumerate() {
            let cases = sample(&sweep.cases, first, EARLIER.len());
            worse.extend(sweep.run(&cases, earlier, Fault::Death).await?);
        }
        Ok(())
    };
    let ended: anyhow::Result<()> = rounds.await;
    worse.extend(ended.err().map(|error| format!("{error:#}")));
    check(&sweep, Ok(worse));
}

#[test(EverySamba, Alone)]
async fn a_death_at_every_request_of_a_pair() {
    die_at_every_request(pair()).await;
}

#[test(EverySamba, Alone)]
async fn a_death_at_every_request_of_a_cluster() {
    die_at_every_request(all_active()).await;
}

#[test(SambaVersion("4.25"), Alone)]
async fn a_crash_of_the_process_at_every_request() {
    let mut sweep = Sweep::start(pair().with_time_for_sidecars()).await.unwrap();
    let worse = sweep.run(&sweep.cases.clone(), None, Fault::Crash).await;
    check(&sweep, worse);
}

#[test(Samba, Ext4, Alone)]
async fn a_power_cut_at_every_request_on_durable_handles() {
    let options = pair().with_time_for_sidecars().with_volume(SHARE, FileSystem::Ext4);
    let mut sweep = Sweep::start(options).await.unwrap();
    let cases = Vec::from_iter(sweep.cases.iter().copied().filter(Case::is_synced));
    let worse = sweep.run(&cases, None, Fault::PowerCut).await;
    check(&sweep, worse);
}

/// The sample has the end of each request, and every point of the first CREATE.
#[test(Samba, Ci, Alone)]
async fn a_death_at_a_sample_of_the_requests() {
    let mut sweep = Sweep::start(pair()).await.unwrap();
    let first = sweep.cases[0];
    let is_sampled =
        |case: &Case| case.moment == Moment::After || (case.job, case.step) == (first.job, first.step);
    let cases = Vec::from_iter(sweep.cases.iter().copied().filter(is_sampled));
    assert!(cases.iter().any(|case| matches!(case.moment, Moment::During(4..))), "{cases:?}");
    let worse = sweep.run(&cases, Some(Fault::Reconnect), Fault::Death).await;
    check(&sweep, worse);
}
