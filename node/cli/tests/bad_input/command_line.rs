//! Tests what the commands that query a node print, and which errors they report if the node does not answer
//! or gives an invalid answer.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::thread;

use proto::pb::handles::v1::handle_request::Request;
use proto::pb::handles::v1::handle_service_client::HandleServiceClient;
use proto::pb::smb::v1 as smb;
use runner::wait;
use statedb::OpenDescription;
use statedb::fixtures::description;

use crate::sidecar::{Sidecar, Site, assert_says, end, free_endpoint, holdfast, refused};
use crate::smb_server::{ask, attach, attached};

const VERBS: [&str; 3] = ["status", "handles", "events"];

fn refusal(verb: &str, address: SocketAddr) -> String {
    refused(holdfast([verb, "--address", &address.to_string()]))
}

#[test]
fn a_refused_connection_is_reported_with_the_address() {
    for verb in VERBS {
        let address = free_endpoint();
        let error = refusal(verb, address);
        assert_says(&error, &["cannot connect to a sidecar at", &address.to_string(), "Connection refused"]);
    }
}

#[test]
fn an_answer_in_another_protocol_is_reported_with_the_address() {
    for verb in VERBS {
        let address = serve(b"SSH-2.0-OpenSSH_9.2p1\r\n");
        assert_says(&refusal(verb, address), &["holdfast", &address.to_string()]);
    }
}

#[test(Long)]
fn a_node_that_does_not_answer_is_reported_after_a_timeout() {
    for verb in VERBS {
        let address = serve(b"");
        assert_says(&refusal(verb, address), &["no answer", &address.to_string(), "5s"]);
    }
}

#[test]
fn the_error_for_a_missing_configuration_names_the_options() {
    for verb in VERBS {
        let error = refused(holdfast([verb, "--config", "/nonexistent/holdfast.toml"]));
        assert_says(
            &error,
            &["--address HOST:PORT or --config FILE", "/nonexistent/holdfast.toml", "No such file"],
        );
    }
}

#[test]
fn an_invalid_address_is_refused() {
    for address in ["", "nowhere", "http://127.0.0.1:7400", "a b:1"] {
        assert_says(&refused(holdfast(["status", "--address", address])), &["host:port", address]);
    }
}

#[test]
fn a_node_is_found_by_its_configuration() {
    let site = Site::alone();
    let sidecar = Sidecar::spawn_until(site.run(), "starting");
    let status = || {
        let mut by_config = holdfast(["status", "--config"]);
        by_config.arg(site.config());
        end(by_config)
    };
    wait::blocking_until!(status().stdout.contains("leader node 1"), "{}", sidecar.log());
    let status = status();
    assert_eq!(status.exit_code, Some(2), "there is no SMB service: {}{}", status.stdout, status.stderr);
    assert_says(&status.stdout, &["NOT SERVING", "only votes", &site.address().to_string()]);
    sidecar.stop();
}

/// Clients choose the names of files, so control characters in them must not reach the terminal.
#[test]
async fn control_characters_of_names_do_not_reach_the_terminal() {
    let site = Site::alone();
    let _sidecar = site.form_cluster();
    let address = site.address().to_string();
    let mut client = HandleServiceClient::new(site.connect().await);
    let (incarnation, _events) = attached(&mut client, attach(7)).await;
    let serve = smb::ServeShareAt { share: "data".to_owned(), directories: Vec::new() };
    let open = OpenDescription { path: "plans/\u{1b}[2Jsecret.odt".into(), ..description(0x1234) };
    for wanted in [Request::ServeShareAt(serve), Request::Grant(Box::new((&open).into()))] {
        let answer = ask(&mut client, incarnation, wanted).await.expect("an answer");
        assert_eq!(answer.ntstatus, 0, "{}", answer.reason);
    }

    for arguments in [&["handles"][..], &["handles", "show", "1234"], &["handles", "explain", "1234"]] {
        let text = end(holdfast(arguments.iter().chain(&["--address", &address]))).stdout;
        assert_says(&text, &["1234", "plans/\\u{1b}[2Jsecret.odt", "node 1"]);
        assert!(!text.contains('\u{1b}'), "control characters reach the terminal: {text:?}");
    }
    assert_eq!(site.status()["shares"][0]["share"], "data");
}

#[test(Ci)]
async fn events_can_be_followed_and_continued() {
    let site = Site::alone();
    let sidecar = site.form_cluster();
    let address = site.address().to_string();
    let nothing = end(holdfast(["events", "--address", &address]));
    assert!(nothing.success && nothing.stdout.is_empty(), "{} {}", nothing.stdout, nothing.stderr);

    let follow = holdfast(["events", "--follow", "--output", "json", "--address", &address]);
    let follower = Sidecar::spawn(follow);
    let mut client = HandleServiceClient::new(site.connect().await);
    for start in 1..=2 {
        drop(attached(&mut client, attach(start)).await);
        wait::blocking_until!(
            sidecar.log().matches("SMB server detached").count() == usize::from(start),
            "{}",
            sidecar.log()
        );
    }
    // There are now four events: the SMB service has come up and gone down twice.
    let table = end(holdfast(["events", "--after", "2", "--address", &address]));
    let lines: Vec<_> = table.stdout.lines().map(str::trim).collect();
    assert_eq!(lines.len(), 2, "{} {}", table.stdout, table.stderr);
    assert_says(lines[0], &["node 1: its SMB service is up"]);
    assert_says(lines[1], &["node 1: its SMB service is down; 0 handles can be reclaimed, 0 are closed"]);

    let json = end(holdfast(["events", "--after", "2", "--output", "json", "--address", &address])).stdout;
    let events: Vec<serde_json::Value> =
        json.lines().map(|line| serde_json::from_str(line).expect("a line is JSON")).collect();
    assert_eq!((&events[0]["sequence"], &events[0]["kind"]), (&3.into(), &"node-up".into()));
    assert_eq!(events[1]["what"]["owner"], serde_json::json!({ "node_id": 1, "incarnation": 2 }));
    // Wait only for the last event, because `events --follow` may have started too late to see the first.
    wait::blocking_until!(follower.output().contains("\"sequence\":4"), "{}", follower.output());
    let none = end(holdfast(["events", "--after", "4", "--address", &address]));
    assert!(none.success && none.stdout.is_empty(), "{} {}", none.stdout, none.stderr);
}

/// Answers every connection with these bytes, and then stays silent.
fn serve(answer: &'static [u8]) -> SocketAddr {
    let listener = TcpListener::bind(free_endpoint()).expect("it is free");
    let address = listener.local_addr().expect("it is bound");
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            thread::spawn(move || {
                // Errors are ignored, because the caller may have closed the connection.
                let _ = stream.write_all(answer);
                let _ = stream.read_to_end(&mut Vec::new());
            });
        }
    });
    address
}
