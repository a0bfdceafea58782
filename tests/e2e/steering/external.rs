//! External clients find an ingress through gdnsd, with the configuration from the manual.

use std::path::Path;

use isthmus_tests::harness::{Process, Spawn, dns};

use super::*;

const MANUAL: &str = include_str!("../../../docs/how-to/external-failover.md");
const HOST: &str = "www.example.com";
const DNS: u16 = 5353;
const DENY_ALL_POLICY: &str = "
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: closed, namespace: isthmus-system}
spec: {selector: {matchLabels: {istio: ingressgateway}}}
";

fn start_gdnsd(first: &Cluster, second: &Cluster) -> Process {
    let block = |word| MANUAL.split("```").skip(1).step_by(2).find(|block| block.contains(word)).expect("an example");
    let config = block("service_types")
        .replace("203.0.113.10", &first.at(0).ip().to_string())
        .replace("198.51.100.10", &second.at(0).ip().to_string())
        .replace("port => 80", &format!("port => {}", INGRESS[0]));
    let directory = second.path("gdnsd");
    fs::create_dir_all(directory.join("zones")).expect("made");
    let own = directory.display();
    let options =
        format!("options => {{ listen => {}, run_dir => {own}/run, state_dir => {own}/state }}", second.at(DNS));
    fs::write(directory.join("config"), options + &config).expect("written");
    fs::write(directory.join("zones/example.com"), block("DYNA")).expect("written");
    Spawn::new("gdnsd", Path::new("/usr/sbin/gdnsd"))
        .args(["-c", &own.to_string(), "start"])
        .start(&directory)
        .expect("started")
}

async fn wait_for_health_status(cluster: &Cluster, status: u16) {
    wait_until(&format!("{} to answer {status}", cluster.name), async || {
        let response = http::get_as(cluster.at(INGRESS[0]), HOST, HEALTH).await.expect("a response");
        response.status == status && response.body.is_empty()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs gdnsd, openssl"]
async fn external_dns_fails_over_from_an_evacuated_or_dead_cluster() {
    let [east, mut west] = with_ingresses("").await;
    // The health check passes as soon as any cluster has an instance.
    wait_for_health_status(&west, 503).await;
    let mut far = east.run_reviews("").await;
    tokio::join!(wait_for_health_status(&east, 200), wait_for_health_status(&west, 200));
    let _near = west.run_reviews("").await;

    let _server = start_gdnsd(&west, &east);
    let [first, second] = [&west, &east].map(|cluster| cluster.at(INGRESS[0]));
    let resolve = async || {
        let address = dns::query(east.at(DNS), HOST, RecordType::A).await.ok()?.addresses().pop()?;
        Some(SocketAddr::new(address, INGRESS[0]))
    };
    let visit = async |address| assert_eq!(http::get_as(address, HOST, "/").await.expect("a response").status, 200);
    // Clients with the old answer in their cache are served too.
    let moves_to = async |wanted| {
        wait_until(&format!("the name to lead to {wanted}"), async || {
            tokio::join!(visit(first), visit(second));
            resolve().await == Some(wanted)
        })
        .await;
    };
    moves_to(first).await;
    tokio::join!(east.ask(["cluster", "evacuate", "us-west", "--step", "50", "--interval", "1s"]), moves_to(second));
    tokio::join!(east.ask(["cluster", "evacuate", "us-west", "--undo"]), moves_to(first));

    west.crash().await;
    let killed = tokio::time::Instant::now();
    wait_until("the name to leave the dead cluster", async || resolve().await == Some(second)).await;
    visit(second).await;
    println!("clients are back after {:?}", killed.elapsed());
    far.app.kill9().await.expect("it ran");
    wait_for_health_status(&east, 503).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs openssl"]
async fn health_path_bypasses_authorization_and_returns_503_when_drained() {
    let [east, west] = with_ingresses("").await;
    let _instance = east.run_reviews("").await;
    west.write("closed.yaml", DENY_ALL_POLICY);
    let is_closed =
        async || http::get(west.at(INGRESS[0]), &format!("{HEALTH}/more")).await.expect("a response").status == 403;
    wait_until("the policy to apply", is_closed).await;
    wait_for_health_status(&west, 200).await;
    west.ask(["cluster", "drain", "us-west"]).await;
    tokio::join!(wait_for_health_status(&west, 503), wait_for_health_status(&east, 200));
}
