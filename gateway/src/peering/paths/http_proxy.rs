//! Tunnels through an HTTP proxy (RFC 9110 §9.3.6).

use std::io;
use std::path::{Path, PathBuf};

use data_encoding::BASE64;
use http::uri::Scheme;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use isthmus_config::EastWestConfig;
use isthmus_federation::route::Segments;
use isthmus_identity::tls::dial::{DialCandidate, dial_tcp};
use isthmus_model::name::host::HostPort;
use isthmus_proxy::net::socket::connect_with;
use isthmus_proxy::net::tcp::TcpStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::lookup_host;

/// The limits on a proxy's response head: its size in bytes, and its number of header fields.
const HEAD_LEN_MAX: usize = 16 << 10;
const HEADER_FIELDS_MAX: usize = 64;
/// The maximum number of bytes read from a credentials file.
const CREDENTIALS_LEN_MAX: u64 = 4 << 10;

/// A proxy, and the hosts that it is for.
pub(super) struct HttpProxy {
    rules: Matcher,
    origin: ProxySource,
}

enum ProxySource {
    /// `east_west.proxy`, with the file of its credentials.
    Configuration(Option<PathBuf>),
    Environment,
}

impl HttpProxy {
    pub(super) fn from_config(settings: &EastWestConfig) -> Option<Self> {
        let rules = Matcher::builder().https(settings.proxy.as_ref()?.to_string()).build_lossy();
        Some(Self { rules, origin: ProxySource::Configuration(settings.proxy_credentials.clone()) })
    }

    /// The proxy of `HTTPS_PROXY` and `NO_PROXY`, in upper or lower case.
    pub(super) fn from_environment() -> Option<Self> {
        let read = |name: &str| {
            let values = [name.to_owned(), name.to_lowercase()].map(|name| std::env::var(name).unwrap_or_default());
            values.into_iter().find(|value| !value.is_empty())
        };
        Some(Self::from_variables(&read("HTTPS_PROXY")?, &read("NO_PROXY").unwrap_or_default()))
    }

    fn from_variables(proxy: &str, exceptions: &str) -> Self {
        let rules = Matcher::builder().https(proxy).no(exceptions).build_lossy();
        Self { rules, origin: ProxySource::Environment }
    }

    pub(super) fn is_configured(&self) -> bool {
        matches!(self.origin, ProxySource::Configuration(_))
    }

    pub(super) fn applies_to(&self, host: &HostPort) -> bool {
        self.proxy_for(host).is_some()
    }

    fn proxy_for(&self, host: &HostPort) -> Option<Intercept> {
        self.rules.intercept(&format!("https://{host}").parse().ok()?)
    }

    /// Opens a tunnel to `host`. Its errors name the proxy, and never the credentials.
    pub(super) async fn open_tunnel(&self, host: &HostPort, segments: Segments) -> io::Result<TcpStream> {
        let proxy =
            self.proxy_for(host).ok_or_else(|| io::Error::other("NO_PROXY excludes this host from the proxy"))?;
        let tunnel = async {
            let credentials = match &self.origin {
                ProxySource::Configuration(Some(file)) => Some(read_credentials(file).await?),
                _ => proxy.basic_auth().and_then(|value| value.to_str().ok()).map(str::to_owned),
            };
            let authorization =
                credentials.map(|value| format!("Proxy-Authorization: {value}\r\n")).unwrap_or_default();
            let mut stream = connect(&proxy, segments).await?;
            stream
                .write_all(format!("CONNECT {host} HTTP/1.1\r\nHost: {host}\r\n{authorization}\r\n").as_bytes())
                .await?;
            match read_status(&mut stream).await? {
                200..=299 => Ok(stream),
                status => {
                    Err(io::Error::other(format!("CONNECT failed with {status}: {}", self.advice_for_status(status))))
                }
            }
        };
        tunnel.await.map_err(|error: io::Error| io::Error::other(format!("proxy {}: {error}", proxy.uri())))
    }

