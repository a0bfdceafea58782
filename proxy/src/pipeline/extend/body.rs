//! One direction of a request at a plug-in: its headers, and its body as the plug-in releases it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::{FutureExt, stream};
use http::{HeaderMap, StatusCode};
use http_body::{Body as HttpBody, Frame};
use http_body_util::BodyExt;
use isthmus_wire::plugin::from_plugin::Message;
use isthmus_wire::plugin::to_plugin::Message as ToPlugin;
use isthmus_wire::plugin::{Change, Part, Passed, Reply};

use super::head::PluginMutations;
use super::{head, plugin_error};
use crate::http::body::{BodyError, IncomingBody, Made};
use crate::http::{Body, Interims, RequestBody};
use crate::pipeline::context::{Error, PluginStreamState};
use crate::plugins::link::Inbox;

/// The maximum number of body bytes that a plug-in may hold back.
/// Envoy buffers 1 MiB (`per_connection_buffer_limit_bytes`).
const HELD_MAX: usize = 1024 * 1024;

/// The reason that a plug-in stops a message.
pub(super) enum PluginAbort {
    /// The plug-in sends this response.
    Reply(Reply),
    Failed(String),
    /// The client or application aborted the body.
    Broken(BodyError),
    TooLong,
}

/// Returns the data that the plug-in's message releases.
fn released_data(decision: Option<Message>) -> Result<Passed, PluginAbort> {
    match decision {
        Some(Message::Passed(passed)) => Ok(passed),
        Some(Message::Reply(reply)) => Err(PluginAbort::Reply(reply)),
        Some(Message::Failed(reason)) => Err(PluginAbort::Failed(reason)),
        _ => Err(PluginAbort::Failed("its process ended".to_owned())),
    }
}

/// A body that streams through a plug-in.
pub(super) struct Changed<B> {
    visit: Arc<PluginStreamState>,
    inbox: Inbox,
    is_response: bool,
    source: B,
    /// The frames that are ready to forward.
    ready: VecDeque<Frame<Bytes>>,
    /// How many bytes the plug-in holds back, and whether it has been sent the end.
    held: usize,
    is_last: bool,
    trailers: Option<HeaderMap>,
    /// The number of parts sent to the plug-in.
    shown: u32,
    /// Whether a decision of the plug-in is pending.
    is_waiting: bool,
    /// Whether the whole body has been released.
    is_over: bool,
    /// Whether the rest of the body bypasses the plug-in, which failed open.
    is_bypassed: bool,
    /// Whether the plug-in has changed the length.
    is_resized: bool,
}

