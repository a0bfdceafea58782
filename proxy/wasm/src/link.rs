//! The socket to the data plane, and the messages on it.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use isthmus_wire::plugin::from_plugin::Message as Out;
use isthmus_wire::plugin::to_plugin::Message as In;
use isthmus_wire::plugin::{FromPlugin, Given, ToPlugin, Wanted, wanted};
use prost::Message;

/// The most bytes per read.
const READ_LEN: usize = 64 * 1024;
/// The output buffer is flushed when it exceeds this many bytes.
const OUTPUT_LEN_MAX: usize = 1024 * 1024;
/// Bytes of the length prefix of each message.
const LENGTH_LEN: usize = 4;

/// The link to the data plane. Output is buffered until [`flush`](Self::flush), so that the answers to a batch of
/// messages take one system call.
pub(crate) struct DataPlaneLink {
    socket: UnixStream,
    /// The socket's current read timeout.
    timeout: Option<Duration>,
    buffer: Box<[u8]>,
    input: BytesMut,
    output: BytesMut,
    /// Messages that arrived while the plug-in was blocked in `ask`.
    set_aside: VecDeque<ToPlugin>,
}

impl DataPlaneLink {
    pub(crate) fn new(socket: UnixStream) -> Self {
        let buffer = vec![0; READ_LEN].into();
        Self {
            socket,
            timeout: None,
            buffer,
            input: Default::default(),
            output: Default::default(),
            set_aside: VecDeque::new(),
        }
    }

    /// Returns the next buffered message, without blocking.
    pub(crate) fn next(&mut self) -> io::Result<Option<ToPlugin>> {
        match self.set_aside.pop_front() {
            Some(message) => Ok(Some(message)),
            None => self.decode(),
        }
    }

    fn decode(&mut self) -> io::Result<Option<ToPlugin>> {
        let Some((mut length, rest)) = self.input.split_at_checked(LENGTH_LEN) else { return Ok(None) };
        let length = length.get_u32_le() as usize;
        if rest.len() < length {
            return Ok(None);
        }
        self.input.advance(LENGTH_LEN);
        let message = self.input.split_to(length).freeze();
        ToPlugin::decode(message).map(Some).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
    }

    /// Flushes the output, then waits at most `timeout` for more input. Returns whether any arrived.
    pub(crate) fn wait(&mut self, timeout: Option<Duration>) -> io::Result<bool> {
        self.flush()?;
        if self.timeout != timeout {
            self.socket.set_read_timeout(timeout)?;
            self.timeout = timeout;
        }
        match self.socket.read(&mut self.buffer) {
            Ok(0) => Err(ErrorKind::UnexpectedEof.into()),
            Ok(read) => {
                self.input.extend_from_slice(&self.buffer[..read]);
                Ok(true)
            }
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Sends a message with the next flush.
    pub(crate) fn send(&mut self, stream: u32, message: Out) {
        let message = FromPlugin { stream, message: Some(message) };
        let length = message.encoded_len();
        self.output.reserve(LENGTH_LEN + length);
        self.output.put_u32_le(u32::try_from(length).expect("a plug-in's memory has less than 4 GiB"));
        message.encode(&mut self.output).expect("there is room");
        if self.output.len() > OUTPUT_LEN_MAX && self.flush().is_err() {
            // The data plane is gone, which `wait` notices.
            self.output.clear();
        }
    }

    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.socket.write_all(&self.output)?;
        self.output.clear();
        Ok(())
    }

    /// Asks the data plane for something, and waits for it.
    pub(crate) fn ask(&mut self, stream: u32, what: wanted::What) -> io::Result<Option<Bytes>> {
        self.send(stream, Out::Wanted(Wanted { what: Some(what) }));
        loop {
            while let Some(message) = self.decode()? {
                match message {
                    ToPlugin { stream: about, message: Some(In::Given(Given { value })) } if about == stream => {
                        return Ok(value);
                    }
                    message => self.set_aside.push_back(message),
                }
            }
            self.wait(None)?;
        }
    }
}
