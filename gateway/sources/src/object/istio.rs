//! Types shared by Istio's traffic objects: host names, string matches, durations and percentages.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::name::{Label, ServiceName};
use isthmus_model::rules::http::variables::{self, ValueSegment};
use isthmus_model::rules::http::{CHANGES_MAX, HeaderChange, HeaderField, HostPattern, WEIGHT_MAX, valid};
use isthmus_model::rules::text::{ANYTHING, TextMatch, escape};
use serde::{Deserialize, Serialize};

use super::{FieldError, label};

/// The most namespaces in `exportTo`.
const CLIENTS_MAX: usize = 64;
/// The DNS suffixes of a cluster's services.
const SUFFIXES: [&str; 2] = [".svc.cluster.local", ".svc.clusterset.local"];

/// Returns the service that a host names, or `None` for an external host. A name without a dot is a Service in the
/// namespace `own`.
pub(super) fn service_of(host: &str, own: &Label) -> Option<ServiceName> {
    if !host.contains('.') {
        return Some(ServiceName { namespace: own.clone(), name: host.parse().ok()? });
    }
    let (name, namespace) = SUFFIXES.iter().find_map(|suffix| host.strip_suffix(suffix))?.split_once('.')?;
    Some(ServiceName { namespace: namespace.parse().ok()?, name: name.parse().ok()? })
}

/// Parses a host name or wildcard; `None` for `*`.
pub(super) fn hosts(field: &str, host: &str) -> Result<Option<HostPattern>, FieldError> {
    let parsed = (host != "*").then(|| host.to_ascii_lowercase().parse()).transpose();
    parsed.map_err(|error| FieldError::about(host, format!("{field}: {error}")))
}

/// Returns the namespaces to whose clients an object applies, according to its `exportTo`; `None` for all.
pub(super) fn export_to(exported: &[String], own: &Label) -> Result<Option<Arc<[Label]>>, FieldError> {
    if exported.is_empty() || exported.iter().any(|namespace| namespace == "*") {
        return Ok(None);
    }
    if exported.len() > CLIENTS_MAX {
        let reason = format!("exportTo has {} entries, {CLIENTS_MAX} at most are possible", exported.len());
        return Err(FieldError::about("exportTo", reason));
    }
    let named = exported.iter().filter(|namespace| *namespace != "~");
    let namespaces = named.map(|namespace| match namespace.as_str() {
        "." => Ok(own.clone()),
        other => label("exportTo", other),
    });
    namespaces.collect::<Result<_, _>>().map(Some)
}

/// The labels of workloads, as ServiceEntries and Sidecars write them.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct WorkloadSelector {
    #[serde(default)]
    pub(super) labels: BTreeMap<String, String>,
}

/// A port of a Service.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PortSelector {
    pub(super) number: u16,
}

/// A string match. With no field set, any value that is present matches.
#[derive(Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct StringMatch {
    pub(super) exact: Option<String>,
    pub(super) prefix: Option<String>,
    pub(super) regex: Option<String>,
}

impl StringMatch {
    pub(super) fn read(self, field: &str) -> Result<TextMatch, FieldError> {
        for text in [&self.exact, &self.prefix, &self.regex].into_iter().flatten() {
            valid::value(text).map_err(|error| FieldError::about(text, format!("{field}: {text:?}: {error}")))?;
        }
        let (about, regex) = match self {
            Self { exact: Some(exact), .. } => return Ok(TextMatch::Exact(exact)),
            Self { prefix: Some(prefix), .. } => (prefix.clone(), format!("{}{ANYTHING}", escape(&prefix))),
            // Istio reads `*` as any value, although it is not a regular expression.
            Self { regex: Some(regex), .. } if regex != "*" => (regex.clone(), regex),
            _ => (field.to_owned(), ANYTHING.to_owned()),
        };
        let regex = valid::regex(&regex);
        regex.map(TextMatch::Regex).map_err(|error| FieldError::about(about, format!("{field}: {error}")))
    }
}

/// Parses a duration in protobuf's JSON form, such as `0.5s`, or in Go's, such as `1m30s`.
pub(super) fn duration(field: &str, text: &str) -> Result<Duration, FieldError> {
    let duration = unbounded_duration(field, text)?;
    valid::timeout(duration).map_err(|error| FieldError::about(text, format!("{field}: {text:?}: {error}")))?;
    Ok(duration)
}

/// Like [`duration`], but without the upper bound for timeouts.
pub(super) fn unbounded_duration(field: &str, text: &str) -> Result<Duration, FieldError> {
    let wrong = || FieldError::about(text, format!("{field}: {text:?} is not a duration: write 10s, 0.5s or 1m30s"));
    let mut rest = text;
    let mut millis = 0.0_f64;
    while !rest.is_empty() {
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.').ok_or_else(wrong)?;
        let (number, unit) = rest.split_at(end);
        let units = [("ms", 1.0), ("s", 1e3), ("m", 6e4), ("h", 3.6e6)];
        let (name, length) = units.into_iter().find(|(name, _)| unit.starts_with(name)).ok_or_else(wrong)?;
        millis += number.parse::<f64>().map_err(|_| wrong())? * length;
        rest = &unit[name.len()..];
    }
    let duration = Duration::try_from_secs_f64((millis.round()) / 1e3).map_err(|_| wrong())?;
    if text.is_empty() { Err(wrong()) } else { Ok(duration) }
}