impl<B: HttpBody<Data = Bytes, Error = BodyError> + Send + Unpin + 'static> Changed<B> {
    pub(super) fn new(visit: Arc<PluginStreamState>, inbox: Inbox, is_response: bool, source: B) -> Self {
        Self {
            visit,
            inbox,
            is_response,
            source,
            ready: Default::default(),
            held: 0,
            is_last: false,
            trailers: Default::default(),
            shown: Default::default(),
            is_waiting: false,
            is_over: false,
            is_bypassed: false,
            is_resized: false,
        }
    }

    /// Whether the length in the headers has become wrong.
    pub(super) fn is_resized(&self) -> bool {
        self.is_resized
    }

    /// Sends the headers to the plug-in, with the body received so far if it `may_be_read`. Returns the header changes
    /// once the plug-in releases them.
    pub(super) async fn send_headers(&mut self, headers: Bytes, may_be_read: bool) -> Result<Vec<Change>, PluginAbort> {
        let has_length = may_be_read && self.source.size_hint().exact().is_some_and(|length| length > 0);
        let mut part = Part { headers: Some(headers), ..Part::default() };
        let mut end = None;
        if self.source.is_end_stream() {
            part.is_last = true;
            self.is_last = true;
        } else if may_be_read && let Some(frame) = self.source.frame().now_or_never() {
            // A body that ends without bytes is still shown as a body: its end goes in a separate part.
            let is_end = frame.is_none();
            self.add_frame(if is_end { end.insert(Part::default()) } else { &mut part }, frame)?;
        }
        self.send_part(part);
        end.into_iter().for_each(|end| self.send_part(end));
        let changes = loop {
            let passed = released_data(self.inbox.recv().await)?;
            if passed.headers {
                let changes = passed.changes.clone();
                self.accept_released(passed);
                break changes;
            }
        };
        // The headers wait for the first bytes that the plug-in lets pass, which show whether their `Content-Length`
        // still holds.
        while has_length && self.ready.is_empty() && !self.is_over && !self.is_resized {
            self.advance().await?;
        }
        Ok(changes)
    }

    fn send_part(&mut self, part: Part) {
        self.is_waiting = true;
        self.shown = self.shown.wrapping_add(1);
        self.visit.link.send(self.visit.stream_id, ToPlugin::Part(Part { is_response: self.is_response, ..part }));
    }

    /// Adds a received frame to `part`.
    fn add_frame(
        &mut self,
        part: &mut Part,
        frame: Option<Result<Frame<Bytes>, BodyError>>,
    ) -> Result<(), PluginAbort> {
        match frame.transpose().map_err(PluginAbort::Broken)?.map(Frame::into_data) {
            None => self.is_last = true,
            Some(Ok(data)) => {
                part.length = u32::try_from(data.len()).unwrap_or(u32::MAX);
                self.held = self.visit.link.hold(self.visit.stream_id, self.is_response, data);
                self.is_last = self.source.is_end_stream();
            }
            Some(Err(last)) => {
                self.trailers = last.into_trailers().ok();
                part.trailers = self.trailers.as_ref().map(head::of_trailers);
                self.is_last = true;
            }
        }
        part.is_last = self.is_last;
        Ok(())
    }

    fn accept_released(&mut self, passed: Passed) {
        if passed.body {
            let length = passed.length as usize;
            let held = self.visit.link.release(self.visit.stream_id, self.is_response, length);
            self.is_resized |= passed.replacement.as_ref().is_some_and(|replacement| replacement.len() != length);
            let pieces = passed.replacement.map_or(held, |replacement| vec![replacement]);
            self.ready.extend(pieces.into_iter().filter(|piece| !piece.is_empty()).map(Frame::data));
            self.held = self.held.saturating_sub(length);
        }
        if let Some(mut trailers) = self.trailers.take_if(|_| passed.trailers) {
            PluginMutations::read(passed.trailer_changes, false).apply(&mut trailers);
            self.ready.push_back(Frame::trailers(trailers));
        }
        self.is_over = passed.is_over;
        // The plug-in may have decided before it saw the last part.
        self.is_waiting =
            passed.parts < self.shown || !passed.wants_more && (self.held > 0 || self.is_last && !self.is_over);
        if self.is_response && self.is_over {
            self.visit.is_response_complete.store(true, Ordering::Relaxed);
        }
    }

    /// Continues without the failed plug-in if it fails open, and returns an error otherwise.
    pub(super) fn bypass(mut self, fault: PluginAbort) -> Result<Self, Error> {
        self.try_fail_open(fault)?;
        Ok(self)
    }

    fn try_fail_open(&mut self, fault: PluginAbort) -> Result<(), Error> {
        let reason = match fault {
            PluginAbort::Broken(error) if self.is_response => return Err(Error::no_response(error.to_string())),
            PluginAbort::Broken(error) => return Err(error.into()),
            PluginAbort::TooLong => {
                let status =
                    if self.is_response { StatusCode::INTERNAL_SERVER_ERROR } else { StatusCode::PAYLOAD_TOO_LARGE };
                let reason = format!("a plug-in holds back more than {HELD_MAX} bytes of the body");
                return Err(Error::new(status, reason));
            }
            PluginAbort::Reply(_) => "it responded after the response had begun".to_owned(),
            PluginAbort::Failed(reason) => reason,
        };
        if !self.visit.running.plugin.fails_open {
            return Err(plugin_error(&self.visit.running, &reason));
        }
        let held = self.visit.link.release(self.visit.stream_id, self.is_response, usize::MAX);
        self.ready.extend(held.into_iter().map(Frame::data));
        self.held = 0;
        self.ready.extend(self.trailers.take().map(Frame::trailers));
        self.is_bypassed = true;
        self.is_over = self.is_last;
        Ok(())
    }

    /// Returns the next frame that the plug-in has released.
    async fn next(&mut self) -> Option<Result<Frame<Bytes>, BodyError>> {
        loop {
            if let Some(frame) = self.ready.pop_front() {
                return Some(Ok(frame));
            }
            if self.is_over {
                return None;
            }
            if self.is_bypassed {
                return self.source.frame().await;
            }
            let Err(fault) = self.advance().await else { continue };
            let error: Box<dyn std::error::Error + Send + Sync> = match fault {
                PluginAbort::Broken(error) => return Some(Err(error)),
                PluginAbort::Reply(reply) if !self.is_response => {
                    self.visit.set_outcome(Ok(reply));
                    "a plug-in responds to the request".into()
                }
                fault => match self.try_fail_open(fault) {
                    Ok(()) => continue,
                    Err(error) if self.is_response => error.into(),
                    Err(error) => {
                        self.visit.set_outcome(Err(error));
                        "a plug-in failed at the request".into()
                    }
                },
            };
            self.is_over = true;
            return Some(Err(BodyError::Broken(error)));
        }
    }

    /// Sends more to the plug-in, or takes the data that it releases. It may be waiting for something other than data.
    async fn advance(&mut self) -> Result<(), PluginAbort> {
        if !self.is_waiting {
            if self.held > HELD_MAX {
                return Err(PluginAbort::TooLong);
            }
            let frame = tokio::select! {
                biased;
                decision = self.inbox.recv() => {
                    self.accept_released(released_data(decision)?);
                    return Ok(());
                }
                frame = self.source.frame() => frame,
            };
            let mut part = Part::default();
            self.add_frame(&mut part, frame)?;
            if part.length == 0 && !part.is_last {
                // An empty frame needs no decision.
                return Ok(());
            }
            self.send_part(part);
        }
        let passed = released_data(self.inbox.recv().await)?;
        self.accept_released(passed);
        Ok(())
    }

    /// Returns the body's remaining length, if it is known and the plug-in keeps it (`is_kept`).
    fn remaining_length(&self, is_kept: bool) -> Option<u64> {
        let ready: usize = self.ready.iter().filter_map(Frame::data_ref).map(Bytes::len).sum();
        let rest = self.source.size_hint().exact().filter(|_| is_kept)?;
        Some((ready + self.held) as u64 + rest)
    }

    fn into_made(self, keeps_length: bool) -> Made {
        let length = self.remaining_length(keeps_length);
        let frames = stream::unfold(self, |mut changed| async move { Some((changed.next().await?, changed)) });
        Made::new(Box::pin(frames), length)
    }

    /// Returns the whole body and its trailers, if the body is complete.
    fn complete_body(&mut self) -> Option<(Bytes, Option<HeaderMap>)> {
        if !self.is_over {
            return None;
        }
        let mut pieces = Vec::new();
        let mut trailers = None;
        for frame in self.ready.drain(..) {
            match frame.into_data() {
                Ok(data) => pieces.push(data),
                Err(last) => trailers = last.into_trailers().ok(),
            }
        }
        Some((if pieces.len() == 1 { pieces.swap_remove(0) } else { pieces.concat().into() }, trailers))
    }
}

impl Changed<RequestBody> {
    pub(super) fn into_request_body(mut self, interims: Option<Interims>, keeps_length: bool) -> RequestBody {
        match self.complete_body() {
            Some((data, trailers)) => RequestBody::whole(&data, trailers, interims),
            None => RequestBody::derived(self.into_made(keeps_length), interims),
        }
    }
}

impl Changed<Body> {
    pub(super) fn into_body(mut self, keeps_length: bool) -> Body {
        match self.complete_body() {
            Some((data, None)) => Body::whole(data),
            Some((data, Some(trailers))) => Body::with_trailers(data, Box::new(trailers)),
            None => Body::streamed(IncomingBody::Made(self.into_made(keeps_length))),
        }
    }
}
