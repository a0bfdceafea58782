//! The socket to a plug-in's process, which carries all requests that the plug-in sees.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::net::Shutdown;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use isthmus_wire::plugin::from_plugin::Message as FromPlugin;
use isthmus_wire::plugin::to_plugin::Message as ToPlugin;
use isthmus_wire::plugin::{Given, Gone, Passed, Reply, Wanted, wanted};
use parking_lot::Mutex;
use prost::Message;
use socket2::SockRef;
use tokio::net::UnixStream;
use tokio::sync::Notify;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::sleep;

/// Answers a plug-in's questions about the connection of a request.
pub(crate) trait Properties: Send + Sync {
    /// The property at `path`, as proxy-wasm names it.
    fn property(&self, path: &[u8]) -> Option<Bytes>;
}

/// The room for streams that a link keeps, so that ordinary traffic does not resize its table.
const STREAM_SLOTS_MIN: usize = 256;
/// The size of the length prefix of each message, in bytes.
const LENGTH_LEN: usize = 4;
/// The longest message from a plug-in, which can contain a body from its memory.
const MESSAGE_LEN_MAX: usize = 40 * 1024 * 1024;
const READ_LEN: usize = 64 * 1024;
/// The time for which a replaced plug-in must be without requests before it is stopped.
const UNUSED_FOR: Duration = Duration::from_secs(3);

/// The plug-in's messages about a request, or about its response. Only a few can queue up, because the plug-in answers
/// and then waits.
pub(crate) type Inbox = UnboundedReceiver<FromPlugin>;

/// The state of one request and its response. Arrays have the request's side first.
struct LinkStream {
    /// The channels for messages about each side. `None` if the process has ended.
    waiting: Option<[UnboundedSender<FromPlugin>; 2]>,
    /// The bytes of each body that were received but not yet forwarded.
    held: [Vec<Bytes>; 2],
    connection: Arc<dyn Properties>,
}

/// The requests in flight at a process, by stream number.
#[derive(Default)]
struct LinkStreams {
    by_number: HashMap<u32, LinkStream>,
    is_closed: bool,
}

impl LinkStreams {
    /// Removes a stream, and releases the room that a burst has left.
    fn remove(&mut self, number: u32) -> Option<LinkStream> {
        let removed = self.by_number.remove(&number);
        self.by_number.shrink_to(STREAM_SLOTS_MIN.max(4 * self.by_number.len()));
        removed
    }
}

/// The link to one process. The process exits when the link is dropped.
pub(crate) struct PluginLink {
    socket: UnixStream,
    output: Mutex<BytesMut>,
    /// Notified when there is output.
    has_output: Notify,
    streams: Mutex<LinkStreams>,
    next: AtomicU32,
}

impl PluginLink {
    pub(super) fn new(socket: UnixStream) -> Self {
        Self {
            socket,
            output: Default::default(),
            has_output: Notify::new(),
            streams: Default::default(),
            next: Default::default(),
        }
    }

    /// Registers a request. Returns its stream number, and the inboxes for the request and for its response.
    pub(crate) fn begin(&self, connection: Arc<dyn Properties>) -> (u32, [Inbox; 2]) {
        let (request, of_request) = unbounded_channel();
        let (response, of_response) = unbounded_channel();
        // Numbers repeat only after hours, and 0 means no request.
        let number = self.next.fetch_add(1, Ordering::Relaxed) % (1 << 30) + 1;
        let mut streams = self.streams.lock();
        let waiting = (!streams.is_closed).then_some([request, response]);
        streams.by_number.insert(number, LinkStream { waiting, held: Default::default(), connection });
        (number, [of_request, of_response])
    }

    /// Holds a piece of a body until the plug-in releases it. Returns the number of bytes held.
    pub(crate) fn hold(&self, number: u32, is_response: bool, piece: Bytes) -> usize {
        let mut streams = self.streams.lock();
        let Some(stream) = streams.by_number.get_mut(&number) else { return 0 };
        let held = &mut stream.held[usize::from(is_response)];
        held.push(piece);
        held.iter().map(Bytes::len).sum()
    }

    /// Takes the first `length` held bytes.
    pub(crate) fn release(&self, number: u32, is_response: bool, length: usize) -> Vec<Bytes> {
        let mut streams = self.streams.lock();
        let Some(stream) = streams.by_number.get_mut(&number) else { return Vec::new() };
        split(&mut stream.held[usize::from(is_response)], length)
    }

    /// Unregisters a request, and notifies the plug-in unless it has already seen the end (`is_over`).
    pub(crate) fn end(&self, number: u32, is_over: bool) {
        let ended = self.streams.lock().remove(number);
        // The stream is dropped outside the lock, because it may hold the last reference to a connection.
        drop(ended);
        if !is_over {
            self.send(number, ToPlugin::Gone(Gone {}));
        }
    }

    /// Queues a message for the next flush.
    pub(crate) fn send(&self, stream: u32, message: ToPlugin) {
        let message = isthmus_wire::plugin::ToPlugin { stream, message: Some(message) };
        let length = message.encoded_len();
        let mut output = self.output.lock();
        output.reserve(LENGTH_LEN + length);
        output.put_u32_le(u32::try_from(length).unwrap_or(u32::MAX));
        message.encode(&mut *output).expect("there is room");
        drop(output);
        self.has_output.notify_one();
    }

