//! The defaults and bounds of settings for listeners and their clients.

use std::time::Duration;

use ipnet::IpNet;
use serde::Serialize;

/// Maximum number of connections at a publicly reachable listener.
pub const PUBLIC_CONNECTIONS_MAX: usize = 16_384;
/// Default drain timeout for open connections on shutdown. Together with a gateway's leadership transfer, it stays
/// below Kubernetes' 30 s grace period.
pub const DRAIN_TIMEOUT_DEFAULT: Duration = Duration::from_secs(20);
/// The longest drain time allowed. A draining gateway does not follow the registry, so it misses revocations meanwhile.
pub const DRAIN_TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// Default idle timeout for the request and response of an external client's stream, as Envoy's `stream_idle_timeout`.
pub const IDLE_TIMEOUT_DEFAULT: Duration = Duration::from_secs(300);
/// The longest path of a Unix socket, in bytes. The system's own limit is 107; the rest is for the
/// temporary name that a socket has before it is renamed.
pub const SOCKET_PATH_BYTES_MAX: usize = 100;
/// The uid that Linux reports for a user without a mapping in our user namespace, and for `nobody`.
const OVERFLOW_UID: u32 = 65_534;

/// Limits for one client address of a gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct ClientLimits {
    /// Connections at the ingress, and TCP connections to each service.
    pub connections: usize,
    /// Concurrent requests at the ingress.
    pub requests: usize,
}

impl ClientLimits {
    /// The default allows for an office behind one NAT address, or an HTTP load balancer, which need thousands of
    /// connections. Four clients at this limit can fill a listener.
    pub const DEFAULT: Self = Self { connections: 4_096, requests: 4_096 };
}

/// Whether a uid identifies one user: the kernel reports [`OVERFLOW_UID`] for all users without a mapping, and no
/// user has −1.
#[must_use]
pub fn uid_identifies_one_user(uid: u32) -> bool {
    uid != OVERFLOW_UID && uid != u32::MAX
}

/// Returns the networks that are not routed on the Internet, so no external query can come from them: loopback, private
/// (RFC 1918, RFC 4193), shared (RFC 6598, which clouds give to pods) and link-local.
#[must_use]
pub fn private_networks() -> Vec<IpNet> {
    const V4: [&str; 6] =
        ["127.0.0.0/8", "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "169.254.0.0/16"];
    const V6: [&str; 3] = ["::1/128", "fc00::/7", "fe80::/10"];
    V4.iter().chain(&V6).map(|network| network.parse().expect("a constant network is valid")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overflow_uid_and_minus_one_identify_no_single_user() {
        assert!(uid_identifies_one_user(0) && uid_identifies_one_user(1000));
        assert!(!uid_identifies_one_user(65_534) && !uid_identifies_one_user(u32::MAX));
    }
}
