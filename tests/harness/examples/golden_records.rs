//! Writes the golden records for one version of Samba into `samba/records/testdata`. These are the database
//! records that a real smbd stores in the situations that `samba/records/testdata/README.md` lists.
//!
//! ```text
//! cargo run -p harness --example golden_records -- 4.25
//! ```
//!
//! The program must run as root, and needs a root directory in which that version of Samba is installed.

#![expect(clippy::print_stdout, reason = "which files it has written is to be read on a terminal")]

use std::error::Error;
use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use clap::Parser;
use harness::samba::{SambaSite, SambaTools, Smbd, SmbdOptions};
use harness::smb_client::{
    AccessMask, Client, ClientGuid, CreateDisposition, CreateGuid, CreateOptions, CreateRequest, Durability,
    Lease, LeaseKey, LeaseState, LeaseVersion, LockElement, LockSequence, Opened, OplockLevel, Session,
    ShareAccess,
};
use samba::tdb::RawRecord;
use shim_protocol::{
    BoundService, Database, FileState, FilterKey, FrameBuffer, Limits, PageWriter, Reply, Request,
};
use tokio::time;

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// A made-up machine SID, which keeps the SID of the real machine out of the golden records.
const MACHINE_SID: &str = "S-1-5-21-1-2-3";

/// Time limit for the break of a lease.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The access that a Windows client asks for to read and write.
const READ_AND_WRITE: AccessMask = AccessMask(0x0012_019F);

/// Writes the golden records of a version of Samba into `samba/records/testdata`.
#[derive(Parser)]
struct Arguments {
    /// The version, such as 4.25.
    version: String,
}

#[tokio::main]
async fn main() -> Result<()> {
    let version = Arguments::parse().version;
    let directory = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../samba/records/testdata")
        .join(format!("v{}", version.replace('.', "_")));
    fs::create_dir_all(&directory)?;
    Scene::open(&version, directory)?.play().await
}

/// The setup that produces the golden records: an `smbd` with the shim, and a fake sidecar that records the
/// shim's requests.
struct Scene {
    smbd: Smbd,
    site: SambaSite,
    recorder: Arc<Recorder>,
    /// The directory for the records.
    directory: PathBuf,
}

impl Scene {
    fn open(version: &str, directory: PathBuf) -> Result<Self> {
        let tools = SambaTools::in_root(version)?;
        let net = tools.program("net")?;
        let site = SambaSite::new(tools)?;
        let run_directory = site.dir().join("run");
        let recorder = Recorder::start(&run_directory)?;
        // Resolve the symbolic links in the shim's path. Samba runs in its own root directory, where those
        // links may not exist.
        let shim = harness::shim()?.canonicalize()?;
        let env = vec![
            ("LD_PRELOAD".to_owned(), shim.display().to_string()),
            (shim_protocol::RUN_DIR_ENV.to_owned(), run_directory.display().to_string()),
        ];
        let smbd =
            site.smbd("node", SmbdOptions { env, ..SmbdOptions::default().without_posix_locking() })?;
        let status = Command::new(net)
            .args(["setlocalsid", MACHINE_SID, "--configfile"])
            .arg(smbd.config_file())
            .status()?;
        if !status.success() {
            return Err(format!("net setlocalsid: {status}").into());
        }
        Ok(Self { smbd, site, recorder, directory })
    }

