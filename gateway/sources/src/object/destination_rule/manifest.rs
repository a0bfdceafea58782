//! The schema of DestinationRule.
//!
//! Fields of type [`Value`] have no effect, and are reported. Unknown fields are an error.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::super::istio::PortSelector;

/// The manifest.
pub(crate) type Manifest = super::super::Manifest<Spec>;

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Spec {
    pub(super) host: String,
    pub(super) traffic_policy: Option<PolicySpec>,
    #[serde(default)]
    pub(super) subsets: Vec<SubsetSpec>,
    pub(super) export_to: Option<Vec<String>>,
    pub(super) workload_selector: Option<Value>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct SubsetSpec {
    pub(super) name: String,
    #[serde(default)]
    pub(super) labels: BTreeMap<String, String>,
    pub(super) traffic_policy: Option<PolicySpec>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct PolicySpec {
    pub(super) connection_pool: Option<PoolSpec>,
    pub(super) outlier_detection: Option<OutlierSpec>,
    pub(super) load_balancer: Option<BalancerSpec>,
    pub(super) retry_budget: Option<BudgetSpec>,
    pub(super) tls: Option<TlsSpec>,
    #[serde(default)]
    pub(super) port_level_settings: Vec<PortSpec>,
    pub(super) tunnel: Option<Value>,
    pub(super) proxy_protocol: Option<Value>,
}

/// The policy of one port.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct PortSpec {
    pub(super) port: PortSelector,
    pub(super) connection_pool: Option<PoolSpec>,
    pub(super) outlier_detection: Option<OutlierSpec>,
    pub(super) load_balancer: Option<BalancerSpec>,
    pub(super) tls: Option<TlsSpec>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PoolSpec {
    #[serde(default)]
    pub(super) tcp: TcpSpec,
    #[serde(default)]
    pub(super) http: HttpSpec,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct TcpSpec {
    pub(super) max_connections: Option<u64>,
    pub(super) connect_timeout: Option<Value>,
    pub(super) tcp_keepalive: Option<KeepaliveSpec>,
    pub(super) max_connection_duration: Option<Value>,
    pub(super) idle_timeout: Option<String>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct KeepaliveSpec {
    pub(super) time: Option<String>,
    pub(super) interval: Option<String>,
    pub(super) probes: Option<u64>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct HttpSpec {
    pub(super) http1_max_pending_requests: Option<u64>,
    pub(super) http2_max_requests: Option<u64>,
    pub(super) max_retries: Option<u64>,
    pub(super) max_requests_per_connection: Option<Value>,
    pub(super) idle_timeout: Option<String>,
    pub(super) h2_upgrade_policy: Option<Value>,
    pub(super) use_client_protocol: Option<Value>,
    pub(super) max_concurrent_streams: Option<Value>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct OutlierSpec {
    pub(super) consecutive5xx_errors: Option<u32>,
    pub(super) consecutive_errors: Option<u32>,
    pub(super) consecutive_gateway_errors: Option<u32>,
    pub(super) consecutive_local_origin_failures: Option<u32>,
    pub(super) base_ejection_time: Option<String>,
    pub(super) max_ejection_percent: Option<u32>,
    pub(super) interval: Option<Value>,
    pub(super) min_health_percent: Option<Value>,
    pub(super) split_external_local_origin_errors: Option<Value>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct BalancerSpec {
    pub(super) simple: Option<String>,
    pub(super) warmup_duration_secs: Option<String>,
    pub(super) warmup: Option<WarmupSpec>,
    pub(super) consistent_hash: Option<HashSpec>,
    pub(super) locality_lb_setting: Option<LocalitySpec>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct LocalitySpec {
    pub(super) enabled: Option<bool>,
    #[serde(default)]
    pub(super) failover: Vec<FailoverSpec>,
    #[serde(default)]
    pub(super) distribute: Vec<DistributeSpec>,
    #[serde(default)]
    pub(super) failover_priority: Vec<String>,
}

/// A failover from one region to another.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct FailoverSpec {
    pub(super) from: String,
    pub(super) to: String,
}

/// The shares of traffic from one locality to others, in percent. A locality is `region/zone/*`, `region/*` or `*`.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DistributeSpec {
    pub(super) from: String,
    #[serde(default)]
    pub(super) to: BTreeMap<String, u32>,
}

#[derive(Deserialize, Serialize)]
pub(super) struct WarmupSpec {
    pub(super) duration: String,
}

/// The hash key: requests with the same key go to the same instance.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct HashSpec {
    pub(super) http_header_name: Option<String>,
    pub(super) http_cookie: Option<CookieSpec>,
    pub(super) http_query_parameter_name: Option<String>,
    #[serde(default)]
    pub(super) use_source_ip: bool,
    /// The hashing algorithm. Ignored: each client maps to one instance regardless.
    pub(super) ring_hash: Option<RingSpec>,
    pub(super) maglev: Option<MaglevSpec>,
    pub(super) minimum_ring_size: Option<Value>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RingSpec {
    minimum_ring_size: Option<Value>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct MaglevSpec {
    table_size: Option<Value>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CookieSpec {
    pub(super) name: String,
    pub(super) path: Option<String>,
    pub(super) ttl: Option<String>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct BudgetSpec {
    pub(super) percent: Option<f64>,
    pub(super) min_retry_concurrency: Option<u64>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct TlsSpec {
    pub(super) mode: Option<String>,
    pub(super) sni: Option<String>,
    #[serde(default)]
    pub(super) subject_alt_names: Vec<String>,
    pub(super) ca_certificates: Option<Value>,
    pub(super) credential_name: Option<Value>,
    pub(super) insecure_skip_verify: Option<Value>,
    /// Unsupported and unknown fields, which close the connections.
    #[serde(flatten)]
    pub(super) others: BTreeMap<String, Value>,
}
