//! Holds back what `smbd` sends to its client, until the changes that it could reveal are synced.
//!
//! A *barrier* stands for one such change. Everything that is written to any channel of the client after it
//! was raised stays in a queue until it is removed. Samba takes the bytes for sent, and goes on with the next
//! request. Holding bytes needs no knowledge of compounds, signing or encryption, and keeps responses and
//! lease breaks in their order. But a held response cannot be changed: if its sync fails, the connection is
//! reset.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::ffi::c_int;
use std::fs;
use std::mem::ManuallyDrop;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;

use shim_core::ResponseId;

use crate::abi::tevent::{Events, Watch};
use crate::abi::{errno, set_errno};
use crate::connection::client;
use crate::self_fence;

/// When this many bytes are held, the process waits for its syncs before it goes on. It is the size of
/// Samba's largest READ.
const HELD_BYTES_MAX: usize = 8 << 20;

struct Output {
    /// The numbers of the barriers that exist. They are numbered in the order in which they were raised.
    barriers: BTreeMap<u64, ResponseId>,
    raised: u64,
    /// The channels that have held bytes.
    channels: Vec<Channel>,
    /// Blocks until the barriers are removed, as far as that is possible.
    wait_for_syncs: Option<fn()>,
    /// Whether a sync has failed whose success is among the held bytes.
    has_failed: bool,
}

struct Channel {
    /// Set while the socket's buffer is full. It is declared first, because it must be dropped first.
    writable: Option<Watch>,
    /// A duplicate of Samba's descriptor, which Samba may close at any time.
    socket: fs::File,
    inode: u64,
    /// The held bytes. Each part has the number of the first barrier that was raised after it.
    held: VecDeque<(u64, VecDeque<u8>)>,
    len: usize,
}

thread_local! {
    // Other threads never raise a barrier, so their output passes.
    static OUTPUT: ManuallyDrop<RefCell<Output>> = const {
        ManuallyDrop::new(RefCell::new(Output {
            barriers: BTreeMap::new(),
            raised: 0,
            channels: Vec::new(),
            wait_for_syncs: None,
            has_failed: false,
        }))
    };
}

fn output<R>(action: impl FnOnce(&mut Output) -> R) -> R {
    OUTPUT.with(|output| action(&mut output.borrow_mut()))
}

/// Holds all later output for a response. Returns false if the sockets of the client are unknown, so that its
/// output cannot be held.
pub(crate) fn raise_barrier(response: ResponseId, wait_for_syncs: fn()) -> bool {
    let raise = |output: &mut Output| {
        output.wait_for_syncs = Some(wait_for_syncs);
        output.barriers.insert(output.raised, response);
        output.raised += 1;
    };
    client::has_channels().then(|| output(raise)).is_some()
}

pub(crate) fn remove_barrier(response: ResponseId) {
    // Barriers mostly go in the order in which they came.
    output(|output| output.barriers.extract_if(.., |_, of| *of == response).next());
    send_released();
}

/// Discards the held output and all later output, and resets the client's connections. Samba then disconnects
/// the durable opens, and the client replays the requests that got no response.
pub(crate) fn discard() {
    output(|output| {
        output.has_failed = true;
        output.channels.drain(..).for_each(|channel| _ = end(channel.socket.as_raw_fd()));
    });
    if !client::has_channels() {
        self_fence::end_process();
    }
    client::reset();
}

fn send_released() {
    output(|output| {
        let first_barrier = output.barriers.keys().next().copied().unwrap_or(output.raised);
        output.channels.retain_mut(|channel| channel.send_up_to(first_barrier));
    });
}

