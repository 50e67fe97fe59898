//! Sample messages, for tests and as seeds of the fuzzer.

use crate::frame::PROTOCOL;
use crate::{
    Database, Deleted, Deletion, FileStamp, FileState, HandleState, Intent, Record, RecordKey, Refusal,
    Reply, Request, TdbError,
};

const FILE_STATE: FileState = FileState {
    synced: FileStamp { size: 1, write_time_ns: -2, change_time_ns: 3 },
    is_changing: true,
    unchanged_until_ns: 4,
    born_ns: 6,
    is_dirty: true,
    root_device: 5,
    examined: Some(FileStamp { size: 7, write_time_ns: 8, change_time_ns: 9 }),
    is_in_doubt: true,
};

/// Requests of most kinds.
pub fn requests() -> Vec<Request> {
    let record = |value| Record { database: Database::Leases, key: vec![7; 32], value };
    [
        Request::Hello {
            protocol: PROTOCOL,
            instance: *b"sixteen bytes!!!",
            main_pid: 17,
            pid: 4711,
            samba_version: b"4.17.12".to_vec(),
            client: vec![192, 0, 2, 7],
            smb_conf: b"/etc/samba/smb.conf".to_vec(),
            unbound_hooks: b"messaging_send".to_vec(),
            differences: b"delete_token is missing".to_vec(),
        },
        Request::Store { database: Database::OpenGlobal, key: vec![0, 0, 0, 9], value: vec![3; 648] },
        Request::Store { database: Database::Locking, key: Vec::new(), value: Vec::new() },
        Request::Locks { key: vec![1; 24], released: vec![2; 72], taken: Vec::new() },
        Request::Locked { open: 9, released: Vec::new(), taken: vec![2; 72], sequences: [3; 64] },
        Request::StoreOpen {
            open: 9,
            intent: Intent::New,
            value: vec![3; 648],
            tree_id: 7,
            deletes_file: true,
            has_created: true,
            reopens_silently: true,
            file_state: FILE_STATE,
            groups: None,
        },
        Request::TreeConnect { tree_id: 9, share: b"data".to_vec(), is_home: true, is_smb1: false },
        Request::EnterShare {
            tree_id: 9,
            directory: b"/srv/data".to_vec(),
            device: 0xFD01,
            follows_wide_links: false,
            bypasses_kernel: false,
        },
        Request::Relaxed { tree_id: 9 },
        Request::LeaveShare { tree_id: 9 },
        Request::Delete { database: Database::TconGlobal, key: vec![1, 2, 3, 4] },
        Request::Look { database: Database::OpenGlobal, key: vec![9, 8, 7, 6] },
        Request::Break { receiver: [6; 24], message: vec![5; 33] },
        Request::Handle {
            open: 9,
            state: HandleState {
                position: 1,
                allocation_size: 2,
                is_write_time_sticky: true,
                has_marked_file: false,
            },
        },
        Request::ReclaimRefused { open: 9, tree_id: 7, refusal: Refusal::NotTriedReadOnly },
        Request::Crash { pid: 4711 },
        Request::ReclaimWaits,
        Request::Negotiate,
        Request::LinuxIsHere { client_guid: [3; 16] },
        Request::AwaitWrites { file: [7; 24] },
        Request::UsesStorage {
            share: b"data".to_vec(),
            is_home: false,
            session: crate::StorageSession {
                cluster: b"fsid".to_vec(),
                client: b"client4305".to_vec(),
                mount_point: b"/srv".to_vec(),
                ends_with_process: true,
            },
        },
        Request::CatchUp { open: 9, handle: Some(HandleState::default()) },
        Request::Mirror { database: Database::Leases, key: vec![1; 32], stored: vec![2; 40] },
        Request::Unreported { database: Database::Locking, key: vec![1; 24] },
        Request::Records { records: Vec::new() },
        Request::Records { records: vec![record(None), record(Some(Vec::new())), record(Some(vec![1]))] },
        Request::TimerKill { pid: 4711 },
        Request::Abandon { tdb_error: TdbError::Oom },
    ]
    .into_iter()
    .chain(before_a_create())
    .chain(about_changes())
    .chain(about_common_files())
    .collect()
}

fn about_common_files() -> [Request; 3] {
    [
        Request::EnterFile { tree_id: 9, file: [7; 24] },
        Request::EnterUnprotected {
            tree_id: 9,
            share: b"scans".to_vec(),
            directory: b"/srv/data/scans".to_vec(),
            bypasses_kernel: false,
            file: Some([7; 24]),
        },
        Request::CheckMark {
            share: b"data".to_vec(),
            inode: 2,
            found: b"a 0 0 2".to_vec(),
            replaced: Vec::new(),
            errno: 30,
            is_rehearsal: true,
        },
    ]
}

fn about_changes() -> [Request; 2] {
    [
        Request::Changing {
            file: [7; 24],
            opens: vec![9, 10],
            is_repeated: true,
            changes_data: true,
            is_dirty: false,
        },
        Request::Synced {
            file: [7; 24],
            opens: Vec::new(),
            is_changing: true,
            unchanged_until_ns: 8,
            synced: FILE_STATE.synced,
        },
    ]
}

fn before_a_create() -> [Request; 9] {
    [
        Request::Opening { file: [7; 24], path: b"a/b".to_vec(), may_write: true },
        Request::NextDeletion,
        Request::Examined { found: vec![None, FILE_STATE.examined] },
        Request::InDoubt { open: 7 },
        Request::Deleting { file: [7; 24] },
        Request::Deleted { file: [7; 24], result: Deleted::Failed, status: 0xC000_0022 },
        Request::Contending { file: [7; 24], access: 1, client_guid: [3; 16] },
        Request::Creating(crate::Create {
            name: 1,
            client_guid: [2; 16],
            create_guid: [3; 16],
            directory: 5,
            uid: 1000,
            file: None,
            lease: Some([4; 32]),
            announces: true,
        }),
        Request::NotCreating { name: 1 },
    ]
}

/// Replies of most kinds.
pub fn replies() -> Vec<Reply> {
    let wanted = |database| RecordKey { database, key: vec![5; 24] };
    vec![
        Reply::Welcome,
        Reply::Stranger,
        Reply::Proceed,
        Reply::Refuse { tdb_error: TdbError::Lock },
        Reply::Skip,
        Reply::UnprotectedShare,
        Reply::SyncEachChange,
        Reply::Need { keys: vec![wanted(Database::Locking), wanted(Database::Brlock)] },
        Reply::Exit,
        Reply::Retry,
        Reply::Unavailable { is_served_elsewhere: true },
        Reply::AtOtherSite,
        Reply::WriteMark { mark: b"a 0 0 2".to_vec() },
        Reply::ForeignStorage { why: b"why".to_vec() },
        Reply::NotDurable,
        Reply::Claimed { known: Some(FILE_STATE), deletes_file: true, has_marked_file: false },
        Reply::Replayed { committed: Some(FILE_STATE.synced) },
        Reply::Examine(Box::new(crate::Examination {
            files: vec![crate::NamedFile { file: [7; 24], path: b"file".into() }],
            ..crate::Examination::default()
        })),
        Reply::Delete(Box::new(Deletion {
            share: b"data".to_vec(),
            directory: b"/srv/data".to_vec(),
            path: b"a/b".to_vec(),
            file: [7; 24],
            state: FILE_STATE,
            owner: b"S-1-22-1-1000".to_vec(),
            uid: 1000,
            groups: Some(vec![1, 18, 1, 1]),
        })),
    ]
}