/// A share of requests, in percent.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Percent {
    #[serde(default)]
    pub(super) value: f64,
}

impl Percent {
    /// Converts the percentage into parts of [`WEIGHT_MAX`].
    pub(super) fn share(&self, field: &str) -> Result<u32, FieldError> {
        let share = (self.value / 100.0 * f64::from(WEIGHT_MAX)).round();
        if !(0.0..=f64::from(WEIGHT_MAX)).contains(&share) {
            return Err(FieldError::about(
                field,
                format!("{field}: {} is not a valid share: use 0 to 100 percent", self.value),
            ));
        }
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)] // The value is between 0 and a million.
        Ok(share as u32)
    }
}

/// Changes to request and response headers.
#[derive(Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct HeadersSpec {
    #[serde(default)]
    request: HeaderOperations,
    #[serde(default)]
    response: HeaderOperations,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct HeaderOperations {
    #[serde(default)]
    set: BTreeMap<String, String>,
    #[serde(default)]
    add: BTreeMap<String, String>,
    #[serde(default)]
    remove: Vec<String>,
}

impl HeadersSpec {
    /// Removes and returns the host to set on requests, because it is not a regular header in HTTP/2.
    pub(super) fn take_host(&mut self) -> Option<String> {
        let set = &mut self.request.set;
        let name = set.keys().find(|name| name.eq_ignore_ascii_case("host") || *name == ":authority").cloned()?;
        set.remove(&name)
    }

    /// Returns the header changes for requests and for responses.
    pub(super) fn read(self) -> Result<(HeaderChange, HeaderChange), FieldError> {
        Ok((self.request.read()?, self.response.read()?))
    }
}

impl HeaderOperations {
    fn read(self) -> Result<HeaderChange, FieldError> {
        let Self { set, add, remove } = self;
        if set.len() + add.len() + remove.len() > CHANGES_MAX {
            let reason = format!("headers: {CHANGES_MAX} changes at most are possible");
            return Err(FieldError::about("headers", reason));
        }
        let name = |name: &str| {
            valid::writable(name).map_err(|error| FieldError::about(name, format!("headers: {name:?}: {error}")))
        };
        let is_variable = |part| !matches!(part, ValueSegment::Text(_));
        let has_variables =
            set.values().chain(add.values()).any(|value| variables::split_value(value).any(is_variable));
        let fields = |all: BTreeMap<String, String>| -> Result<Vec<HeaderField>, FieldError> {
            let field = |(key, value): (String, String)| {
                valid::value(&value)
                    .map_err(|error| FieldError::about(&key, format!("headers: the value of {key:?}: {error}")))?;
                if let Some(ValueSegment::Unknown(variable)) =
                    variables::split_value(&value).find(|part| matches!(part, ValueSegment::Unknown(_)))
                {
                    let known = variables::KNOWN;
                    let reason = format!("headers: %{variable}% in {key:?} is not supported; variables are {known}");
                    return Err(FieldError::about(&key, reason));
                }
                let value = if has_variables { value } else { value.replace("%%", "%") };
                Ok(HeaderField { name: name(&key)?, value })
            };
            all.into_iter().map(field).collect()
        };
        let remove = remove.iter().map(|header| name(header)).collect::<Result<_, _>>()?;
        Ok(HeaderChange { set: fields(set)?, add: fields(add)?, remove, has_variables })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_and_fully_qualified_hosts_resolve_to_services() {
        let own: Label = "shop".parse().expect("valid");
        for (host, expected) in [
            ("reviews", Some("shop/reviews")),
            ("reviews.books.svc.cluster.local", Some("books/reviews")),
            ("reviews.books.svc.clusterset.local", Some("books/reviews")),
            ("www.example.com", None),
            ("reviews.books", None),
            ("*", None),
        ] {
            let service = service_of(host, &own).map(|service| service.to_string());
            assert_eq!(service.as_deref(), expected, "{host}");
        }
    }

    #[test]
    fn durations_are_parsed_in_decimal_and_compound_form() {
        for (text, millis) in [("0.5s", 500), ("7s", 7_000), ("1m30s", 90_000), ("250ms", 250), ("1h", 3_600_000)] {
            assert_eq!(duration("timeout", text), Ok(Duration::from_millis(millis)), "{text}");
        }
        for text in ["", "5", "s", "1.2.3s", "48h", "-1s", "1e9s"] {
            assert!(duration("timeout", text).is_err(), "{text}");
        }
    }
}
