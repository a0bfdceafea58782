//! Reconnection: which gateway to try next, with which authentication method and after which backoff. Pure.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use isthmus_model::value::backoff::Backoff;

/// The maximum backoff before the first attempt after losing a gateway. It is short because the next gateway is
/// probably up, and not zero because all sidecars of a lost gateway reconnect at once.
pub const DELAY_MIN: Duration = Duration::from_millis(200);
/// The maximum backoff, which bounds the time to notice that a gateway is back. It is no longer than a request waits
/// for a missing part of the view.
pub const DELAY_MAX: Duration = super::ANSWER_WITHIN;
const BACKOFF: Backoff = Backoff::doubling(DELAY_MIN, DELAY_MAX);

/// The maximum number of gateways to try: more than a cluster has.
pub const GATEWAYS_MAX: usize = 32;

/// The address at which a gateway serves sidecars.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ControlAddr {
    /// The gateway's control port.
    Port(SocketAddr),
    /// The gateway's control port by host name, which is resolved for each attempt.
    Host(String),
    /// The gateway's control socket, on this machine.
    Socket(PathBuf),
}

impl fmt::Display for ControlAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Port(address) => address.fmt(f),
            Self::Host(host) => host.fmt(f),
            Self::Socket(path) => path.display().fmt(f),
        }
    }
}

/// The authentication method of one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AuthMethod {
    /// The workload's token, for the first contact. The gateway's root is checked against the token's pin.
    Token,
    /// The workload's certificate, even if expired; the gateway is verified against the known roots. This is the usual
    /// method, because certificates and roots are renewed, and tokens and their pins are not.
    Certificate,
    /// Unix peer credentials: the kernel tells the gateway which user is connected to its socket.
    User,
}

/// The order of attempts. Gateways are tried round-robin, and the authentication method alternates after each failed
/// round, so that neither an expired token nor a refused certificate locks a sidecar out.
#[derive(Debug)]
pub struct AttachAttempts {
    gateways: Vec<ControlAddr>,
    /// The number of configured gateways at the start of `gateways`; the rest were learnt from a gateway.
    configured: usize,
    next: usize,
    /// Attempts since the last success.
    failed: u32,
    /// The upper bound of the next backoff. Zero after a success.
    delay_bound: Duration,
}

impl AttachAttempts {
    /// Starts with the first of `gateways`, which must not be empty.
    pub fn new(gateways: Vec<ControlAddr>) -> Self {
        Self { configured: gateways.len(), gateways, next: 0, failed: 0, delay_bound: Duration::ZERO }
    }

    /// Replaces the learnt control ports of the local cluster's gateways. Does nothing with a control socket, which
    /// belongs to the only gateway of this machine.
    pub fn set_learnt_ports(&mut self, ports: &[SocketAddr]) {
        if matches!(self.gateways[0], ControlAddr::Socket(_)) {
            return;
        }
        let current = self.gateways[self.next].clone();
        self.gateways.truncate(self.configured);
        for port in ports.iter().copied().map(ControlAddr::Port) {
            if self.gateways.len() < GATEWAYS_MAX && !self.gateways.contains(&port) {
                self.gateways.push(port);
            }
        }
        self.next = self.gateways.iter().position(|gateway| *gateway == current).unwrap_or(0);
    }

    /// Returns the gateway and authentication method for the next attempt, which is assumed to fail until
    /// [`record_success`](Self::record_success) is called. Without a certificate (`certified` is false), attempts at a
    /// control port always use the token.
    pub fn next_attempt(&mut self, certified: bool) -> (ControlAddr, AuthMethod) {
        let gateway = self.gateways[self.next].clone();
        let round = self.failed as usize / self.gateways.len();
        self.next = (self.next + 1) % self.gateways.len();
        self.failed = self.failed.saturating_add(1);
        self.delay_bound = BACKOFF.delay_after(self.delay_bound);
        let proof = match gateway {
            ControlAddr::Socket(_) => AuthMethod::User,
            ControlAddr::Port(_) | ControlAddr::Host(_) if certified && round.is_multiple_of(2) => {
                AuthMethod::Certificate
            }
            ControlAddr::Port(_) | ControlAddr::Host(_) => AuthMethod::Token,
        };
        (gateway, proof)
    }

