//! A cluster whose connections leave only through Squid, and only to port 443.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use isthmus_tests::harness::{Process, Spawn, wait_until};
use isthmus_tests::wan::RoutedWan;
use tokio::net::TcpStream;

use super::{Site, found, join, network, reconfigure, wait_for_path};
use crate::federation::Cluster;
use crate::interop::installed;

const SQUID: &str = "10.78.2.1:3128";

/// Starts the founder, and Squid at site 2. Only Squid can resolve the founder's name `hub.test`, and site 1 reaches
/// only Squid.
async fn behind_squid() -> (RoutedWan, Cluster, Process) {
    let [squid] = installed(["squid"]);
    let wan = network(3);
    wan.part(&[0], &[1]);
    wan.set_hosts(2, "10.78.0.1 hub.test\n");
    wan.firewall("-t nat -A PREROUTING -d 10.78.0.1 -p tcp --dport 443 -j DNAT --to-destination :15443");
    let east = found(&wan, "advertise: hub.test:443").await;
    // Make the directory readable for Squid's password helper, which runs as another user.
    fs::set_permissions(east.directory(), fs::Permissions::from_mode(0o755)).expect("set");
    fs::write(east.path("passwords"), "ann:$apr1$salt$9Syax3U7Vc9dwzP2v6fgI1\n").expect("written");
    let config = format!(
        "http_port {SQUID}\nauth_param basic program /usr/lib/squid/basic_ncsa_auth {}\nacl login proxy_auth REQUIRED\n\
         acl tls port 443\nhttp_access deny !CONNECT\nhttp_access deny !tls\nhttp_access allow login\nhttp_access deny all\n\
         pid_filename none\naccess_log none\ncache_log /dev/null\ncache deny all\npinger_enable off\nnetdb_filename none\n\
         visible_hostname squid\ndns_nameservers 127.0.0.1\nmemory_cache_shared off\nmax_filedescriptors 1024\n",
        east.path("passwords").display()
    );
    fs::write(east.path("squid.conf"), config).expect("written");
    let name: String = wan.namespace(2).chars().filter(char::is_ascii_alphanumeric).collect();
    let spawn = Spawn::new("squid", Path::new("ip")).args(["netns", "exec", wan.namespace(2)]).args([squid]);
    let squid = spawn.args(["-N", "-n", &name, "-f", "squid.conf"]).start(east.directory()).expect("it runs");
    let address: SocketAddr = SQUID.parse().expect("valid");
    wait_until("Squid to listen", async || TcpStream::connect(address).await.is_ok()).await;
    (wan, east, squid)
}

/// Starts a join that must fail, and returns the gateway's stderr.
async fn refused_join(plant: &mut Cluster, token: &str) -> String {
    plant.start(Some(token));
    assert!(!plant.process().wait().await.success());
    plant.process().stderr()
}

#[tokio::test]
#[ignore = "needs root, ip, iptables, squid"]
async fn a_cluster_joins_and_calls_through_the_proxy_of_its_configuration() {
    let (wan, east, _squid) = behind_squid().await;
    let settings = format!(
        "east_west: {{proxy: \"http://{SQUID}\", proxy_credentials: login}}\njoin: {{attempt: 1s, deadline: 1s}}"
    );
    let mut plant = Cluster::at_site("plant", &wan, 1, &settings);
    fs::write(plant.path("login"), "ann:wrong\n").expect("written");
    let log = refused_join(&mut plant, &east.join_token("plant").await).await;
    assert!(log.contains("407: check `east_west.proxy_credentials`") && !log.contains("wrong"), "{log}");

    fs::write(plant.path("login"), "ann:p@ss:word\n").expect("written");
    reconfigure(&plant, "{attempt: 1s, deadline: 1s}", "{}");
    let plant = join(plant, &east).await;
    let (east, plant) = tokio::join!(Site::run(east, ["reviews", "ratings"]), Site::run(plant, ["press", "oven"]));
    tokio::join!(east.assert_can_call(&plant), plant.assert_can_call(&east));
    wait_for_path(&plant.cluster, "us-east", "direct (proxy)").await;
    wait_for_path(&east.cluster, "plant", "direct (dial-back)").await;
}

#[tokio::test]
#[ignore = "needs root, ip, iptables, squid"]
async fn the_proxy_of_the_environment_is_used_only_while_a_direct_connection_fails() {
    let (wan, east, _squid) = behind_squid().await;
    wan.set_hosts(1, "10.78.0.1 hub.test\n");
    wan.firewall("-I FORWARD -i site1 -o site0 -j REJECT");
    let mut plant = Cluster::at_site("plant", &wan, 1, "join: {attempt: 1s, deadline: 1s}");
    plant.environment =
        vec![format!("HTTPS_PROXY=http://ann:p%40ss%3Aword@{SQUID}"), "NO_PROXY=a.example,.test".to_owned()];
    let token = east.join_token("plant").await;
    let log = refused_join(&mut plant, &token).await;
    assert!(log.contains("NO_PROXY excludes this host from the proxy"), "{log}");

    plant.environment[1] = "NO_PROXY=a.example".to_owned();
    reconfigure(&plant, "{attempt: 1s, deadline: 1s}", "{}");
    let plant = join(plant, &east).await;
    wait_for_path(&plant, "us-east", "direct (proxy)").await;
    wan.heal();
    wait_for_path(&plant, "us-east", "direct").await;
}
