//! Adapts the number of entries per AppendEntries message to a replica's link and speed.
//!
//! A replica gets no heartbeat while a message is in flight, so a message is late if it takes longer than one
//! heartbeat. The Raft library times out a very late message and resends it unchanged, so a replica too slow for a full
//! batch would never catch up.

/// The lowest batch limit, in entries (about 10 kB). A replica that was unreachable rather than slow then catches up in
/// few round trips.
const LEN_MIN: usize = 16;

/// The batch size limit for one replica. It halves after a late message, and grows after a full batch is acknowledged
/// in time.
#[derive(Debug)]
pub(super) struct BatchLimit {
    len_max: usize,
    /// The next limit if the message in flight is acknowledged in time.
    if_in_time: usize,
}

impl Default for BatchLimit {
    fn default() -> Self {
        Self { len_max: usize::MAX, if_in_time: usize::MAX }
    }
}

impl BatchLimit {
    pub(super) fn len_max(&self) -> usize {
        self.len_max
    }

    /// Lowers the limit before `len` entries are sent, because the library cancels a late call. `record_timely_ack`
    /// raises it again.
    pub(super) fn begin(&mut self, len: usize) {
        self.if_in_time = self.len_max.max(len + len / 2);
        if len > LEN_MIN {
            self.len_max = LEN_MIN.max(len / 2);
        }
    }

    pub(super) fn end_in_time(&mut self) {
        self.len_max = self.if_in_time;
    }
}
