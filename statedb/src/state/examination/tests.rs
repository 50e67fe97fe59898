use super::*;
use crate::fixtures::{OWNER, OneServer, RWH, description, lease};
use crate::{Arbiter, Command, FileChanging, Instance, OpenDescription, Request, StorageChange};

const OPEN: DurableFileId = DurableFileId(1);
const SURVIVOR: NodeId = NodeId(9);

fn file() -> FileKey {
    description(1).file
}

fn stamp(size: u64) -> FileStamp {
    FileStamp { size, ..FileStamp::default() }
}

/// A server with a storage fence, whose client is changing a file.
fn busy(version: ClusterVersion) -> OneServer {
    let mut server = OneServer::with_version(version);
    change_storage(&mut server, StorageChange::Attach { host: "files1".into() });
    let file_state = Some(FileState { synced: stamp(1), is_changing: true, ..FileState::default() });
    let open = OpenDescription { oplock: lease(1, RWH), file_state, ..description(1) };
    server.ask(Request::ServeShare(open.share.clone()));
    assert_eq!(server.ask(Request::Grant(Box::new(open))), Outcome::Granted);
    server
}

fn change_storage(server: &mut OneServer, change: StorageChange) {
    let after = server.state.storage(OWNER.node).map_or(0, |client| client.changed_at);
    server.apply(&Command::ChangeStorage { node: OWNER.node, after, change });
}

fn die(server: &mut OneServer) {
    server.apply(&Command::NodeDown { node: OWNER.node, incarnation: OWNER.incarnation, silence: None });
}

fn fence(server: &mut OneServer) {
    change_storage(server, StorageChange::ConfirmFence { receipt: "".into() });
}

fn register_survivor(server: &mut OneServer) {
    let (instance, arbiter) = (Instance([9; 16]), Arbiter::SmbServer);
    server.apply(&Command::RegisterNode { node: SURVIVOR, instance, arbiter });
}

fn examine(server: &mut OneServer, size: u64, is_final: bool) {
    let files = vec![FileExamined { file: file(), stamp: stamp(size), is_final }];
    server.apply(&Command::FilesExamined { node: SURVIVOR, files });
}

fn due(server: &OneServer) -> Option<Examination> {
    server.state.examination_due(SURVIVOR, file())
}

fn known(server: &OneServer) -> FileState {
    let known = server.state.open(OPEN).unwrap().description.file_state.unwrap();
    server.state.to_compare(SURVIVOR, file(), Some(OPEN), known)
}

#[test]
fn a_file_is_at_rest_after_the_fence_and_in_doubt_if_it_has_changed_before() {
    for (after_fence, is_in_doubt) in [(2, false), (3, true)] {
        let mut server = busy(ClusterVersion::V7);
        register_survivor(&mut server);
        examine(&mut server, 7, true);
        assert_eq!((due(&server), known(&server).examined), (None, None), "its process lives");

        die(&mut server);
        assert_eq!((due(&server), known(&server).is_in_doubt), (Some(Examination::First), true));
        examine(&mut server, 2, false);
        examine(&mut server, after_fence, true);
        assert_eq!(
            (due(&server), known(&server).is_changing),
            (None, true),
            "nothing is final before the fence"
        );

        fence(&mut server);
        examine(&mut server, 7, false);
        assert_eq!(due(&server), Some(Examination::Final), "that examination began before the fence");
        examine(&mut server, after_fence, true);
        examine(&mut server, 7, true);
        let examined = Some(stamp(after_fence));
        assert_eq!(
            known(&server),
            FileState { synced: stamp(1), examined, is_in_doubt, ..FileState::default() }
        );
        assert_eq!(due(&server), None);
    }
}

#[test]
fn if_no_server_could_examine_a_file_it_must_be_as_it_was_reported() {
    let share = description(1).share;
    for (found, except, is_in_doubt) in [(1, vec![], false), (2, vec![], true), (2, vec![share], false)] {
        for is_declared in [true, false] {
            let mut server = busy(ClusterVersion::V7);
            if is_declared {
                die(&mut server);
            }
            server.apply(&Command::MissExaminations { node: SURVIVOR, except: except.clone() });
            register_survivor(&mut server);
            die(&mut server);
            fence(&mut server);
            examine(&mut server, found, true);
            assert_eq!(known(&server).is_in_doubt, is_in_doubt, "{found}, {except:?}, {is_declared}");
        }
    }
}

#[test]
fn an_announced_change_ends_what_an_examination_has_found() {
    let mut server = busy(ClusterVersion::V7);
    server.ask(Request::Disconnect(OPEN));
    examine(&mut server, 2, false);
    let change = FileChanging { file: file(), opens: vec![OPEN], changes_data: true, is_dirty: false };
    assert!(!server.state.reflects(OWNER, &change));
    server.ask(Request::FileChanging(change));
    assert_eq!(known(&server).examined, None);
}

#[test]
fn an_open_in_doubt_is_still_in_doubt_if_its_client_has_missed_the_break() {
    let mut server = busy(ClusterVersion::V7);
    server.apply(&Command::DoubtOpen { open: OPEN });
    server.ask(Request::Disconnect(OPEN));
    examine(&mut server, 1, true);
    assert_eq!((known(&server).loss(), known(&server).is_in_doubt), (None, true));
}

#[test]
fn a_cluster_of_the_previous_version_has_no_examinations_and_no_doubt() {
    let mut server = busy(ClusterVersion::OLDEST);
    die(&mut server);
    register_survivor(&mut server);
    assert_eq!((due(&server), known(&server).is_in_doubt, known(&server).examined), (None, false, None));
}
