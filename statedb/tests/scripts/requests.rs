//! Parses the script commands that stand for requests from an SMB server.

use std::collections::BTreeMap;
use std::sync::Arc;

use statedb::{
    ByteRangeLock, ClientGuid, CloseReason, CreateGuid, CreateOptions, Directory, Durability, FileChanging,
    FileKey, FileStamp, FileSynced, ImageDigest, LocksChange, OpenDescription, Oplock, OplockState, Reclaim,
    Request, ShareName, Sid, State, Update, fixtures,
};

use super::Result;
use super::arguments::{Arguments, access, bytes16, length, number, one_of, open_id, text};

/// Maps the file names that a script uses to made-up inode numbers.
#[derive(Default)]
pub(crate) struct Files(BTreeMap<String, u64>);

impl Files {
    /// Returns the key of the named file. A name that is used for the first time gets the next inode number.
    fn key(&mut self, name: &str) -> FileKey {
        let next = self.0.len() as u64 + 1;
        FileKey { device: 1, inode: *self.0.entry(name.to_owned()).or_insert(next), extid: 0 }
    }
}

pub(crate) fn request(
    name: &str,
    args: &mut Arguments<'_>,
    state: &State,
    files: &mut Files,
) -> Result<Request> {
    let open = |args: &mut Arguments<'_>| args.required("open", open_id);
    Ok(match name {
        "file-deleted" => Request::FileDeleted(files.key(&args.required("file", text)?)),
        "begin-create" => Request::BeginCreate(statedb::BeginCreate {
            name: statedb::NameHash(files.key(&args.required("file", text)?).inode),
            create_guid: args.required("create_guid", create_guid)?,
            directory: args.has("replaced").into(),
            file_exists: args.has("exists"),
        }),
        "end-create" => Request::EndCreate(statedb::NameHash(files.key(&args.required("file", text)?).inode)),
        "grant" => {
            let id = open(args)?;
            Request::Grant(Box::new(describe(fixtures::description(id.0), args, files)?))
        }
        "update" => {
            let id = open(args)?;
            let known = state.open(id).map(|open| open.description.clone());
            // With `takes-lock` or `releases-lock`, the update changes only that lock instead of describing
            // the whole open.
            let [taken, released] = ["takes-lock", "releases-lock"].map(|name| args.take(name, number));
            let [taken, released]: [Vec<_>; 2] =
                [taken?, released?].map(|number| number.map(byte_range_lock).into_iter().collect());
            if !taken.is_empty() || !released.is_empty() {
                return Ok(Request::Update(
                    LocksChange { open: id, released, taken, lock_sequence_array: None }.into(),
                ));
            }
            let replaced = args.take("replaces-bytes", number)?.map(image);
            let opens = vec![describe(known.unwrap_or_else(|| fixtures::description(id.0)), args, files)?];
            Request::Update(Update {
                opens,
                replaces: replaced.iter().map(|image| ImageDigest::of(image)).collect(),
                locks: Vec::new(),
            })
        }
        "disconnect" => Request::Disconnect(open(args)?),
        "close" => Request::Close(open(args)?),
        "claim" => {
            let durable_file_id = open(args)?;
            let made_with = fixtures::description(durable_file_id.0).create_guid;
            let create_guid = args.take("create_guid", create_guid)?.unwrap_or(made_with);
            Request::Claim(Reclaim { durable_file_id, create_guid })
        }
        "claim-ahead" => Request::ClaimAhead {
            opens: args.required("opens", |ids| ids.split(',').map(open_id).collect())?,
        },
        "grant-claim" => Request::GrantClaim { open: open(args)?, left: args.required("left", length)? },
        "unprotect" => Request::Unprotect { open: open(args)?, reason: CloseReason::UserBudget },
        "refuse-claim" => Request::RefuseClaim { open: open(args)?, reason: CloseReason::FileRolledBack },
        "note-late-reclaim" => Request::NoteLateReclaim(open(args)?),
        "file-changing" => Request::FileChanging(FileChanging {
            file: files.key(&args.required("file", text)?),
            opens: args.take("open", open_id)?.into_iter().collect(),
            changes_data: args.has("data"),
            is_dirty: args.has("dirty"),
        }),
        "file-synced" => Request::FileSynced(FileSynced {
            file: files.key(&args.required("file", text)?),
            opens: vec![open(args)?],
            is_changing: false,
            unchanged_until_ns: 0,
            synced: FileStamp::default(),
        }),
        "serve-share" => Request::ServeShare(args.required("share", share_name)?),
        "release-share" => Request::ReleaseShare(args.required("share", share_name)?),
        "serve-share-at" => Request::ServeShareAt {
            share: args.required("share", share_name)?,
            directories: [Directory::new(&args.required("directory", text)?)].into(),
        },
        _ => return Err(format!("there is no command {name}").into()),
    })
}

