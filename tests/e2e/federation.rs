//! Clusters made of real processes: files in a directory, a gateway on the fixed ports of a loopback address.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};

use futures_util::future::join_all;
use isthmus_tests::harness::dns::{self, Answer, RecordType};
pub(crate) use isthmus_tests::harness::resident;
use isthmus_tests::harness::{Loopback, Process, Spawn, http, wait_for, wait_until};
use isthmus_tests::wan::RoutedWan;
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
use serde_json::Value;
use tempfile::TempDir;

/// The binary under test.
pub(crate) fn binary() -> &'static str {
    isthmus_tests::harness::isthmus(env!("CARGO_BIN_EXE_isthmus"))
}
/// The federation's domain.
pub(crate) const DOMAIN: &str = "acme.mesh";
/// The configuration for a test that needs the founder to stay the leader. With the usual timeouts, a machine that
/// stalls for a second causes an election. With these, `stale_since` also takes a minute to appear.
pub(crate) const STEADY_LEADER: &str = "raft: {heartbeat: 300ms, election_min: 59s, election_max: 60s}";
/// The gateway's host number in its cluster's block.
const GATEWAY_HOST: u8 = 1;

/// The gateway's ports.
pub(crate) mod port {
    pub(crate) const ADMIN: u16 = 15_000;
    pub(crate) const EGRESS: u16 = 15_001;
    pub(crate) const CONTROL: u16 = 15_012;
    pub(crate) const METRICS: u16 = 15_020;
    pub(crate) const READINESS: u16 = 15_021;
    pub(crate) const DNS: u16 = 15_053;
    pub(crate) const EAST_WEST: u16 = 15_443;
}

/// A cluster. Dropping it kills its gateway and removes its files.
pub(crate) struct Cluster {
    pub(crate) name: &'static str,
    /// Its gateway's process while it runs.
    pub(crate) gateway: Option<Process>,
    /// The program that its processes run in place of the one under test, such as an earlier release.
    pub(crate) other_binary: Option<String>,
    block: Block,
    gateway_host: u8,
    vips: Loopback,
    netns: Option<String>,
    /// The variables that its processes get, as `NAME=VALUE`.
    pub(crate) environment: Vec<String>,
    directory: TempDir,
}

/// A cluster's addresses.
enum Block {
    /// A block of loopback addresses.
    Loopback(Loopback),
    /// The /24 of a site in a network of namespaces.
    Site(Ipv4Addr),
}

impl Block {
    fn ip(&self, host: u8) -> Ipv4Addr {
        match self {
            Self::Loopback(block) => block.ip(host),
            Self::Site(network) => {
                let [a, b, c, _] = network.octets();
                Ipv4Addr::new(a, b, c, host)
            }
        }
    }
}

impl Cluster {
    /// A cluster that does not run yet. `extra` goes into its gateway's configuration.
    pub(crate) fn new(name: &'static str, extra: &str) -> Self {
        Self::with_block(name, Block::Loopback(Loopback::block()), GATEWAY_HOST, extra)
    }

    /// A cluster at a site of `wan`.
    pub(crate) fn at_site(name: &'static str, wan: &RoutedWan, site: u8, extra: &str) -> Self {
        let local_admin = format!("listen: {{admin: \"127.0.0.1:{}\"}}\n{extra}", port::ADMIN);
        Self::with_block(name, Block::Site(wan.network(site)), GATEWAY_HOST, &local_admin).within(wan.namespace(site))
    }

    fn with_block(name: &'static str, block: Block, gateway_host: u8, extra: &str) -> Self {
        let vips = Loopback::block();
        let directory = tempfile::tempdir().expect("a directory");
        let cluster = Self {
            name,
            gateway: None,
            other_binary: None,
            block,
            gateway_host,
            vips,
            netns: None,
            environment: Vec::new(),
            directory,
        };
        fs::create_dir(cluster.path("manifests")).expect("a directory");
        fs::write(cluster.path("gateway.yaml"), cluster.config(DOMAIN, name, extra)).expect("written");
        cluster
    }

