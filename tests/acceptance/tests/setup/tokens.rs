//! A token stays secret, and a join that cannot work does not use it up.

use crate::joining::Host;
use crate::prelude::*;

#[test]
fn no_printed_command_has_a_token() {
    let host = Host::new("first");
    let by_init = host.run(&format!("init --name first --address {}", host.address)).unwrap();
    for (printed, count) in [(by_init, 2), (host.run("token create voter").unwrap(), 1)] {
        let lines = Vec::from_iter(printed.lines().filter(|line| line.contains(".v2.")));
        assert_eq!(lines.len(), count, "{printed}");
        assert!(lines.iter().all(|line| line.trim().parse::<proto::join::Token>().is_ok()), "{printed}");
    }
}

#[test]
fn a_token_that_was_an_argument_of_a_failed_join_works_only_on_that_machine() {
    let first = Host::founder("");
    let token = first.token("file-server");
    let new = Host::new("new");
    let join = format!("join {token} --name new --address {}", new.address);
    let rival = std::net::TcpListener::bind(&new.address).unwrap();
    assert!(new.run(&join).unwrap_err().contains("another program listens"));
    drop(rival);

    Host::new("other").assert_refused(&token, "is reserved for the machine");
    assert!(new.run(&join).unwrap().contains("is node 2"));
}

#[test]
fn join_refuses_the_files_of_an_earlier_node_before_it_uses_the_token() {
    let first = Host::founder("");
    let token = first.token("file-server");
    let mut old = Host::founder("");
    old.kill();
    ["tls", "pki"].iter().for_each(|dir| fs::remove_dir_all(old.path(dir)).unwrap());
    fs::remove_file(old.path("node.toml")).unwrap();
    old.name = "old";
    fs::rename(old.path("clusterd.key"), old.path("aside")).unwrap();
    old.assert_refused(&token, "has the data of a cluster");
    fs::remove_dir_all(old.path("data_dir")).unwrap();
    fs::rename(old.path("aside"), old.path("clusterd.key")).unwrap();
    assert!(old.join(&token).unwrap_err().contains("move it away"));
    assert_eq!(first.documents("nodes list").len(), 1);
    assert_eq!(first.documents("token list").iter().filter(|token| token["used"] != 0).count(), 0);

    fs::remove_file(old.path("clusterd.key")).unwrap();
    assert!(old.join(&token).unwrap().contains("is node 2"));
}
