//! Fetches the programs (WebAssembly modules) of WasmPlugins: from a directory of the gateway, by HTTPS, or from an
//! image registry.
//!
//! Each gateway fetches a program once, and its sidecars request it by its SHA-256. Sidecars therefore put no load on
//! an image registry, and need no route to one.

mod image;
mod login;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use http::header::LOCATION;
use isthmus_identity::sha256;
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::name::{Label, NamespacedName};
use isthmus_model::rules::plugin::{Module, Plugin, WasmPlugin};
use isthmus_model::rules::selector::Selector;
use isthmus_model::rules::tenancy::SharedLimit;
use isthmus_model::value::digest::Digest;
use isthmus_model::view::View;
use isthmus_proxy::DataPlane;
use isthmus_proxy::plugins::ModuleError;
use isthmus_proxy::plugins::Modules;
use isthmus_sources::ObjectKind;
use login::Login;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::io::fetch::cache::{CacheEvent, FetchCache};
use crate::io::fetch::problems::{FetchProblem, FetchProblems};
use crate::io::fetch::{FetchAllowlist, FetchError, GetError, Outside};

/// The largest program, in bytes. Large ones, such as a web application firewall in Go, have 15 MiB.
const PROGRAM_LEN_MAX: usize = 32 * 1024 * 1024;
/// The timeout for fetching one program.
const FETCH_WITHIN: Duration = Duration::from_secs(120);
/// How long the ingress of a starting gateway waits for its programs, and how often it looks for them.
const FIRST_PROGRAMS_WITHIN: Duration = Duration::from_secs(5);
const FIRST_PROGRAMS_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The limit on the total size of a cluster's programs. The gateway keeps them in memory for its sidecars.
const PROGRAMS: SharedLimit = SharedLimit { limit: 256, unit: "MiB of programs" };
/// The least size in MiB that a program counts against that limit, also while its length is unknown.
const PROGRAM_MIB_LEAST: usize = 4;
/// The limit on ingress plug-ins. Each is a child process, with up to 32 MiB for the plug-in plus its compiled program.
const PROCESSES: SharedLimit = SharedLimit { limit: 16, unit: "plug-ins for requests from outside" };
/// The most redirects that are followed. Many file hosts redirect downloads.
const REDIRECTS_MAX: usize = 5;

/// The fetched programs, by their SHA-256. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct ProgramStore(Arc<Mutex<BTreeMap<Digest, Bytes>>>);

impl ProgramStore {
    pub(crate) fn get(&self, digest: &Digest) -> Option<Bytes> {
        self.0.lock().get(digest).cloned()
    }
}

impl Modules for ProgramStore {
    fn fetch(&self, digest: Digest) -> Pin<Box<dyn Future<Output = Result<Bytes, ModuleError>> + Send + '_>> {
        Box::pin(async move { self.get(&digest).ok_or(ModuleError::Pending) })
    }
}

/// The sources of programs.
#[derive(Clone)]
pub(crate) struct ProgramSources {
    /// The directory for `file://` URLs.
    pub(crate) directory: PathBuf,
    pub(crate) servers: FetchAllowlist,
}

/// Starts fetching. Returns the catalog with the SHA-256 of each fetched program filled in, and the programs.
pub(crate) fn resolved(
    catalog: watch::Receiver<Arc<LocalCatalog>>,
    places: ProgramSources,
    problems: FetchProblems,
    tasks: &TaskTracker,
    shutdown: &CancellationToken,
) -> (watch::Receiver<Arc<LocalCatalog>>, ProgramStore) {
    let programs = ProgramStore::default();
    let digests = FetchCache::new(None);
    let mut fetcher =
        PluginFetcher { catalog, places, digests, lengths: BTreeMap::new(), programs: programs.clone(), problems };
    let first = fetcher.catalog.borrow_and_update().clone();
    let (publish, resolved) = watch::channel(fetcher.resolve(&first, &first));
    let shutdown = shutdown.clone();
    tasks.spawn(async move { shutdown.run_until_cancelled(fetcher.follow(publish)).await });
    (resolved, programs)
}

/// Waits until each program of the ingress has arrived or failed. Sidecars need no wait: they keep a running plug-in
/// until its successor has started.
pub(crate) async fn wait_for_ingress_programs(plane: &DataPlane, problems: &FetchProblems) {
    let polling = async {
        while lacks_ingress_program(&plane.view(), problems) {
            sleep(FIRST_PROGRAMS_POLL_INTERVAL).await;
        }
    };
    // After the limit, each plug-in's failure strategy applies.
    let _ = timeout(FIRST_PROGRAMS_WITHIN, polling).await;
}

