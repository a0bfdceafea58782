//! The filter `ExternalAuth`, as in the Gateway API 1.7.1.

use std::time::Duration;

use isthmus_model::name::Label;
use isthmus_model::rules::http::authorizer::{
    BODY_MAX, BodyCheck, CheckProtocol, ExternalAuthorizer, HEADERS_MAX, HttpCheck,
};
use isthmus_model::rules::http::valid;
use isthmus_model::rules::pattern::Pattern;

use super::super::FieldError;
use super::manifest::{AuthSpec, HttpAuthSpec};
use super::{at_most, checked, service};

/// The timeout of the authorization service, equal to the default for the providers of access policies.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The headers that `allowedResponseHeaders` must not list, because they could smuggle requests. `:authority` is one
/// too, and is no valid name.
const CONTROL_HEADERS: &str = "authority connection content-length expect host http2-settings keep-alive \
    proxy-authenticate proxy-authorization proxy-connection te trailer transfer-encoding upgrade";

pub(super) fn read(
    spec: AuthSpec,
    own: &Label,
    warnings: &mut Vec<FieldError>,
) -> Result<ExternalAuthorizer, FieldError> {
    let AuthSpec { protocol, backend_ref, grpc, http, forward_body } = spec;
    let size = forward_body.map_or(0, |body| body.max_size);
    if size > BODY_MAX {
        let reason = format!("externalAuth.forwardBody.maxSize is {size} bytes: use at most {BODY_MAX}");
        return Err(FieldError::about("maxSize", reason));
    }
    // A longer body gets 413: the application would act on bytes that the service has not seen.
    let body = (size > 0).then_some(BodyCheck { max_len: size, allow_partial: false, as_bytes: true });
    if grpc.is_some_and(|grpc| !grpc.allowed_headers.is_empty()) {
        let reason = "externalAuth.grpc.allowedHeaders is not supported: the service gets all headers";
        return Err(FieldError::about("allowedHeaders", reason));
    }
    if backend_ref.weight.is_some() || !backend_ref.filters.is_empty() {
        return Err(FieldError::about("backendRef", "externalAuth.backendRef has neither weight nor filters"));
    }
    let name = backend_ref.name.clone();
    let (service, port) = service(backend_ref, own)?;
    if service.namespace != *own {
        let reason = format!("externalAuth.backendRef: {name} has to be in the namespace of the route");
        return Err(FieldError::about(name, reason));
    }
    let protocol = match protocol.as_str() {
        "GRPC" => CheckProtocol::Grpc,
        "HTTP" => CheckProtocol::Http(check(http.unwrap_or_default(), warnings)?),
        other => return Err(FieldError::about(other, format!("externalAuth.protocol: {other:?}: use GRPC or HTTP"))),
    };
    Ok(ExternalAuthorizer { service, port, protocol, timeout: TIMEOUT, fail_open: false, status_on_error: 403, body })
}

fn check(spec: HttpAuthSpec, warnings: &mut Vec<FieldError>) -> Result<HttpCheck, FieldError> {
    let HttpAuthSpec { path, allowed_headers, allowed_response_headers } = spec;
    if !path.is_empty() {
        checked("externalAuth.http.path", &path, valid::path(&path))?;
    }
    let headers = |field: &str, names: Vec<String>| {
        at_most(field, names.len(), HEADERS_MAX)?;
        names.iter().map(|name| checked(field, name, valid::header(name)).map(Pattern::Exact)).collect::<Result<_, _>>()
    };
    if allowed_response_headers.is_none() {
        let reason = "externalAuth.http.allowedResponseHeaders is missing, so the application gets no header from the \
                      service, and a client can send its own: list those that the application trusts, or write []";
        warnings.push(FieldError::about("externalAuth", reason));
    }
    let copied = allowed_response_headers.unwrap_or_default();
    let is_control = |name: &&String| CONTROL_HEADERS.split(' ').any(|control| control.eq_ignore_ascii_case(name));
    if let Some(name) = copied.iter().find(is_control) {
        let reason = format!("externalAuth.http.allowedResponseHeaders: {name:?} controls the connection: remove it");
        return Err(FieldError::about(name, reason));
    }
    let to_application = headers("externalAuth.http.allowedResponseHeaders", copied)?;
    let from_request = headers("externalAuth.http.allowedHeaders", allowed_headers)?;
    Ok(HttpCheck { path_prefix: path, from_request, to_application, ..HttpCheck::default() })
}
