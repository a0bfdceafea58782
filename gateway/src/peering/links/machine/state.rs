//! The states of a peer, and the transitions between them.

use isthmus_model::health::Reach;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PeerLinkState {
    /// Not watched, and no hub has a summary.
    Unknown,
    /// Not watched, and a hub has a valid summary.
    Reported,
    /// Not watched, and its last watch had failed. Only a summary or a report makes it up again.
    Down,
    /// Newly watched, and nothing is known.
    Connecting,
    /// Newly watched. The hub's summary counts until the stream answers or fails, so that a relay can be tried.
    Verifying,
    /// Its health stream delivers.
    Streaming,
    /// Its stream delivered, and is being replaced.
    Reconnecting,
    /// Watched, and down.
    Retrying,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PeerSignal {
    /// A decision watches the peer.
    Watch,
    /// A decision leaves the peer to a hub that has its summary.
    Summary,
    /// A decision leaves the peer to the hubs, of which none has its summary.
    NoSummary,
    /// A report or heartbeat has arrived.
    Report,
    /// The stream has broken after a report, or the peer has a new address.
    Interruption,
    /// The stream has failed so soon that the watch cannot have tried a relay yet.
    EarlyFailure,
    /// The stream has failed later, or a report is overdue.
    Failure,
}

impl PeerLinkState {
    pub(super) fn after(self, signal: PeerSignal) -> Self {
        use PeerLinkState::{Connecting, Down, Reconnecting, Reported, Retrying, Streaming, Unknown, Verifying};
        use PeerSignal::{EarlyFailure, Failure, Interruption, NoSummary, Report, Summary, Watch};

        match (self, signal) {
            (Unknown, Watch) => Connecting,
            (Reported, Watch) => Verifying,
            (Down, Watch) => Retrying,
            (_, Summary) => Reported,
            // Only a failed watch marks a peer down, because this gateway may have a path that the hubs lack.
            (Down | Retrying, NoSummary) => Down,
            (_, NoSummary) => Unknown,
            (Unknown | Reported | Down, _) | (Verifying, EarlyFailure) => self,
            (_, Report) => Streaming,
            (Streaming, Interruption) => Reconnecting,
            (_, EarlyFailure | Failure) => Retrying,
            (_, Watch | Interruption) => self,
        }
    }

    pub(super) fn reach(self) -> Reach {
        match self {
            Self::Unknown | Self::Connecting => Reach::Unknown,
            Self::Reported | Self::Verifying | Self::Streaming | Self::Reconnecting => Reach::Up,
            Self::Down | Self::Retrying => Reach::Down,
        }
    }

    pub(super) fn has_health_stream(self) -> bool {
        matches!(self, Self::Streaming | Self::Reconnecting)
    }
}

#[cfg(test)]
mod tests {
    use super::PeerLinkState::{Connecting, Down, Reconnecting, Reported, Retrying, Streaming, Unknown, Verifying};
    use super::PeerSignal::{EarlyFailure, Failure, Interruption, NoSummary, Report, Summary, Watch};
    use super::*;

    #[rustfmt::skip]
    const SIGNALS: [PeerSignal; 7] =
                       [Watch,        Summary,  NoSummary, Report,    Interruption, EarlyFailure, Failure];
    #[rustfmt::skip]
    const TRANSITIONS: [(PeerLinkState, [PeerLinkState; 7]); 8] = [
        (Unknown,      [Connecting,   Reported, Unknown,   Unknown,   Unknown,      Unknown,      Unknown]),
        (Reported,     [Verifying,    Reported, Unknown,   Reported,  Reported,     Reported,     Reported]),
        (Down,         [Retrying,     Reported, Down,      Down,      Down,         Down,         Down]),
        (Connecting,   [Connecting,   Reported, Unknown,   Streaming, Connecting,   Retrying,     Retrying]),
        (Verifying,    [Verifying,    Reported, Unknown,   Streaming, Verifying,    Verifying,    Retrying]),
        (Streaming,    [Streaming,    Reported, Unknown,   Streaming, Reconnecting, Retrying,     Retrying]),
        (Reconnecting, [Reconnecting, Reported, Unknown,   Streaming, Reconnecting, Retrying,     Retrying]),
        (Retrying,     [Retrying,     Reported, Down,      Streaming, Retrying,     Retrying,     Retrying]),
    ];

    #[test]
    fn every_signal_leads_to_the_state_in_the_table() {
        for (state, row) in TRANSITIONS {
            assert_eq!(SIGNALS.map(|signal| state.after(signal)), row, "from {state:?}");
        }
    }
}