fn lacks_ingress_program(view: &View, problems: &FetchProblems) -> bool {
    view.plugins.iter().filter(|(_, object)| is_for_ingress(object)).any(|(name, object)| {
        let Module { url, digest } = &object.plugin.module;
        !url.is_empty() && digest.is_none() && !problems.has(ObjectKind::WasmPlugin, name)
    })
}

/// Runs the plug-ins of the ingress.
pub(crate) async fn run(plane: DataPlane, programs: ProgramStore, memory_max: u64) {
    let wanted = move |view: &View| {
        let objects = view.plugins.iter().filter(|(_, object)| is_for_ingress(object));
        objects.map(|(name, object)| (name.clone(), object.plugin.clone())).collect()
    };
    plane.run_plugins(Arc::new(programs), memory_max, wanted).await;
}

/// Returns a program's cache key: its expected SHA-256 and the Secret for it, if given, and its URL. A change of any
/// causes a new fetch, and no namespace gets a program that was pulled with another one's login.
fn key(name: &NamespacedName, object: &WasmPlugin) -> String {
    let Module { url, digest } = &object.plugin.module;
    let secret = object.pull_secret.as_ref().map(|secret| format!("{}/{secret}", name.namespace));
    format!("{} {} {url}", digest.map(|digest| digest.to_string()).unwrap_or_default(), secret.unwrap_or_default())
}

/// The parts of a cache key.
struct ProgramKey<'a> {
    digest: Option<&'a str>,
    secret: Option<NamespacedName>,
    url: &'a str,
}

fn parse_program_key(key: &str) -> ProgramKey<'_> {
    let mut parts = key.splitn(3, ' ');
    let mut next = || parts.next().filter(|part| !part.is_empty());
    ProgramKey {
        digest: next(),
        secret: next().and_then(|name| name.to_owned().try_into().ok()),
        url: next().unwrap_or_default(),
    }
}

/// Whether an object has a program to fetch. An invalid object has an empty URL.
fn is_used(catalog: &LocalCatalog, object: &WasmPlugin) -> bool {
    !object.plugin.module.url.is_empty() && catalog.has_any(&object.selects)
}

/// Whether the plug-in applies to the ingress, so that gateways run it.
fn is_for_ingress(object: &WasmPlugin) -> bool {
    object.selects.iter().any(|selector| matches!(selector, Selector::Ingress | Selector::Gateway(_)))
}

/// A program that was fetched.
struct FetchedProgram {
    digest: Digest,
    bytes: Bytes,
}

struct PluginFetcher {
    catalog: watch::Receiver<Arc<LocalCatalog>>,
    places: ProgramSources,
    /// The fetched programs, by key.
    digests: FetchCache<FetchedProgram>,
    /// The lengths of fetched programs, by key, including those that [`PROGRAMS`] has no room for.
    lengths: BTreeMap<String, usize>,
    programs: ProgramStore,
    problems: FetchProblems,
}

impl PluginFetcher {
    async fn follow(mut self, publish: watch::Sender<Arc<LocalCatalog>>) {
        loop {
            let catalog = self.catalog.borrow_and_update().clone();
            self.follow_objects(&catalog);
            publish.send_if_modified(|known| {
                let next = self.resolve(&catalog, known);
                let is_new = !Arc::ptr_eq(known, &next) && **known != *next;
                if is_new {
                    *known = next;
                }
                is_new
            });
            tokio::select! {
                changed = self.catalog.changed() => if changed.is_err() { return },
                event = self.digests.next_event() => self.handle_event(event),
            }
        }
    }

    fn handle_event(&mut self, event: CacheEvent) {
        match event {
            CacheEvent::Due => self.fetch(),
            CacheEvent::Fetched(key, Some(error)) => {
                tracing::warn!(program = parse_program_key(&key).url, %error, "cannot fetch the program of a plug-in");
            }
            CacheEvent::Fetched(_, None) => {}
        }
    }

