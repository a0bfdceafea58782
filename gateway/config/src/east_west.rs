//! The settings for connections to and from other clusters: `advertise`, and the section `east_west`.

use std::fmt;
use std::path::{Path, PathBuf};

use isthmus_model::links::paths::SidecarPath;
use isthmus_model::name::host::HostPort;
use isthmus_model::registry::node::ADVERTISED_MAX;
use isthmus_settings::section::ConfigSection;
use serde::{Serialize, Serializer};

use crate::Listen;
use crate::display::{listed, quoted};
use crate::read::boolean;

/// The default port between clusters.
pub(super) const EAST_WEST_PORT: u16 = 15_443;

/// The names and addresses at which other clusters reach a gateway, in order of preference. Empty if they cannot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advertise(pub Vec<HostPort>);

/// The settings for paths that are not direct.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct EastWestConfig {
    /// The HTTP proxy for connections to other clusters.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy: Option<ProxyUrl>,
    /// The file with `USER:PASSWORD` for the HTTP proxy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy_credentials: Option<PathBuf>,
    /// Whether the gateway acts as a relay for members that attach to it.
    pub relay: bool,
    /// Whether the gateway attaches to relays when a member cannot dial it. By default it does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub relayed: Option<bool>,
    /// The path that this gateway's sidecars use to reach other clusters.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sidecars: Option<SidecarPath>,
}

/// An HTTP proxy: `http://proxy.example.com:3128`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProxyUrl(pub HostPort);

impl fmt::Display for ProxyUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "http://{}", self.0)
    }
}

impl Serialize for ProxyUrl {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl Serialize for Advertise {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0.as_slice() {
            [only] => only.serialize(serializer),
            all => all.serialize(serializer),
        }
    }
}

impl fmt::Display for Advertise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.as_slice() {
            [only] => writeln!(f, "advertise: {}", quoted(&only.to_string())),
            all => writeln!(f, "advertise: {}", listed(all)),
        }
    }
}

impl fmt::Display for EastWestConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "east_west: {}", serde_json::to_string(self).map_err(|_| fmt::Error)?)
    }
}

pub(super) fn read_advertise(top: &mut ConfigSection<'_>, listen: Option<&Listen>) -> Option<Advertise> {
    let port = listen.map_or(EAST_WEST_PORT, |listen| listen.east_west.port());
    let host = |text: &str| {
        let host = HostPort::with_default_port(text, port).map_err(|error| error.to_string())?;
        match host.address() {
            Some(at) if at.ip().is_unspecified() || at.ip().is_multicast() || at.port() == 0 => {
                Err(format!("{text} is not an address that other gateways can dial"))
            }
            _ => Ok(host),
        }
    };
    if !top.has("advertise") && listen.is_some_and(|listen| listen.east_west.ip().is_unspecified()) {
        let message = "`advertise` is missing: `listen.east_west` is a wildcard, so set the address that peers dial";
        top.report(top.line(), message.to_owned());
    }
    let hosts = match top.has_list("advertise") {
        true => top.list("advertise", ADVERTISED_MAX, host)?,
        false => vec![top.scalar("advertise", host)?],
    };
    Some(Advertise(hosts.into_iter().map(|host| host.value).collect()))
}

pub(super) fn read(section: &mut ConfigSection<'_>, base: &Path, advertise: Option<&Advertise>) -> EastWestConfig {
    let has_proxy = section.has("proxy");
    let proxy = section.value("proxy", parse_proxy_url);
    let proxy_credentials = section.value("proxy_credentials", |text| match text {
        "" => Err("the path is empty"),
        _ if !has_proxy => Err("proxy credentials require `east_west.proxy`: set it, or remove this line"),
        _ => Ok(base.join(text)),
    });
    let relay = section.value("relay", boolean).unwrap_or(true);
    let has_no_address = advertise.is_some_and(|advertise| advertise.0.is_empty());
    let relayed = section.value("relayed", |text| match boolean(text)? {
        false if has_no_address => {
            Err("`relayed: false` with `advertise: []` makes this gateway unreachable: remove either setting")
        }
        relayed => Ok(relayed),
    });
    let sidecars = section.value("sidecars", |text| match text {
        "auto" => Ok(SidecarPath::Auto),
        "direct" => Ok(SidecarPath::Direct),
        "gateway" => Ok(SidecarPath::Gateway),
        _ => Err("write auto, direct or gateway"),
    });
    EastWestConfig { proxy, proxy_credentials, relay, relayed: relayed.or(has_no_address.then_some(true)), sidecars }
}

/// Parses the URL of an HTTP proxy. Errors never quote `text`, which may contain a password.
fn parse_proxy_url(text: &str) -> Result<ProxyUrl, &'static str> {
    if text.contains('@') {
        return Err(
            "the URL must not contain USER:PASSWORD: put it in the file named by `east_west.proxy_credentials`",
        );
    }
    let host = text.strip_prefix("http://").unwrap_or(text).trim_end_matches('/');
    let host = HostPort::with_default_port(host, 80);
    host.map(ProxyUrl).map_err(|_| "the proxy URL must be http://HOST:PORT (tunneled connections use their own TLS)")
}

#[cfg(test)]
mod tests {
    use crate::GatewayConfig;

    use super::*;

    fn parse(extra: &str) -> Result<GatewayConfig, String> {
        let text = format!("federation: acme.mesh\ncluster: a\nlocality: r\ndata_dir: d\nmanifests: m\n{extra}");
        GatewayConfig::parse(&text, Path::new("/etc")).map_err(|problems| problems[0].message.clone())
    }

    #[test]
    fn east_west_settings_round_trip_through_display_and_parse() {
        for extra in [
            "advertise: GW.example.com\n",
            "advertise: [10.0.0.5, \"[2001:db8::1]:443\", gw.example.com:443]\neast_west: {relay: false, relayed: false}\n",
            "advertise: []\neast_west: {proxy: \"http://proxy:3128/\", proxy_credentials: login, sidecars: gateway}\n",
        ] {
            let config = parse(extra).expect(extra);
            assert_eq!(GatewayConfig::parse(&config.to_string(), Path::new("/")), Ok(config));
        }
        assert_eq!(parse("advertise: []\n").expect("valid").east_west.relayed, Some(true));
    }

    #[test]
    fn invalid_east_west_settings_are_refused_without_leaking_the_password() {
        for (extra, why) in [
            ("advertise: [a b]", "is not an address"),
            ("advertise: [a, b, c, d, e, f, g, h, i]", "8 entries at most"),
            ("advertise: []\neast_west: {relayed: false}", "makes this gateway unreachable"),
            ("east_west: {proxy: \"http://me:hunter2@proxy:3128\"}", "proxy_credentials"),
            ("east_west: {proxy: \"socks5://proxy:1080\"}", "must be http://HOST:PORT"),
            ("east_west: {proxy_credentials: login}", "credentials require `east_west.proxy`"),
            ("east_west: {sidecars: never}", "auto, direct or gateway"),
        ] {
            let message = parse(extra).expect_err(extra);
            assert!(message.contains(why) && !message.contains("hunter2"), "{message}");
        }
    }
}
