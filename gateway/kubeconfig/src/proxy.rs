//! Chooses a proxy by the rules of Go's `httpproxy`, which kubectl follows.
//!
//! hyper's matcher knows no ports and no `*.` in `NO_PROXY`, and its `*` does not match addresses.

use std::net::IpAddr;

use anyhow::Context;
use http::Uri;
use ipnet::IpNet;

/// Returns the proxy that the environment names for `server`.
pub(crate) fn from_environment(server: &Uri) -> anyhow::Result<Option<Uri>> {
    let variable = |name: &str| {
        let spellings = [name.to_owned(), name.to_lowercase()];
        spellings.iter().filter_map(|name| std::env::var(name).ok()).find(|value| !value.is_empty())
    };
    let name = if server.scheme_str() == Some("http") { "HTTP_PROXY" } else { "HTTPS_PROXY" };
    let proxy = variable(name).filter(|_| !is_exempt(server, &variable("NO_PROXY").unwrap_or_default()));
    // The value may contain a password, so the error does not repeat it.
    proxy.map(|url| url.parse().with_context(|| format!("{name} is not a URL: write http://HOST:PORT"))).transpose()
}

/// The port of `url`, or the default of its scheme.
pub(crate) fn port_or_default(url: &Uri) -> u16 {
    url.port_u16().unwrap_or(match url.scheme_str() {
        Some("https") => 443,
        Some("socks5" | "socks5h") => 1080,
        _ => 80,
    })
}

fn parse_ip(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}

/// Whether `server` is dialed directly.
fn is_exempt(server: &Uri, no_proxy: &str) -> bool {
    let host = server.host().unwrap_or_default().to_lowercase();
    host == "localhost"
        || parse_ip(&host).is_some_and(|address| address.is_loopback())
        || no_proxy
            .to_lowercase()
            .split(',')
            .any(|entry| matches_no_proxy(entry.trim(), &host, port_or_default(server)))
}

/// Whether an entry of `NO_PROXY` matches. Invalid entries match nothing.
fn matches_no_proxy(entry: &str, host: &str, port: u16) -> bool {
    if let Ok(network) = entry.parse::<IpNet>() {
        return parse_ip(host).is_some_and(|address| network.contains(&address));
    }
    let name = entry.strip_suffix(&format!(":{port}")).filter(|_| parse_ip(entry).is_none()).unwrap_or(entry);
    let is_below = |domain: &str| !domain.is_empty() && host.ends_with(&format!(".{domain}"));
    match (parse_ip(host), name.strip_prefix("*.").or(name.strip_prefix('.'))) {
        _ if entry == "*" => true,
        (Some(host), _) => parse_ip(name) == Some(host),
        (None, Some(domain)) => is_below(domain),
        (None, None) => host == name || is_below(name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_proxy_follows_the_rules_of_go() {
        for (server, exempting, others) in [
            (
                "https://API.corp.example",
                &[
                    "*",
                    "a, *",
                    "corp.example",
                    ".corp.example",
                    "*.corp.example",
                    "api.CORP.example:443",
                    ",a b,example,",
                ][..],
                &["", "orp.example", ".api.corp.example", "corp.example:6443", "0.0.0.0/0"][..],
            ),
            (
                "https://10.0.0.5:6443",
                &["*", "10.0.0.5", "10.0.0.5:6443", "10.1.2.3/8"],
                &["10.0.0.5:443", "0.5", "10.*"],
            ),
            ("https://[fd00::5]:6443", &["fd00:0::5", "[fd00::5]:6443", "fd00::/8"], &["fd00::5:6443", "[fd00::5]:1"]),
            ("https://localhost:6443", &[""], &[]),
            ("https://127.0.0.2:6443", &[""], &[]),
            ("https://[::1]:6443", &[""], &[]),
        ] {
            for no_proxy in exempting.iter().chain(others) {
                let found = is_exempt(&Uri::from_static(server), no_proxy);
                assert_eq!(found, exempting.contains(no_proxy), "{server} with {no_proxy:?}");
            }
        }
    }
}
