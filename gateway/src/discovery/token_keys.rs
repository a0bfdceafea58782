//! Fetches the signing keys (JWKS) of token issuers, for RequestAuthentications that name them by URL.
//!
//! Each gateway fetches the keys and its sidecars get them with their view, so that thousands of sidecars do not query
//! an identity provider. Data planes report tokens that name an unknown key, and their issuer is then asked early.
//!
//! The last keys stay while an issuer is down, also over a restart: a gateway saves them, and copies its siblings'.

mod store;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use http::header::ACCEPT;
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::name::{Label, NamespacedName};
use isthmus_model::rules::authentication::{Jwk, JwtRule, Keys, RequestAuthentication};
use isthmus_model::rules::tenancy::SharedLimit;
use isthmus_proxy::observe::unknown_keys::UnknownKeys;
use isthmus_sources::{ObjectKind, jwks};
use serde::Deserialize;
pub(crate) use store::TokenKeys;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::io::fetch::cache::{CacheEvent, FetchCache};
use crate::io::fetch::problems::{FetchProblem, FetchProblems};
use crate::io::fetch::{ANSWER_WITHIN, FetchAllowlist, FetchError, Outside, text};
use crate::io::state_file::StateFile;

/// How often keys are fetched, as in Istio.
const FETCH_EVERY: Duration = Duration::from_secs(20 * 60);
/// The shortest interval between two fetches from one URL for unknown keys, which any client can make up.
const EARLY_FETCH_INTERVAL: Duration = Duration::from_secs(30);
/// The shortest interval between two looks at the reports of unknown keys. Each look scans all policies.
const UNKNOWN_KEYS_INTERVAL: Duration = Duration::from_secs(1);
/// How long a gateway waits for keys at its first start. It serves nothing meanwhile.
const FIRST_START_KEYS_WITHIN: Duration = Duration::from_secs(3);
/// How long later starts wait for keys that were not saved. Their issuer probably never answers, and a long wait would
/// open the standbys of all services.
const RESTART_KEYS_WITHIN: Duration = Duration::from_millis(300);
/// The file in the data directory with the last keys.
const FILE: &str = "token-keys.json";
/// The largest response, in bytes. The key sets of large providers have 10 KiB.
const ANSWER_LEN_MAX: usize = 256 * 1024;
/// The limit on the URLs that a cluster fetches keys from.
const ISSUERS: SharedLimit = SharedLimit { limit: 1_000, unit: "addresses of keys" };

/// Starts fetching, and waits for the first keys. Returns the catalog with the keys in place of their URLs, and the
/// keys.
pub(crate) async fn resolved(
    catalog: watch::Receiver<Arc<LocalCatalog>>,
    data_dir: &Path,
    servers: FetchAllowlist,
    problems: FetchProblems,
    unknown_keys: Arc<UnknownKeys>,
    tasks: &TaskTracker,
    shutdown: &CancellationToken,
) -> (watch::Receiver<Arc<LocalCatalog>>, TokenKeys) {
    let keys = TokenKeys::default();
    let file = StateFile::new(data_dir, FILE);
    let saved: Option<_> = file.load();
    let is_first_start = saved.is_none();
    keys.adopt_newer(saved.unwrap_or_default());

    let issuers = FetchCache::new(Some(FETCH_EVERY));
    let mut fetcher = JwksFetcher { catalog, issuers, keys: keys.clone(), outside: Outside::new(servers), problems };
    let first = fetcher.catalog.borrow_and_update().clone();
    let wait = if is_first_start { FIRST_START_KEYS_WITHIN } else { RESTART_KEYS_WITHIN };
    let _ = timeout(wait, fetcher.fetch_missing(&first)).await;
    tasks.spawn(shutdown.clone().run_until_cancelled_owned(keys.save_changes(file)));

    let (publish, resolved) = watch::channel(fetcher.resolve(&first));
    tasks.spawn(shutdown.clone().run_until_cancelled_owned(fetcher.follow(publish, unknown_keys)));
    (resolved, keys)
}

