//! The schema of VirtualService.
//!
//! Unknown fields are an error, and are not skipped. Fields of type [`Value`] are not supported, and their error says
//! what to do instead.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::super::istio::{HeadersSpec, Percent, PortSelector, StringMatch};

/// The manifest.
pub(crate) type Manifest = super::super::Manifest<Spec>;

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Spec {
    #[serde(default)]
    pub(super) hosts: Vec<String>,
    #[serde(default)]
    pub(super) gateways: Vec<String>,
    #[serde(default)]
    pub(super) http: Vec<HttpRule>,
    #[serde(default)]
    pub(super) tls: Vec<ConnectionSpec>,
    #[serde(default)]
    pub(super) tcp: Vec<ConnectionSpec>,
    pub(super) export_to: Option<Vec<String>>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ConnectionSpec {
    #[serde(default, rename = "match")]
    pub(super) matches: Vec<ConnectionMatch>,
    #[serde(default)]
    pub(super) route: Vec<Weighted>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct ConnectionMatch {
    #[serde(default)]
    pub(super) sni_hosts: Vec<String>,
    pub(super) port: Option<u16>,
    pub(super) gateways: Option<Vec<String>>,
    pub(super) destination_subnets: Option<Value>,
    pub(super) source_subnet: Option<Value>,
    #[serde(default)]
    pub(super) source_labels: BTreeMap<String, String>,
    pub(super) source_namespace: Option<String>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct HttpRule {
    pub(super) name: Option<String>,
    #[serde(default, rename = "match")]
    pub(super) matches: Vec<MatchSpec>,
    #[serde(default)]
    pub(super) route: Vec<Weighted>,
    pub(super) redirect: Option<RedirectSpec>,
    pub(super) direct_response: Option<ResponseSpec>,
    pub(super) delegate: Option<DelegateSpec>,
    pub(super) rewrite: Option<RewriteSpec>,
    pub(super) timeout: Option<String>,
    pub(super) retries: Option<RetrySpec>,
    pub(super) fault: Option<FaultSpec>,
    pub(super) mirror: Option<DestinationSpec>,
    pub(super) mirror_percentage: Option<Percent>,
    pub(super) mirror_percent: Option<f64>,
    #[serde(default)]
    pub(super) mirrors: Vec<MirrorSpec>,
    pub(super) cors_policy: Option<CorsSpec>,
    #[serde(default)]
    pub(super) headers: HeadersSpec,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct MatchSpec {
    pub(super) name: Option<String>,
    pub(super) uri: Option<StringMatch>,
    #[serde(default)]
    pub(super) ignore_uri_case: bool,
    pub(super) method: Option<StringMatch>,
    pub(super) authority: Option<StringMatch>,
    #[serde(default)]
    pub(super) headers: BTreeMap<String, StringMatch>,
    #[serde(default)]
    pub(super) without_headers: BTreeMap<String, StringMatch>,
    #[serde(default)]
    pub(super) query_params: BTreeMap<String, StringMatch>,
    pub(super) stat_prefix: Option<Value>,
    pub(super) scheme: Option<StringMatch>,
    pub(super) port: Option<u16>,
    #[serde(default)]
    pub(super) source_labels: BTreeMap<String, String>,
    pub(super) source_namespace: Option<String>,
    pub(super) gateways: Option<Vec<String>>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DelegateSpec {
    pub(super) name: String,
    pub(super) namespace: Option<String>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Weighted {
    pub(super) destination: DestinationSpec,
    pub(super) weight: Option<u32>,
    #[serde(default)]
    pub(super) headers: HeadersSpec,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DestinationSpec {
    pub(super) host: String,
    pub(super) subset: Option<String>,
    pub(super) port: Option<PortSelector>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct RedirectSpec {
    pub(super) uri: Option<String>,
    pub(super) authority: Option<String>,
    pub(super) port: Option<u16>,
    pub(super) derive_port: Option<String>,
    pub(super) scheme: Option<String>,
    pub(super) redirect_code: Option<u16>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ResponseSpec {
    pub(super) status: u16,
    pub(super) body: Option<BodySpec>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct BodySpec {
    #[serde(default)]
    pub(super) string: String,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct RewriteSpec {
    pub(super) uri: Option<String>,
    pub(super) authority: Option<String>,
    pub(super) uri_regex_rewrite: Option<RegexRewriteSpec>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RegexRewriteSpec {
    #[serde(rename = "match")]
    pub(super) finds: String,
    #[serde(default)]
    pub(super) rewrite: String,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct RetrySpec {
    #[serde(default)]
    pub(super) attempts: u32,
    pub(super) per_try_timeout: Option<String>,
    pub(super) retry_on: Option<String>,
    pub(super) backoff: Option<String>,
    pub(super) retry_remote_localities: Option<Value>,
    pub(super) retry_ignore_previous_hosts: Option<Value>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct FaultSpec {
    pub(super) delay: Option<DelaySpec>,
    pub(super) abort: Option<AbortSpec>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct DelaySpec {
    pub(super) fixed_delay: Option<String>,
    pub(super) exponential_delay: Option<Value>,
    pub(super) percentage: Option<Percent>,
    pub(super) percent: Option<f64>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct AbortSpec {
    pub(super) http_status: Option<u16>,
    pub(super) grpc_status: Option<Value>,
    pub(super) percentage: Option<Percent>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct MirrorSpec {
    pub(super) destination: DestinationSpec,
    pub(super) percentage: Option<Percent>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct CorsSpec {
    #[serde(default)]
    pub(super) allow_origins: Vec<StringMatch>,
    #[serde(default)]
    pub(super) allow_origin: Vec<String>,
    #[serde(default)]
    pub(super) allow_methods: Vec<String>,
    #[serde(default)]
    pub(super) allow_headers: Vec<String>,
    #[serde(default)]
    pub(super) expose_headers: Vec<String>,
    pub(super) max_age: Option<String>,
    #[serde(default)]
    pub(super) allow_credentials: bool,
    pub(super) unmatched_preflights: Option<Value>,
}
