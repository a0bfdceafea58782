//! The progress of a request and its response through the plug-in: which callback is due, and which parts may be
//! forwarded. No I/O.

use std::mem::take;

use bytes::Bytes;
use isthmus_wire::plugin::{Part, Passed};

use crate::headers::PluginHeaders;

/// A request and its response.
#[derive(Default)]
pub(crate) struct GuestStream {
    pub(crate) request: Message,
    pub(crate) response: Message,
}

impl GuestStream {
    pub(crate) fn message(&mut self, is_response: bool) -> &mut Message {
        if is_response { &mut self.response } else { &mut self.request }
    }
}

/// The part of a message that is next to be forwarded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum MessageStage {
    /// Nothing has arrived yet.
    #[default]
    Awaited,
    Headers,
    Body,
    Trailers,
    /// Everything has been forwarded, or never will be.
    Over,
}

/// A callback that is due, with its arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Due {
    Headers { count: usize, is_end: bool },
    Body { is_end: bool },
    Trailers { count: usize },
}

/// A request or a response.
#[derive(Default)]
pub(crate) struct Message {
    pub(crate) stage: MessageStage,
    /// The headers as received, before any changes.
    pub(crate) original: Bytes,
    pub(crate) headers: PluginHeaders,
    /// The number of body bytes that have arrived but not been forwarded.
    pub(crate) held: usize,
    /// The local copy of the first `covered` of those bytes, including the plug-in's changes.
    pub(crate) content: Vec<u8>,
    pub(crate) covered: usize,
    pub(crate) is_written: bool,
    pub(crate) trailers: Option<PluginHeaders>,
    is_last: bool,
    parts: u32,
    /// Whether more of the body, or its end, has arrived since the last body callback.
    has_unseen_body: bool,
    /// Whether the plug-in has paused the message.
    is_paused: bool,
    /// Whether the plug-in has asked to resume the message.
    pub(crate) is_resumed: bool,
    passed: Passed,
}

impl Message {
    /// Adds a received part. Returns false if its headers or trailers are malformed.
    pub(crate) fn take(&mut self, part: Part) -> bool {
        if let Some(headers) = part.headers {
            let Some(read) = PluginHeaders::read(&headers) else { return false };
            self.stage = MessageStage::Headers;
            self.original = headers;
            self.headers = read;
        }
        if let Some(trailers) = part.trailers {
            let Some(read) = PluginHeaders::read(&trailers) else { return false };
            self.trailers = Some(read);
        }
        self.parts = self.parts.wrapping_add(1);
        self.held += part.length as usize;
        self.is_last = part.is_last;
        self.has_unseen_body |= part.length > 0 || part.is_last;
        true
    }

    /// The length of the body that the plug-in can read now.
    pub(crate) fn length(&self) -> usize {
        self.content.len() + self.held - self.covered
    }

    /// The callback that is due.
    pub(crate) fn due(&mut self) -> Option<Due> {
        // The flag is always cleared, so that resuming an unpaused message does not cancel a later pause.
        let is_resumed = take(&mut self.is_resumed);
        if self.is_paused && is_resumed {
            self.is_paused = false;
            self.release_stage();
        }
        let count = |headers: Option<&PluginHeaders>| headers.map_or(0, PluginHeaders::len);
        match self.stage {
            MessageStage::Headers if !self.is_paused => {
                Some(Due::Headers { count: self.headers.len(), is_end: self.is_bare() })
            }
            // A plug-in that has paused the body is still called for each new chunk.
            MessageStage::Body if take(&mut self.has_unseen_body) => {
                Some(Due::Body { is_end: self.is_last && self.trailers.is_none() })
            }
            MessageStage::Trailers if !self.is_paused => Some(Due::Trailers { count: count(self.trailers.as_ref()) }),
            _ => None,
        }
    }

    /// Records the result of the callback that was due.
    pub(crate) fn answered(&mut self, pauses: bool) {
        self.is_paused = pauses && !take(&mut self.is_resumed);
        // The trailers callback runs even while the body is paused, and its result applies to both.
        if self.is_paused && self.stage == MessageStage::Body && self.is_last && self.trailers.is_some() {
            self.stage = MessageStage::Trailers;
            self.is_paused = false;
        } else if !self.is_paused {
            self.release_stage();
        }
    }

    /// Resets the unforwarded parts for a new instance. Returns whether the headers were already forwarded.
    pub(crate) fn reset_for_replay(&mut self) -> bool {
        if self.stage == MessageStage::Headers {
            self.headers = PluginHeaders::read(&self.original).unwrap_or_default();
        }
        self.content.clear();
        self.covered = 0;
        self.is_written = false;
        self.has_unseen_body |= self.is_paused;
        self.is_paused = false;
        self.is_resumed = false;
        !matches!(self.stage, MessageStage::Awaited | MessageStage::Headers)
    }

