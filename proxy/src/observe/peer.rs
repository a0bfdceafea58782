//! The exchange of workload names between data planes: a certificate has the service account, but not the workload's
//! name, app and version.

use std::str::FromStr;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Weak};

use http::HeaderValue;
use isthmus_model::name::spiffe::SpiffeId;
use parking_lot::Mutex;

use super::Observer;
use super::pairs::{CallProtocol, Pair};

/// The longest name: the limit of a label value in Kubernetes.
const NAME_LEN_MAX: usize = 63;
/// The version of a workload that declares none, as in Istio.
const NO_VERSION: &str = "latest";
/// The workload name of gateways, in [`GATEWAY_NAMESPACE`].
const GATEWAY: &str = "isthmus";
/// The namespace of gateways on Kubernetes.
pub(crate) const GATEWAY_NAMESPACE: &str = "isthmus-system";

/// A workload, and the app and version that it belongs to: `reviews-v1/reviews/v1`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WorkloadNames(Arc<str>);

/// The text is not `WORKLOAD/APP/VERSION`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("write WORKLOAD/APP/VERSION, each with 1 to {NAME_LEN_MAX} letters, digits, hyphens, dots or underscores")]
pub struct NotNames;

impl FromStr for WorkloadNames {
    type Err = NotNames;

    fn from_str(text: &str) -> Result<Self, NotNames> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
        let is_name = |name: &str| (1..=NAME_LEN_MAX).contains(&name.len()) && name.bytes().all(is_allowed);
        let is_valid = text.split('/').count() == 3 && text.split('/').all(is_name);
        if is_valid { Ok(Self(text.into())) } else { Err(NotNames) }
    }
}

impl WorkloadNames {
    /// Builds a workload's names, truncating long ones. `None` if one has invalid characters.
    #[must_use]
    pub fn new(workload: &str, app: &str, version: Option<&str>) -> Option<Self> {
        let [workload, app, version] = [workload, app, version.unwrap_or(NO_VERSION)]
            .map(|name| name.get(..NAME_LEN_MAX.min(name.len())).unwrap_or_default());
        format!("{workload}/{app}/{version}").parse().ok()
    }

    /// Returns the default names: the service account as workload and app, and the version `latest`.
    pub(crate) fn of(id: &SpiffeId) -> Option<Self> {
        let name = id.as_workload().map_or(GATEWAY, |workload| workload.service_account.as_str());
        Self::new(name, name, None)
    }

    /// Workload, app and version.
    pub(crate) fn parts(&self) -> impl Iterator<Item = &str> {
        self.0.split('/')
    }

    pub(crate) fn to_header(&self) -> HeaderValue {
        HeaderValue::from_str(&self.0).expect("names are visible ASCII")
    }
}

impl std::fmt::Display for WorkloadNames {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

/// The number of a session's first messages that carry `x-isthmus-peer`. One is not enough, because concurrent messages
/// can arrive out of order.
const NAMED_MESSAGES: u8 = 16;

/// A cache of the pair of a session's last exchange. Most sessions lead to one pod, so one lookup suffices.
#[derive(Default)]
pub(crate) struct SessionPair {
    last: Mutex<PairCache>,
    /// The number of messages sent with `x-isthmus-peer`.
    named: AtomicU8,
}

#[derive(Default)]
struct PairCache {
    /// The other end's last `x-isthmus-peer` header.
    peer_header: Option<HeaderValue>,
    /// Weak, so that an idle session keeps no pair in the table.
    pair: Weak<Pair>,
}

impl SessionPair {
    /// Returns the `x-isthmus-peer` header for the next message, if it needs one.
    pub(crate) fn describe_own(&self, observer: &Observer) -> Option<HeaderValue> {
        if self.named.load(Ordering::Relaxed) >= NAMED_MESSAGES {
            return None;
        }
        self.named.fetch_add(1, Ordering::Relaxed);
        observer.peer_header()
    }

    /// Returns the pair of an exchange; `find` looks it up if it differs from the last one. `peer_header` is this
    /// message's `x-isthmus-peer`.
    pub(crate) fn get(
        &self,
        peer_header: Option<HeaderValue>,
        protocol: CallProtocol,
        find: impl FnOnce(Option<&HeaderValue>) -> Arc<Pair>,
    ) -> Arc<Pair> {
        let mut last = self.last.lock();
        let is_same = peer_header.is_none() || peer_header == last.peer_header;
        if is_same && let Some(pair) = last.pair.upgrade().filter(|pair| pair.key.protocol == protocol) {
            return pair;
        }

        last.peer_header = peer_header.or(last.peer_header.take());
        let pair = find(last.peer_header.as_ref());

        // A substitute from a full table is not cached, so that the session gets its own pair once there is room.
        let has_lost_names = last.peer_header.is_some() && pair.key.other_end().names.is_none();
        let is_substitute = has_lost_names || pair.key.is_unlisted();
        last.pair = if is_substitute { Weak::new() } else { Arc::downgrade(&pair) };
        pair
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workload_names_must_be_three_short_slash_separated_parts() {
        let long = format!("{}/a/b", "a".repeat(NAME_LEN_MAX + 1));
        for text in ["", "a", "a/b", "a/b/", "a//b", "a/b/c/d", "a/b/c d", "a/b/ä", "a/b/\"", &long] {
            assert_eq!(text.parse::<WorkloadNames>(), Err(NotNames), "{text}");
        }
        let names: WorkloadNames = "reviews-v1/Reviews/1.0_a".parse().expect("valid");
        assert_eq!(names.parts().collect::<Vec<_>>(), ["reviews-v1", "Reviews", "1.0_a"]);
        assert_eq!(names.to_header(), "reviews-v1/Reviews/1.0_a");
    }
}