    fn advice_for_status(&self, status: u16) -> &'static str {
        match status {
            407 if self.is_configured() => "check `east_west.proxy_credentials`; only Basic authentication works",
            407 => "check the user and password in HTTPS_PROXY; only Basic authentication works",
            403 | 405 => "allow CONNECT to this host and port, or advertise port 443 there",
            _ => "check that the proxy can reach this host",
        }
    }
}

async fn connect(proxy: &Intercept, segments: Segments) -> io::Result<TcpStream> {
    let uri = proxy.uri();
    if uri.scheme() != Some(&Scheme::HTTP) {
        return Err(io::Error::other("unsupported proxy URL scheme: use http://"));
    }
    let address = format!("{}:{}", uri.host().unwrap_or_default(), uri.port_u16().unwrap_or(80));
    let ways = lookup_host(address).await?.map(|one| DialCandidate::new(one, false)).collect();
    dial_tcp(ways, |one| connect_with(one, segments)).await
}

/// Returns the value of `Proxy-Authorization`. The file is read for each tunnel, so that it can change.
async fn read_credentials(file: &Path) -> io::Result<String> {
    let mut text = String::new();
    let read = async { tokio::fs::File::open(file).await?.take(CREDENTIALS_LEN_MAX).read_to_string(&mut text).await };
    read.await.map_err(|error| io::Error::other(format!("cannot read {}: {error}", file.display())))?;
    let login = text.trim_start_matches('\u{feff}').lines().next().filter(|line| line.contains(':'));
    let login = login.ok_or_else(|| io::Error::other(format!("{} must contain USER:PASSWORD", file.display())))?;
    Ok(format!("Basic {}", BASE64.encode(login.as_bytes())))
}

/// Reads the CONNECT response head, and returns its status. No data follows a successful response, because the target
/// gateway waits for the TLS handshake.
async fn read_status(stream: &mut TcpStream) -> io::Result<u16> {
    let mut head = Vec::with_capacity(1024);
    while head.len() < HEAD_LEN_MAX && stream.read_buf(&mut head).await? > 0 {
        let mut fields = [httparse::EMPTY_HEADER; HEADER_FIELDS_MAX];
        let mut response = httparse::Response::new(&mut fields);
        match response.parse(&head) {
            Ok(httparse::Status::Complete(_)) => return Ok(response.code.unwrap_or_default()),
            Ok(httparse::Status::Partial) => {}
            Err(_) => break,
        }
    }
    Err(io::Error::other("no valid HTTP response to CONNECT: check the proxy's address"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_proxy_variable_matches_domains_cidrs_and_wildcard() {
        let serves = |exceptions: &str, host: &str| {
            HttpProxy::from_variables("proxy:3128", exceptions).applies_to(&host.parse().expect("valid"))
        };
        for (host, exception) in [
            ("gw.example.com:443", ".example.com"),
            ("10.1.2.3:443", "10.0.0.0/8"),
            ("[2001:db8::1]:443", "2001:db8::1"),
        ] {
            assert!(
                serves("localhost", host) && !serves(&format!("a, {exception}"), host) && !serves("*", host),
                "{host}"
            );
        }
    }

    #[tokio::test]
    async fn credentials_are_the_first_line_of_their_file() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        for text in ["me:p@ss word", "me:p@ss word\n", "\u{feff}me:p@ss word\r\n\r\n"] {
            std::fs::write(&file, text).expect("written");
            assert_eq!(read_credentials(file.path()).await.expect(text), "Basic bWU6cEBzcyB3b3Jk");
        }
        std::fs::write(&file, "hunter2").expect("written");
        let refused = read_credentials(file.path()).await.expect_err("no user").to_string();
        assert!(refused.ends_with("must contain USER:PASSWORD") && !refused.contains("hunter2"), "{refused}");
    }
}