    /// Updates the cache to the programs that objects need, and records the objects that lack theirs.
    fn follow_objects(&mut self, catalog: &LocalCatalog) {
        self.lengths.extend(self.digests.values().map(|(key, program)| (key.clone(), program.bytes.len())));
        let named: BTreeSet<String> = catalog.plugins.iter().map(|(name, object)| key(name, object)).collect();
        self.lengths.retain(|key, _| named.contains(key));
        self.digests.follow(&programs(catalog, &self.lengths));
        let known = self.digests.values().map(|(_, program)| (program.digest, program.bytes.clone())).collect();
        *self.programs.0.lock() = known;
        let processes = processes(catalog);
        let problems = catalog.plugins.iter().filter(|(_, object)| is_used(catalog, object));
        let problems = problems.filter_map(|(name, object)| {
            let key = key(name, object);
            let url = &object.plugin.module.url;
            let problem: FetchProblem = if !self.digests.has(&key) {
                PROGRAMS.left_out(&name.namespace).into()
            } else if is_for_ingress(object) && !processes.contains(name) {
                PROCESSES.left_out(&name.namespace).into()
            } else {
                self.digests.problem(&key)?.clone()
            };
            Some((name.clone(), problem.at(url)))
        });
        self.problems.replace(ObjectKind::WasmPlugin, problems.collect());
    }

    fn fetch(&mut self) {
        let Self { catalog, places, digests, .. } = self;
        let secrets = catalog.borrow().pull_secrets.clone();
        let outside = Outside::new(places.servers.clone());
        let places = places.clone();
        digests.fetch(move |key| {
            let outside = outside.clone();
            let places = places.clone();
            let secrets = secrets.clone();
            async move {
                let ProgramKey { digest: expected, secret, url } = parse_program_key(&key);
                let login = secret
                    .as_ref()
                    .map_or(Login::None, |name| secrets.get(name).map_or(Login::Missing(name), Login::Secret));
                let fetching = timeout(FETCH_WITHIN, program_at(url, login, &places, &outside));
                let (bytes, image) = fetching.await.unwrap_or(Err(FetchError::Timeout(FETCH_WITHIN)))?;
                let digest = sha256(&bytes);
                // As in Istio, the expected digest may be the image's.
                let is_expected =
                    |expected| [Some(digest), image].iter().flatten().any(|known| known.to_string() == expected);
                if !expected.is_none_or(is_expected) {
                    return Err(FetchError::Content(format!(
                        "its SHA-256 is {digest}, and not the one that is expected"
                    )));
                }
                Ok(FetchedProgram { digest, bytes })
            }
        });
    }

    /// Returns the catalog with the SHA-256 of each program that is fetched and may run. Other programs get no digest,
    /// so that no data plane asks for them. An object that is not in `known` is published once it selects something and
    /// its fetch has succeeded or failed; until then, requests proceed without it.
    fn resolve(&self, catalog: &Arc<LocalCatalog>, known: &LocalCatalog) -> Arc<LocalCatalog> {
        if catalog.plugins.is_empty() {
            return catalog.clone();
        }
        let processes = processes(catalog);
        let plugins = catalog.plugins.iter().filter_map(|(name, object)| {
            let key = key(name, object);
            let is_new = !known.plugins.contains_key(name);
            if !catalog.has_any(&object.selects) || (is_new && self.digests.is_pending(&key)) {
                return None;
            }
            let may_run = !is_for_ingress(object) || processes.contains(name);
            let digest = self.digests.get(&key).filter(|_| may_run).map(|program| program.digest);
            let module = Module { digest, ..object.plugin.module.clone() };
            let plugin = Arc::new(Plugin { module, ..Plugin::clone(&object.plugin) });
            Some((name.clone(), WasmPlugin { plugin, ..object.clone() }))
        });
        Arc::new(LocalCatalog { plugins: plugins.collect(), ..LocalCatalog::clone(catalog) })
    }
}

/// Returns the keys of the needed programs that fit in [`PROGRAMS`], with the namespaces that need them.
fn programs<'a>(catalog: &'a LocalCatalog, lengths: &BTreeMap<String, usize>) -> BTreeSet<(&'a Label, String)> {
    let used = catalog.plugins.iter().filter(|(_, object)| is_used(catalog, object));
    let used: BTreeSet<_> = used.map(|(name, object)| (&name.namespace, key(name, object))).collect();
    let mib = |key: &String| lengths.get(key).map_or(0, |length| length.div_ceil(1 << 20)).max(PROGRAM_MIB_LEAST);
    let admitted = PROGRAMS.admit(used.iter().map(|(namespace, key)| (*namespace, key, mib(key))));
    used.iter().filter(|(_, key)| admitted.contains(key)).cloned().collect()
}

