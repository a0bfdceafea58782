//! HTTP to one server with one credential: directly, or through an HTTP or SOCKS5 proxy.

use anyhow::Context;
use http::Uri;
use hyper_timeout::TimeoutConnector;
use hyper_util::client::legacy::Builder;
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use kube::client::retry::RetryPolicy;
use kube::client::{Body, ConfigExt};
use kube::{Client, Config};
use tower::retry::RetryLayer;
use tower::{BoxError, Service, ServiceBuilder, ServiceExt, service_fn};

use crate::proxy;

/// Returns a client for `config`, whose login has been resolved.
pub(crate) fn client(config: &Config) -> anyhow::Result<Client> {
    let proxy = config.proxy_url.as_ref().map(|url| {
        let proxy = Matcher::builder().all(url.to_string()).build().intercept(&config.cluster_url);
        let proxy = proxy.filter(|_| !matches!(url.scheme_str(), Some("socks4" | "socks4a")));
        proxy.context("the proxy's URL has to begin with http://, https:// or socks5://")
    });
    let proxy = proxy.transpose()?;
    // As in kubectl, the cluster's authorities also verify a proxy with TLS.
    let mut first_hop = config.clone();
    first_hop.tls_server_name = None;
    let first_hop = first_hop.rustls_https_connector()?;
    let dialer = service_fn(move |server| dial(first_hop.clone(), proxy.clone(), server));
    let mut connector = TimeoutConnector::new(config.rustls_https_connector_with_connector(dialer)?);
    connector.set_connect_timeout(config.connect_timeout);
    connector.set_read_timeout(config.read_timeout);
    connector.set_write_timeout(config.write_timeout);
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(config.default_retry.then(|| RetryLayer::new(RetryPolicy::server_retry())))
        .option_layer(config.auth_layer()?)
        .layer(config.extra_headers_layer()?)
        .map_err(BoxError::from)
        .service(Builder::new(TokioExecutor::new()).pool_timer(TokioTimer::new()).build::<_, Body>(connector));
    Ok(Client::new(service, &config.default_namespace))
}

/// Opens a stream of bytes to `server`. `first_hop` uses TLS if a URL says `https`.
async fn dial<C>(first_hop: C, proxy: Option<Intercept>, server: Uri) -> Result<C::Response, BoxError>
where
    C: Service<Uri, Error = BoxError, Future: Send + 'static>,
    C::Response: hyper::rt::Read + hyper::rt::Write + Unpin + Send + 'static,
{
    let without_tls =
        |url: &Uri| format!("http://{}:{}", url.host().unwrap_or_default(), proxy::port(url)).parse::<Uri>();
    let server = without_tls(&server)?;
    let Some(proxy) = proxy else { return first_hop.oneshot(server).await };
    let opened = if matches!(proxy.uri().scheme_str(), Some("http" | "https")) {
        let mut tunnel = Tunnel::new(proxy.uri().clone(), first_hop);
        if let Some(credentials) = proxy.basic_auth() {
            tunnel = tunnel.with_auth(credentials.clone());
        }
        tunnel.oneshot(server).await.map_err(anyhow::Error::from)
    } else {
        let mut socks = SocksV5::new(without_tls(proxy.uri())?, first_hop);
        if let Some((user, password)) = proxy.raw_auth() {
            socks = socks.with_auth(user.to_owned(), password.to_owned());
        }
        socks.oneshot(server).await.map_err(anyhow::Error::msg)
    };
    let advice = "check HTTPS_PROXY, NO_PROXY and the kubeconfig's proxy-url";
    opened.map_err(|error| format!("the proxy {} failed ({error:#}); {advice}", proxy.uri()).into())
}