    /// Writes queued messages. This runs as a separate task, so that all messages queued before it is polled take one
    /// system call and wake the process once.
    pub(super) async fn flush(&self) {
        loop {
            self.has_output.notified().await;
            while !self.write() && self.socket.writable().await.is_ok() {}
        }
    }

    /// Writes output until the socket would block. Returns whether all of it was written.
    fn write(&self) -> bool {
        let mut output = self.output.lock();
        while !output.is_empty() {
            match self.socket.try_write(&output) {
                Ok(written) => output.advance(written),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return false,
                // The process has ended, which `receive` notices.
                Err(_) => output.clear(),
            }
        }
        // Free a large buffer: the first message holds the whole program.
        if output.try_reclaim(READ_LEN + 1) {
            *output = BytesMut::new();
        }
        true
    }

    /// Receives messages until the process ends. `other` gets calls and the messages that concern no request.
    pub(super) async fn receive(&self, mut other: impl FnMut(u32, FromPlugin)) -> io::Result<()> {
        let mut input = BytesMut::new();
        loop {
            while let Some((mut length, rest)) = input.split_at_checked(LENGTH_LEN) {
                let length = length.get_u32_le() as usize;
                if length > MESSAGE_LEN_MAX {
                    return Err(ErrorKind::InvalidData.into());
                }
                if rest.len() < length {
                    break;
                }
                input.advance(LENGTH_LEN);
                let message = isthmus_wire::plugin::FromPlugin::decode(input.split_to(length).freeze());
                let message = message.map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
                if let Some(payload) = message.message {
                    self.deliver(message.stream, payload, &mut other);
                }
            }
            self.socket.readable().await?;
            input.reserve(READ_LEN);
            match self.socket.try_read_buf(&mut input) {
                Ok(0) => return Ok(()),
                Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
                _ => {}
            }
        }
    }

    fn deliver(&self, number: u32, message: FromPlugin, other: &mut impl FnMut(u32, FromPlugin)) {
        let side = match &message {
            FromPlugin::Wanted(wanted) => {
                let value = self.wanted(number, wanted);
                self.send(number, ToPlugin::Given(Given { value }));
                // The plug-in blocks until it has the answer.
                self.write();
                return;
            }
            FromPlugin::Passed(Passed { is_response, .. }) | FromPlugin::Reply(Reply { is_response, .. }) => {
                usize::from(*is_response)
            }
            FromPlugin::Failed(_) if number != 0 => 0,
            _ => return other(number, message),
        };
        let streams = self.streams.lock();
        let Some(LinkStream { waiting: Some(waiting), .. }) = streams.by_number.get(&number) else { return };
        if matches!(message, FromPlugin::Failed(_)) {
            // A failure ends both the request and the response.
            let _ = waiting[1].send(message.clone());
        }
        // The receiver may be gone.
        let _ = waiting[side].send(message);
    }

    /// Returns the body or property that the plug-in asks for. The plug-in blocks until it has the answer, so the link
    /// answers without waiting for the request's task.
    fn wanted(&self, number: u32, wanted: &Wanted) -> Option<Bytes> {
        let streams = self.streams.lock();
        let stream = streams.by_number.get(&number)?;
        match wanted.what.as_ref()? {
            wanted::What::BodyOfResponse(is_response) => match stream.held[usize::from(*is_response)].as_slice() {
                [only] => Some(only.clone()),
                held => Some(held.concat().into()),
            },
            wanted::What::Property(path) => stream.connection.property(path),
        }
    }

    /// Returns when two checks, [`UNUSED_FOR`] apart, find no request. One check is not enough, because a request that
    /// has just selected the plug-in may be about to begin.
    pub(super) async fn unused(&self) {
        let mut was_unused = false;
        loop {
            let is_unused = self.streams.lock().by_number.is_empty();
            if is_unused && was_unused {
                return;
            }
            was_unused = is_unused;
            sleep(UNUSED_FOR).await;
        }
    }

    /// Closes the socket, which ends the process. The inboxes of its requests close, and those may continue without the
    /// plug-in.
    pub(super) fn close(&self) {
        // An error means that the socket is already closed.
        let _ = SockRef::from(&self.socket).shutdown(Shutdown::Both);
        let mut streams = self.streams.lock();
        streams.is_closed = true;
        streams.by_number.values_mut().for_each(|stream| stream.waiting = None);
    }
}

/// Removes and returns the first `length` bytes of `pieces`.
fn split(pieces: &mut Vec<Bytes>, mut length: usize) -> Vec<Bytes> {
    let whole = pieces.iter().take_while(|piece| {
        let fits = piece.len() <= length;
        length -= if fits { piece.len() } else { 0 };
        fits
    });
    let whole = whole.count();
    let rest = pieces.split_off(whole);
    let mut taken = std::mem::replace(pieces, rest);
    if let Some(piece) = pieces.first_mut().filter(|_| length > 0) {
        taken.push(piece.split_to(length));
    }
    taken
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_that_the_plugin_has_not_seen_stay_held() {
        let pieces = || ["ab", "c", "def"].map(|piece| Bytes::from_static(piece.as_bytes())).to_vec();
        for length in 0..=6 {
            let mut left = pieces();
            let taken = split(&mut left, length).concat();
            assert_eq!((taken.len(), [taken, left.concat()].concat()), (length, b"abcdef".to_vec()));
        }
        assert_eq!(split(&mut pieces(), usize::MAX).len(), 3);
    }
}
