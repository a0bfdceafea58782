//! Fits the number of entries in one message to a replica's link and speed.
//!
//! A replica gets no heartbeat while a message is on its way, so a message is late if it takes more than one. The Raft
//! library drops a very late one, and repeats it unchanged: a replica that is too slow for a full batch would never catch up.

/// The fewest entries that a message may always have, some 10 kB. A replica that was only unreachable then needs few round
/// trips for the entries that it missed.
const LEN_MIN: usize = 16;

/// The limit for one replica. It halves with each late message, and grows with each full one that is in time.
#[derive(Debug)]
pub(super) struct BatchLimit {
    len_max: usize,
    /// The limit for the case that the present message is in time.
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

    /// Counts a message of `len` entries as late until it ends in time, because the library drops a late call.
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
