//! A server on loopback, with a certificate that its clients trust.

use std::collections::BTreeMap;
use std::sync::Arc;

use isthmus_identity::tls::web_client_config;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::{FetchAllowlist, FetchError, Outside, connect};

/// Starts a server that responds with the current entry of `answers` for each path. Returns its URL, and a TLS
/// connector that trusts it.
pub(crate) async fn provider(
    answers: watch::Receiver<BTreeMap<&'static str, (&'static str, String)>>,
) -> (String, TlsConnector) {
    let certified = rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("a certificate");
    let certificate = certified.cert.der().clone();
    let key = PrivateKeyDer::try_from(certified.signing_key.serialize_der()).expect("a key");
    let config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(vec![certificate.clone()], key)
        .expect("a configuration");
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
    let address = format!("https://localhost:{}", listener.local_addr().expect("bound").port());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let Ok(mut stream) = acceptor.accept(stream).await else { continue };
            let mut head = vec![0; 4_096];
            let length = stream.read(&mut head).await.unwrap_or_default();
            let head = String::from_utf8_lossy(&head[..length]).into_owned();
            let path = head.split(' ').nth(1).unwrap_or_default();
            let (status, body) = answers.borrow().get(path).cloned().unwrap_or(("404 Not Found", String::new()));
            let answer =
                format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len());
            let _ = stream.write_all(answer.as_bytes()).await;
            let _ = stream.shutdown().await;
        }
    });
    (address, TlsConnector::from(web_client_config([certificate])))
}

/// Returns a client that may connect to test servers on loopback.
pub(crate) fn on_loopback(tls: TlsConnector) -> Outside {
    Outside { tls: Some(tls), servers: FetchAllowlist { allow_loopback: true, listed: None } }
}

#[tokio::test]
async fn only_allowlisted_hosts_are_fetched_from() {
    let (address, tls) = provider(watch::channel(BTreeMap::new()).1).await;
    for (listed, is_asked) in
        [("LocalHost", true), ("a.example 127.0.0.0/8", true), ("*.localhost 10.0.0.0/8 127.0.0.2", false), ("", false)]
    {
        let mut outside = on_loopback(tls.clone());
        outside.servers.listed = Some(listed.split_whitespace().map(|host| host.parse().expect("valid")).collect());
        match outside.ask(&address, &[], 100).await {
            Ok(_) => assert!(is_asked, "{listed}"),
            Err(error) => assert!(!is_asked && matches!(error, FetchError::Unlisted(_)), "{listed}: {error}"),
        }
    }
}

#[tokio::test]
async fn connect_tries_the_next_address_if_the_first_is_unresponsive() {
    // A listener with a full backlog drops further attempts in silence.
    let silent = tokio::net::TcpSocket::new_v4().expect("a socket");
    silent.bind(([127, 0, 0, 1], 0).into()).expect("bound");
    let silent = silent.listen(0).expect("listening");
    let alive = TcpListener::bind("127.0.0.1:0").await.expect("bound");
    let addresses = [&silent, &alive].map(|listener| listener.local_addr().expect("bound"));
    let _backlog = TcpStream::connect(addresses[0]).await.expect("room for one");
    assert_eq!(connect(&addresses).await.expect("connected").peer_addr().ok(), Some(addresses[1]));
}