struct JwksFetcher {
    catalog: watch::Receiver<Arc<LocalCatalog>>,
    issuers: FetchCache<Arc<[Jwk]>>,
    keys: TokenKeys,
    outside: Outside,
    problems: FetchProblems,
}

impl JwksFetcher {
    /// Fetches until each address has keys or has failed.
    async fn fetch_missing(&mut self, catalog: &LocalCatalog) {
        let used = used(catalog);
        self.issuers.follow(&used);
        while used.iter().any(|(_, address)| self.issuers.is_pending(address) && self.keys.get(address).is_none()) {
            let event = self.issuers.next_event().await;
            self.handle_event(event);
        }
    }

    async fn follow(mut self, publish: watch::Sender<Arc<LocalCatalog>>, unknown_keys: Arc<UnknownKeys>) {
        let mut keys = self.keys.subscribe();
        let mut next_look = Instant::now();
        loop {
            let catalog = self.catalog.borrow_and_update().clone();
            self.issuers.follow(&used(&catalog));
            // A sibling's keys may arrive before the copy of its catalog that names them.
            if !catalog.freshness.is_saved() {
                self.keys.retain(|address| self.issuers.has(address));
            }
            self.problems.replace(ObjectKind::RequestAuthentication, self.problems_of(&catalog));
            publish.send_if_modified(|known| {
                let next = self.resolve(&catalog);
                let is_new = !Arc::ptr_eq(known, &next) && **known != *next;
                if is_new {
                    *known = next;
                }
                is_new
            });
            let reported = async {
                sleep_until(next_look).await;
                unknown_keys.wait().await;
            };
            tokio::select! {
                changed = self.catalog.changed() => if changed.is_err() { return },
                _ = keys.changed() => {}
                event = self.issuers.next_event() => self.handle_event(event),
                () = reported => {
                    self.refresh_issuers(&catalog, &unknown_keys.take());
                    next_look = Instant::now() + UNKNOWN_KEYS_INTERVAL;
                }
            }
        }
    }

    /// Schedules an early fetch from each URL that a policy names for one of `issuers`.
    fn refresh_issuers(&mut self, catalog: &LocalCatalog, issuers: &BTreeSet<String>) {
        let rules = catalog.authentications.values().flat_map(|policy| policy.rules.iter());
        for rule in rules.filter(|rule| issuers.contains(&rule.issuer)) {
            if let Keys::At(address) = &rule.keys {
                self.issuers.refresh_early(address, EARLY_FETCH_INTERVAL);
            }
        }
    }

    fn handle_event(&mut self, event: CacheEvent) {
        match event {
            CacheEvent::Due => self.fetch(),
            CacheEvent::Fetched(address, Some(error)) => {
                if matches!(error, FetchError::Unlisted(_)) && self.issuers.get(&address).is_none() {
                    // The operator has forbidden this server since the keys were saved.
                    self.keys.retain(|known| known != address);
                }
                let keeps = self.keys.get(&address).map_or(0, |keys| keys.len());
                tracing::warn!(address, %error, keeps, "cannot fetch the keys of a token issuer; without any, its tokens are refused");
            }
            CacheEvent::Fetched(address, None) => {
                if let Some(keys) = self.issuers.get_fresh(&address) {
                    self.keys.record(address, keys.clone());
                }
            }
        }
    }

    fn fetch(&mut self) {
        let outside = self.outside.clone();
        let catalog = self.catalog.borrow().clone();
        self.issuers.fetch(move |address| {
            let outside = outside.clone();
            let catalog = catalog.clone();
            async move { keys_at(&address, &outside, &catalog).await.map(Arc::from) }
        });
    }