    /// Records that the attempt succeeded, which resets the backoff.
    pub fn record_success(&mut self) {
        self.failed = 0;
        self.delay_bound = Duration::ZERO;
    }

    /// Returns the backoff before the next attempt: a random time between half of a bound and the bound, which doubles
    /// with each failure.
    pub fn next_backoff(&self, random: u64) -> Duration {
        let half = self.delay_bound.max(BACKOFF.min) / 2;
        let span = u64::try_from(half.as_millis()).unwrap_or(u64::MAX);
        half + Duration::from_millis(random % (span + 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gateway(number: u16) -> ControlAddr {
        ControlAddr::Port(([127, 0, 0, 1], number).into())
    }

    #[test]
    fn attempts_rotate_through_gateways_and_alternate_auth_method_per_round() {
        let mut attempts = AttachAttempts::new(vec![gateway(1), gateway(2)]);
        let tried: Vec<_> = (0..6).map(|_| attempts.next_attempt(true)).collect();
        let expected = [AuthMethod::Certificate, AuthMethod::Token, AuthMethod::Certificate]
            .into_iter()
            .flat_map(|proof| [(gateway(1), proof), (gateway(2), proof)]);
        assert_eq!(tried, expected.collect::<Vec<_>>());
        attempts.record_success();
        assert_eq!(attempts.next_attempt(true), (gateway(1), AuthMethod::Certificate));
        assert_eq!(attempts.next_attempt(false), (gateway(2), AuthMethod::Token));
    }

    #[test]
    fn discovered_gateways_are_tried_after_configured_ones_and_replaced_on_update() {
        let port = |number: u16| SocketAddr::from(([127, 0, 0, 1], number));
        let mut attempts = AttachAttempts::new(vec![gateway(1)]);
        attempts.next_attempt(true);
        attempts.set_learnt_ports(&[port(1), port(2), port(3)]);
        let tried: Vec<_> = (0..4).map(|_| attempts.next_attempt(true).0).collect();
        assert_eq!(tried, [1, 2, 3, 1].map(gateway));
        attempts.set_learnt_ports(&[port(3)]);
        assert_eq!((attempts.next_attempt(true).0, attempts.next_attempt(true).0), (gateway(1), gateway(3)));
        attempts.set_learnt_ports(&(10..100).map(port).collect::<Vec<_>>());
        assert_eq!(attempts.gateways.len(), GATEWAYS_MAX);
        attempts.set_learnt_ports(&[]);
        assert_eq!(attempts.next_attempt(true).0, gateway(1));
        let socket = ControlAddr::Socket("/run/isthmus/control.sock".into());
        let mut local = AttachAttempts::new(vec![socket.clone()]);
        local.set_learnt_ports(&[port(2)]);
        assert_eq!((local.next_attempt(true).0, local.next_attempt(true).0), (socket.clone(), socket));
    }

    #[test]
    fn unix_socket_always_authenticates_by_user() {
        let socket = ControlAddr::Socket("/run/isthmus/control.sock".into());
        let mut attempts = AttachAttempts::new(vec![socket.clone()]);
        for certified in [false, true, true] {
            assert_eq!(attempts.next_attempt(certified), (socket.clone(), AuthMethod::User));
        }
    }

    #[test]
    fn backoff_doubles_from_100_ms_to_2_s_with_jitter() {
        let mut attempts = AttachAttempts::new(vec![gateway(1)]);
        let millis = |attempts: &AttachAttempts, random| attempts.next_backoff(random).as_millis();
        attempts.next_attempt(true);
        assert_eq!((millis(&attempts, 0), millis(&attempts, 100)), (100, 200));
        attempts.next_attempt(true);
        assert_eq!((millis(&attempts, 0), millis(&attempts, 200)), (200, 400));
        for _ in 0..100 {
            attempts.next_attempt(true);
        }
        assert_eq!((millis(&attempts, 0), millis(&attempts, 1000)), (1000, 2000));
        attempts.record_success();
        assert_eq!(millis(&attempts, 0), 100);
    }
}
