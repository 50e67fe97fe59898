//! Test helpers: a fake sidecar that the test controls, and a program that runs with the shim preloaded.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use runner::wait;
use shim_protocol::{BoundService, Database, FilterKey, FrameBuffer, Limits, PageWriter, Reply, Request};

/// How often the self-fence thread of a test program checks its service lease.
pub(crate) const SELF_FENCE_TICK: Duration = Duration::from_millis(20);

/// The minimum length of a durable open's record.
pub(crate) const DURABLE_LEN: u32 = 64;

/// A database in which the keys 00000001 to 00000009 are tracked. Changing one of those records makes the
/// shim send a request.
pub(crate) const TRACKED: Database = Database::Brlock;

/// The fixture for one test: a temporary directory and a fake sidecar that listens in it.
pub(crate) struct Rig {
    pub(crate) sidecar: FakeSidecar,
    directory: tempfile::TempDir,
}

impl Rig {
    /// Starts a fake sidecar.
    pub(crate) fn start() -> Self {
        let directory = tempfile::tempdir().expect("temporary directory");
        Self { sidecar: FakeSidecar::start(directory.path()), directory }
    }

    /// Starts the test program with the shim preloaded, and makes it open all five databases.
    pub(crate) fn program(&self) -> Program {
        let mut program = Program::start(self.path());
        self.open_databases(&mut program);
        program
    }

    /// Starts the test program without the shim, and makes it open all five databases. Tests use it to see
    /// what is really stored.
    pub(crate) fn observer(&self) -> Program {
        let mut observer = Program::spawn(Command::new(program_path()));
        self.open_databases(&mut observer);
        observer
    }

    /// Starts a fake sidecar, and a [bound program](Self::bound_program).
    pub(crate) fn bound(lease: Duration) -> (Self, Program) {
        let mut rig = Self::start();
        let (program, _) = rig.bound_program(lease);
        (rig, program)
    }

    /// Like [`Self::bound`], but with the databases of a CTDB node.
    pub(crate) fn bound_clustered(lease: Duration) -> (Self, Program) {
        let mut rig = Self::start();
        let mut program = Program::start(rig.path());
        for database in Database::ALL {
            let path = rig.path().join(clustered(database));
            assert_eq!(program.call(&format!("open {}", path.display())), "ok");
        }
        rig.sidecar.bind(lease);
        let first_store = format!("store {} 00000001 {CTDB_HEADER}aa", clustered(TRACKED));
        rig.sidecar.proceed(&mut program, &first_store);
        (rig, program)
    }

    /// Starts the test program with the shim, and grants it a service lease of length `lease`. Returns the
    /// program and its connection to the fake sidecar.
    pub(crate) fn bound_program(&mut self, lease: Duration) -> (Program, Connection) {
        let mut program = self.program();
        let connection = self.sidecar.bind(lease);
        // Make the program send one request to the sidecar. The shim reads the shared page when it gets the
        // reply. So by the time `bound_program` returns, the program is sure to have seen its service lease.
        self.sidecar.proceed(&mut program, &store(TRACKED, "00000001", "aa"));
        (program, connection)
    }

    /// Waits for the result of a call, and extends the lease meanwhile.
    pub(crate) fn answer_while_leased(&mut self, program: &mut Program, lease: Duration) -> String {
        wait::blocking_until!(
            {
                self.sidecar.extend_lease(lease);
                program.answer_so_far()
            },
            "an answer"
        )
    }

    /// The directory of the databases.
    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    pub(crate) fn open_databases(&self, program: &mut Program) {
        for database in Database::ALL {
            let path = self.path().join(database.file_name());
            assert_eq!(program.call(&format!("open {}", path.display())), "ok");
        }
    }
}

/// A sample of the header that CTDB puts in front of each value, in hexadecimal. Its content is arbitrary,
/// because the shim uses only its length.
pub(crate) const CTDB_HEADER: &str = "0102030405060708090a0b0c0d0e0f101112131415161718";

/// The file name of a database on a CTDB node.
pub(crate) fn clustered(database: Database) -> String {
    format!("{}.1", database.file_name())
}

/// Returns the input line that makes the program store a record.
pub(crate) fn store(database: Database, key: &str, value: &str) -> String {
    format!("store {database} {key} {value}")
}

/// A fake sidecar that passes requests to the test.
pub(crate) struct FakeSidecar {
    pub(crate) page: PageWriter,
    socket: PathBuf,
    sender: Sender<Asked>,
    asked: Receiver<Asked>,
    open: Arc<Mutex<Vec<UnixStream>>>,
}

/// A request that the fake sidecar has received, with the connection on which to reply.
pub(crate) struct Asked {
    pub(crate) connection: Connection,
    pub(crate) request_id: u32,
    pub(crate) request: Request,
}

impl Asked {
    /// Answers the request.
    pub(crate) fn reply(&self, reply: Reply) {
        self.connection.reply(self.request_id, reply);
    }

