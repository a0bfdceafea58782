//! The state that host functions operate on.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use isthmus_wire::plugin::{Answer, Start, wanted};
use wasmtime::{Memory, ResourceLimiter, TypedFunc};

use crate::calls::metrics::DefinedMetrics;
use crate::calls::shared::SharedData;
use crate::calls::{AbiStatus, HostCallError};
use crate::headers::PluginHeaders;
use crate::link::DataPlaneLink;
use crate::stream::GuestStream;

/// The most bytes of an instance's linear memory.
const MEMORY_LEN_MAX: usize = 32 * 1024 * 1024;
/// The most entries in a table of indirectly called functions. Large modules have 20,000.
const TABLE_LEN_MAX: usize = 200_000;

const TABLES_MAX: usize = 4;

/// The id of the root context, which belongs to the plug-in itself. Request contexts have higher ids.
pub(crate) const ROOT: i32 = 1;

/// The host's state for an instance. It is passed on to the next instance after a failure.
pub(crate) struct HostState {
    pub(crate) link: DataPlaneLink,
    pub(crate) start: Start,
    pub(crate) memory: Option<Memory>,
    /// The instance's exported allocator.
    pub(crate) allocate: Option<TypedFunc<i32, i32>>,
    /// The active requests, by context id.
    pub(crate) streams: HashMap<i32, GuestStream>,
    /// The id of the effective context.
    pub(crate) context: i32,
    /// The plug-in's pending outbound calls, by id.
    pub(crate) calls: HashMap<u32, PendingCall>,
    pub(crate) next_call: u32,
    pub(crate) answered: Option<Answered>,
    pub(crate) tick: Option<Duration>,
    /// Requests (`false`) and responses (`true`) that the plug-in has resumed since the last callback, by context.
    pub(crate) resumed: BTreeSet<(i32, bool)>,
    /// The ids of queues with a pending notification, once per enqueued item.
    pub(crate) queued: VecDeque<i32>,
    /// Whether the running callback is `proxy_on_log`.
    pub(crate) is_logging: bool,
    /// Lines that this callback may still write.
    pub(crate) lines_left: u32,
    pub(crate) shared: SharedData,
    pub(crate) metrics: DefinedMetrics,
}

/// A pending outbound call.
pub(crate) struct PendingCall {
    /// The context that made the call. `None`: the response is not wanted, but the call is still pending in the data
    /// plane.
    pub(crate) context: Option<i32>,
    pub(crate) is_grpc: bool,
    pub(crate) length: usize,
}

/// The response to an outbound call, held during the plug-in's callback for it.
#[derive(Default)]
pub(crate) struct Answered {
    pub(crate) headers: PluginHeaders,
    pub(crate) body: Bytes,
    pub(crate) trailers: PluginHeaders,
}

impl Answered {
    pub(crate) fn of(answer: &Answer) -> Self {
        let read = |headers| PluginHeaders::read(headers).unwrap_or_default();
        Self { headers: read(&answer.headers), body: answer.body.clone(), trailers: read(&answer.trailers) }
    }

    /// Returns a gRPC call's status code and message.
    pub(crate) fn grpc_status(&self) -> (u32, &[u8]) {
        let field = |name: &[u8]| self.trailers.get(name).or_else(|| self.headers.get(name));
        let status = field(b"grpc-status").and_then(|status| std::str::from_utf8(status).ok()?.parse().ok());
        // A missing status means that no server answered: UNAVAILABLE.
        (status.unwrap_or(14), field(b"grpc-message").map_or(&[], |message| message))
    }
}

impl HostState {
    pub(crate) fn new(link: DataPlaneLink, start: Start) -> Self {
        Self {
            link,
            start,
            memory: None,
            allocate: None,
            streams: HashMap::new(),
            context: ROOT,
            calls: HashMap::new(),
            next_call: 0,
            answered: None,
            tick: None,
            resumed: BTreeSet::new(),
            queued: VecDeque::new(),
            is_logging: false,
            lines_left: 0,
            shared: SharedData::default(),
            metrics: DefinedMetrics::default(),
        }
    }

    /// Returns the data plane's stream id for a context.
    pub(crate) fn number(context: i32) -> u32 {
        u32::try_from(context - ROOT).unwrap_or_default()
    }

    /// Clears the state of a failed instance, and removes the request that it failed on.
    pub(crate) fn reset(&mut self, context: i32) {
        self.streams.remove(&context);
        self.memory = None;
        self.allocate = None;
        self.answered = None;
        self.tick = None;
        self.calls.values_mut().for_each(|call| call.context = None);
        self.resumed.clear();
        self.queued.clear();
    }

    /// Returns the length of the body that the plug-in can read. A body that it has written to is fetched and kept here
    /// in full.
    pub(crate) fn length(&mut self, context: i32, is_response: bool) -> wasmtime::Result<usize> {
        self.context = context;
        let Some(stream) = self.streams.get_mut(&context) else { return Ok(0) };
        let message = stream.message(is_response);
        if !message.is_written {
            return Ok(message.length());
        }
        match self.buffered_body(is_response) {
            Ok(content) => Ok(content.len()),
            Err(HostCallError::Status(_)) => Ok(0),
            Err(HostCallError::Fatal(error)) => Err(error),
        }
    }

    /// Returns the body bytes buffered here for all requests.
    pub(crate) fn bodies_len(&self) -> usize {
        self.streams.values().map(|stream| stream.request.content.len() + stream.response.content.len()).sum()
    }

    /// Returns the body bytes that have arrived but not been forwarded, fetching any missing ones from the data plane.
    pub(crate) fn buffered_body(&mut self, is_response: bool) -> Result<&mut Vec<u8>, HostCallError> {
        let number = Self::number(self.context);
        let link = &mut self.link;
        let stream = self.streams.get_mut(&self.context).ok_or(AbiStatus::NotFound)?;
        let message = stream.message(is_response);
        if message.covered < message.held {
            let given = link.ask(number, wanted::What::BodyOfResponse(is_response)).map_err(wasmtime::Error::from)?;
            // More bytes may have arrived meanwhile; the plug-in sees them in a later callback.
            let given = given.as_ref().and_then(|given| given.get(message.covered..message.held));
            let fetched = given.unwrap_or_default();
            message.content.extend_from_slice(fetched);
            message.covered = message.held;
        }
        Ok(&mut message.content)
    }
}

impl ResourceLimiter for HostState {
    fn memory_growing(&mut self, _: usize, desired: usize, _: Option<usize>) -> wasmtime::Result<bool> {
        wasmtime::ensure!(desired <= MEMORY_LEN_MAX, "it needs more than {} MiB of memory", MEMORY_LEN_MAX >> 20);
        Ok(true)
    }

    fn memories(&self) -> usize {
        1
    }

    fn tables(&self) -> usize {
        TABLES_MAX
    }

    fn table_growing(&mut self, _: usize, desired: usize, _: Option<usize>) -> wasmtime::Result<bool> {
        Ok(desired <= TABLE_LEN_MAX)
    }
}