    async fn play(mut self) -> Result<()> {
        self.smbd.start().await?;

        // A client loses its connection and reclaims its open.
        let lease = rwh_lease(b"lease-key-report", LeaseVersion::V2 { epoch: 0 });
        let request = durable_v2("report.docx", 1, 60).with_lease(lease);
        self.watch(&request, 1)?;
        let client = self.client(1);
        let (session, share) = self.smbd.connect(&client).await?;
        let open = share.create(request).await?;
        open.write(0, &[b'x'; 5000]).await?;
        open.lock(&[LockElement::exclusive(10, 20)]).await?;
        open.lock(&[LockElement::shared(100, 5)]).await?;
        self.write(
            "stores_of_a_create",
            "every store of one durable CREATE, a WRITE and two LOCKs on a new connection, in their order: what the \
             records look like in between. Then the tree connects",
            self.recorder.take().into_iter().chain(self.records_of(Database::TconGlobal)?).collect(),
        )?;
        self.dump(
            "rwh_v2_locks",
            "durable v2, RWH lease (v2), two byte-range locks (exclusive 10+20, shared 100+5), 5000 bytes written",
        )?;
        let (session, open) = self.lose_and_reclaim("rwh_v2_locks", &client, session, open).await?;
        self.end(session, &[open]).await?;

        let request = CreateRequest { share_access: ShareAccess::READ, ..durable_v2("plan.xlsx", 2, 30) };
        let (session, opens) = self.opened(2, vec![request.with_oplock(OplockLevel::Batch)]).await?;
        self.dump("batch_v2", "durable v2 (30 s), batch oplock, share read only")?;
        self.end(session, &opens).await?;

        let request = plain("notes.txt").with_oplock(OplockLevel::Batch).durable_v1();
        let client = self.client(3);
        let (session, share) = self.smbd.connect(&client).await?;
        let open = share.create(request).await?;
        let sequence = LockSequence { index: 3, number: 5 };
        open.lock_with_sequence(&[LockElement::exclusive(0, 8)], sequence).await?;
        self.dump(
            "batch_v1_lock",
            "durable v1, batch oplock, one exclusive byte-range lock with a lock sequence",
        )?;
        let (session, open) = self.lose_and_reclaim("batch_v1_lock", &client, session, open).await?;
        self.end(session, &[open]).await?;

        let lease = rwh_lease(b"lease-key-old-v1", LeaseVersion::V1);
        let (session, opens) = self.opened(4, vec![plain("old.doc").with_lease(lease).durable_v1()]).await?;
        self.dump("rwh_v1", "durable v1, RWH lease (v1)")?;
        self.end(session, &opens).await?;

        fs::create_dir(self.site.share_dir().join("folder"))?;
        let folder = CreateRequest {
            desired_access: AccessMask::READ_DATA | AccessMask::READ_ATTRIBUTES,
            options: CreateOptions::DIRECTORY_FILE,
            ..plain("folder")
        };
        let requests = vec![plain("plain.txt").with_oplock(OplockLevel::Batch), folder];
        let (session, opens) = self.opened(5, requests).await?;
        self.dump("not_durable", "a file opened with a batch oplock and a directory, neither durable")?;
        self.end(session, &opens).await?;

        let lease = rwh_lease(b"lease-key-shared", LeaseVersion::V2 { epoch: 0 });
        let requests = vec![
            durable_v2("shared.txt", 6, 60).with_lease(lease),
            durable_v2("shared.txt", 7, 60).with_lease(lease),
            plain("shared.txt").with_lease(lease),
        ];
        let (session, opens) = self.opened(6, requests).await?;
        opens[0].lock(&[LockElement::exclusive(0, 8)]).await?;
        opens[1].lock(&[LockElement::exclusive(8, 8)]).await?;
        self.dump(
            "two_opens_one_lease",
            "one client, two durable v2 opens and one that is not durable, all on one lease; one lock each on the \
             durable ones",
        )?;
        self.end(session, &opens).await?;

        let lease = rwh_lease(b"lease-key-delete", LeaseVersion::V2 { epoch: 0 });
        let deleted = durable_v2("deleted.txt", 8, 60).with_lease(lease);
        let deleted = CreateRequest { desired_access: READ_AND_WRITE | AccessMask::DELETE, ..deleted };
        let (session, opens) = self.opened(8, vec![deleted]).await?;
        opens[0].set_delete_pending(true).await?;
        self.dump("delete_on_close", "durable v2, RWH lease, then marked for deletion")?;
        self.end(session, &opens).await?;

        self.lease_break().await
    }

    /// Writes the golden records of a lease break, during which a second client waits to open the file.
    async fn lease_break(&self) -> Result<()> {
        let lease = rwh_lease(b"lease-key-wanted", LeaseVersion::V2 { epoch: 0 });
        let wanted = durable_v2("wanted.txt", 9, 60).with_lease(lease);
        self.watch(&wanted, 9)?;
        let (session, opens) = self.opened(9, vec![wanted]).await?;
        let mut breaks = session.breaks();
        self.recorder.take();
        let (other, share) = self.smbd.connect(&self.client(10)).await?;
        let waiting = tokio::spawn(async move { share.create(plain("wanted.txt")).await });
        breaks.next(TIMEOUT).await.ok_or("the lease is not broken")?;
        // The smbd process of the waiting client stores the record once more after it has sent the lease
        // break. Give it time to do so.
        time::sleep(Duration::from_secs(1)).await;
        self.write(
            "stores_of_a_lease_break",
            "every store while another client waits for the file and the lease is broken: records with a watcher, and \
             held locks",
            self.recorder.take(),
        )?;
        self.dump(
            "lease_break_in_flight",
            "durable v2, RWH lease being broken: another client waits for the file",
        )?;
        let to = LeaseState::READ_HANDLE;
        session.tree_connect(&self.smbd.share()).await?.acknowledge_lease_break(lease.key, to).await?;
        waiting.await??;
        other.drop_connection().await;
        self.end(session, &opens).await
    }

