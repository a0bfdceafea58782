//! Envoy's variables in the values of headers that a VirtualService writes, such as `%REQ(x-user)%`.

/// The variables that are replaced, for messages.
pub const KNOWN: &str = "REQ, RESP, RESPONSE_CODE, PROTOCOL, START_TIME, HOSTNAME, REQUESTED_SERVER_NAME, UPSTREAM_HOST, \
                         UPSTREAM_REMOTE_ADDRESS and DOWNSTREAM_[DIRECT_]REMOTE_ADDRESS[_WITHOUT_PORT]";

/// A part of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueSegment<'a> {
    /// Literal text.
    Text(&'a str),
    /// The first header that the request has, of names separated by `?`, cut to a length.
    Request(&'a str, usize),
    /// The same for the response.
    Response(&'a str, usize),
    /// The response's status.
    Status,
    /// The request's HTTP version.
    Protocol,
    /// The time, in a format with `%s` and `%3f`; as in RFC 3339 if that is empty.
    Time(&'a str),
    /// The name of the data plane's machine or pod.
    Hostname,
    /// The server name of the client's TLS handshake.
    ServerName,
    /// The address that the response came from.
    Upstream,
    /// The client's address.
    Client {
        /// Whether it is that of the connection, even if that is a trusted proxy's.
        is_direct: bool,
        /// Whether a port follows.
        has_port: bool,
    },
    /// A variable that is not supported, as it was written.
    Unknown(&'a str),
}

/// Splits a header value into text and variables. `%%` is a literal percent sign, as is a `%` that starts no variable.
pub fn split_value(value: &str) -> impl Iterator<Item = ValueSegment<'_>> {
    let mut rest = value;
    std::iter::from_fn(move || {
        let (part, after) = match rest.strip_prefix('%') {
            Some(after) => {
                parse_variable(after).unwrap_or((ValueSegment::Text("%"), after.strip_prefix('%').unwrap_or(after)))
            }
            None if rest.is_empty() => return None,
            None => {
                let (text, after) = rest.split_at(rest.find('%').unwrap_or(rest.len()));
                (ValueSegment::Text(text), after)
            }
        };
        rest = after;
        Some(part)
    })
}

/// Reads `NAME%`, `NAME(argument)%` or `NAME(argument):length%`, and returns the rest too.
fn parse_variable(text: &str) -> Option<(ValueSegment<'_>, &str)> {
    let (name, rest) = text.split_at(text.find(|one: char| !one.is_ascii_uppercase() && one != '_')?);
    let (argument, rest) = rest.strip_prefix('(').map_or(Some(("", rest)), |rest| rest.split_once(')'))?;
    let (length, rest) = rest.split_once('%').filter(|_| name.len() > 2)?;
    let length = if length.is_empty() { usize::MAX } else { length.strip_prefix(':')?.parse().ok()? };
    let is_time = |format: &str| {
        !["%s", "%3f", "%6f", "%9f"].iter().fold(format.to_owned(), |rest, known| rest.replace(known, "")).contains('%')
    };
    let part = match name.strip_suffix("_WITHOUT_PORT").unwrap_or(name) {
        "REQ" | "REQUEST_HEADER" => ValueSegment::Request(argument, length),
        "RESP" | "RESPONSE_HEADER" => ValueSegment::Response(argument, length),
        "RESPONSE_CODE" => ValueSegment::Status,
        "PROTOCOL" => ValueSegment::Protocol,
        "START_TIME" if is_time(argument) => ValueSegment::Time(argument),
        "HOSTNAME" => ValueSegment::Hostname,
        "REQUESTED_SERVER_NAME" => ValueSegment::ServerName,
        "UPSTREAM_HOST" | "UPSTREAM_REMOTE_ADDRESS" if !name.ends_with("_PORT") => ValueSegment::Upstream,
        address @ ("DOWNSTREAM_REMOTE_ADDRESS" | "DOWNSTREAM_DIRECT_REMOTE_ADDRESS") => {
            ValueSegment::Client { is_direct: address.contains("DIRECT"), has_port: address == name }
        }
        _ => ValueSegment::Unknown(&text[..text.len() - rest.len() - 1]),
    };
    Some((part, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_split_at_their_variables() {
        let split = |value| split_value(value).collect::<Vec<_>>();
        assert_eq!(split("a %REQ(x?y):8%"), [ValueSegment::Text("a "), ValueSegment::Request("x?y", 8)]);
        assert_eq!(split("t=%START_TIME(%s.%3f)%"), [ValueSegment::Text("t="), ValueSegment::Time("%s.%3f")]);
        assert_eq!(
            split("%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%"),
            [ValueSegment::Client { is_direct: false, has_port: false }]
        );
        assert_eq!(split("%FILTER_STATE(a)%"), [ValueSegment::Unknown("FILTER_STATE(a)")]);
        assert_eq!(split("%START_TIME(%Y)%"), [ValueSegment::Unknown("START_TIME(%Y)")]);
        for (value, literal) in
            [("100%%", "100%"), ("%C3%AB%", "%C3%AB%"), ("%%PROTOCOL%%", "%PROTOCOL%"), ("é%é", "é%é")]
        {
            let texts = split_value(value).map(|part| if let ValueSegment::Text(text) = part { text } else { "?" });
            assert_eq!(texts.collect::<String>(), literal);
        }
    }
}
