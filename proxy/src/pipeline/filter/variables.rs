//! Replaces Envoy's variables in the values of headers.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use http::{HeaderMap, Request, Response};
use isthmus_model::rules::http::variables::{ValueSegment, split_value};
use isthmus_model::rules::http::{HeaderChange, HeaderField};
use time::OffsetDateTime;

use crate::http::upgrade::original_method;
use crate::http::{Body, RequestBody};
use crate::observe::HOSTNAME;
use crate::pipeline::context::{Connection, ConnectionScope, original_client_ip};

/// The longest value with its variables replaced: as long as the head that it could repeat.
const VALUE_BYTES_MAX: usize = 64 * 1024;

/// The sources of the variables' values.
#[derive(Clone, Copy)]
pub(in crate::pipeline) struct Variables<'a> {
    /// The client's connection; `None` in a dry run.
    pub(in crate::pipeline) connection: Option<&'a Connection>,
    pub(in crate::pipeline) request: &'a Request<RequestBody>,
    /// The address that the response came from.
    pub(in crate::pipeline) upstream: Option<SocketAddr>,
}

impl Variables<'_> {
    /// Returns `change` with its variables expanded. A header that expands to an empty value is not written. If the
    /// operation is `set`, the sender's header of that name is removed.
    pub(super) fn expand_change<'c>(
        &self,
        change: &'c HeaderChange,
        response: Option<&Response<Body>>,
    ) -> Cow<'c, HeaderChange> {
        if !change.has_variables {
            return Cow::Borrowed(change);
        }
        let replaced = |fields: &[HeaderField]| -> Vec<HeaderField> {
            let fields = fields.iter().map(|HeaderField { name, value }| {
                let mut text = String::new();
                for part in split_value(value).map(|part| self.variable_value(part, response).unwrap_or_default()) {
                    text.extend(Some(part).filter(|part| text.len() + part.len() <= VALUE_BYTES_MAX));
                }
                HeaderField { name: name.clone(), value: text }
            });
            fields.filter(|field| !field.value.is_empty()).collect()
        };
        let remove = change.remove.iter().chain(change.set.iter().map(|field| &field.name)).cloned().collect();
        Cow::Owned(HeaderChange {
            set: replaced(&change.set),
            add: replaced(&change.add),
            remove,
            has_variables: false,
        })
    }

    fn variable_value(&self, part: ValueSegment<'_>, response: Option<&Response<Body>>) -> Option<String> {
        let Self { connection, request, upstream } = *self;
        let first = |names: &str, length: usize, find: &dyn Fn(&str) -> Option<String>| {
            Some(names.to_ascii_lowercase().split('?').find_map(find)?.chars().take(length).collect())
        };
        match part {
            ValueSegment::Text(text) => Some(text.to_owned()),
            ValueSegment::Request(names, length) => first(names, length, &|name| match name {
                ":method" => Some(original_method(request).to_string()),
                ":path" => request.uri().path_and_query().map(ToString::to_string),
                ":scheme" => Some(connection?.listener.scheme().text().to_owned()),
                ":authority" => header_value(request.headers(), "host"),
                name => header_value(request.headers(), name),
            }),
            ValueSegment::Response(names, length) => {
                first(names, length, &|name| header_value(response?.headers(), name))
            }
            ValueSegment::Status => Some(response?.status().as_str().to_owned()),
            ValueSegment::Protocol => Some(format!("{:?}", request.version()).replace("2.0", "2")),
            ValueSegment::Time(format) => Some(formatted_time(format)),
            ValueSegment::Hostname => Some(HOSTNAME.clone()),
            ValueSegment::ServerName => {
                if let ConnectionScope::Routes(ingress) = &connection?.scope {
                    ingress.server_name.clone()
                } else {
                    None
                }
            }
            ValueSegment::Upstream => upstream.map(|address| address.to_string()),
            ValueSegment::Client { is_direct, has_port } => {
                let client = if is_direct {
                    connection?.peer.unauthenticated_address()
                } else {
                    original_client_ip(connection?, request.headers())
                }?;
                // The port is 0, as in Envoy for an address from `X-Forwarded-For`.
                Some(if has_port { SocketAddr::new(client, 0).to_string() } else { client.to_string() })
            }
            ValueSegment::Unknown(_) => None,
        }
    }
}

fn header_value(headers: &HeaderMap, name: &str) -> Option<String> {
    headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
}

fn formatted_time(format: &str) -> String {
    let now = SystemTime::now();
    if format.is_empty() {
        let day = OffsetDateTime::from(now).date();
        let (hour, minute, second, milli) = OffsetDateTime::from(now).to_hms_milli();
        return format!("{day}T{hour:02}:{minute:02}:{second:02}.{milli:03}Z");
    }
    let since = now.duration_since(UNIX_EPOCH).unwrap_or_default();
    let nanos = format!("{:09}", since.subsec_nanos());
    let format = format.replace("%s", &since.as_secs().to_string());
    format.replace("%3f", &nanos[..3]).replace("%6f", &nanos[..6]).replace("%9f", &nanos)
}