    fn client(&self, number: u8) -> Client {
        let client_guid = ClientGuid([0xC0, 0, 0, 0, 0, 0, 0x40, 0, 0x80, 0, 0, 0, 0, 0, 0, number]);
        Client { client_guid, ..Client::new(self.site.credentials()) }
    }

    async fn opened(&self, client: u8, requests: Vec<CreateRequest>) -> Result<(Session, Vec<Opened>)> {
        let (session, share) = self.smbd.connect(&self.client(client)).await?;
        let mut opens = Vec::new();
        for request in requests {
            let wants_durable = request.durability != Durability::None;
            let open = share.create(request).await?;
            assert_eq!(open.is_durable(), wants_durable, "{:?}", open.response());
            opens.push(open);
        }
        Ok((session, opens))
    }

    /// Drops the connection and then reclaims the open. Writes the golden records after each of the two
    /// steps.
    async fn lose_and_reclaim(
        &self,
        name: &str,
        client: &Client,
        session: Session,
        open: Opened,
    ) -> Result<(Session, Opened)> {
        session.drop_connection().await;
        self.settled(Database::TconGlobal).await?;
        let about = "the same after its client's connection was lost";
        self.dump(&format!("{name}_disconnected"), about)?;
        let (session, share) = self.smbd.connect(client).await?;
        let open = share.create(open.reconnect_request()).await?;
        let about = "the same after the client has reconnected";
        self.dump(&format!("{name}_reclaimed"), about)?;
        Ok((session, open))
    }

    /// Closes everything, and waits until the databases are empty.
    async fn end(&self, session: Session, opens: &[Opened]) -> Result<()> {
        for open in opens {
            open.close().await?;
        }
        session.drop_connection().await;
        for database in [Database::TconGlobal, Database::OpenGlobal, Database::Locking] {
            self.settled(database).await?;
        }
        self.recorder.take();
        Ok(())
    }

    /// Waits until a database is empty.
    async fn settled(&self, database: Database) -> Result<()> {
        runner::wait::until!(self.records_of(database)?.is_empty(), "an empty {database}");
        Ok(())
    }

    /// Creates the file that `request` will open, and tells the shim to report writes to that file's records.
    fn watch(&self, request: &CreateRequest, client: u8) -> Result<()> {
        let path = self.site.share_dir().join(&request.path);
        fs::write(&path, "")?;
        // The SMB user differs from the user who runs this program, so make the file writable for everyone.
        fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o666))?;
        let metadata = fs::metadata(&path)?;
        let file = [metadata.dev(), metadata.ino(), 0].map(u64::to_le_bytes).concat();
        let lease = request.lease.map(|lease| [self.client(client).client_guid.0, lease.key.0].concat());
        self.recorder.watch(&file, lease.as_deref());
        Ok(())
    }

    fn write(&self, name: &str, about: &str, records: Vec<String>) -> Result<()> {
        let path = self.directory.join(format!("{name}.txt"));
        fs::write(&path, format!("# {about}\n{}", records.concat()))?;
        println!("{}", path.display());
        Ok(())
    }

    /// Writes the current contents of all databases to the golden file `name`.
    fn dump(&self, name: &str, about: &str) -> Result<()> {
        let mut records = Vec::new();
        for database in Database::ALL {
            records.extend(self.records_of(database)?);
        }
        self.write(name, about, records)
    }

    fn records_of(&self, database: Database) -> Result<Vec<String>> {
        let records = self.smbd.database(database).records()?;
        Ok(records.into_iter().map(|RawRecord { key, value }| line(database, &key, &value)).collect())
    }
}