impl Channel {
    /// Sends what precedes a barrier, without blocking. Returns whether bytes remain to be sent.
    fn send_up_to(&mut self, barrier: u64) -> bool {
        let socket = self.socket.as_raw_fd();
        while let Some((_, bytes)) = self.held.front_mut().filter(|(next, _)| *next <= barrier) {
            let (first, flags) = (bytes.as_slices().0, libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL);
            // SAFETY: `first` is readable for its length.
            match usize::try_from(unsafe { libc::send(socket, first.as_ptr().cast(), first.len(), flags) }) {
                Ok(sent) => {
                    bytes.drain(..sent);
                    self.len -= sent;
                    self.held.pop_front_if(|(_, bytes)| bytes.is_empty());
                }
                Err(_) if errno() == libc::EINTR => {}
                Err(_) => {
                    let is_full = errno() == libc::EAGAIN;
                    let watch = || Events::main()?.when_writable(socket, send_released);
                    self.writable = is_full.then(|| self.writable.take().or_else(watch)).flatten();
                    return self.writable.is_some() || end(socket);
                }
            }
        }
        self.writable = None;
        self.len > 0
    }
}

/// Ends a channel that has lost bytes, so that nothing follows the gap. Also resets the other channels,
/// because Samba takes a held lease break for delivered, and would not send it again. Returns false.
fn end(socket: c_int) -> bool {
    // SAFETY: the call takes no pointers.
    unsafe { libc::shutdown(socket, libc::SHUT_RDWR) };
    client::reset();
    false
}

pub(crate) fn is_holding() -> bool {
    let holds =
        |output: &Output| output.has_failed || !output.barriers.is_empty() || !output.channels.is_empty();
    OUTPUT.with(|output| output.try_borrow().is_ok_and(|output| holds(&output)))
}

/// Holds `parts` if they are written to a channel of the client, and have to wait. Returns the result of the
/// write, or `None` if the caller has to write them itself.
///
/// # Safety
///
/// `parts` points to `count` readable buffers.
pub(crate) unsafe fn hold(socket: c_int, parts: *const libc::iovec, count: usize) -> Option<isize> {
    if !is_holding() || count == 0 || !client::is_channel(socket) {
        return None;
    }
    // SAFETY: `is_channel` has shown that the descriptor is open.
    let duplicate = unsafe { BorrowedFd::borrow_raw(socket) }.try_clone_to_owned().map(fs::File::from);
    // SAFETY: the descriptor is open, and this `File` does not close it.
    let original = ManuallyDrop::new(unsafe { <fs::File as std::os::fd::FromRawFd>::from_raw_fd(socket) });
    let inode = original.metadata().map_or(0, |metadata| metadata.ino());
    let is_full = |output: &Output| output.channels.iter().map(|it| it.len).sum::<usize>() >= HELD_BYTES_MAX;
    if let Some(wait) =
        output(|output| output.wait_for_syncs.filter(|_| is_full(output) || duplicate.is_err()))
    {
        wait();
        send_released();
    }
    let held = output(|output| {
        let known = output.channels.iter().position(|channel| channel.inode == inode);
        let channel = match (known, duplicate) {
            _ if output.has_failed => return Some(Err(libc::ECONNRESET)),
            (None, _) if output.barriers.is_empty() => return None,
            // The client does not read. Samba keeps the bytes until the socket is writable.
            (Some(at), _) if is_full(output) && output.channels[at].writable.is_some() => {
                return Some(Err(libc::EAGAIN));
            }
            (Some(at), _) => &mut output.channels[at],
            (None, Ok(socket)) => {
                output.channels.push(Channel {
                    writable: None,
                    socket,
                    inode,
                    held: VecDeque::new(),
                    len: 0,
                });
                output.channels.last_mut()?
            }
            (None, Err(_)) => return Some(Err(libc::ECONNRESET)),
        };
        let mut bytes = Vec::new();
        // SAFETY: the caller upholds this function's safety contract.
        for part in unsafe { std::slice::from_raw_parts(parts, count) }.iter().filter(|part| part.iov_len > 0)
        {
            // SAFETY: as above.
            bytes
                .extend_from_slice(unsafe { std::slice::from_raw_parts(part.iov_base.cast(), part.iov_len) });
        }
        let len = bytes.len();
        channel.len += len;
        channel.held.push_back((output.raised, bytes.into()));
        Some(Ok(len.cast_signed()))
    });
    Some(held?.inspect_err(|error| set_errno(*error)).unwrap_or(-1))
}