    /// A further gateway of `first`'s cluster, on addresses of its own, which is given the same manifests.
    pub(crate) fn replica(first: &Self, gateway: &str) -> Self {
        Self::new(first.name, &format!("gateway: {gateway}")).with_manifests_of(first)
    }

    /// The second gateway of `first`'s cluster, at the same site of `wan`.
    pub(crate) fn replica_at_site(first: &Self, wan: &RoutedWan, site: u8, extra: &str) -> Self {
        let config = format!("gateway: gw-2\nlisten: {{admin: \"127.0.0.2:{}\"}}\n{extra}", port::ADMIN);
        let replica = Self::with_block(first.name, Block::Site(wan.network(site)), GATEWAY_HOST + 1, &config);
        replica.within(wan.namespace(site)).with_manifests_of(first)
    }

    fn with_manifests_of(self, first: &Self) -> Self {
        fs::remove_dir(self.path("manifests")).expect("empty");
        std::os::unix::fs::symlink(first.path("manifests"), self.path("manifests")).expect("linked");
        self
    }

    /// Runs all of the cluster's processes in that network namespace.
    pub(crate) fn within(mut self, netns: &str) -> Self {
        self.netns = Some(netns.to_owned());
        self
    }

    /// Returns a configuration with this cluster's addresses. Election timeouts are short, to suit loopback, unless
    /// `extra` sets them. With a heartbeat of 100 ms, the idle gateways of eight tests would take a whole processor.
    pub(crate) fn config(&self, federation: &str, name: &str, extra: &str) -> String {
        let quick = "raft: {heartbeat: 300ms, election_min: 900ms, election_max: 1500ms}\n";
        let raft = if extra.contains("raft:") { "" } else { quick };
        format!(
            "federation: {federation}\ncluster: {name}\nlocality: {name}-1/a\ndata_dir: data\nmanifests: manifests\n\
             address: {}\nvip_range: {}\n{raft}{extra}\n",
            self.block.ip(self.gateway_host),
            self.vips.cidr(),
        )
    }

    /// A file or directory of the cluster.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// The cluster's directory.
    pub(crate) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// One of the gateway's ports.
    pub(crate) fn at(&self, port: u16) -> SocketAddr {
        (self.block.ip(self.gateway_host), port).into()
    }

    /// An address for a workload.
    pub(crate) fn host(&self, host: u8) -> Ipv4Addr {
        self.block.ip(host)
    }

    /// The range of virtual addresses.
    pub(crate) fn vip_range(&self) -> String {
        self.vips.cidr()
    }

    /// Whether its addresses are out of the test's reach.
    pub(crate) fn is_apart(&self) -> bool {
        self.netns.is_some() && matches!(self.block, Block::Loopback(_))
    }

