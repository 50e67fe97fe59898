//! Moves between the nodes of a pair, which have the same storage.

use harness::machines::Machine;
use serde_json::Value;

use super::sites::{PROJECTS, connect};
use crate::command_line::assert_is_documented;
use crate::prelude::*;
use crate::real_storage::Logged;

#[test(Samba, Networks, Ci)]
fn a_share_with_an_address_of_its_own_moves_with_its_handles_and_goes_back_if_a_hook_fails() {
    on_machines(3, async |machines| {
        let (own, common) = (Machine::free_address(), Machine::free_ipv6_address());
        let mut options = with_share_apart(PROJECTS).on(machines).with_public_address();
        options.smbd.shares_apart.push("third".to_owned());
        // Without a preferred node, the two addresses may begin on different nodes.
        options.public_addresses = format!(
            r#"{{ address = "{own}", shares = ["{PROJECTS}"], preferred_node = 1 }}, {{ address = "{common}", shares = ["{SHARE}", "third"], preferred_node = 1 }}"#
        );
        let Logged(cluster) = &mut Logged(Cluster::start(options).await.unwrap());
        cluster.wait_for_protection(0).await.unwrap();
        let holder =
            async |address| wait::until!(machines.iter().position(|it| it.has_address(address)), "it");
        let from = holder(own).await;
        let to = 1 - from;
        let target = node_id(to).to_string();
        let client = Client::new(cluster.credentials());
        let share = connect(&client, own, PROJECTS).await.unwrap();
        let open = open_durable(&share, "budget").await;
        open.lock(&[LockElement::exclusive(0, 1)]).await.unwrap();
        open.write(0, b"figures").await.unwrap();
        let (_client, _session, other) = new_client(cluster, from).await;
        let bystander = other.create(CreateRequest::new("not durable")).await.unwrap();

        let refusal = cluster.run(0, &["shares", "move", SHARE, &target, "--force"]).await.unwrap_err();
        assert!(refusal.to_string().contains("also serves share third"), "{refusal}");

        let hook =
            write_hook(cluster, to, "50-fails", r#"[ "$1" != takeover ] || { echo no volume; exit 1; }"#);
        let failure = cluster.run(0, &["shares", "move", PROJECTS, &target, "--force"]).await.unwrap_err();
        assert!(failure.to_string().contains("no volume"), "{failure}");
        assert_eq!(holder(own).await, from);
        let share = wait::until!(connect(&client, own, PROJECTS).await, "the share");
        let open = reclaim(&share, &open).await.unwrap();
        cluster.wait_for_warning(0, "repeat the move").await.unwrap();
        let ask = async |verb, arguments: &[&str]| {
            let printed = cluster.run(0, &[&["shares", verb, "--output", "json"], arguments].concat()).await;
            let document: Value = serde_json::from_str(&printed.unwrap()).unwrap();
            assert_is_documented(&format!("shares {verb}").replace("sync", "move"), &document);
            document
        };
        ask("cancel", &[PROJECTS]).await;
        assert!(!warns_of(&cluster.status(0).await.unwrap(), "repeat the move"));
        assert_eq!(ask("sync", &[PROJECTS, &target]).await["job"], Value::Null, "there is nothing to copy");

        fs::remove_file(hook).unwrap();
        assert_eq!(ask("move", &[PROJECTS, &target, "--force"]).await["done"], true);
        assert_eq!(holder(own).await, to);
        let share = wait::until!(connect(&client, own, PROJECTS).await, "the share");
        assert_eq!(reclaim(&share, &open).await.unwrap().read(0, 10).await.unwrap(), b"figures");
        bystander.write(0, b"it has noticed nothing").await.unwrap();
        let is_move = |it: &proto::pb::ops::v1::Failover| it.share == PROJECTS && it.reclaimed == 1;
        cluster.wait_for_failover(0, is_move).await.unwrap();
    });
}
