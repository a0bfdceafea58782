//! RequestAuthentication (`security.istio.io`): the JWTs that workloads accept.

use isthmus_model::name::Label;
use isthmus_model::rules::authentication::{
    ClaimHeader, JwtRule, Keys, LIST_MAX, RULES_MAX, TEXT_BYTES_MAX, TokenPlace,
};
use isthmus_model::rules::http::valid;
use serde::{Deserialize, Serialize};

use super::target::{LabelSelector, PolicySelector, TargetRef};
use super::{FieldError, ReadOptions};
use crate::jwks;

/// The manifest.
pub(crate) type Manifest = super::Manifest<Option<Spec>>;

/// The path of the document in which an issuer publishes the location of its keys (OpenID Connect Discovery 1.0 §4).
const DISCOVERY: &str = "/.well-known/openid-configuration";

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Spec {
    selector: Option<LabelSelector>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    target_refs: Vec<TargetRef>,
    target_ref: Option<TargetRef>,
    #[serde(default)]
    jwt_rules: Vec<RuleSpec>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RuleSpec {
    issuer: String,
    #[serde(default)]
    audiences: Vec<String>,
    jwks_uri: Option<String>,
    jwks: Option<String>,
    #[serde(default)]
    from_headers: Vec<JwtHeaderSpec>,
    #[serde(default)]
    from_params: Vec<String>,
    #[serde(default)]
    from_cookies: Vec<String>,
    #[serde(default)]
    forward_original_token: bool,
    output_payload_to_header: Option<String>,
    #[serde(default)]
    output_claim_to_headers: Vec<OutputClaim>,
    /// The timeout for fetching the keys. Ignored: the fetch has its own timeout.
    timeout: Option<String>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct JwtHeaderSpec {
    name: String,
    #[serde(default)]
    prefix: String,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct OutputClaim {
    header: String,
    claim: String,
}

/// A RequestAuthentication.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TokenRecord {
    pub(crate) target: PolicySelector,
    pub(crate) rules: Vec<JwtRule>,
}

impl TokenRecord {
    /// Returns the fallback for an invalid policy, under which no token is valid.
    pub(crate) fn fail_closed(target: PolicySelector) -> Self {
        let no_issuer = JwtRule {
            issuer: String::new(),
            audiences: Vec::new(),
            keys: Keys::Known(Vec::new().into()),
            places: default_places(),
            forwards: false,
            payload_header: None,
            claim_headers: Vec::new(),
        };
        Self { target, rules: vec![no_issuer] }
    }
}

/// Returns the token locations for a rule that names none.
fn default_places() -> Vec<TokenPlace> {
    let bearer = TokenPlace::Header("authorization".to_owned(), "Bearer ".to_owned());
    vec![bearer, TokenPlace::Parameter("access_token".to_owned())]
}

/// Reads a RequestAuthentication.
///
/// # Errors
/// If a value is invalid.
pub(crate) fn convert(
    manifest: Manifest,
    namespace: &Label,
    options: &ReadOptions,
    warnings: &mut Vec<FieldError>,
) -> Result<TokenRecord, FieldError> {
    let Spec { selector, target_refs, target_ref, jwt_rules } = manifest.spec.unwrap_or_default();
    let target =
        PolicySelector::read(selector, target_refs.into_iter().chain(target_ref), namespace, options, warnings)?;
    if jwt_rules.len() > RULES_MAX {
        let reason = format!("jwtRules has {} rules, {RULES_MAX} at most are possible", jwt_rules.len());
        return Err(FieldError::about("jwtRules", reason));
    }
    let rules = jwt_rules.into_iter().map(|spec| rule(spec, warnings)).collect::<Result<_, _>>()?;
    Ok(TokenRecord { target, rules })
}

fn rule(spec: RuleSpec, warnings: &mut Vec<FieldError>) -> Result<JwtRule, FieldError> {
    let RuleSpec { issuer, audiences, from_headers, from_params, from_cookies, .. } = &spec;
    let texts = [issuer].into_iter().chain(audiences).chain(from_params).chain(from_cookies);
    let texts = texts.chain(from_headers.iter().map(|from| &from.prefix));
    if let Some(text) = texts.into_iter().find(|text| text.len() > TEXT_BYTES_MAX) {
        let start: String = text.chars().take(64).collect();
        let reason = format!("{start:?} and more: {TEXT_BYTES_MAX} bytes at most are possible");
        return Err(FieldError::about(start, reason));
    }
    let outputs = &spec.output_claim_to_headers;
    let lists = [audiences.len(), from_headers.len() + from_params.len() + from_cookies.len(), outputs.len()];
    if lists.iter().any(|length| *length > LIST_MAX) {
        let reason = format!("jwtRules: a list of {issuer} has more than {LIST_MAX} entries");
        return Err(FieldError::about(issuer, reason));
    }
    let header =
        |name: &str| valid::header(name).map_err(|error| FieldError::about(name, format!("{name:?}: {error}")));
    let writable =
        |name: &str| valid::writable(name).map_err(|error| FieldError::about(name, format!("{name:?}: {error}")));
    let mut places = Vec::new();
    for JwtHeaderSpec { name, prefix } in from_headers {
        places.push(TokenPlace::Header(header(name)?, prefix.clone()));
    }
    places.extend(from_params.iter().cloned().map(TokenPlace::Parameter));
    places.extend(from_cookies.iter().cloned().map(TokenPlace::Cookie));
    let claim_header = |output: &OutputClaim| {
        let claim = output.claim.split('.').map(str::to_owned).collect();
        Ok(ClaimHeader { header: writable(&output.header)?, claim })
    };
    Ok(JwtRule {
        keys: keys(&spec, warnings)?,
        places: if places.is_empty() { default_places() } else { places },
        forwards: spec.forward_original_token,
        payload_header: spec.output_payload_to_header.as_deref().map(writable).transpose()?,
        claim_headers: outputs.iter().map(claim_header).collect::<Result<_, FieldError>>()?,
        issuer: spec.issuer,
        audiences: spec.audiences,
    })
}

/// Returns the issuer's keys, or their URL.
fn keys(spec: &RuleSpec, warnings: &mut Vec<FieldError>) -> Result<Keys, FieldError> {
    if let Some(text) = spec.jwks.as_deref().filter(|text| !text.is_empty()) {
        let keys = jwks::read(text).map_err(|error| FieldError::about("jwks", format!("jwks: {error}")))?;
        return Ok(Keys::Known(keys.into()));
    }
    let uri = match spec.jwks_uri.as_deref().filter(|uri| !uri.is_empty()) {
        Some(uri) => uri.to_owned(),
        None => format!("{}{DISCOVERY}", spec.issuer.trim_end_matches('/')),
    };
    let about = if spec.jwks_uri.is_some() { &uri } else { &spec.issuer };
    match uri.split_once("://") {
        Some(("https", _)) => {}
        Some(("http", rest)) if rest.split([':', '/']).next().unwrap_or_default().split('.').nth(2) == Some("svc") => {}
        Some(("http", _)) => {
            let reason = format!(
                "jwksUri: an attacker who changes the keys on their way from {uri:?} can issue tokens; use https://, or name a \
                 Service as NAME.NAMESPACE.svc"
            );
            warnings.push(FieldError::about(about, reason));
        }
        _ => {
            let reason =
                format!("jwksUri: {uri:?} does not begin with https://; use that, or write the keys into jwks");
            return Err(FieldError::about(about, reason));
        }
    }
    Ok(Keys::At(uri))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(rule: Value) -> Result<JwtRule, String> {
        let spec = json!({"jwtRules": [rule]});
        let manifest = json!({"apiVersion": "security.istio.io/v1", "kind": "", "metadata": {}, "spec": spec});
        let mut warnings = Vec::new();
        let manifest = super::super::typed(&manifest, &mut warnings).map_err(|error| error.reason)?;
        let namespace = "shop".parse().expect("valid");
        let record = convert(manifest, &namespace, &ReadOptions::default(), &mut warnings);
        Ok(record.map_err(|error| error.reason)?.rules.remove(0))
    }

    #[test]
    fn token_locations_come_from_the_rule_or_the_defaults() {
        let rule = read(json!({"issuer": "https://idp.example/"})).expect("valid");
        assert_eq!(rule.places, default_places());
        assert_eq!(rule.keys, Keys::At("https://idp.example/.well-known/openid-configuration".to_owned()));
        let rule = json!({
            "issuer": "testing@secure.example", "jwksUri": "https://idp.example/keys", "forwardOriginalToken": true,
            "fromHeaders": [{"name": "X-Jwt", "prefix": "JWT "}], "fromParams": ["token"], "fromCookies": ["session"],
            "outputPayloadToHeader": "X-Payload", "outputClaimToHeaders": [{"header": "X-Org", "claim": "org.name"}],
        });
        let rule = read(rule).expect("valid");
        let header = TokenPlace::Header("x-jwt".to_owned(), "JWT ".to_owned());
        let others = [TokenPlace::Parameter("token".to_owned()), TokenPlace::Cookie("session".to_owned())];
        assert_eq!(rule.places, [vec![header], others.to_vec()].concat());
        assert_eq!((rule.payload_header.as_deref(), rule.claim_headers[0].claim.len()), (Some("x-payload"), 2));
    }

    #[test]
    fn invalid_jwt_rule_is_rejected_with_a_reason() {
        for (rule, reason) in [
            (json!({"issuer": "a", "jwksUri": "ftp://idp.example/keys"}), "https://"),
            (json!({"issuer": "testing@secure.example"}), "https://"),
            (json!({"issuer": "a", "jwks": "{}"}), "Key Set"),
            (json!({"issuer": "a", "jwks": "{\"keys\": [{\"kty\": \"oct\", \"k\": \"AQAB\"}]}"}), "shared secret"),
            (json!({"issuer": "https://a", "outputPayloadToHeader": "Host"}), "cannot be written"),
            (json!({"issuer": "https://a", "fromHeader": []}), "unknown field"),
            (json!({"issuer": "https://a", "audiences": vec!["a"; LIST_MAX + 1]}), "entries"),
        ] {
            let refused = read(rule.clone());
            assert!(refused.as_ref().is_err_and(|error| error.contains(reason)), "{rule}: {refused:?}");
        }
    }
}
