//! Adapts the number of entries per AppendEntries message to a replica's link and speed.
//!
//! A replica gets no heartbeat while a message is in flight, so a message is late if it takes longer than one
//! heartbeat. The Raft library times out a very late message and resends it unchanged, so a replica too slow for a full
//! batch would never catch up.

/// The lowest batch limit, in entries (about 10 kB). A replica that was unreachable rather than slow then catches up in
/// few round trips.
const BATCH_LEN_MIN: usize = 16;

/// The batch size limit for one replica. It halves after a late message, and grows after a full batch is acknowledged
/// in time.
#[derive(Debug)]
pub(super) struct BatchLimit {
    len_max: usize,
    /// The next limit if the message in flight is acknowledged in time.
    len_max_on_success: usize,
}

impl Default for BatchLimit {
    fn default() -> Self {
        Self { len_max: usize::MAX, len_max_on_success: usize::MAX }
    }
}

impl BatchLimit {
    pub(super) fn len_max(&self) -> usize {
        self.len_max
    }

    /// Lowers the limit before `len` entries are sent, because the library cancels a late call. `record_timely_ack`
    /// raises it again.
    pub(super) fn begin_batch(&mut self, len: usize) {
        self.len_max_on_success = self.len_max.max(len + len / 2);
        if len > BATCH_LEN_MIN {
            self.len_max = BATCH_LEN_MIN.max(len / 2);
        }
    }

    pub(super) fn record_timely_ack(&mut self) {
        self.len_max = self.len_max_on_success;
    }
}