    /// Replies with `Proceed`, and asserts that the program's pending libtdb call succeeds.
    #[track_caller]
    pub(crate) fn succeed(&self, program: &mut Program) {
        self.reply(Reply::Proceed);
        assert_eq!(program.answer(), "ok");
    }
}

/// The sidecar's end of a connection.
#[derive(Clone)]
pub(crate) struct Connection(Arc<UnixStream>);

impl Connection {
    /// Answers a request.
    pub(crate) fn reply(&self, request_id: u32, reply: Reply) {
        let mut frame = Vec::new();
        reply.encode(request_id, &mut frame).expect("small enough");
        self.send(&frame);
    }

    /// Sends arbitrary bytes.
    pub(crate) fn send(&self, bytes: &[u8]) {
        (&*self.0).write_all(bytes).expect("the program listens");
    }

    /// Ends the connection.
    pub(crate) fn close(&self) {
        let _ = self.0.shutdown(std::net::Shutdown::Both);
    }

    /// Whether the program has closed its end.
    #[expect(unsafe_code, reason = "the standard library reads, or waits")]
    pub(crate) fn has_ended(&self) -> bool {
        let mut entry = libc::pollfd { fd: self.0.as_raw_fd(), events: libc::POLLRDHUP, revents: 0 };
        // SAFETY: the call gets exactly one `pollfd`, which is writable.
        let ready = unsafe { libc::poll(&mut entry, 1, 0) };
        ready > 0 && entry.revents & libc::POLLRDHUP != 0
    }

    /// Whether both are the same connection.
    pub(crate) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl FakeSidecar {
    fn start(run_dir: &Path) -> Self {
        let limits = Limits { fence_tick_ns: nanos(SELF_FENCE_TICK), opens_max: 0 };
        shim_protocol::make_private_dir(run_dir).expect("private directory");
        let mut page = PageWriter::open(&run_dir.join(shim_protocol::PAGE_FILE), limits).expect("page");
        page.set_open_global_durable_min_len(DURABLE_LEN);
        (1..=9).for_each(|key| page.insert(FilterKey::File(&[0, 0, 0, key])));
        let (sender, asked) = mpsc::channel();
        let socket = run_dir.join(shim_protocol::SOCKET_FILE);
        let sidecar = Self { page, socket, sender, asked, open: Arc::default() };
        sidecar.listen();
        sidecar
    }

    /// Closes every connection and stops listening.
    pub(crate) fn stop(&mut self) {
        std::fs::remove_file(&self.socket).expect("it was listening");
        for stream in self.open.lock().expect("no thread panicked").drain(..) {
            let _ = stream.shutdown(std::net::Shutdown::Both);
        }
        while self.asked.try_recv().is_ok() {}
    }

    /// Starts accepting connections on the sidecar's socket. This can be called again after `stop`.
    pub(crate) fn listen(&self) {
        let listener = UnixListener::bind(&self.socket).expect("socket");
        let sender = self.sender.clone();
        let open = self.open.clone();
        // This thread runs until the test process exits. That is harmless: `stop` removes the socket file, so
        // nothing can connect to this listener afterwards.
        std::thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                open.lock().expect("no thread panicked").push(stream.try_clone().expect("descriptor"));
                let sender = sender.clone();
                std::thread::spawn(move || read(&Connection(Arc::new(stream)), &sender));
            }
        });
    }

    /// Waits for the next request from any connected process.
    pub(crate) fn next(&self) -> Asked {
        self.asked.recv_timeout(wait::LIMIT).expect("a request arrives")
    }

    /// Receives the next request, which must be a hello, and returns it without replying.
    pub(crate) fn hello(&self) -> Asked {
        let asked = self.next();
        assert!(matches!(asked.request, Request::Hello { .. }), "expected a hello, got {:?}", asked.request);
        asked
    }

    /// Waits for the next request, which must be a `Hello`, and replies with `Welcome`.
    pub(crate) fn welcome(&self) -> Asked {
        let asked = self.hello();
        asked.reply(Reply::Welcome);
        asked
    }

    /// Waits for a `Hello`, grants the sender's instance a service lease of length `lease`, and replies with
    /// `Welcome`.
    pub(crate) fn bind(&mut self, lease: Duration) -> Connection {
        let asked = self.hello();
        let Request::Hello { instance, .. } = asked.request else { unreachable!("checked in hello") };
        self.page.lease().bind(&service(instance), nanos_from_now(lease));
        asked.reply(Reply::Welcome);
        asked.connection
    }

    /// Makes the current service lease expire after `lease`, counted from now.
    pub(crate) fn extend_lease(&mut self, lease: Duration) {
        self.page.lease().extend(nanos_from_now(lease));
    }

    /// Makes the program start `call`, and returns the request that the shim sends for it.
    pub(crate) fn request_of(&self, program: &mut Program, call: &str) -> Asked {
        program.begin(call);
        self.next()
    }

    /// Makes the program run `call`, answers the shim's request with `Proceed`, and asserts that the call
    /// succeeds.
    #[track_caller]
    pub(crate) fn proceed(&self, program: &mut Program, call: &str) {
        self.request_of(program, call).succeed(program);
    }
}