    /// Starts the binary in this cluster, with the low file descriptor limit of a login shell or systemd. A process
    /// that needs more must raise the limit itself.
    pub(crate) fn spawn<'a>(&self, name: &str, args: impl IntoIterator<Item = &'a str>) -> Process {
        self.spawn_by(&[], name, args)
    }

    /// Like `spawn`, but through a wrapper command.
    pub(crate) fn spawn_by<'a>(
        &self,
        starter: &[&str],
        name: &str,
        args: impl IntoIterator<Item = &'a str>,
    ) -> Process {
        let within = self.netns.iter().flat_map(|netns| ["ip", "netns", "exec", netns]);
        let script = ["-c", "ulimit -S -n 1024 && exec \"$@\"", "sh"];
        let environment = ["env"].into_iter().chain(self.environment.iter().map(String::as_str));
        let program = self.other_binary.as_deref().unwrap_or(binary());
        let spawn = Spawn::new(name, Path::new("/bin/sh"))
            .args(script.into_iter().chain(within).chain(environment).chain(starter.iter().copied()).chain([program]));
        spawn.args(args).start(self.directory()).expect("the binary runs")
    }

    /// Starts the gateway, without waiting for it.
    pub(crate) fn start(&mut self, join: Option<&str>) {
        self.start_by(&[], join);
    }

    /// Like `start`, but through a wrapper command.
    pub(crate) fn start_by(&mut self, starter: &[&str], join: Option<&str>) {
        let join = join.into_iter().flat_map(|token| ["--join", token]);
        let args = ["gateway", "--config", "gateway.yaml"].into_iter().chain(join);
        self.gateway = Some(self.spawn_by(starter, "gateway", args));
    }

    /// The running gateway.
    pub(crate) fn process(&mut self) -> &mut Process {
        self.gateway.as_mut().expect("the gateway runs")
    }

    /// Kills the gateway as a crash would.
    pub(crate) async fn crash(&mut self) {
        self.process().kill9().await.expect("it ran");
        self.gateway = None;
    }

    /// Waits for a stopping gateway to exit, and asserts that it did not reach its drain timeout.
    pub(crate) async fn wait_until_drained(&mut self) {
        let status = self.process().wait().await;
        let log = self.process().stderr();
        assert!(status.success() && !log.contains("requests that are still open are dropped"), "{log}");
    }

    /// Stops the gateway gracefully, and waits until it is ready again.
    pub(crate) async fn restart(&mut self) {
        self.process().terminate().expect("it ran");
        assert!(self.process().wait().await.success());
        self.start(None);
        self.ready().await;
    }

    /// Sets the stopped gateway's registry aside with `registry discard`.
    pub(crate) async fn discard_registry(&self) {
        let mut discard = self.spawn("discard", ["registry", "discard", "--config", "gateway.yaml"]);
        let status = discard.wait().await;
        assert!(status.success(), "{}", discard.stderr());
    }

    /// Waits until the gateway is ready.
    pub(crate) async fn ready(&self) {
        let what = format!("the gateway of {} to be ready", self.name);
        wait_until(&what, async || {
            assert!(!self.has_exited(), "the gateway of {} has exited", self.name);
            is_ok(self.at(port::READINESS)).await
        })
        .await;
    }

    /// Waits until a gateway that has just joined has committed its addresses. Only then can sidecars learn of it.
    pub(crate) async fn wait_for_own_address(&self) {
        self.gateway.as_ref().expect("it runs").wait_for_output("updated this gateway's address").await;
    }

    /// Whether the gateway has exited by itself. Does not reap the process.
    fn has_exited(&self) -> bool {
        let pid = self.gateway.as_ref().and_then(|gateway| Pid::from_raw(gateway.pid()?.cast_signed()));
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        pid.is_some_and(|pid| matches!(waitid(WaitId::Pid(pid), options), Ok(Some(_))))
    }

    /// Runs `isthmus` against the gateway's admin socket.
    pub(crate) async fn cli<'a>(&self, args: impl IntoIterator<Item = &'a str>) -> Output {
        let admin = format!("unix:{}", self.path("data/admin.sock").display());
        let mut command = tokio::process::Command::new(binary());
        command.stdin(Stdio::null()).env("ISTHMUS_ADMIN", admin).args(["-o", "json"]).args(args);
        command.output().await.expect("the binary runs")
    }

    /// The JSON that a command prints.
    pub(crate) async fn ask<'a>(&self, args: impl IntoIterator<Item = &'a str>) -> Value {
        let output = self.cli(args).await;
        assert!(output.status.success(), "{}: {}", self.name, String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice(&output.stdout).expect("JSON")
    }

    /// Asserts that a CLI command fails with `reason` in its stderr.
    pub(crate) async fn assert_cli_fails<'a>(&self, args: impl IntoIterator<Item = &'a str>, reason: &str) {
        let output = self.cli(args).await;
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && message.contains(reason), "{}: {message}", self.name);
    }

    /// Waits until the `wait_for_fault_tolerance` field of `isthmus status` equals `line` and there are no problems.
    pub(crate) async fn wait_for_fault_tolerance(&self, line: &str) {
        let says = |status: Value| status["survives"] == line && status["problems"] == 0;
        wait_until(&format!("{} to survive {line}", self.name), async || {
            self.admin("/v1/status").await.is_some_and(says)
        })
        .await;
    }

    /// Creates a join token with `options`, starts `other` with it, and waits until `other` is ready.
    pub(crate) async fn admit(&self, other: &mut Self, options: &[&str]) {
        let token = self.ask([&["token", "create"], options].concat()).await;
        other.start(Some(&text(&token["token"])));
        other.ready().await;
    }

    /// Starts a further gateway of this cluster.
    pub(crate) async fn add_gateway(&self, name: &str) -> Self {
        let mut sibling = Self::replica(self, name);
        sibling.start(Some(&self.join_token(self.name).await));
        sibling.ready().await;
        sibling
    }

    /// The JSON of `isthmus status`, from the admin API: many tests poll it.
    pub(crate) async fn status(&self) -> Value {
        self.admin("/v1/status").await.expect("the gateway answers")
    }

    /// A route of the admin API; `None` while nobody answers.
    pub(crate) async fn admin(&self, route: &str) -> Option<Value> {
        http::get_unix(&self.path("data/admin.sock"), route).await.ok()?.json().ok()
    }

    /// The number of entries that changed the registry, as this gateway knows it.
    pub(crate) async fn revision(&self) -> u64 {
        self.status().await["registry"]["revision"].as_u64().expect("a number")
    }

    /// Creates a token with `token create` and returns the command's whole output.
    pub(crate) async fn token(&self, flag: &str, holder: &str, ttl: &str) -> Value {
        self.ask(["token", "create", flag, holder, "--ttl", ttl]).await
    }

    /// The text of a new join token.
    pub(crate) async fn join_token(&self, cluster: &str) -> String {
        text(&self.token("--cluster", cluster, "10m").await["token"])
    }

    /// Writes a manifest atomically.
    pub(crate) fn write(&self, file: &str, manifest: &str) {
        let draft = self.path("manifests").join(format!(".{file}.draft"));
        fs::write(&draft, manifest).expect("written");
        fs::rename(draft, self.path("manifests").join(file)).expect("renamed");
    }

    /// Removes a manifest.
    pub(crate) fn remove(&self, file: &str) {
        fs::remove_file(self.path("manifests").join(file)).expect("it was there");
    }

    /// Queries the gateway's DNS server.
    pub(crate) async fn dig(&self, name: &str, kind: RecordType) -> Answer {
        dns::query(self.at(port::DNS), name, kind).await.expect("an answer")
    }

    /// The virtual address of a service, once it has one.
    pub(crate) async fn vip(&self, service: &str) -> IpAddr {
        let what = format!("{service} to have an address in {}", self.name);
        let name = host(service);
        wait_for(&what, async || {
            let answer = dns::query(self.at(port::DNS), &name, RecordType::A).await.ok()?;
            answer.addresses().first().copied()
        })
        .await
    }

    /// Waits until the service has that many ready instances in `cluster`, as this gateway sees it.
    pub(crate) async fn sees(&self, service: &str, cluster: &str, ready: u64) {
        let what = format!("{} to see {ready} of {service} in {cluster}", self.name);
        wait_until(&what, async || self.instances(service, cluster).await == Some(ready)).await;
    }

    async fn instances(&self, service: &str, cluster: &str) -> Option<u64> {
        let services = self.admin("/v1/services").await?;
        let service = entry(&services["services"], "name", &format!("shop/{service}"))?;
        let backend = entry(&service["backends"], "cluster", cluster)?;
        if backend["reach"] == "down" { Some(0) } else { backend["ready"].as_u64() }
    }
}

