//! A reclaim counts as successful only when Samba has granted it. If Samba refuses it, the handle counts as
//! lost and leaves no records behind.

use crate::data_safety::scene::{Mode, OLD, Scene, Visitor, close_reason, id_of, reading};
use crate::prelude::*;

/// Two clients that read one file. Samba before 4.20.6 refuses a reclaim while the file has two opens.
async fn two_readers(scene: &Scene) -> Vec<(Visitor, Opened)> {
    scene.client().await.write("shared", OLD).await;
    let mut readers = Vec::new();
    for _ in 0..2 {
        let client = scene.client().await;
        let open = client.durable(reading("shared")).await;
        readers.push((client, open));
    }
    readers
}

/// Opens a file, and then removes all permissions from it. `smbd` will refuse the reclaim, but only at a late
/// stage.
async fn forbidden(scene: &Scene, client: &Visitor) -> Opened {
    let open = client.open("forbidden").await;
    set_mode(&scene.path("forbidden"), 0);
    // Write after the chmod, so that the last change to the file is made through this open. Otherwise the
    // reclaim would be refused because the file has changed, and not because of its permissions.
    open.write(0, OLD).await.unwrap();
    open
}

async fn assert_no_contradiction(scene: &Scene) {
    for node in scene.node..scene.cluster.len() {
        assert_eq!(scene.cluster.metric(node, "holdfast_contradictions_total").await, 0.0, "node {node}");
    }
}

#[test(EverySamba, Long)]
async fn only_reclaims_that_samba_has_granted_are_reported_as_reclaimed() {
    let tools = samba();
    for mode in [Mode::Plain, Mode::Strict] {
        let mut scene = Scene::start(mode).await;
        let mut opens = two_readers(&scene).await;
        for path in ["sound", "removed", "changed", "forbidden"] {
            let client = scene.client().await;
            let open =
                if path == "forbidden" { forbidden(&scene, &client).await } else { client.open(path).await };
            opens.push((client, open));
        }
        scene.come_to_rest().await;

        scene.fail(opens.iter().map(|(client, _)| client)).await;
        for (client, _) in &mut opens {
            *client = scene.again(client).await;
        }
        fs::remove_file(scene.path("removed")).unwrap();
        fs::write(scene.path("changed"), OLD).unwrap();
        let mut granted = Vec::new();
        let mut refused = Vec::new();
        for (client, open) in &opens {
            match client.reclaim(open).await {
                Ok(_) => granted.push(open.path()),
                Err(_) => refused.push(open),
            }
        }

        let case = format!("{mode:?}, {:?}", tools.release());
        let others: Vec<_> = granted.iter().filter(|path| **path != "shared").collect();
        assert_eq!(others, [&"sound"], "{case}");
        let has_both_readers = granted.len() == 3;
        assert_eq!(has_both_readers, tools.release() >= (20, 6) && tools.release() != (21, 0), "{case}");
        if mode != Mode::Plain {
            assert_reported(&mut scene, &granted, &refused).await;
        }
    }
}

/// Returns the reason that the cluster should report when the open of the file `path` is lost.
fn reason(path: &str) -> &'static str {
    match path {
        "shared" => "several-opens",
        "removed" => "file-missing",
        "changed" => "file-changed",
        _ => "samba-refused",
    }
}

