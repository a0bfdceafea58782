//! The schema of HTTPRoute.
//!
//! Unknown fields are an error, and are not skipped.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The supported part of the manifest. k8s-openapi has only built-in kinds.
pub(crate) type Manifest = super::super::Manifest<Spec<RuleSpec>>;

/// The specification of a route of any kind, with rules `R`.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Spec<R> {
    #[serde(default)]
    pub(super) parent_refs: Vec<ParentRef>,
    #[serde(default)]
    pub(super) hostnames: Vec<String>,
    #[serde(default = "Vec::new")]
    pub(super) rules: Vec<R>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct ParentRef {
    pub(super) group: Option<String>,
    pub(super) kind: Option<String>,
    pub(super) namespace: Option<String>,
    pub(super) name: String,
    pub(super) section_name: Option<String>,
    pub(super) port: Option<u16>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct RuleSpec {
    pub(super) name: Option<String>,
    #[serde(default)]
    pub(super) matches: Vec<MatchSpec>,
    #[serde(default)]
    pub(super) filters: Vec<RouteFilterSpec>,
    #[serde(default)]
    pub(super) backend_refs: Vec<BackendRef>,
    pub(super) timeouts: Option<Timeouts>,
    pub(super) retry: Option<RetrySpec>,
    pub(super) session_persistence: Option<Value>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct MatchSpec {
    pub(super) path: Option<TypedValue>,
    #[serde(default)]
    pub(super) headers: Vec<NamedValue>,
    #[serde(default)]
    pub(super) query_params: Vec<NamedValue>,
    pub(super) method: Option<String>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TypedValue {
    pub(super) r#type: Option<String>,
    pub(super) value: Option<String>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NamedValue {
    pub(super) r#type: Option<String>,
    pub(super) name: String,
    pub(super) value: String,
}

#[derive(Deserialize, Serialize)]
#[serde(tag = "type", rename_all_fields = "camelCase", deny_unknown_fields)]
pub(super) enum RouteFilterSpec {
    RequestHeaderModifier {
        request_header_modifier: Modifier,
    },
    ResponseHeaderModifier {
        response_header_modifier: Modifier,
    },
    RequestRedirect {
        request_redirect: RedirectSpec,
    },
    #[serde(rename = "URLRewrite")]
    UrlRewrite {
        url_rewrite: UrlRewrite,
    },
    RequestMirror {
        request_mirror: MirrorSpec,
    },
    #[serde(rename = "CORS")]
    Cors {
        cors: CorsSpec,
    },
    ExternalAuth {
        external_auth: AuthSpec,
    },
}

impl RouteFilterSpec {
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::RequestHeaderModifier { .. } => "RequestHeaderModifier",
            Self::ResponseHeaderModifier { .. } => "ResponseHeaderModifier",
            Self::RequestRedirect { .. } => "RequestRedirect",
            Self::UrlRewrite { .. } => "URLRewrite",
            Self::RequestMirror { .. } => "RequestMirror",
            Self::Cors { .. } => "CORS",
            Self::ExternalAuth { .. } => "ExternalAuth",
        }
    }

    /// Whether a GRPCRoute may have this filter.
    pub(super) fn is_allowed_in_grpc(&self) -> bool {
        matches!(
            self,
            Self::RequestHeaderModifier { .. } | Self::ResponseHeaderModifier { .. } | Self::RequestMirror { .. }
        )
    }
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct AuthSpec {
    pub(super) protocol: String,
    pub(super) backend_ref: BackendRef,
    pub(super) grpc: Option<GrpcAuthSpec>,
    pub(super) http: Option<HttpAuthSpec>,
    pub(super) forward_body: Option<BodySpec>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct GrpcAuthSpec {
    #[serde(default)]
    pub(super) allowed_headers: Vec<String>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct HttpAuthSpec {
    #[serde(default)]
    pub(super) path: String,
    #[serde(default)]
    pub(super) allowed_headers: Vec<String>,
    pub(super) allowed_response_headers: Option<Vec<String>>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct BodySpec {
    #[serde(default)]
    pub(super) max_size: u32,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct MirrorSpec {
    pub(super) backend_ref: BackendRef,
    pub(super) percent: Option<u32>,
    pub(super) fraction: Option<Fraction>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Fraction {
    pub(super) numerator: u32,
    pub(super) denominator: Option<u32>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Modifier {
    #[serde(default)]
    pub(super) set: Vec<NamedValue>,
    #[serde(default)]
    pub(super) add: Vec<NamedValue>,
    #[serde(default)]
    pub(super) remove: Vec<String>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct RedirectSpec {
    pub(super) scheme: Option<String>,
    pub(super) hostname: Option<String>,
    pub(super) path: Option<PathModifier>,
    pub(super) port: Option<u16>,
    pub(super) status_code: Option<u16>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct UrlRewrite {
    pub(super) hostname: Option<String>,
    pub(super) path: Option<PathModifier>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct PathModifier {
    pub(super) r#type: String,
    pub(super) replace_full_path: Option<String>,
    pub(super) replace_prefix_match: Option<String>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct BackendRef {
    pub(super) group: Option<String>,
    pub(super) kind: Option<String>,
    pub(super) namespace: Option<String>,
    pub(super) name: String,
    pub(super) port: Option<u16>,
    pub(super) weight: Option<u32>,
    #[serde(default)]
    pub(super) filters: Vec<RouteFilterSpec>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Timeouts {
    pub(super) request: Option<String>,
    pub(super) backend_request: Option<String>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RetrySpec {
    #[serde(default)]
    pub(super) codes: Vec<u16>,
    pub(super) attempts: Option<u32>,
    pub(super) backoff: Option<String>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct CorsSpec {
    #[serde(default)]
    pub(super) allow_origins: Vec<String>,
    pub(super) allow_credentials: Option<bool>,
    #[serde(default)]
    pub(super) allow_methods: Vec<String>,
    #[serde(default)]
    pub(super) allow_headers: Vec<String>,
    #[serde(default)]
    pub(super) expose_headers: Vec<String>,
    pub(super) max_age: Option<u32>,
}