fn plain(path: &str) -> CreateRequest {
    CreateRequest {
        desired_access: READ_AND_WRITE,
        disposition: CreateDisposition::OpenIf,
        options: CreateOptions::NONE,
        ..CreateRequest::new(path)
    }
}

fn durable_v2(path: &str, number: u8, timeout_s: u64) -> CreateRequest {
    let create_guid = CreateGuid([0, 0, 0, 0xA0, 0, 0, 0, 0x40, 0x80, 0, 0, 0, 0, 0, 0, number]);
    let timeout = Duration::from_secs(timeout_s);
    CreateRequest {
        durability: Durability::RequestV2 { create_guid, timeout, persistent: false },
        ..plain(path)
    }
}

fn rwh_lease(key: &[u8; 16], version: LeaseVersion) -> Lease {
    Lease { key: LeaseKey(*key), state: LeaseState::READ_WRITE_HANDLE, version }
}

/// Formats a record, or a write to a record, as a line of a golden file.
fn line(database: Database, key: &[u8], value: &[u8]) -> String {
    format!("{database} {} {}\n", hex(key), hex(value))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A fake sidecar, which allows and records every write to Samba's databases.
struct Recorder {
    page: Mutex<PageWriter>,
    stores: Mutex<Vec<String>>,
}

impl Recorder {
    fn start(run_directory: &Path) -> Result<Arc<Self>> {
        // The fake sidecar tracks only a few opens, so the smallest shared page is enough.
        let limits = Limits { fence_tick_ns: 1_000_000_000, opens_max: 0 };
        shim_protocol::make_private_dir(run_directory)?;
        let page = Mutex::new(PageWriter::open(&run_directory.join(shim_protocol::PAGE_FILE), limits)?);
        let listener = UnixListener::bind(run_directory.join(shim_protocol::SOCKET_FILE))?;
        let recorder = Arc::new(Self { page, stores: Mutex::default() });
        let shared = Arc::clone(&recorder);
        // The thread ends with this program.
        thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                let recorder = Arc::clone(&shared);
                thread::spawn(move || serve(stream, &recorder));
            }
        });
        Ok(recorder)
    }

    /// Starts recording the writes to the records of this file and this lease.
    fn watch(&self, file: &[u8], lease: Option<&[u8]>) {
        let mut page = self.page.lock().expect("no thread panicked");
        page.insert(FilterKey::File(file));
        if let Some(lease) = lease {
            page.insert(FilterKey::Lease(lease));
        }
    }

    /// Returns the writes to Samba's databases that were recorded since the previous call.
    fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.stores.lock().expect("no thread panicked"))
    }
}

fn serve(mut stream: UnixStream, Recorder { page, stores }: &Recorder) {
    let mut buffer = FrameBuffer::new();
    let mut chunk = [0; 4096];
    while let Ok(length @ 1..) = stream.read(&mut chunk) {
        buffer.push(&chunk[..length]).expect("memory");
        while let Some(frame) = buffer.take_frame().expect("the shim sends sound frames") {
            let (request_id, request) = Request::decode(&frame).expect("the shim sends sound frames");
            let stored = match &request {
                Request::Store { database, key, value } => Some(line(*database, key, value)),
                Request::StoreOpen { open, value, .. } => {
                    Some(line(Database::OpenGlobal, &open.to_be_bytes(), value))
                }
                _ => None,
            };
            stores.lock().expect("no thread panicked").extend(stored);
            let reply = match request {
                Request::Hello { instance, .. } => {
                    // Grant a service lease that never expires, so that `smbd` does not self-fence.
                    let service = BoundService {
                        instance,
                        incarnation: 1,
                        main_process: 0,
                        main_process_started_at: 0,
                    };
                    page.lock().expect("no thread panicked").lease().bind(&service, u64::MAX);
                    Reply::Welcome
                }
                // At a reclaim, the shim checks that the file has had no unannounced changes. Make that check
                // always pass, by replying that changes to the file have been announced with no end time.
                Request::StoreOpen { intent: shim_protocol::Intent::Claim, .. } => Reply::Claimed {
                    known: Some(FileState { is_changing: true, ..FileState::default() }),
                    deletes_file: false,
                    has_marked_file: false,
                },
                _ => Reply::Proceed,
            };
            let mut answer = Vec::new();
            reply.encode(request_id, &mut answer).expect("small enough");
            if stream.write_all(&answer).is_err() {
                return;
            }
        }
    }
}