/// Asserts that the granted and refused reclaims are reported correctly by the metrics, the log, and the
/// commands `failovers`, `handles` and `handles explain`.
async fn assert_reported(scene: &mut Scene, granted: &[&str], refused: &[&Opened]) {
    let failover = scene.finished_failover().await;
    for (result, count) in [("reclaimed", granted.len()), ("refused", refused.len())] {
        assert_eq!(failover[result], count, "{failover:#}");
        let series = format!(r#"holdfast_failover_opens_total{{result="{result}"}}"#);
        assert_eq!(scene.cluster.metric(scene.node, &series).await, count as f64, "{series}");
    }
    let reclaims = scene.cluster.metric(scene.node, r#"holdfast_reclaims_total{result="reclaimed"}"#).await;
    assert_eq!(reclaims, granted.len() as f64);
    assert_eq!(scene.handles(), granted);
    for open in refused {
        let id = id_of(open);
        let reason = reason(open.path());
        assert_eq!(close_reason(&failover, open), reason, "{failover:#}");
        let explained = scene.ask(&["handles", "explain", &id]).remove(0);
        assert!(explained["exists"] == false && explained["close_reason"] == reason, "{explained:#}");
        let log = || scene.cluster.sidecar_log(scene.node);
        let lines =
            || log().lines().filter(|line| line.contains("reclaim refused") && line.contains(&id)).count();
        wait::until!(lines() > 0, "{id} in:\n{}", log());
        assert_eq!(lines(), 1, "{id} in:\n{}", log());
    }
}

#[test(Samba, Long)]
async fn a_refused_open_costs_no_later_handle_of_its_file() {
    for mode in [Mode::Plain, Mode::Strict] {
        let mut scene = Scene::start(mode).await;
        let mut readers = two_readers(&scene).await;
        scene.fail(readers.iter().map(|(client, _)| client)).await;
        for (client, open) in &mut readers {
            *client = scene.again(client).await;
            if let Ok(open) = client.reclaim(open).await {
                open.close().await.unwrap();
            }
        }
        // The application opens its file again.
        let (client, _) = readers.remove(0);
        let sound = client.durable(reading("shared")).await;
        scene.repair().await;

        scene.fail([&client]).await;

        scene
            .again(&client)
            .await
            .reclaim(&sound)
            .await
            .unwrap_or_else(|status| panic!("{mode:?}: {status}"));
    }
}

/// In this test, only a connection is lost. No node dies.
#[test(Samba, Long)]
async fn a_client_with_two_opens_of_a_file_causes_no_contradiction_by_a_lost_connection() {
    for mode in [Mode::Plain, Mode::Strict] {
        let scene = Scene::start(mode).await;
        let client = scene.client().await;
        let request = CreateRequest::durable_v2_with_lease("file");
        let opens = [client.durable(request.clone()).await, client.durable(request.durable_v2()).await];
        scene.cluster.smbd(0).lose_client(client.tree.session()).await.unwrap();

        let client = scene.again(&client).await;
        for open in &opens {
            if let Ok(open) = client.reclaim(open).await {
                open.close().await.unwrap();
            }
        }
        let anew = client.open("file").await;

        assert_eq!(anew.lease_state(), LeaseState::READ_WRITE_HANDLE, "{mode:?}");
        if mode != Mode::Plain {
            assert_no_contradiction(&scene).await;
            wait::until!(scene.handles() == ["file"], "one open");
        }
    }
}

#[test(Samba, Long)]
async fn a_refused_open_keeps_neither_its_file_nor_its_share() {
    for mode in [Mode::Plain, Mode::Strict] {
        let mut scene = Scene::start_with(mode, separate()).await;
        let client = scene.client().await;
        let open = forbidden(&scene, &client).await;
        scene.fail([&client]).await;
        let client = scene.again(&client).await;
        client.reclaim(&open).await.unwrap_err();
        if mode == Mode::Plain {
            // Skip the remaining checks for plain Samba, which before 4.19.9 leaves the file locked after a
            // refused reclaim.
            continue;
        }

        set_mode(&scene.path(open.path()), 0o666);
        client.open(open.path()).await.close().await.unwrap();
        // Keep the session, so that the process which refused the reclaim stays alive.
        client.tree.disconnect().await.unwrap();
        scene.node += 1;
        scene.client().await.open(open.path()).await;
    }
}

/// If a client reclaims a leased open under the wrong file name, `smbd` refuses the request but keeps the
/// open.
#[test(Samba, Long)]
async fn an_attempt_after_which_samba_keeps_the_open_is_neither_a_reclaim_nor_a_loss() {
    for mode in [Mode::Plain, Mode::Strict] {
        let mut scene = Scene::start(mode).await;
        let client = scene.client().await;
        let open = client.open("file").await;
        scene.fail([&client]).await;
        let client = scene.again(&client).await;

        assert_eq!(client.reclaim_as(&open, "another").await.err(), Some(NtStatus::INVALID_PARAMETER));
        if mode != Mode::Plain {
            let failover = scene.ask(&["failovers", "show"]).remove(0);
            assert_eq!(
                (&failover["waiting"], &failover["reclaimed"]),
                (&1.into(), &0.into()),
                "{failover:#}"
            );
        }
        client.reclaim(&open).await.unwrap();
        if mode != Mode::Plain {
            assert_reported(&mut scene, &["file"], &[]).await;
        }
    }
}

#[test(Samba, Long)]
async fn a_reclaim_that_another_share_refuses_leaves_the_handle() {
    for mode in [Mode::Plain, Mode::Strict] {
        let mut options = pair();
        options.smbd.more_shares.push("view".to_owned());
        options.smbd.more_lines += "[view]\nread only = yes\n";
        let mut scene = Scene::start_with(mode, options).await;
        let client = scene.client().await;
        let open = client.open("file").await;
        scene.fail([&client]).await;
        let client = scene.again(&client).await;
        let view = scene.smbd().share_called("view");
        let view = client.tree.session().tree_connect(&view).await.unwrap();
        view.create(open.reconnect_request()).await.unwrap_err();
        client.reclaim(&open).await.unwrap_or_else(|status| panic!("{mode:?}: {status}"));
    }
}
