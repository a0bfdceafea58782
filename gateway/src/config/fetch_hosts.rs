//! The servers that the gateway may ask for objects.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use isthmus_model::rules::http::HostPattern;
use serde::{Serialize, Serializer};

/// An entry of `fetch_hosts`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FetchHost {
    /// Servers with this name, wherever they are.
    Name(HostPattern),
    /// Servers in this network, whatever they are called.
    Network(IpNet),
}

impl FetchHost {
    /// Whether it means the server `host` at `address`.
    pub(crate) fn admits(&self, host: &str, address: IpAddr) -> bool {
        match self {
            Self::Name(name) => name.matches(&host.trim_end_matches('.').to_ascii_lowercase()),
            Self::Network(network) => network.contains(&address.to_canonical()),
        }
    }
}

impl FromStr for FetchHost {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let network = text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from));
        let host = network.map(Self::Network).or_else(|| text.to_ascii_lowercase().parse().ok().map(Self::Name));
        host.ok_or("write a host (idp.example.com), all below one (*.example.com), an address or a network")
    }
}

impl fmt::Display for FetchHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => name.fmt(f),
            Self::Network(network) => network.fmt(f),
        }
    }
}

impl Serialize for FetchHost {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}