/// Returns a `BoundService` for this instance id, with dummy values in the other fields.
pub(crate) fn service(instance: [u8; 16]) -> BoundService {
    BoundService { instance, incarnation: 1, main_process: 0, main_process_started_at: 0 }
}

fn read(connection: &Connection, sender: &Sender<Asked>) {
    let mut buffer = FrameBuffer::new();
    let mut chunk = [0; 4096];
    while let Ok(length @ 1..) = (&*connection.0).read(&mut chunk) {
        buffer.push(&chunk[..length]).expect("memory");
        while let Some(frame) = buffer.take_frame().expect("the shim sends sound frames") {
            let (request_id, request) = Request::decode(&frame).expect("the shim sends sound frames");
            let _ = sender.send(Asked { connection: connection.clone(), request_id, request });
        }
    }
}

/// The example program `tdb_calls`.
pub(crate) struct Program {
    child: Child,
    input: ChildStdin,
    output: Receiver<String>,
}

impl Program {
    /// Starts the program under the shim, with this run directory.
    pub(crate) fn start(run_dir: &Path) -> Self {
        let mut command = Self::under_the_shim();
        command.env(shim_protocol::RUN_DIR_ENV, run_dir);
        Self::spawn(command)
    }

    /// Like [`Self::start`], but the program inherits a socket, as `smbd` inherits its client's connection.
    /// The socket's descriptor is at least 50. Also returns the client's end.
    #[expect(unsafe_code, reason = "only the new process itself can give a descriptor a number")]
    pub(crate) fn start_with_client(run_dir: &Path) -> (Self, UnixStream) {
        let (client, server) = UnixStream::pair().expect("sockets");
        let server_fd = server.as_raw_fd();
        let mut command = Self::under_the_shim();
        command.env(shim_protocol::RUN_DIR_ENV, run_dir);
        // SAFETY: the call takes no pointers.
        let keep = move || match unsafe { libc::fcntl(server_fd, libc::F_DUPFD, 50) } {
            -1 => Err(std::io::Error::last_os_error()),
            _ => Ok(()),
        };
        // SAFETY: the closure makes only one system call, which is safe between fork and exec.
        unsafe { command.pre_exec(keep) };
        (Self::spawn(command), client)
    }

    /// Starts the program under the shim without a run directory.
    pub(crate) fn start_unprotected() -> Self {
        Self::spawn(Self::under_the_shim())
    }

    fn under_the_shim() -> Command {
        let mut command = Command::new(program_path());
        command.env("LD_PRELOAD", runner::built::shim().expect("the shim is built"));
        command
    }

    fn spawn(mut command: Command) -> Self {
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("program");
        let input = child.stdin.take().expect("piped");
        let stdout = BufReader::new(child.stdout.take().expect("piped"));
        let (sender, output) = mpsc::channel();
        std::thread::spawn(move || {
            for line in stdout.lines().map_while(Result::ok) {
                let _ = sender.send(line);
            }
        });
        Self { child, input, output }
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Makes a call and waits for its result.
    pub(crate) fn call(&mut self, line: &str) -> String {
        self.begin(line);
        self.answer()
    }

    /// Sends a command line to the program, without waiting for the result.
    pub(crate) fn begin(&mut self, line: &str) {
        writeln!(self.input, "{line}").expect("the program reads");
    }

    /// Waits for the result of a call.
    pub(crate) fn answer(&mut self) -> String {
        self.output.recv_timeout(wait::LIMIT).expect("the program answers")
    }

    /// The result of a call, if it has arrived.
    pub(crate) fn answer_so_far(&mut self) -> Option<String> {
        self.output.try_recv().ok()
    }

    /// Sends a signal to the program.
    pub(crate) fn signal(&self, signal: i32) {
        let status = Command::new("kill").arg(format!("-{signal}")).arg(self.pid().to_string()).status();
        assert!(status.expect("kill(1)").success());
    }

    /// Waits for the program to end, and returns the signal that killed it, if any.
    pub(crate) fn ended_by(&mut self) -> Option<i32> {
        wait::blocking_until!(self.child.try_wait().expect("our child"), "the end of the program").signal()
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns the path of the example program `tdb_calls`. Cargo builds it before running the tests, and puts it
/// in `target/<profile>/examples`.
fn program_path() -> PathBuf {
    let test = std::env::current_exe().expect("path of this test");
    let program =
        test.ancestors().map(|directory| directory.join("examples/tdb_calls")).find(|it| it.exists());
    program.expect("the example is built by `cargo test`, though not by `cargo test --test`")
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).expect("a test's duration")
}

/// Returns the time `duration` from now, on the clock of the service lease.
fn nanos_from_now(duration: Duration) -> u64 {
    shim_protocol::page::now_ns() + nanos(duration)
}