/// Returns the ingress plug-ins that fit in [`PROCESSES`].
fn processes(catalog: &LocalCatalog) -> BTreeSet<&NamespacedName> {
    let wanted = catalog.plugins.iter().filter(|(_, object)| is_for_ingress(object) && is_used(catalog, object));
    PROCESSES.admit(wanted.map(|(name, _)| (&name.namespace, name, 1)))
}

/// Fetches a program. Also returns the SHA-256 of its image, if it came from one.
async fn program_at(
    url: &str,
    login: Login<'_>,
    places: &ProgramSources,
    outside: &Outside,
) -> Result<(Bytes, Option<Digest>), FetchError> {
    let (program, image) = match url.split_once("://") {
        Some(("file", path)) => (read_file(&places.directory, path).await?, None),
        Some(("oci", image)) => {
            image::program(image, login, outside).await.map(|(program, image)| (program, Some(image)))?
        }
        _ => (get(url, outside).await?, None),
    };
    // The magic number of WebAssembly (its specification, §5.5.16).
    if program.starts_with(b"\0asm") {
        return Ok((program, image));
    }
    Err(FetchError::Content("what is there is no WebAssembly".to_owned()))
}

/// Reads a file below the plug-in directory only: authors of manifests must not read this machine's other files.
async fn read_file(directory: &Path, path: &str) -> Result<Bytes, FetchError> {
    let reading = |path: PathBuf| async move { tokio::fs::canonicalize(&path).await };
    let no_directory =
        |error| FetchError::Content(format!("{}: {error}; see `plugins` in gateway.yaml", directory.display()));
    let directory = reading(directory.to_owned()).await.map_err(no_directory)?;
    // A missing file and one outside the directory give the same error, which reveals no other files.
    let file = reading(directory.join(path)).await.ok().filter(|file| file.starts_with(&directory));
    let file =
        file.ok_or_else(|| FetchError::Content(format!("there is no such file below {}", directory.display())))?;
    if tokio::fs::metadata(&file).await?.len() > PROGRAM_LEN_MAX as u64 {
        return Err(GetError::Body(PROGRAM_LEN_MAX).into());
    }
    Ok(tokio::fs::read(&file).await?.into())
}

/// Downloads a program by HTTPS. Follows redirects, also to other servers.
async fn get(address: &str, outside: &Outside) -> Result<Bytes, FetchError> {
    let mut address = address.to_owned();
    for _ in 0..=REDIRECTS_MAX {
        let response = outside.ask(&address, &[], PROGRAM_LEN_MAX).await?;
        match response.status() {
            StatusCode::OK => return Ok(response.into_body()),
            status if status.is_redirection() => address = redirected(&address, response.headers().get(LOCATION))?,
            status => return Err(FetchError::Content(format!("the answer has the status {status}"))),
        }
    }
    Err(FetchError::Content(format!("there are more than {REDIRECTS_MAX} redirects")))
}

/// Resolves a redirect's location: a URL, or a path on the same server.
fn redirected(from: &str, location: Option<&http::HeaderValue>) -> Result<String, FetchError> {
    let location = location.and_then(|location| location.to_str().ok()).unwrap_or_default();
    if location.starts_with('/') {
        let server = from.splitn(4, '/').take(3).collect::<Vec<_>>().join("/");
        return Ok(server + location);
    }
    Ok(location.to_owned())
}

#[cfg(test)]
mod tests {
    use isthmus_model::rules::plugin::PluginPhase;

    use super::*;
    use crate::io::fetch::tests::{on_loopback, provider};

    #[test]
    fn redirect_location_may_be_a_url_or_an_absolute_path() {
        let location = http::HeaderValue::from_static;
        for (to, expected) in [("/b", "https://a.example:8443/b"), ("https://c.example/d", "https://c.example/d")] {
            let led = redirected("https://a.example:8443/x/y", Some(&location(to)));
            assert_eq!(led.expect("an address"), expected);
        }
    }

