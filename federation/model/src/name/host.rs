//! Host names, and the address of a gateway or a proxy: an IP address or a host name, with a port.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::is_label;

/// The longest host name (RFC 1035 §2.3.4).
const NAME_LEN_MAX: usize = 253;

/// An absolute host name, in lower case and without a trailing dot.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct HostName(Arc<str>);

/// The error for a string that cannot be parsed as a [`HostName`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a host name: write one such as db.example.com, without a scheme or a port")]
pub struct HostNameError(String);

impl HostName {
    /// The name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for HostName {
    type Err = HostNameError;

    fn from_str(text: &str) -> Result<Self, HostNameError> {
        let name = text.to_ascii_lowercase();
        if is_host_name(&name) {
            Ok(Self(name.trim_end_matches('.').into()))
        } else {
            Err(HostNameError(text.to_owned()))
        }
    }
}

impl TryFrom<String> for HostName {
    type Error = HostNameError;

    fn try_from(text: String) -> Result<Self, HostNameError> {
        text.parse()
    }
}

impl fmt::Display for HostName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A host and a port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum HostPort {
    /// An IP address.
    Address(SocketAddr),
    /// A name in lower case, which each caller resolves.
    Name(Arc<str>, u16),
}

/// The error for a string that cannot be parsed as a [`HostPort`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not an address: write an IP address or a host name, for example 10.0.0.5:15443 or gw.example.com:443"
)]
pub struct HostPortError(String);

impl HostPort {
    /// Parses `host:port`, or a bare host with `port` as the default.
    ///
    /// # Errors
    /// [`HostPortError`].
    pub fn with_default_port(text: &str, port: u16) -> Result<Self, HostPortError> {
        let bare = text.parse::<IpAddr>().ok().map(|ip| Self::Address(SocketAddr::new(ip, port)));
        let whole = || text.parse().ok().or_else(|| format!("{text}:{port}").parse().ok());
        bare.or_else(whole).ok_or_else(|| HostPortError(text.to_owned()))
    }

    /// Returns the socket address, or `None` for a host name.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        match self {
            Self::Address(address) => Some(*address),
            Self::Name(..) => None,
        }
    }
}

/// Whether `name` is a valid host name. The last label must begin with a letter (RFC 1123 §2.1), because resolvers
/// parse a name such as `0x7f.1` as an IP address.
fn is_host_name(name: &str) -> bool {
    let labels = || name.strip_suffix('.').unwrap_or(name).rsplit('.');
    let is_number = labels().next().is_some_and(|last| last.starts_with(|first: char| first.is_ascii_digit()));
    name.len() <= NAME_LEN_MAX && labels().all(is_label) && !is_number
}

impl FromStr for HostPort {
    type Err = HostPortError;

    fn from_str(text: &str) -> Result<Self, HostPortError> {
        let named = || {
            let (name, port) = text.rsplit_once(':')?;
            let name = name.to_ascii_lowercase();
            let port = port.parse().ok().filter(|port| *port != 0)?;
            is_host_name(&name).then(|| Self::Name(name.into(), port))
        };
        text.parse().ok().map(Self::Address).or_else(named).ok_or_else(|| HostPortError(text.to_owned()))
    }
}

impl From<SocketAddr> for HostPort {
    fn from(address: SocketAddr) -> Self {
        Self::Address(address)
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(f),
            Self::Name(name, port) => write!(f, "{name}:{port}"),
        }
    }
}

impl TryFrom<String> for HostPort {
    type Error = HostPortError;

    fn try_from(text: String) -> Result<Self, HostPortError> {
        text.parse()
    }
}

impl From<HostPort> for String {
    fn from(host: HostPort) -> Self {
        host.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_parses_with_explicit_or_default_port() {
        for (text, read) in [
            ("10.0.0.5", "10.0.0.5:15443"),
            ("2001:db8::1", "[2001:db8::1]:15443"),
            ("[2001:db8::1]", "[2001:db8::1]:15443"),
            ("[2001:db8::1]:443", "[2001:db8::1]:443"),
            ("GW.Example.com", "gw.example.com:15443"),
            ("1a.example.com.:443", "1a.example.com.:443"),
        ] {
            assert_eq!(HostPort::with_default_port(text, 15_443).expect(text).to_string(), read);
        }
    }

    #[test]
    fn numeric_or_malformed_host_names_are_rejected() {
        for text in ["", "2852039166", "0xa9fe.0xa9fe", "10.0.0", "a b", "a\r\nb:1", "a..b", "a:0", "a:b", "http://a"] {
            assert_eq!(HostPort::with_default_port(text, 1), Err(HostPortError(text.to_owned())));
        }
    }
}
