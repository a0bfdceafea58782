//! An issuer of JWTs that signs with a key which it has just published.

use std::net::SocketAddr;
use std::sync::Arc;

use data_encoding::BASE64URL_NOPAD;
use isthmus_tests::harness::{http, wait_until};
use parking_lot::Mutex;
use rcgen::{KeyPair, PKCS_ED25519, SigningKey};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use crate::federation::{host, start};
use crate::workload::{Client, HTTP, Mesh, Offer, Workload};

/// An issuer's published keys, and the number of times that they were fetched.
#[derive(Default)]
struct PublishedKeys {
    keys: Vec<Value>,
    fetches: usize,
}

/// An issuer that serves its keys over HTTP.
struct TokenIssuer {
    name: &'static str,
    address: SocketAddr,
    published: Arc<Mutex<PublishedKeys>>,
}

impl TokenIssuer {
    async fn start(name: &'static str, address: SocketAddr) -> Self {
        let listener = TcpListener::bind(address).await.expect("bound");
        let published = Arc::<Mutex<PublishedKeys>>::default();
        tokio::spawn(serve_keys(listener, published.clone()));
        Self { name, address, published }
    }

    fn rule(&self) -> Value {
        json!({ "issuer": self.name, "jwksUri": format!("http://{}/keys", self.address) })
    }

    /// Publishes a new key, and returns a token that it has signed.
    fn publish(&self, id: &str) -> String {
        let key = KeyPair::generate_for(&PKCS_ED25519).expect("a key");
        let point = BASE64URL_NOPAD.encode(key.public_key_raw());
        self.published.lock().keys.push(json!({ "kty": "OKP", "crv": "Ed25519", "kid": id, "x": point }));
        self.sign(&key, id)
    }

    fn sign(&self, key: &KeyPair, id: &str) -> String {
        let parts = [json!({ "alg": "EdDSA", "kid": id }), json!({ "iss": self.name, "sub": "ann" })];
        let text = parts.map(|part| BASE64URL_NOPAD.encode(part.to_string().as_bytes())).join(".");
        let signature = key.sign(text.as_bytes()).expect("signed");
        format!("{text}.{}", BASE64URL_NOPAD.encode(&signature))
    }

    fn fetches(&self) -> usize {
        self.published.lock().fetches
    }
}

async fn serve_keys(listener: TcpListener, published: Arc<Mutex<PublishedKeys>>) {
    while let Ok((stream, _)) = listener.accept().await {
        let mut lines = BufReader::new(stream).lines();
        while lines.next_line().await.ok().flatten().is_some_and(|line| !line.is_empty()) {}
        published.lock().fetches += 1;
        let body = json!({ "keys": published.lock().keys }).to_string();
        let answer = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        let _ = lines.get_mut().write_all(answer.as_bytes()).await;
    }
}

async fn status_with(client: &Client, service: &str, token: &str) -> u16 {
    let url = format!("http://{}:{HTTP}/?access_token={token}", host(service));
    http::get_via_proxy(client.outbound(), &url).await.map_or(0, |response| response.status)
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_key_causes_a_fetch_and_made_up_keys_cause_few() {
    let [east, west] = start(["us-east", "us-west"]).await;
    let _reviews = Workload::run(&east, "reviews", 10, Mesh::Sidecar, Offer::Exported).await;
    let _ratings = Workload::run(&east, "ratings", 11, Mesh::None, Offer::Exported).await;
    let client = Client::run(&west, "client", 12).await;
    let at_sidecar = TokenIssuer::start("staff", (east.host(20), 8080).into()).await;
    let at_gateway = TokenIssuer::start("partners", (east.host(21), 8080).into()).await;
    let idle = TokenIssuer::start("idle", (east.host(22), 8080).into()).await;
    let issuers = [&at_sidecar, &at_gateway, &idle];
    let [.., first_token] = issuers.map(|issuer| issuer.publish("first"));
    let policy = json!({
        "apiVersion": "security.istio.io/v1", "kind": "RequestAuthentication",
        "metadata": { "name": "login", "namespace": "shop" }, "spec": { "jwtRules": issuers.map(TokenIssuer::rule) },
    });
    east.write("login.yaml", &policy.to_string());
    wait_until("the first fetches", async || issuers.iter().all(|issuer| issuer.fetches() > 0)).await;

    let stranger = KeyPair::generate_for(&PKCS_ED25519).expect("a key");
    let began = std::time::Instant::now();
    for (issuer, service) in [(&at_sidecar, "reviews"), (&at_gateway, "ratings")] {
        wait_until("the policy", async || status_with(&client, service, "a.b.c").await == 401).await;
        let token = issuer.publish("second");
        wait_until("the new key", async || status_with(&client, service, &token).await == 200).await;

        for number in 0..100 {
            let made_up = issuer.sign(&stranger, &format!("made-up-{number}"));
            assert_eq!(status_with(&client, service, &made_up).await, 401);
        }
    }

    // The first fetch, the one for the new key, and one more for every 30 seconds.
    let allowed = 2 + usize::try_from(began.elapsed().as_secs() / 30).expect("small");
    assert!(at_sidecar.fetches() <= allowed && at_gateway.fetches() <= allowed);
    assert_eq!(idle.fetches(), 1);
    assert_eq!(status_with(&client, "reviews", &first_token).await, 200);
}
