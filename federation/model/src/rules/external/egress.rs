//! The hosts that a workload may call, by Istio's `Sidecar`.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::name::Label;
use crate::rules::http::HostPattern;
use crate::rules::selector::Selector;

/// Maximum number of hosts in one [`Egress`]: each call may be compared with all of them.
pub const EGRESS_HOSTS_MAX: usize = 1_024;

/// A `Sidecar` and the workloads that it applies to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EgressPolicy {
    /// The policy applies to workloads that match any of these selectors.
    pub selects: Vec<Selector>,
    /// The creation time, in seconds since the Unix epoch.
    pub created: i64,
    /// Its settings.
    pub egress: Arc<Egress>,
}

impl EgressPolicy {
    /// Returns its precedence among those for one workload; the lowest applies. That is the narrowest, and then the
    /// oldest (Istio's `model/push_context.go`, `doGetSidecarScope`).
    #[must_use]
    pub fn rank(&self) -> (u8, i64) {
        let width = match self.selects.first() {
            Some(Selector::All) => 2,
            Some(Selector::Namespace(_)) => 1,
            _ => 0,
        };
        (width, self.created)
    }
}

/// The calls that a workload may make.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Egress {
    /// Whether it may call only services and ServiceEntries. A sidecar's own configuration can demand that too.
    pub registry_only: bool,
    /// Of those, the ones that it may call.
    pub hosts: Vec<EgressHost>,
}

/// An entry of `egress.hosts`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EgressHost {
    /// The namespace of the Service or ServiceEntry; `None` for any.
    pub namespace: Option<Label>,
    /// Whether that is the calling workload's namespace instead.
    pub is_own: bool,
    /// The host; `None` for any.
    pub host: Option<HostPattern>,
    /// The port; `None` for any.
    pub port: Option<u16>,
}

impl Egress {
    /// Whether a workload of the namespace `own` may call `host`, which an object of `namespace` defines.
    #[must_use]
    pub fn lists(&self, own: Option<&Label>, namespace: Option<&Label>, host: &str, port: u16) -> bool {
        self.hosts.iter().any(|entry| {
            let wanted = if entry.is_own { own } else { entry.namespace.as_ref() };
            (wanted.is_none() || wanted == namespace)
                && entry.host.as_ref().is_none_or(|pattern| pattern.matches(host))
                && entry.port.is_none_or(|own| own == port)
        })
    }
}
