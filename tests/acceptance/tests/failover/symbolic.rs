//! A Samba that is linked with `-Bsymbolic-functions`, like Ubuntu's.

use crate::prelude::*;

/// C source for a preloaded library that replaces `make_connection_smb2`, so that `smbd` exits at a tree
/// connect. Samba defines and calls that function within one of its own libraries. If Samba is linked with
/// `-Bsymbolic-functions`, the call therefore never reaches the replacement.
const EXIT_AT_TREE_CONNECT: &str = "#include <unistd.h>\nvoid make_connection_smb2(void) { _exit(1); }\n";

/// Connects to the share of a single `smbd`.
async fn tree_connect(tools: SambaTools, options: SmbdOptions) -> Result<(), SmbError> {
    let (site, smbd) = single_smbd(tools, options).await;
    let session = Client::new(site.credentials()).connect(smbd.address()).await.unwrap();
    session.tree_connect(&smbd.share()).await.map(drop)
}

/// Each `smbd` preloads a function that would make it exit at a tree connect. A successful tree connect
/// therefore proves that symbolic linking is in effect. Failovers with such a Samba are tested in
/// [`crate::conformance`].
#[test(Samba, Long)]
async fn opens_are_protected_although_calls_within_a_library_cannot_be_interposed() {
    let symbolic = samba().symbolic().unwrap();
    let exit = Preload::compile(EXIT_AT_TREE_CONNECT).unwrap();
    let smbd = SmbdOptions { env: vec![exit.variable()], ..SmbdOptions::default() };
    tree_connect(symbolic.clone(), smbd.clone()).await.expect("the preloaded function is not reached");

    let options = ClusterOptions { smbd, ..ClusterOptions::pair(PROGRAM, symbolic) };
    let mut cluster = Cluster::start(options).await.unwrap();
    let (_, _session, share) = new_client(&cluster, 0).await;
    open_durable(&share, "file").await;
    cluster.wait_for_protection(0).await.unwrap();
    let rival = Client::new(cluster.credentials());
    let entered = timeout(Duration::from_secs(2), cluster.connect(&rival, 1)).await;
    assert!(!matches!(entered, Ok(Ok(_))), "two nodes serve the share");
}

/// The control: in an ordinary build of Samba, the preloaded function ends the process. With any other build,
/// the test skips itself with [`runner::ignore`]. It is marked `Ci` so that such a skip is noticed: only
/// cargo-nextest, which CI uses, reports it as a failure.
#[test(Samba, Long)]
async fn without_symbolic_linking_the_preloaded_function_is_reached() {
    let exit = Preload::compile(EXIT_AT_TREE_CONNECT).unwrap();
    let smbd = SmbdOptions { env: vec![exit.variable()], ..SmbdOptions::default() };
    let result = tree_connect(samba(), smbd).await;
    drop(exit);
    match result {
        Err(SmbError::Disconnected { .. }) => {}
        Ok(()) => runner::ignore("needs a Samba that is not linked with -Bsymbolic-functions"),
        Err(err) => panic!("{err}"),
    }
}
