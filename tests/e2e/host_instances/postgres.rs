//! The manual's recipe for a managed database, with two PostgreSQL servers and `psql`.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};

use isthmus_tests::harness::{Process, Spawn, direct_command, wait_until};
use tempfile::TempDir;

use super::{ManagedHosts, NAME};
use crate::edge::certify;
use crate::federation::{Cluster, host};
use crate::paths::{join, wait_for_problem};

/// The user `nobody`. PostgreSQL does not run as root.
const USER: u32 = 65_534;
const AS_USER: [&str; 6] = ["setpriv", "--reuid", "65534", "--regid", "65534", "--clear-groups"];
const WHICH_SERVER: &str = "show cluster_name";

/// Returns a program of Debian's PostgreSQL.
fn program(name: &str) -> PathBuf {
    let versions = fs::read_dir("/usr/lib/postgresql").expect("PostgreSQL is installed").flatten();
    versions.map(|version| version.path().join("bin").join(name)).find(|path| path.exists()).expect("it is installed")
}

/// The files of the servers, with a certificate for [`NAME`].
struct PostgresFiles(TempDir);

impl PostgresFiles {
    async fn create() -> Self {
        let files = Self(tempfile::tempdir().expect("a directory"));
        certify(&files.path("key"), &files.path("crt"), &format!("DNS:{NAME}")).await;
        fs::set_permissions(files.path("key"), fs::Permissions::from_mode(0o600)).expect("its own file");
        fs::write(files.path("hba"), "hostssl all all all trust\n").expect("written");
        for name in ["", "key", "crt", "hba"] {
            chown(files.path(name), Some(USER), Some(USER)).expect("root may");
        }
        files
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    async fn start_server(&self, netns: &str, name: &str, address: Ipv4Addr) -> Process {
        let data = self.path(name);
        let mut initdb = direct_command(AS_USER[0]);
        initdb.args(&AS_USER[1..]).arg(program("initdb")).args(["--no-sync", "--no-locale", "-U", "shop", "-D", &data]);
        let output = initdb.current_dir(self.0.path()).output().await.expect("initdb runs");
        assert!(output.status.success(), "{output:?}");

        let settings = [
            format!("cluster_name={name}"),
            format!("listen_addresses={address}"),
            format!("hba_file={}", self.path("hba")),
            format!("ssl_key_file={}", self.path("key")),
            format!("ssl_cert_file={}", self.path("crt")),
            "ssl=on".to_owned(),
            "unix_socket_directories=".to_owned(),
            "dynamic_shared_memory_type=mmap".to_owned(),
        ];
        // In namespaces of its own, a killed server leaves neither processes nor shared memory.
        let apart =
            Spawn::new(name, Path::new("ip")).args(["netns", "exec", netns, "unshare", "--ipc", "--pid", "--fork"]);
        let postgres = apart.args(AS_USER).args([program("postgres")]).args(["-D", &data]);
        let server =
            postgres.args(settings.map(|setting| format!("--{setting}"))).start(self.0.path()).expect("it runs");
        server.wait_for_output("ready to accept connections").await;
        server
    }
}

/// A client in one cluster, which connects to the service's virtual address and verifies the certificate.
struct Psql<'a> {
    netns: &'a str,
    vip: IpAddr,
    files: &'a PostgresFiles,
}