/// Builds the description of an open from `base`, overriding the fields that the script names.
fn describe(base: OpenDescription, args: &mut Arguments<'_>, files: &mut Files) -> Result<OpenDescription> {
    Ok(OpenDescription {
        create_guid: args.take("create_guid", create_guid)?.unwrap_or(base.create_guid),
        client_guid: args
            .take("client_guid", |name| Ok(ClientGuid(bytes16(name))))?
            .unwrap_or(base.client_guid),
        durable_owner: args.take("user", |user| Ok(Sid(user.into())))?.unwrap_or(base.durable_owner),
        share: args.take("share", share_name)?.unwrap_or(base.share),
        file: args.take("file", text)?.map_or(base.file, |name| files.key(&name)),
        create_options: CreateOptions(if args.has("delete-on-close") {
            CreateOptions::DELETE_ON_CLOSE
        } else {
            base.create_options.0
        }),
        granted_access: args.take("access", access)?.unwrap_or(base.granted_access),
        oplock: args.take("oplock", oplock)?.unwrap_or(base.oplock),
        oplock_state: args.take("oplock_state", oplock_state)?.unwrap_or(base.oplock_state),
        durability: args.take("durability", durability)?.unwrap_or(base.durability),
        durable_open_timeout: args.take("timeout", length)?.unwrap_or(base.durable_open_timeout),
        byte_range_locks: args.take("locks", number)?.map_or(base.byte_range_locks, locks),
        image: args.take("bytes", number)?.map_or(base.image, image),
        ..base
    })
}

fn share_name(value: &str) -> Result<ShareName> {
    Ok(ShareName::new(value))
}

fn create_guid(name: &str) -> Result<CreateGuid> {
    Ok(CreateGuid(bytes16(name)))
}

/// Parses an oplock level or a lease state. All leases in scripts have the same key.
fn oplock(value: &str) -> Result<Oplock> {
    let mut oplocks = vec![Oplock::None, Oplock::LevelII, Oplock::Exclusive, Oplock::Batch];
    oplocks.extend((0..=fixtures::RWH).map(|state| fixtures::lease(0x33, state)));
    one_of(&oplocks, value)
}

fn oplock_state(value: &str) -> Result<OplockState> {
    one_of(&[OplockState::Held, OplockState::Breaking], value)
}

fn durability(value: &str) -> Result<Durability> {
    one_of(
        &[Durability::DurableV1, Durability::DurableV2, Durability::Resilient, Durability::Persistent],
        value,
    )
}

fn locks(count: u64) -> Vec<ByteRangeLock> {
    (0..count).map(byte_range_lock).collect()
}

/// An exclusive lock on a range that is derived from `number`. Locks with different numbers do not overlap.
fn byte_range_lock(number: u64) -> ByteRangeLock {
    ByteRangeLock { offset: number * 10, length: 10, exclusive: true }
}

fn image(bytes: usize) -> Arc<[u8]> {
    vec![0x5A; bytes].into()
}
