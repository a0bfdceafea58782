//! Instances follow scripted answers of DNS, with a paused clock.

use std::net::IpAddr;

use isthmus_model::catalog::AddressOwner;
use isthmus_model::name::ServiceName;
use isthmus_model::rules::subsets::Subset;
use isthmus_model::rules::tenancy::TrustedNamespaces;
use isthmus_model::service::{InstanceHosts, LocalService};
use isthmus_resolver::{HostAnswer, LookupError};
use parking_lot::Mutex;
use tokio_util::sync::DropGuard;

use super::*;

const NAME: &str = "db.example";
const SECOND: Duration = Duration::from_secs(1);
/// The time after which a change of DNS has been applied: its TTL, and a lookup.
const FOLLOWED_AFTER: Duration = Duration::from_millis(5_500);

type Script = BTreeMap<String, Result<HostAnswer, LookupError>>;

/// The DNS server and the data directory, which outlast a gateway.
struct Surroundings {
    answers: Arc<Mutex<Script>>,
    asked: Arc<Mutex<BTreeSet<String>>>,
    directory: tempfile::TempDir,
}

struct FollowingGateway {
    source: watch::Sender<Arc<LocalCatalog>>,
    resolved: watch::Receiver<Arc<LocalCatalog>>,
    problems: FetchProblems,
    tasks: TaskTracker,
    stop: DropGuard,
}

fn address(host: u8) -> IpAddr {
    [192, 0, 2, host].into()
}

/// Returns a catalog with a service `db` in each of the namespaces, with its host name.
fn catalog(services: &[(&str, &str)]) -> LocalCatalog {
    let service = |(namespace, name): &(&str, &str)| {
        let hosts = InstanceHosts {
            names: [name.parse().expect("valid")].into(),
            ports: [(5432, 6432)].into(),
            service_account: "db".parse().expect("valid"),
            labels: [("app".to_owned(), "db".to_owned())].into(),
        };
        let service = LocalService { hosts: Some(hosts.into()), ..LocalService::default() };
        (format!("{namespace}/db").parse::<ServiceName>().expect("valid"), service)
    };
    LocalCatalog { services: services.iter().map(service).collect(), ..LocalCatalog::default() }
}

impl Surroundings {
    fn new() -> Self {
        let surroundings = Self {
            answers: Arc::default(),
            asked: Arc::default(),
            directory: tempfile::tempdir().expect("a directory"),
        };
        surroundings.point(NAME, "first", &[1]);
        surroundings
    }

    fn point(&self, name: &str, target: &str, hosts: &[u8]) {
        let addresses = hosts.iter().copied().map(address).collect();
        let answer = HostAnswer { canonical_name: Some(target.to_owned()), addresses, ttl: 5 * SECOND };
        self.answers.lock().insert(name.to_owned(), Ok(answer));
    }

    fn fail(&self, error: LookupError) {
        self.answers.lock().insert(NAME.to_owned(), Err(error));
    }

    /// Starts a gateway at which only `shop` may use names below `example`.
    async fn start(&self, catalog: LocalCatalog) -> FollowingGateway {
        let answers = self.answers.clone();
        let asked = self.asked.clone();
        let resolver = Resolver::with_lookup(move |query| {
            let answer = answers.lock().get(&query.name).cloned().unwrap_or(Err(LookupError::NoSuchName));
            asked.lock().insert(query.name);
            async move {
                sleep(if answer == Err(LookupError::TimedOut) { 5 * SECOND } else { SECOND / 10 }).await;
                answer
            }
        });
        let grants = vec!["shop/*.example".parse().expect("valid")];
        let problems = FetchProblems::default();
        let inputs = HostInputs {
            resolver,
            permissions: HostPermissions { trusted: TrustedNamespaces::default(), grants },
            infrastructure: watch::Sender::default().subscribe(),
            problems: problems.clone(),
        };
        let (source, catalog) = watch::channel(Arc::new(catalog));
        let stop = CancellationToken::new();
        let tasks = TaskTracker::new();
        let resolved = resolved(catalog, inputs, self.directory.path(), &tasks, &stop).await;
        FollowingGateway { source, resolved, problems, tasks, stop: stop.drop_guard() }
    }
}

