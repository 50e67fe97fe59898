//! The short version of the conformance test, like `cargo run --bin conformance -- --short`.

use harness::{
    cluster::ClusterOptions,
    conformance::{self, Options, Promise, RECLAIM_TESTS, SUITES, Servers, TestOutcome},
    proxy::Mode,
    smbtorture,
};

use crate::{PROGRAM, samba};

/// Runs the `smbtorture` tests in which a client loses its connection, reconnects and reclaims its open. They
/// pass on a single `smbd`. If the node is killed before the reconnect, they fail without Holdfast and pass
/// with it.
///
/// This test uses a Samba that is linked like Ubuntu's, whose calls are harder for the shim to intercept.
#[test(Samba, Smbtorture, Long, Alone)]
async fn every_reclaim_test_of_smbtorture_passes_over_a_kill_and_fails_without_holdfast() {
    let tools = samba().symbolic().unwrap();
    let installed = smbtorture::list(&tools, SUITES).unwrap();
    for test in RECLAIM_TESTS {
        assert!(installed.iter().any(|name| name == test), "this smbtorture has no {test}");
    }

    let options = Options {
        cluster: ClusterOptions::pair(PROGRAM, tools),
        kills: 1,
        tests: RECLAIM_TESTS.map(str::to_owned).to_vec(),
        modes: vec![Mode::Kill],
        jobs: 2,
        logs: None,
    };
    let matrix = conformance::run(&options, |_, _| {}).await;
    eprintln!("{}", conformance::table(&matrix));

    let broken: Vec<&Promise> = matrix.promises.iter().filter(|promise| !promise.held()).collect();
    assert!(broken.is_empty(), "{broken:#?}");
    for (servers, mode, outcome) in [
        (Servers::Alone, Mode::Pin, TestOutcome::Pass),
        (Servers::Unprotected, Mode::Kill, TestOutcome::Fail),
        (Servers::Protected, Mode::Kill, TestOutcome::Pass),
    ] {
        let column = conformance::Column { servers, mode };
        let as_expected = matrix.cells.iter().filter(|cell| cell.column == column && cell.outcome == outcome);
        assert_eq!(as_expected.count(), RECLAIM_TESTS.len(), "{column}");
    }
}
