//! Imitates a process of `smbd`: exchanges frames on `shim.sock`.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

use runner::wait;
use shim_protocol::{FrameBuffer, Intent, Record, Reply, Request};

/// The instance of `smbd` to which all processes in these tests belong.
const INSTANCE: [u8; 16] = *b"one smbd, tested";

/// A connection to the sidecar.
#[derive(Debug)]
pub(crate) struct Smbd {
    stream: UnixStream,
    received: FrameBuffer,
    request_id: u32,
}

/// Builds the request that stores the `smbXsrv_open_global.tdb` record of the open with id 1.
pub(crate) fn store_open(intent: Intent, tree_id: u32, value: Vec<u8>) -> Request {
    let file_state = shim_protocol::FileState::default();
    Request::StoreOpen {
        open: 1,
        intent,
        value,
        tree_id,
        deletes_file: false,
        has_created: false,
        reopens_silently: false,
        file_state,
        groups: None,
    }
}

impl Smbd {
    /// Connects, and sends nothing.
    pub(crate) fn connect(run_dir: &Path) -> io::Result<Self> {
        let stream = UnixStream::connect(run_dir.join(shim_protocol::SOCKET_FILE))?;
        stream.set_read_timeout(Some(wait::LIMIT))?;
        stream.set_write_timeout(Some(wait::LIMIT))?;
        Ok(Self { stream, received: FrameBuffer::new(), request_id: 0 })
    }

    /// Connects and sends a hello, which the sidecar must accept.
    #[track_caller]
    pub(crate) fn welcome(run_dir: &Path) -> Self {
        let mut smbd = Self::connect(run_dir).expect("the sidecar listens");
        assert_eq!(
            smbd.ask(&hello(shim_protocol::frame::PROTOCOL)).expect("an answer"),
            Some(Reply::Welcome)
        );
        smbd
    }

    /// Performs a tree connect. The first tree connect to each share adds an entry to the Raft log.
    pub(crate) fn tree_connect(&mut self, share: &str) -> io::Result<Option<Reply>> {
        // Use the request counter as the tree id, so that each tree connect gets a different id.
        let tree_id = self.request_id;
        match self.ask(&Request::TreeConnect {
            tree_id,
            share: share.into(),
            is_home: false,
            is_smb1: false,
        })? {
            Some(Reply::Proceed) => {}
            other => return Ok(other),
        }
        self.ask(&Request::EnterShare {
            tree_id,
            directory: b"/srv/data".to_vec(),
            device: 0,
            follows_wide_links: false,
            bypasses_kernel: false,
        })
    }

    /// Sends a request and returns the reply. `None` if the sidecar closes the connection instead.
    pub(crate) fn ask(&mut self, request: &Request) -> io::Result<Option<Reply>> {
        self.request_id += 1;
        self.send(&encoded(request, self.request_id))?;
        self.reply()
    }

    /// Sends the records that the sidecar needs to answer the last request.
    pub(crate) fn give(&mut self, records: Vec<Record>) -> io::Result<Option<Reply>> {
        self.send(&encoded(&Request::Records { records }, self.request_id))?;
        self.reply()
    }

    /// Sends any bytes.
    pub(crate) fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes)
    }

    /// The next reply. `None` if the connection is closed.
    pub(crate) fn reply(&mut self) -> io::Result<Option<Reply>> {
        let mut bytes = [0; 4096];
        loop {
            if let Some(frame) = self.received.take_frame().map_err(invalid)? {
                return Ok(Some(Reply::decode(&frame).map_err(invalid)?.1));
            }
            match self.stream.read(&mut bytes) {
                Ok(0) => return Ok(None),
                Ok(read) => self.received.push(&bytes[..read]).map_err(invalid)?,
                // If the sidecar closes the connection with unread data, the close shows up as a reset.
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(None),
                Err(error) => return Err(error),
            }
        }
    }
}

/// The frame of a request.
pub(crate) fn encoded(request: &Request, request_id: u32) -> Vec<u8> {
    let mut bytes = Vec::new();
    request.encode(request_id, &mut bytes).expect("it is small");
    bytes
}

/// Builds a `Hello` request in which the test process poses as the main `smbd` process of [`INSTANCE`].
pub(crate) fn hello(protocol: u16) -> Request {
    hello_of(protocol, std::process::id(), std::process::id(), "4.17.12")
}

/// Builds a `Hello` request for [`INSTANCE`] with the given process ids and versions.
pub(crate) fn hello_of(protocol: u16, main_pid: u32, pid: u32, samba_version: &str) -> Request {
    Request::Hello {
        protocol,
        instance: INSTANCE,
        main_pid,
        pid,
        samba_version: samba_version.as_bytes().to_vec(),
        client: Vec::new(),
        smb_conf: Vec::new(),
        unbound_hooks: Vec::new(),
        differences: Vec::new(),
    }
}

fn invalid(error: shim_protocol::FrameError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