    /// Returns the RequestAuthentications whose keys are missing, with the reason.
    fn problems_of(&self, catalog: &LocalCatalog) -> Vec<(NamespacedName, FetchProblem)> {
        let missing = addresses(catalog).filter(|(_, address)| self.keys.get(address).is_none());
        let problems = missing.filter_map(|(name, address)| {
            let left_out = (!self.issuers.has(address)).then(|| ISSUERS.left_out(&name.namespace).into());
            let problem = left_out.as_ref().or_else(|| self.issuers.problem(address))?;
            Some((name.clone(), problem.at(&format!("tokens are refused without the keys at {address}"))))
        });
        problems.collect()
    }

    fn resolve(&self, catalog: &Arc<LocalCatalog>) -> Arc<LocalCatalog> {
        if catalog.authentications.is_empty() {
            return catalog.clone();
        }
        let keys = |rule: &JwtRule| match &rule.keys {
            Keys::At(address) => self.keys.get(address).unwrap_or_else(|| Arc::from([])),
            Keys::Known(keys) => keys.clone(),
        };
        let authentications = catalog.authentications.iter().map(|(name, policy)| {
            let rules = policy.rules.iter().map(|rule| JwtRule { keys: Keys::Known(keys(rule)), ..rule.clone() });
            (name.clone(), RequestAuthentication { rules: rules.collect(), ..policy.clone() })
        });
        Arc::new(LocalCatalog { authentications: authentications.collect(), ..LocalCatalog::clone(catalog) })
    }
}

/// Returns the key URLs of the RequestAuthentications whose selectors can match something in the cluster.
fn addresses(catalog: &LocalCatalog) -> impl Iterator<Item = (&NamespacedName, &String)> {
    let policies = catalog.authentications.iter().filter(|(_, policy)| catalog.has_any(&policy.selects));
    let rules = policies.flat_map(|(name, policy)| policy.rules.iter().map(move |rule| (name, rule)));
    rules.filter_map(|(name, rule)| match &rule.keys {
        Keys::At(address) => Some((name, address)),
        Keys::Known(_) => None,
    })
}

/// Returns the key URLs that fit in [`ISSUERS`], with the namespaces that name them.
fn used(catalog: &LocalCatalog) -> BTreeSet<(&Label, String)> {
    let admitted = ISSUERS.admit(addresses(catalog).map(|(name, address)| (&name.namespace, address, 1)));
    let used = addresses(catalog).filter(|(_, address)| admitted.contains(address));
    used.map(|(name, address)| (&name.namespace, address.clone())).collect()
}

/// An issuer's OpenID Connect Discovery document.
#[derive(Deserialize)]
struct Discovered {
    jwks_uri: String,
}

async fn keys_at(address: &str, outside: &Outside, catalog: &LocalCatalog) -> Result<Vec<Jwk>, FetchError> {
    let neither =
        |_| FetchError::Content("the answer is neither a JSON Web Key Set nor an OpenID configuration".into());
    // A document that came over TLS must not lead to keys without it.
    let plain = address.starts_with("http://").then_some(catalog);
    let text = get(address, outside, plain).await?;
    if let Ok(keys) = jwks::read(&text) {
        return Ok(keys);
    }
    let discovered: Discovered = serde_json::from_str(&text).map_err(|_| neither(()))?;
    let text = get(&discovered.jwks_uri, outside, plain).await?;
    jwks::read(&text).map_err(|_| neither(()))
}

/// Returns the text at a URL. `plain` has the cluster's Services, if the URL may be one without TLS.
async fn get(address: &str, outside: &Outside, plain: Option<&LocalCatalog>) -> Result<String, FetchError> {
    let asking = async {
        match plain.zip(address.parse::<Uri>().ok().filter(|uri| uri.scheme_str() == Some("http"))) {
            Some((catalog, uri)) => outside.get_plain(&uri, catalog, ANSWER_LEN_MAX).await,
            None => Ok(text(outside.ask(address, &[(ACCEPT, "application/json".to_owned())], ANSWER_LEN_MAX).await?)?),
        }
    };
    timeout(ANSWER_WITHIN, asking).await.unwrap_or(Err(FetchError::Timeout(ANSWER_WITHIN)))
}

#[cfg(test)]
mod tests;