impl Psql<'_> {
    fn start(&self, server_name: &str, commands: &[&str]) -> Process {
        let Self { netns, vip, files } = self;
        let root = files.path("crt");
        let target = format!(
            "host={server_name} hostaddr={vip} sslmode=verify-full sslrootcert={root} user=shop dbname=postgres"
        );
        let psql = Spawn::new("psql", Path::new("ip")).args(["netns", "exec", netns]).args([program("psql")]);
        let commands = commands.iter().flat_map(|command| ["-c", command]);
        // Each process needs output files of its own.
        let directory = tempfile::tempdir_in(files.0.path()).expect("a directory").keep();
        psql.args(["-XAt", &target]).args(commands).start(&directory).expect("psql runs")
    }

    /// Returns the name of the server that a new connection reaches, or the error.
    async fn server(&self, server_name: &str) -> String {
        let mut psql = self.start(server_name, &[WHICH_SERVER]);
        psql.wait().await;
        format!("{}{}", psql.stdout().trim(), psql.stderr())
    }

    async fn wait_for_server(&self, name: &str) {
        wait_until(&format!("{name} to answer in {}", self.netns), async || self.server(NAME).await == name).await;
    }

    /// Opens a connection that stays, as one of a pool does.
    async fn stay(&self, server: &str) -> Process {
        let psql = self.start(NAME, &[WHICH_SERVER, "select pg_sleep(3600)"]);
        psql.wait_for_output(server).await;
        psql
    }
}

#[tokio::test]
#[ignore = "needs root, ip, iptables, openssl, PostgreSQL"]
async fn clients_behind_nat_follow_the_cname_of_a_managed_database() {
    let mut hosts = ManagedHosts::start("").await;
    let ManagedHosts { east, shop, cloud, dns, wan } = &mut hosts;
    let files = PostgresFiles::create().await;
    let (_blue, _green, west, north) = tokio::join!(
        files.start_server(wan.namespace(2), "blue", cloud.host(11)),
        files.start_server(wan.namespace(2), "green", cloud.host(12)),
        join(Cluster::at_site("us-west", wan, 3, ""), east),
        join(Cluster::at_site("us-north", wan, 4, ""), east),
    );
    dns.set_addresses("blue.db.example.com", &[cloud.host(11)]);
    dns.set_addresses("green.db.example.com", &[cloud.host(12)]);
    dns.set_alias(NAME, "blue.db.example.com");
    east.write(
        "shop.orders.service.yaml",
        "service: shop/orders\nport: 5432\ninstances: []\nclose_connections: true\n",
    );
    east.ask(["service", "create", "shop/orders", "--port", "postgres=5432", "--at", NAME, "--health", "tcp"]).await;
    let near = Psql { netns: wan.namespace(0), vip: east.vip("orders").await, files: &files };
    let far = Psql { netns: wan.namespace(1), vip: shop.vip("orders").await, files: &files };
    tokio::join!(near.wait_for_server("blue"), far.wait_for_server("blue"));
    let mismatch = far.server(&host("orders")).await;
    assert!(mismatch.contains("does not match host name"), "the certificate lacks the global name: {mismatch}");

    // While DNS is silent, nothing changes but the list of problems.
    let mut pooled = [near.stay("blue").await, far.stay("blue").await];
    dns.set_silent(true);
    wait_for_problem(east, &[NAME, "its last answer stays in use"]).await;
    assert_eq!(far.server(NAME).await, "blue");
    assert!(pooled.iter_mut().all(|psql| psql.ended().expect("known").is_none()));
    dns.set_silent(false);

    // The failover needs no quorum. The former primary goes on running.
    wait_until("three voters", async || east.status().await["registry"]["voters"].as_array().map(Vec::len) == Some(3))
        .await;
    drop((west, north));
    wait_until("the loss of the quorum", async || !east.status().await["registry"]["stale_since"].is_null()).await;
    dns.set_alias(NAME, "green.db.example.com");
    for psql in &mut pooled {
        assert!(!psql.wait().await.success(), "its connection is closed");
    }
    assert_eq!([near.server(NAME).await, far.server(NAME).await], ["green"; 2]);

    // A gateway that starts while DNS is silent has the last answer.
    let is_saved =
        async || fs::read_to_string(east.path("data/resolved-hosts.json")).is_ok_and(|saved| saved.contains("green"));
    wait_until("the answer to be saved", is_saved).await;
    dns.set_silent(true);
    east.crash().await;
    east.start(None);
    tokio::join!(near.wait_for_server("green"), far.wait_for_server("green"));
}