    #[tokio::test]
    async fn wasm_modules_are_fetched_over_https_with_redirects() {
        let (answers, watched) = watch::channel(BTreeMap::new());
        let (address, tls) = provider(watched).await;
        let outside = on_loopback(tls);
        answers.send_replace(BTreeMap::from([
            ("/a.wasm", ("200 OK", "\0asm".to_owned())),
            ("/latest", ("302 Found\r\nLocation: /a.wasm", String::new())),
            ("/circle", ("302 Found\r\nLocation: /circle", String::new())),
            ("/page", ("200 OK", "<html>".to_owned())),
        ]));
        let places = ProgramSources { directory: PathBuf::new(), servers: FetchAllowlist::default() };
        for path in ["/a.wasm", "/latest"] {
            let (program, image) =
                program_at(&format!("{address}{path}"), Login::None, &places, &outside).await.expect(path);
            assert_eq!((&*program, image), (&b"\0asm"[..], None), "{path}");
        }
        for (path, reason) in [("/circle", "redirects"), ("/page", "no WebAssembly"), ("/none", "404")] {
            let error = program_at(&format!("{address}{path}"), Login::None, &places, &outside)
                .await
                .expect_err(path)
                .to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    fn object(url: String, selector: Selector) -> WasmPlugin {
        let module = Module { url, digest: None };
        let plugin = Plugin {
            module,
            phase: PluginPhase::Last,
            priority: 0,
            configuration: Default::default(),
            environment: Default::default(),
            fails_open: false,
            traffic: Default::default(),
        };
        WasmPlugin { selects: vec![selector], plugin: Arc::new(plugin), pull_secret: None }
    }

    #[tokio::test]
    async fn ingress_waits_for_a_plugin_module_until_its_fetch_fails() {
        let name = NamespacedName::try_from("shop/login".to_owned()).expect("valid");
        let mut view = View::clone(&crate::fixture::gateway_and_client().0.view());
        view.plugins.insert(name.clone(), object("oci://login".to_owned(), Selector::Ingress));
        let problems = FetchProblems::default();
        assert!(lacks_ingress_program(&view, &problems));

        problems.replace(ObjectKind::WasmPlugin, vec![(name, "refused".to_owned().into())]);
        assert!(!lacks_ingress_program(&view, &problems));
    }

    #[test]
    fn one_namespace_cannot_exhaust_the_plugin_limits() {
        let name = |name: String| NamespacedName::try_from(name).expect("valid");
        let flood = (0..100).map(|number| (name(format!("other/{number:02}")), format!("file://{number}")));
        let all = flood.chain([(name("shop/login".to_owned()), "file://login".to_owned())]);
        let plugins = all.map(|(name, url)| (name, object(url, Selector::Ingress)));
        let catalog = LocalCatalog { plugins: plugins.collect(), ..LocalCatalog::default() };
        let own = name("shop/login".to_owned());
        let processes = processes(&catalog);
        assert!(processes.len() == PROCESSES.limit && processes.contains(&own));
        let login = key(&own, &catalog.plugins[&own]);
        let lengths = catalog.plugins.iter().map(|(name, object)| (key(name, object), PROGRAM_LEN_MAX)).collect();
        for (lengths, expected) in [(&BTreeMap::new(), 64), (&lengths, 8)] {
            let programs = programs(&catalog, lengths);
            assert!(
                programs.len() == expected && programs.contains(&(&own.namespace, login.clone())),
                "{}",
                programs.len()
            );
        }
    }

    #[test]
    fn program_key_url_may_contain_spaces() {
        let ProgramKey { digest, secret, url } = parse_program_key(" shop/login file://my filter.wasm");
        assert_eq!(
            (digest, secret.map(|name| name.name), url),
            (None, Some("login".to_owned()), "file://my filter.wasm")
        );
    }

    #[tokio::test]
    async fn files_are_read_only_below_their_directory() {
        let root = tempfile::tempdir().expect("a directory");
        let directory = root.path().join("plugins");
        std::fs::create_dir(&directory).expect("created");
        std::fs::write(directory.join("a.wasm"), b"\0asm").expect("written");
        std::fs::write(root.path().join("secret"), b"\0asm").expect("written");
        std::os::unix::fs::symlink(root.path().join("secret"), directory.join("link")).expect("linked");
        let whole = directory.join("a.wasm").display().to_string();
        for path in ["a.wasm", &whole] {
            assert!(read_file(&directory, path).await.is_ok(), "{path}");
        }
        for path in ["../secret", "link", "/etc/passwd", "none.wasm"] {
            assert!(read_file(&directory, path).await.is_err(), "{path}");
        }
        assert!(
            read_file(&root.path().join("none"), "a.wasm")
                .await
                .is_err_and(|error| error.to_string().contains("gateway.yaml"))
        );
    }
}
