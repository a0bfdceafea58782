//! The options that a Service's annotations and fields set for data planes.
//!
//! An option that applies only to its own cluster is a field of [`LocalOptions`]. One that other clusters must follow
//! is a field of [`ExportedOptions`], and [`EffectiveOptions::resolve`] combines the clusters' values. The code between
//! the parser and the sidecar copies and compares these structs as a whole.

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::ops::Not;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{ExportedOptions, LocalService, Preference};

/// The options that apply to a service in a view, resolved from the local Service and all exports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EffectiveOptions {
    /// The options of the local cluster's Service; the defaults if it has none.
    pub local: LocalOptions,
    /// Whether a client stays with an instance (session affinity).
    pub has_session_affinity: bool,
    /// The local instances that local clients prefer.
    pub preference: Preference,
    /// Whether brownout failover is enabled: calls may move from a reachable but degraded cluster to a healthier one.
    pub has_brownout_failover: bool,
    /// Whether some caller may have a standby for the service, also among exports that the local cluster may not call.
    pub may_have_standby: bool,
    /// The fate of the calls that have failed over to a standby. `None` if no export has a share or a priority.
    pub standby_connections: Option<StandbyConnections>,
}

/// The fate of the connections and streams at a standby when the active site is back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StandbyConnections {
    /// The caller's proxy ends them.
    End,
    /// They stay until the client or the server closes them.
    Keep,
}

impl Default for EffectiveOptions {
    fn default() -> Self {
        Self {
            local: LocalOptions::default(),
            has_session_affinity: false,
            preference: Preference::None,
            has_brownout_failover: true,
            may_have_standby: false,
            standby_connections: None,
        }
    }
}

impl EffectiveOptions {
    /// Combines the `local` Service with the settings of the `oldest_export` and of `all_exports`.
    pub(crate) fn resolve<'a>(
        local: Option<&'a LocalService>,
        oldest_export: Option<&'a ExportedOptions>,
        all_exports: impl Iterator<Item = &'a ExportedOptions>,
    ) -> Self {
        let local_settings = local.and_then(|local| local.settings.as_deref());
        // A cluster without the Service follows the oldest export (KEP-1645).
        let effective_settings = if local.is_some() { local_settings } else { oldest_export };
        let all_settings = Vec::from_iter(all_exports.chain(local_settings));
        let is_stated = |is_set: fn(&ExportedOptions) -> bool| all_settings.iter().copied().any(is_set);
        let standby_connections = match is_stated(ExportedOptions::keeps_standby_connections) {
            true => StandbyConnections::Keep,
            false => StandbyConnections::End,
        };

        Self {
            local: local.map(|local| local.options.clone()).unwrap_or_default(),
            has_session_affinity: effective_settings.is_some_and(|settings| settings.affinity_secs.is_some()),
            preference: local_settings.map(ExportedOptions::preference).unwrap_or_default(),
            has_brownout_failover: !is_stated(ExportedOptions::disables_brownout_failover),
            standby_connections: is_stated(|settings| settings.claim.is_some()).then_some(standby_connections),
            ..Self::default()
        }
    }
}

/// The options of a Service that are not exported to other clusters.
///
/// The saved catalog has these fields among those of [`LocalService`], and omits defaults. serde cannot read a map with
/// integer keys from such a flattened struct.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LocalOptions {
    /// Whether calls to the ClusterIPs go to other clusters while no local instance is ready.
    #[serde(skip_serializing_if = "Not::not")]
    pub fails_over: bool,
    /// The rules for opaque TCP connections and CONNECT tunnels to the instances; `None` for the defaults.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tunnels: Option<Arc<TunnelRules>>,
    /// The limit on the HTTP requests that each local instance gets at once.
    #[serde(skip_serializing_if = "ConcurrencyLimit::is_adaptive")]
    pub concurrency_limit: ConcurrencyLimit,
    /// Whether the export's `export-to` lacks entries of its manifest, because they are invalid.
    #[serde(skip_serializing_if = "Not::not")]
    pub has_broken_export_to: bool,
}

/// The limit on the HTTP requests that an instance gets at once, which protects it from overload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConcurrencyLimit {
    /// The instance's proxy sets a limit while the instance is overloaded.
    #[default]
    Adaptive,
    /// There is no limit.
    Off,
    /// The limit is always this number, at most [`Self::FIXED_MAX`].
    Fixed(NonZeroU32),
}

impl ConcurrencyLimit {
    /// The Service annotation that sets the limit: `auto`, `off` or a number.
    pub const ANNOTATION: &str = "isthmus.dev/concurrency-limit";
    /// The highest fixed limit, in requests. An instance that handles more at once has no pool of workers to protect.
    pub const FIXED_MAX: u32 = 4_096;

    /// Returns a fixed limit, or `None` if `requests` is not between 1 and [`Self::FIXED_MAX`].
    #[must_use]
    pub fn fixed(requests: u32) -> Option<Self> {
        NonZeroU32::new(requests).filter(|requests| requests.get() <= Self::FIXED_MAX).map(Self::Fixed)
    }

    /// Whether this is [`Self::Adaptive`].
    #[must_use]
    pub fn is_adaptive(&self) -> bool {
        *self == Self::Adaptive
    }
}

/// A Service's rules for opaque TCP connections and CONNECT tunnels.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelRules {
    /// The ports whose `appProtocol` is HTTP. A port's name is only a hint, but `appProtocol` guarantees to the
    /// application that the mesh has inspected every request.
    pub http_only: BTreeSet<u16>,
    /// Whether the instances are forward proxies, which open a tunnel when they accept a CONNECT.
    pub is_forward_proxy: bool,
    /// Whether connections to an instance are closed when the instance is removed from the service.
    #[serde(default)]
    pub closes_connections: bool,
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read_and_check_round_trip(saved: &Value) -> LocalService {
        let service: LocalService = serde_json::from_str(&saved.to_string()).expect("a service");
        assert_eq!(serde_json::to_value(&service).expect("JSON"), *saved);
        service
    }

    #[test]
    fn saved_options_keep_the_format_of_version_0_4_0() {
        let saved = json!({
            "ports": [{"name": null, "port": 80, "protocol": "http"}],
            "endpoints": [{
                "address": "10.0.0.1",
                "ports": {"80": 8080},
                "sidecar_port": null,
                "workload": "shop/web",
                "ready": true,
            }],
            "exported": true,
            "fails_over": true,
            "tunnels": {"http_only": [80], "is_forward_proxy": true, "closes_connections": true},
        });

        let options = read_and_check_round_trip(&saved).options;

        assert!(options.fails_over);
        let rules = TunnelRules { http_only: BTreeSet::from([80]), is_forward_proxy: true, closes_connections: true };
        assert_eq!(options.tunnels.as_deref(), Some(&rules));
    }

    #[test]
    fn concurrency_limit_is_saved() {
        let fixed = ConcurrencyLimit::fixed(8).expect("within bounds");
        for (text, limit) in [(json!("off"), ConcurrencyLimit::Off), (json!({"fixed": 8}), fixed)] {
            let saved = json!({"ports": [], "endpoints": [], "exported": false, "concurrency_limit": text});
            assert_eq!(read_and_check_round_trip(&saved).options.concurrency_limit, limit);
        }
    }

    #[test]
    fn default_options_are_not_saved() {
        let saved = json!({"ports": [], "endpoints": [], "exported": false});
        assert_eq!(read_and_check_round_trip(&saved), LocalService::default());
    }
}
