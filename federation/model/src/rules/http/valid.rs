//! Validation of the values in a route, whether they come from a manifest or from a message.
//!
//! Lengths are checked first, so an oversized value is neither parsed nor copied.

use std::time::Duration;

use super::{CLAIMS, HostPattern, RETRIES_MAX, WEIGHT_MAX};
use crate::rules::path::{PathError, canonical};
use crate::rules::text::{Regex, RegexError, Replacement};

/// The longest path, as in the Gateway API.
pub const PATH_BYTES_MAX: usize = 1_024;
/// The longest value of a condition or a header, as in the Gateway API.
pub const VALUE_BYTES_MAX: usize = 4_096;
/// The longest name of a header or a parameter, as in the Gateway API.
pub const NAME_BYTES_MAX: usize = 256;
/// The longest body of a direct response.
pub const BODY_BYTES_MAX: usize = 4_096;
/// The longest request timeout.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);
/// The methods that a match can specify.
pub const METHODS: [&str; 9] = ["GET", "HEAD", "POST", "PUT", "DELETE", "CONNECT", "OPTIONS", "TRACE", "PATCH"];

/// The reason why a value is invalid in a route. The message follows the value's name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Invalid {
    /// A text that is too long.
    #[error("the value has more than {0} bytes")]
    TooLong(usize),
    /// An invalid path.
    #[error(transparent)]
    Path(#[from] PathError),
    /// A path that is not in canonical form.
    #[error("the path is not in its canonical form: write {0:?}")]
    NotCanonical(String),
    /// Characters that a path cannot contain.
    #[error("the path has characters that must be percent-encoded, such as %3F for ?")]
    PathText,
    /// Not a method.
    #[error("the method must be one of {}", METHODS.join(", "))]
    Method,
    /// An invalid header name.
    #[error("the value is not a valid header name")]
    HeaderName,
    /// A header that frames messages, or whose value data planes guarantee.
    #[error("this header cannot be written by a route")]
    NotWritable,
    /// A value with characters that would terminate its header field.
    #[error("the value must not contain control characters")]
    Control,
    /// Not a host name.
    #[error("the value is not a host name")]
    Host,
    /// Not a valid response status.
    #[error("the status of a response must be 200 to 599")]
    Response,
    /// Not a redirect status.
    #[error("the status of a redirect must be 301, 302, 303, 307 or 308")]
    Status,
    /// Not a status that can be retried.
    #[error("a status code to retry on must be 400 to 599")]
    Failure,
    /// Too many retries.
    #[error("the number of retries must be at most {}", RETRIES_MAX)]
    Retries,
    /// Not a regular expression.
    #[error(transparent)]
    Regex(#[from] RegexError),
    /// Not a method, the name of a header, or `*`.
    #[error("the value must be a method, a header name or *")]
    Token,
    /// An invalid port.
    #[error("the port must be a number from 1 to 65535")]
    Port,
    /// A weight above the maximum.
    #[error("the weight must be at most {}", WEIGHT_MAX)]
    Weight,
    /// A timeout above the maximum.
    #[error("the duration must be at most 24 hours")]
    Timeout,
}

fn at_most(text: &str, limit: usize) -> Result<(), Invalid> {
    if text.len() <= limit { Ok(()) } else { Err(Invalid::TooLong(limit)) }
}

/// Validates the path of a match or a rewrite.
///
/// # Errors
/// As for all functions in this module: the reason why the value is invalid.
pub fn path(text: &str) -> Result<(), Invalid> {
    at_most(text, PATH_BYTES_MAX)?;
    let written = canonical(text)?;
    if written == text { Ok(()) } else { Err(Invalid::NotCanonical(written.into_owned())) }
}

/// Validates a method.
pub fn method(text: &str) -> Result<(), Invalid> {
    if METHODS.contains(&text) { Ok(()) } else { Err(Invalid::Method) }
}

/// Validates a header name (RFC 9110 §5.1), and returns it in lower case.
pub fn header(name: &str) -> Result<String, Invalid> {
    at_most(name, NAME_BYTES_MAX)?;
    let token = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    if name.is_empty() || !name.bytes().all(token) {
        return Err(Invalid::HeaderName);
    }
    Ok(name.to_ascii_lowercase())
}

/// Validates the name in a condition on a header, which may also be a pseudo-header or a claim.
pub fn condition(name: &str) -> Result<String, Invalid> {
    at_most(name, NAME_BYTES_MAX)?;
    let is_claim = name.strip_prefix(CLAIMS).is_some_and(|path| path.starts_with('[') && path.ends_with(']'));
    if is_claim || [":method", ":scheme", ":path"].contains(&name) { Ok(name.to_owned()) } else { header(name) }
}

/// Validates the name of a header that a rule writes, and returns it in lower case. Rules may not write headers that
/// frame messages, or whose values data planes guarantee.
pub fn writable(name: &str) -> Result<String, Invalid> {
    const OURS: [&str; 14] = [
        "connection",
        "content-length",
        "expect",
        "forwarded",
        "host",
        "keep-alive",
        "proxy-authenticate",
        "proxy-authorization",
        "proxy-connection",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
        "x-forwarded-client-cert",
    ];
    let lower = header(name)?;
    if OURS.contains(&lower.as_str()) || lower.starts_with("x-isthmus-") || lower.contains('_') {
        return Err(Invalid::NotWritable);
    }
    Ok(lower)
}

/// Validates a cookie's path (RFC 6265 §4.1.1).
pub fn cookie_path(path: &str) -> Result<(), Invalid> {
    value(path)?;
    if path.contains(';') { Err(Invalid::Control) } else { Ok(()) }
}

/// Validates the name of a query parameter.
pub fn parameter(name: &str) -> Result<(), Invalid> {
    at_most(name, NAME_BYTES_MAX)
}

/// Validates the value of a header or a query parameter.
pub fn value(text: &str) -> Result<(), Invalid> {
    at_most(text, VALUE_BYTES_MAX)?;
    if text.bytes().any(|byte| byte.is_ascii_control()) { Err(Invalid::Control) } else { Ok(()) }
}

/// Validates a host name.
pub fn host(text: &str) -> Result<(), Invalid> {
    at_most(text, NAME_BYTES_MAX)?;
    match text.parse() {
        Ok(HostPattern::Exact(_)) => Ok(()),
        Ok(HostPattern::Below(_)) | Err(_) => Err(Invalid::Host),
    }
}

/// Validates a host name or an IPv4 address with an optional port, and returns these parts.
pub fn authority(text: &str) -> Result<(&str, Option<u16>), Invalid> {
    let (name, number) = text.split_once(':').map_or((text, None), |(name, number)| (name, Some(number)));
    if name.parse::<std::net::Ipv4Addr>().is_err() {
        host(&name.to_ascii_lowercase())?;
    }
    let number = number.map(|number| number.parse().ok().filter(|port| *port > 0 && !number.starts_with('+')));
    Ok((name, number.map(|port| port.ok_or(Invalid::Port)).transpose()?))
}

/// Validates the status of a direct response.
pub fn response(status: u16) -> Result<(), Invalid> {
    if (200..600).contains(&status) { Ok(()) } else { Err(Invalid::Response) }
}

/// Validates the body of a direct response.
pub fn body(text: &str) -> Result<(), Invalid> {
    at_most(text, BODY_BYTES_MAX)
}

/// Validates the status of a redirect.
pub fn status(status: u16) -> Result<(), Invalid> {
    if [301, 302, 303, 307, 308].contains(&status) { Ok(()) } else { Err(Invalid::Status) }
}

/// Validates a status that triggers a retry.
pub fn failure(status: u16) -> Result<(), Invalid> {
    if (400..600).contains(&status) { Ok(()) } else { Err(Invalid::Failure) }
}

/// Validates a number of retries.
pub fn retries(attempts: u32) -> Result<(), Invalid> {
    if attempts <= RETRIES_MAX { Ok(()) } else { Err(Invalid::Retries) }
}

/// Compiles a regular expression for a path or a value.
pub fn regex(text: &str) -> Result<Regex, Invalid> {
    at_most(text, PATH_BYTES_MAX)?;
    Ok(text.parse()?)
}

/// Compiles a regex rewrite of a path. Only `text` needs a character check: captured groups come from the path and are
/// valid in one.
pub fn replacement(finds: &str, text: &str) -> Result<Replacement, Invalid> {
    at_most(finds, PATH_BYTES_MAX)?;
    at_most(text, PATH_BYTES_MAX)?;
    if text.bytes().any(|byte| !byte.is_ascii_graphic() || b"?#".contains(&byte)) {
        return Err(Invalid::PathText);
    }
    Ok(Replacement::new(finds, text)?)
}

/// Validates a method or a header name, or `*` for all.
pub fn token(text: &str) -> Result<(), Invalid> {
    header(text).map(drop).map_err(|_| Invalid::Token)
}

/// Validates a service port.
pub fn port(port: u16) -> Result<(), Invalid> {
    if port > 0 { Ok(()) } else { Err(Invalid::Port) }
}

/// Validates a backend's weight.
pub fn weight(weight: u32) -> Result<(), Invalid> {
    if weight <= WEIGHT_MAX { Ok(()) } else { Err(Invalid::Weight) }
}

/// Validates a request timeout.
pub fn timeout(timeout: Duration) -> Result<(), Invalid> {
    if timeout <= TIMEOUT_MAX { Ok(()) } else { Err(Invalid::Timeout) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_oversized_value_is_neither_parsed_nor_copied() {
        let long = "/../".repeat(2_000);
        assert_eq!(path(&long), Err(Invalid::TooLong(PATH_BYTES_MAX)));
        assert_eq!(header(&long), Err(Invalid::TooLong(NAME_BYTES_MAX)));
        assert_eq!(parameter(&long), Err(Invalid::TooLong(NAME_BYTES_MAX)));
        assert_eq!(value(&long), Err(Invalid::TooLong(VALUE_BYTES_MAX)));
        assert_eq!(host(&long), Err(Invalid::TooLong(NAME_BYTES_MAX)));
    }

    #[test]
    fn protected_headers_cannot_be_written_in_any_spelling() {
        for name in ["X-Forwarded-Client-Cert", "x_forwarded_client_cert", "Forwarded", "X-Isthmus-Http", "HOST", "te"]
        {
            assert_eq!(writable(name), Err(Invalid::NotWritable), "{name}");
        }
        assert_eq!(writable("X-Canary").as_deref(), Ok("x-canary"));
        assert_eq!(header("Host").as_deref(), Ok("host"), "a rule may ask for it");
        assert_eq!(header("a b"), Err(Invalid::HeaderName));
    }

    #[test]
    fn non_canonical_paths_and_wildcard_hosts_are_invalid() {
        assert_eq!(path("/a/b"), Ok(()));
        assert_eq!(path("/%61"), Err(Invalid::NotCanonical("/a".to_owned())));
        assert_eq!(path("/a%2f..%2fb"), Err(Invalid::Path(PathError::Ambiguous)));
        assert_eq!(host("*.example.com"), Err(Invalid::Host), "nobody can be sent to all of them");
    }
}
