use std::collections::BTreeMap;

use isthmus_identity::tls::web_client_config;
use isthmus_model::rules::authentication::TokenPlace;
use isthmus_model::rules::selector::Selector;
use isthmus_model::value::map::OrdMap;
use tokio_rustls::TlsConnector;

use super::*;
use crate::io::fetch::tests::{on_loopback, provider};

async fn keys_at(address: &str, outside: &Outside) -> Result<Vec<Jwk>, FetchError> {
    super::keys_at(address, outside, &LocalCatalog::default()).await
}

fn key_set(id: &str) -> String {
    let point = "A".repeat(43);
    format!(r#"{{"keys": [{{"kty": "EC", "crv": "P-256", "kid": "{id}", "x": "{point}", "y": "{point}"}}]}}"#)
}

#[tokio::test]
async fn keys_are_fetched_directly_or_by_discovery_and_other_content_is_refused() {
    let (answers, watched) = watch::channel(BTreeMap::new());
    let (address, tls) = provider(watched).await;
    let outside = on_loopback(tls);
    answers.send_replace(BTreeMap::from([
        ("/keys", ("200 OK", key_set("a"))),
        ("/.well-known/openid-configuration", ("200 OK", format!(r#"{{"jwks_uri": "{address}/keys"}}"#))),
        ("/plain", ("200 OK", r#"{"jwks_uri": "http://localhost:1/keys"}"#.to_owned())),
        ("/moved", ("302 Found\r\nLocation: /keys", String::new())),
        ("/secret", ("200 OK", "password".to_owned())),
        ("/long", ("200 OK", " ".repeat(ANSWER_LEN_MAX + 1))),
    ]));
    for path in ["/keys", "/.well-known/openid-configuration"] {
        let keys = keys_at(&format!("{address}{path}"), &outside).await.expect(path);
        assert_eq!(keys[0].id.as_deref(), Some("a"), "{path}");
    }
    for (path, reason) in
        [("/plain", "HTTPS"), ("/moved", "302"), ("/secret", "neither"), ("/long", "more than"), ("/none", "404")]
    {
        let error = keys_at(&format!("{address}{path}"), &outside).await.expect_err(path).to_string();
        assert!(error.contains(reason) && !error.contains("password"), "{error}");
    }
    let mut strict = outside;
    strict.servers = FetchAllowlist::default();
    let inside = keys_at(&format!("{address}/keys"), &strict).await.expect_err("it is on loopback");
    assert!(matches!(inside, FetchError::Inside(_)), "{inside}");
    let stranger = on_loopback(TlsConnector::from(web_client_config([])));
    assert!(matches!(keys_at(&format!("{address}/keys"), &stranger).await, Err(FetchError::Io(_))));
}

fn catalog_with_issuer(address: &str) -> (NamespacedName, LocalCatalog) {
    let rule = JwtRule {
        issuer: "idp".to_owned(),
        audiences: Vec::new(),
        keys: Keys::At(format!("{address}/keys")),
        places: vec![TokenPlace::Parameter("token".to_owned())],
        forwards: false,
        payload_header: None,
        claim_headers: Vec::new(),
    };
    let name = NamespacedName { namespace: "shop".parse().expect("valid"), name: "a".to_owned() };
    let policy = RequestAuthentication { selects: vec![Selector::All], rules: Arc::from([rule]) };
    let catalog = LocalCatalog { authentications: OrdMap::unit(name.clone(), policy), ..LocalCatalog::default() };
    (name, catalog)
}

#[tokio::test(start_paused = true)]
async fn silent_issuer_delays_only_the_first_start() {
    let issuer = std::net::TcpListener::bind("127.0.0.1:0").expect("bound");
    let (_, catalog) = catalog_with_issuer(&format!("http://{}", issuer.local_addr().expect("bound")));
    let source = watch::Sender::new(Arc::new(catalog));
    let directory = tempfile::tempdir().expect("a directory");
    let data_dir = directory.path().join("data");

    for expected in [FIRST_START_KEYS_WITHIN, RESTART_KEYS_WITHIN] {
        let servers = FetchAllowlist { allow_loopback: true, ..FetchAllowlist::default() };
        let shutdown = CancellationToken::new();
        let began = tokio::time::Instant::now();
        let problems = FetchProblems::default();
        resolved(source.subscribe(), &data_dir, servers, problems, Arc::default(), &TaskTracker::new(), &shutdown)
            .await;
        assert_eq!(began.elapsed(), expected);

        // The paused clock stands still until the file is written.
        tokio::time::sleep(Duration::from_secs(1)).await;
        shutdown.cancel();
    }
}

#[tokio::test]
async fn catalog_gets_new_jwks_and_keeps_the_last_good_keys() {
    let (answers, watched) = watch::channel(BTreeMap::from([("/keys", ("200 OK", key_set("a")))]));
    let (address, tls) = provider(watched).await;
    let (name, catalog) = catalog_with_issuer(&address);
    let (source, catalog) = watch::channel(Arc::new(catalog));
    let outside = on_loopback(tls);
    let issuers = FetchCache::new(Some(FETCH_EVERY));
    let mut fetcher =
        JwksFetcher { catalog, issuers, keys: TokenKeys::default(), outside, problems: FetchProblems::default() };
    let catalog = fetcher.catalog.borrow().clone();
    let known = |fetcher: &JwksFetcher| match &fetcher.resolve(&catalog).authentications[&name].rules[0].keys {
        Keys::Known(keys) => keys.iter().filter_map(|key| key.id.clone()).collect::<Vec<_>>(),
        Keys::At(_) => vec!["unresolved".to_owned()],
    };
    fetcher.issuers.follow(&used(&catalog));
    assert!(known(&fetcher).is_empty());
    for (answer, expected) in
        [(("200 OK", key_set("a")), "a"), (("200 OK", key_set("b")), "b"), (("500 No", String::new()), "b")]
    {
        answers.send_replace(BTreeMap::from([("/keys", answer)]));
        fetcher.issuers.expire();
        fetcher.fetch();
        let event = fetcher.issuers.next_event().await;
        fetcher.handle_event(event);
        assert_eq!(known(&fetcher), [expected]);
    }

    // A sibling's keys count only if they are newer.
    for (fetched_at, expected) in [(1, "b"), (u64::MAX, "c")] {
        let keys = jwks::read(&key_set("c")).expect("valid");
        let copy = serde_json::json!({format!("{address}/keys"): {"keys": keys, "fetched_at": fetched_at}});
        fetcher.keys.adopt_newer(serde_json::from_value(copy).expect("valid"));
        assert_eq!(known(&fetcher), [expected]);
    }

    // The keys go with the last policy that names them.
    let keys = fetcher.keys.clone();
    source.send_replace(Arc::default());
    drop(source);
    fetcher.follow(watch::Sender::default(), Arc::default()).await;
    assert!(keys.all().is_empty());
}

#[test]
fn one_namespace_cannot_exhaust_the_issuer_limit() {
    let policy = |selects: Vec<Selector>, address: String| {
        let keys = Keys::At(address);
        let rule = JwtRule {
            issuer: "idp".to_owned(),
            audiences: Default::default(),
            keys,
            places: Default::default(),
            forwards: false,
            payload_header: None,
            claim_headers: Default::default(),
        };
        RequestAuthentication { selects, rules: Arc::from([rule]) }
    };
    let name = |name: String| NamespacedName::try_from(name).expect("valid");
    let whole = |namespace: &str| vec![Selector::Namespace(namespace.parse().expect("valid"))];
    let flood = (0..ISSUERS.limit + 9)
        .map(|number| (name(format!("other/{number}")), policy(whole("other"), format!("https://a.example/{number}"))));
    let own = "https://idp.example/keys".to_owned();
    let in_vain = "https://idp.example/none".to_owned();
    let few = [
        (name("shop/login".to_owned()), policy(whole("shop"), own.clone())),
        (name("other/in-vain".to_owned()), policy(Vec::new(), in_vain.clone())),
    ];
    let catalog = LocalCatalog { authentications: flood.chain(few).collect(), ..LocalCatalog::default() };
    let used: BTreeSet<String> = used(&catalog).into_iter().map(|(_, address)| address).collect();
    assert!(used.len() == ISSUERS.limit && used.contains(&own) && !used.contains(&in_vain));
}