    /// Discards changes to headers that were already forwarded.
    pub(crate) fn forget_changes(&mut self) {
        self.headers.take_changes();
        self.is_resumed = false;
    }

    /// Returns the parts released since the last call.
    pub(crate) fn passed(&mut self) -> Option<Passed> {
        self.passed.wants_more = self.stage == MessageStage::Body && self.is_paused && !self.is_last;
        let passed = Some(take(&mut self.passed)).filter(|passed| *passed != Passed::default())?;
        Some(Passed { parts: self.parts, is_over: self.stage == MessageStage::Over, ..passed })
    }

    fn is_bare(&self) -> bool {
        self.is_last && self.held == 0 && self.trailers.is_none()
    }

    fn release_stage(&mut self) {
        match self.stage {
            MessageStage::Headers => {
                self.passed.headers = true;
                self.passed.changes = self.headers.take_changes();
                self.stage = if self.is_bare() { MessageStage::Over } else { MessageStage::Body };
            }
            MessageStage::Body => {
                self.release();
                if self.is_last {
                    self.stage = if self.trailers.is_some() { MessageStage::Trailers } else { MessageStage::Over };
                }
            }
            MessageStage::Trailers => {
                if (self.length() > 0 || self.is_written) && !self.passed.body {
                    self.release();
                }
                let changes = self.trailers.as_mut().map(PluginHeaders::take_changes).unwrap_or_default();
                self.passed.trailers = true;
                self.passed.trailer_changes = changes;
                self.stage = MessageStage::Over;
            }
            MessageStage::Awaited | MessageStage::Over => {}
        }
    }

    /// Releases the body received so far for forwarding. If the plug-in has modified it, `content` holds the whole
    /// modified body and is sent as its replacement.
    fn release(&mut self) {
        let content = take(&mut self.content);
        self.passed.body = true;
        self.passed.length = u32::try_from(self.held).unwrap_or(u32::MAX);
        self.passed.replacement = take(&mut self.is_written).then(|| Bytes::from(content));
        self.held = 0;
        self.covered = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(has_headers: bool, length: u32, trailers: Option<&'static [u8]>, is_last: bool) -> Part {
        let headers = has_headers.then(Bytes::new);
        Part { is_response: false, headers, length, trailers: trailers.map(Bytes::from_static), is_last }
    }

    #[test]
    fn an_unpaused_message_is_forwarded_whole() {
        let mut message = Message::default();
        assert!(message.take(part(true, 3, None, true)));
        assert_eq!(message.due(), Some(Due::Headers { count: 0, is_end: false }));
        message.answered(false);
        assert_eq!(message.due(), Some(Due::Body { is_end: true }));
        message.answered(false);
        assert_eq!((message.due(), message.stage), (None, MessageStage::Over));
        let passed = message.passed().expect("all of it");
        assert!(passed.headers && passed.body && passed.replacement.is_none() && !passed.wants_more);
        assert_eq!((passed.length, passed.parts, passed.is_over), (3, 1, true));
        assert_eq!(message.passed(), None);
    }

    #[test]
    fn paused_body_is_buffered_until_resumed() {
        let mut message = Message::default();
        message.take(part(true, 3, None, false));
        message.due();
        message.answered(false);
        message.due();
        message.answered(true);
        let passed = message.passed().expect("the headers");
        assert!(passed.headers && !passed.body && passed.wants_more);
        message.take(part(false, 2, None, true));
        assert_eq!((message.due(), message.length()), (Some(Due::Body { is_end: true }), 5));
        message.answered(true);
        assert_eq!((message.due(), message.passed()), (None, None));
        message.is_resumed = true;
        assert_eq!((message.due(), message.stage), (None, MessageStage::Over));
        assert_eq!(message.passed().expect("the body").length, 5);
    }

    #[test]
    fn resuming_twice_does_not_cancel_the_next_pause() {
        let mut message = Message::default();
        message.take(part(true, 0, None, false));
        message.due();
        message.answered(true);
        for _ in 0..2 {
            message.is_resumed = true;
            assert_eq!(message.due(), None);
        }
        message.take(part(false, 2, None, true));
        assert_eq!(message.due(), Some(Due::Body { is_end: true }));
        message.answered(true);
        assert!(!message.passed().expect("the headers").body);
    }

    #[test]
    fn paused_headers_also_hold_back_body_and_trailers() {
        let mut message = Message::default();
        message.take(part(true, 3, Some(&[]), true));
        message.due();
        message.answered(true);
        assert_eq!((message.due(), message.passed()), (None, None));
        message.is_resumed = true;
        assert_eq!(message.due(), Some(Due::Body { is_end: false }));
        message.answered(true);
        assert_eq!(message.due(), Some(Due::Trailers { count: 0 }));
        message.answered(false);
        let passed = message.passed().expect("all of it");
        assert!(passed.headers && passed.body && passed.trailers);
    }
}