impl FollowingGateway {
    async fn shut_down(self) {
        drop(self.stop);
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Returns the instances of all services, with those that get no new connections in brackets.
    fn instances(&self) -> String {
        let catalog = self.resolved.borrow().clone();
        let endpoints = catalog.services.values().flat_map(|service| service.endpoints.iter());
        let shown = endpoints.map(|one| {
            if one.accepts_traffic() { one.instance_key().to_string() } else { format!("({})", one.address) }
        });
        shown.collect::<Vec<_>>().join(" ")
    }

    fn problems(&self) -> String {
        self.problems.all().iter().map(|(key, problem)| format!("{key}: {}", problem.whole())).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn new_cname_replaces_the_instance_at_once_and_an_absent_address_drains() {
    let dns = Surroundings::new();
    let gateway = dns.start(catalog(&[("shop", NAME)])).await;
    assert_eq!(gateway.instances(), "192.0.2.1:6432", "a gateway starts with the first answer");

    dns.point(NAME, "second", &[2]);
    sleep(FOLLOWED_AFTER).await;
    assert_eq!(gateway.instances(), "192.0.2.2:6432");

    dns.point(NAME, "second", &[3]);
    sleep(FOLLOWED_AFTER + 20 * SECOND).await;
    assert_eq!(gateway.instances(), "(192.0.2.2) 192.0.2.3:6432");
    sleep(15 * SECOND).await;
    assert_eq!((gateway.instances().as_str(), gateway.problems().as_str()), ("192.0.2.3:6432", ""));
}

#[tokio::test(start_paused = true)]
async fn unchanged_answers_and_foreign_pods_cause_no_new_catalog() {
    let dns = Surroundings::new();
    let mut gateway = dns.start(catalog(&[("shop", NAME)])).await;
    gateway.resolved.mark_unchanged();
    let address_owners = Arc::new([(address(9), AddressOwner::Node)].into());
    gateway.source.send_replace(Arc::new(LocalCatalog { address_owners, ..catalog(&[("shop", NAME)]) }));
    sleep(600 * SECOND).await;
    assert!(!gateway.resolved.has_changed().expect("running"));
}

#[tokio::test(start_paused = true)]
async fn last_answer_stays_while_dns_fails_and_goes_after_a_lasting_nxdomain() {
    let dns = Surroundings::new();
    let gateway = dns.start(catalog(&[("shop", NAME)])).await;
    dns.fail(LookupError::TimedOut);
    sleep(3_600 * SECOND).await;
    assert_eq!(gateway.instances(), "192.0.2.1:6432");
    assert!(
        gateway.problems().contains("shop/db: cannot resolve db.example, so its last answer stays"),
        "{}",
        gateway.problems()
    );

    dns.fail(LookupError::NoSuchName);
    sleep(25 * SECOND).await;
    assert_eq!(gateway.instances(), "192.0.2.1:6432");
    sleep(25 * SECOND).await;
    assert_eq!(gateway.instances(), "");
    assert!(gateway.problems().contains("so it has no instance"), "{}", gateway.problems());

    dns.point(NAME, "first", &[1]);
    sleep(FOLLOWED_AFTER).await;
    assert_eq!((gateway.instances().as_str(), gateway.problems().as_str()), ("192.0.2.1:6432", ""));
}

#[tokio::test(start_paused = true)]
async fn restarted_gateway_uses_the_latest_answer_only_while_dns_is_down() {
    let dns = Surroundings::new();
    dns.point("new.example", "other", &[7]);
    let gateway = dns.start(catalog(&[("shop", NAME)])).await;
    // The file is written for this answer, and the next one comes before it may be written again.
    sleep(SECOND / 10).await;
    gateway.source.send_replace(Arc::new(catalog(&[("shop", "new.example")])));
    sleep(SECOND / 2).await;
    gateway.shut_down().await;

    dns.answers.lock().insert("new.example".to_owned(), Err(LookupError::TimedOut));
    let gateway = dns.start(catalog(&[("shop", "new.example")])).await;
    assert_eq!(gateway.instances(), "192.0.2.7:6432");
    gateway.shut_down().await;
    dns.point("new.example", "second", &[2]);
    assert_eq!(dns.start(catalog(&[("shop", "new.example")])).await.instances(), "192.0.2.2:6432");
}

#[tokio::test(start_paused = true)]
async fn instance_that_bridges_an_edit_is_still_checked() {
    let dns = Surroundings::new();
    let gateway = dns.start(catalog(&[("shop", NAME)])).await;
    dns.answers.lock().insert("slow.example".to_owned(), Err(LookupError::TimedOut));
    let address_owners = Arc::new([(address(1), AddressOwner::Node)].into());
    gateway.source.send_replace(Arc::new(LocalCatalog { address_owners, ..catalog(&[("shop", "slow.example")]) }));
    sleep(SECOND).await;
    assert_eq!(gateway.instances(), "");
}

#[tokio::test(start_paused = true)]
async fn edited_name_leaves_no_gap() {
    let dns = Surroundings::new();
    dns.point("new.example", "second", &[2]);
    let gateway = dns.start(catalog(&[("shop", NAME)])).await;
    gateway.source.send_replace(Arc::new(catalog(&[("shop", "new.example")])));
    sleep(SECOND / 20).await;
    assert_eq!(gateway.instances(), "192.0.2.1:6432");
    sleep(SECOND).await;
    assert_eq!(gateway.instances(), "192.0.2.2:6432");

    dns.asked.lock().clear();
    sleep(60 * SECOND).await;
    assert_eq!(*dns.asked.lock(), ["new.example".to_owned()].into());
}

#[tokio::test(start_paused = true)]
async fn unlisted_name_is_not_resolved_even_if_another_namespace_may_use_it() {
    let dns = Surroundings::new();
    let gateway = dns.start(catalog(&[("shop", NAME), ("books", NAME), ("films", "films.example")])).await;
    assert_eq!(gateway.instances(), "192.0.2.1:6432");
    assert_eq!(*dns.asked.lock(), [NAME.to_owned()].into());
    assert!(gateway.problems().contains("add books/db.example to `instance_hosts`"), "{}", gateway.problems());
}

#[tokio::test(start_paused = true)]
async fn address_is_checked_again_when_the_answer_or_the_cluster_changes() {
    let dns = Surroundings::new();
    let owned_by = |host, owner| LocalCatalog {
        address_owners: Arc::new([(address(host), owner)].into()),
        ..catalog(&[("shop", NAME)])
    };
    let gateway = dns.start(owned_by(9, AddressOwner::Node)).await;
    dns.point(NAME, "first", &[1, 9]);
    sleep(FOLLOWED_AFTER).await;
    assert_eq!(gateway.instances(), "192.0.2.1:6432");
    assert!(gateway.problems().contains("resolves to 192.0.2.9, which is a node's"), "{}", gateway.problems());

    gateway.source.send_replace(Arc::new(owned_by(1, AddressOwner::Pod("books".parse().expect("valid")))));
    sleep(SECOND / 100).await;
    assert_eq!(gateway.instances(), "192.0.2.9:6432");
}

#[tokio::test(start_paused = true)]
async fn subsets_select_resolved_instances_by_the_services_labels() {
    let subset = |app: &str| {
        let labels = [("app".to_owned(), app.to_owned())].into();
        (app.parse().expect("valid"), Subset { labels, addresses: BTreeSet::new(), traffic: Arc::default() })
    };
    let mut source = catalog(&[("shop", NAME)]);
    source.subsets.insert("shop/db".parse().expect("valid"), Arc::new([subset("db"), subset("other")].into()));
    let resolved = Surroundings::new().start(source).await.resolved.borrow().clone();
    let sizes = resolved.subsets.values().flat_map(|subsets| subsets.values()).map(|subset| subset.addresses.len());
    assert_eq!(sizes.collect::<Vec<_>>(), [1, 0]);
}