fn entry<'a>(list: &'a Value, key: &str, value: &str) -> Option<&'a Value> {
    list.as_array()?.iter().find(|entry| entry[key] == value)
}

/// A federation of clusters that all know each other. The first founds it.
pub(crate) async fn start<const N: usize>(names: [&'static str; N]) -> [Cluster; N] {
    start_with(names, "").await
}

/// Like `start`, with `extra` in every gateway's configuration.
pub(crate) async fn start_with<const N: usize>(names: [&'static str; N], extra: &str) -> [Cluster; N] {
    let config = |name| if name == names[0] { format!("found: true\n{extra}") } else { extra.to_owned() };
    let mut clusters = names.map(|name| Cluster::new(name, &config(name)));
    federate(&mut clusters).await;
    clusters
}

/// Starts stopped clusters and joins them into a federation. The first is configured to found it.
pub(crate) async fn federate(clusters: &mut [Cluster]) {
    let (founder, others) = clusters.split_first_mut().expect("a federation has a cluster");
    founder.start(None);
    founder.ready().await;
    for joiner in others {
        let token = founder.join_token(joiner.name).await;
        joiner.start(Some(&token));
    }
    for cluster in &*clusters {
        settled(cluster, clusters.len()).await;
    }
}

/// Waits until a gateway reaches that many clusters and sees the expected number of voters.
pub(crate) async fn settled(cluster: &Cluster, clusters: usize) {
    let what = format!("{} to see {clusters} clusters and their voters", cluster.name);
    wait_until(&what, async || {
        let Some(status) = cluster.admin("/v1/status").await else { return false };
        let [voters, learners] =
            ["voters", "learners"].map(|list| status["registry"][list].as_array().map_or(0, Vec::len));
        // Expect an odd number of voters: an even number tolerates no more failures than one voter fewer.
        let possible = clusters.max((voters + learners).min(3));
        status["clusters"]["up"] == clusters
            && voters == possible - (possible + 1) % 2
            && status["registry"]["stale_since"].is_null()
    })
    .await;
}

/// Waits until these gateways, one of each cluster, have made the writes that follow a join: their addresses, their
/// roles, and the root's key for each keeper. Returns the revision that all of them then have.
pub(crate) async fn settled_revision(clusters: &[&Cluster]) -> u64 {
    for cluster in clusters {
        cluster.wait_for_own_address().await;
    }
    wait_for("the writes that follow a join", async || {
        let listed = clusters[0].admin("/v1/clusters").await?;
        let listed = listed["clusters"].as_array()?;
        let with_role = |role| listed.iter().filter(|cluster| cluster["role"] == role).count();
        let sealed_to = clusters[0].ask(["ca", "show"]).await["roots"][0]["keepers"].as_array()?.len();
        let revisions = join_all(clusters.iter().map(|cluster| cluster.revision())).await;
        let is_agreed = revisions.iter().all(|revision| *revision == revisions[0]);
        (with_role("guest") == 0 && with_role("keeper") == sealed_to && is_agreed).then_some(revisions[0])
    })
    .await
}

/// Whether a status port says that its process is ready.
pub(crate) async fn is_ok(address: SocketAddr) -> bool {
    http::get(address, "/readyz").await.is_ok_and(|response| response.status == 200)
}

/// The sum of a metric over all its labels that contain `label`; `None` while there is no answer.
pub(crate) async fn metric(address: SocketAddr, name: &str, label: &str) -> Option<f64> {
    let text = http::get(address, "/metrics").await.ok()?.body;
    let samples = text.lines().filter(|line| line.starts_with(name) && line.contains(label));
    let values = samples.filter(|line| matches!(line.as_bytes().get(name.len()), Some(b' ' | b'{')));
    Some(values.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum())
}

/// The global name of a service of the shop.
pub(crate) fn host(service: &str) -> String {
    format!("{service}.shop.svc.clusterset.local")
}

/// A JSON string's text.
pub(crate) fn text(value: &Value) -> String {
    value.as_str().expect("text").to_owned()
}

/// Copies a directory.
pub(crate) fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("made");
    for entry in fs::read_dir(from).expect("readable") {
        let entry = entry.expect("an entry");
        let path = to.join(entry.file_name());
        let kind = entry.file_type().expect("known");
        if kind.is_dir() {
            copy(&entry.path(), &path);
        } else if kind.is_file() {
            fs::copy(entry.path(), path).expect("copied");
        }
    }
}
