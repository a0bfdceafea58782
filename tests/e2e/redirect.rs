//! Transparent redirection: packet filter rules send an unmodified application's connections to its sidecar.
//!
//! Needs root, `ip`, `iptables`, `nft` and `setpriv`: everything runs in a network namespace of the test's own.

use std::path::Path;

use isthmus_tests::harness::{Netns, Spawn, wait_and_confirm, wait_for};

use crate::federation::{Cluster, host};
use crate::workload::{HTTP, INBOUND, Mesh, OUTBOUND, Offer, TCP, manifests, sidecar};

/// The users that the application and the sidecar run as. The sidecar's own connections must not be redirected, or they
/// would loop.
const APPLICATION: &str = "65534";
const SIDECAR: &str = "0";

/// Redirects connections to `destinations`, except those of the user `sidecar`, to the sidecar.
pub(crate) fn redirect(netns: &Netns, destinations: &str, sidecar: &str) {
    let args = ["proxy", "redirect", "--to", destinations, "--uid", sidecar];
    netns.run(crate::federation::binary(), &args).expect("rules");
}

/// Runs a script as the application.
pub(crate) fn application(netns: &Netns, script: &str) -> Result<String, String> {
    let user = ["--reuid", APPLICATION, "--regid", APPLICATION, "--clear-groups"];
    netns.run("setpriv", &[&user[..], &["bash", "-c", script]].concat())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, iptables, nft, curl"]
async fn a_redirected_connection_reaches_the_service_of_its_original_destination() {
    let netns = Netns::new("redirect").expect("a network namespace");
    // Everything is inside: gateway, sidecars, application.
    let mut east = Cluster::new("us-east", "found: true").within(netns.name());
    east.start(None);
    east.process().wait_for_output("founded the federation").await;
    let app = east.host(20);
    let client = east.host(30);
    east.write("reviews.yaml", &manifests("reviews", &[app], Mesh::Sidecar, Offer::Exported));
    let http = format!("{app}:{HTTP}");
    let tcp = format!("{app}:{TCP}");
    let args = ["--service", "reviews", "--cluster", east.name, "--listen", &http, "--tcp-echo", &tcp];
    let _app = east.spawn("app", ["sample-app"].into_iter().chain(args));
    let _beside_app = sidecar(&east, "reviews", app, "").await;
    // REDIRECT sends connections that leave by loopback to 127.0.0.1.
    let redirected = format!("outbound: \"127.0.0.1:{OUTBOUND}\"\ninbound: \"{client}:{INBOUND}\"\n");
    let beside_client = sidecar(&east, "productpage", client, &redirected).await;
    beside_client.wait_for_output("certified").await;
    redirect(&netns, &east.vip_range(), SIDECAR);

    // A client sends plain HTTP to the address from DNS. Its sidecar handles the call with the client's identity; if
    // the gateway listening on that address had, the caller would be the gateway.
    let services = || {
        let admin = format!("unix:{}", east.path("data/admin.sock").display());
        let listed =
            netns.run(crate::federation::binary(), &["--admin", &admin, "-o", "json", "service", "list"]).ok()?;
        let listed: serde_json::Value = serde_json::from_str(&listed).ok()?;
        listed["services"][0]["vip"].as_str().map(str::to_owned)
    };
    let vip = wait_for("the virtual address", async || services()).await;
    let authority = format!("{}:{HTTP}", host("reviews"));
    let request = format!("GET / HTTP/1.1\\r\\nHost: {authority}\\r\\nConnection: close\\r\\n\\r\\n");
    let script = format!("exec 3<>/dev/tcp/{vip}/{HTTP}; printf '{request}' >&3; cat <&3");
    let answer = wait_for("an answer", async || {
        application(&netns, &script).ok().filter(|answer| answer.starts_with("HTTP/1.1 200"))
    })
    .await;
    assert!(answer.contains("spiffe://us-east.acme.mesh/ns/shop/sa/productpage"), "{answer}");

    // TCP is redirected alike, and the server speaks first.
    let script = format!("exec 3<>/dev/tcp/{vip}/{TCP}; read -t 10 line <&3; echo \"$line\"");
    assert_eq!(application(&netns, &script).expect("a greeting"), "hello from us-east/reviews\n");

    // Redirected connections to addresses outside the federation pass through to their original destination.
    redirect(&netns, "127.1.2.3", SIDECAR);
    let elsewhere = ["sample-app", "--service", "other", "--cluster", "nowhere", "--listen", "127.1.2.3:80"];
    let inside = ["netns", "exec", netns.name(), crate::federation::binary()];
    let _elsewhere = Spawn::new("elsewhere", Path::new("ip")).args(inside).args(elsewhere).start(east.directory());
    let script = "exec 3<>/dev/tcp/127.1.2.3/80; printf 'GET / HTTP/1.0\\r\\n\\r\\n' >&3; cat <&3";
    wait_for("an answer from elsewhere", async || {
        application(&netns, script).ok().filter(|answer| answer.contains("nowhere"))
    })
    .await;

    // If the rules also catch the sidecar's own connections, those connections fail but the sidecar survives.
    redirect(&netns, "127.1.2.4", "1234");
    application(&netns, "exec 3<>/dev/tcp/127.1.2.4/80; cat <&3").expect("connected, then cut");
    beside_client.wait_for_output("redirected to itself").await;
    redirect(&netns, "127.1.2.3", SIDECAR);
    let answer = application(&netns, script).expect("the sidecar serves on");
    assert!(answer.contains("nowhere"), "{answer}");
}

/// A client without a sidecar sends plaintext to the application's port.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, iptables, nft, curl"]
async fn plaintext_is_accepted_only_if_the_workload_permits_it() {
    let netns = Netns::new("clear").expect("a network namespace");
    let mut east = Cluster::new("us-east", "found: true").within(netns.name());
    east.start(None);
    east.process().wait_for_output("founded the federation").await;
    for (number, mode) in [(20, "permissive"), (21, "strict")] {
        let service = format!("reviews-{mode}");
        let app = east.host(number);
        let manifests = manifests(&service, &[app], Mesh::Sidecar, Offer::Exported);
        // The port names declare no protocol.
        east.write(
            &format!("{service}.yaml"),
            &manifests.replace("name: http", "name: a").replace("name: tcp", "name: b"),
        );
        let http = format!("{app}:{HTTP}");
        let tcp = format!("{app}:{TCP}");
        let args = ["--service", &service, "--cluster", east.name, "--listen", &http, "--tcp-echo", &tcp];
        let _app = east.spawn(&format!("app-{mode}"), ["sample-app"].into_iter().chain(args));
        // REDIRECT sends connections that leave by loopback to 127.0.0.1; others arrive at the workload's address.
        let inbound = u16::from(number) + INBOUND;
        let settings = format!("inbound: \"0.0.0.0:{inbound}\"\ninbound_mode: {mode}\n");
        let beside = sidecar(&east, &service, app, &settings).await;
        beside.wait_for_output("certified").await;
        let rule = ["-t", "nat", "-A", "OUTPUT", "-p", "tcp", "-d", &app.to_string(), "-m", "owner", "--uid-owner"];
        let to = ["-j", "REDIRECT", "--to-ports", &inbound.to_string()];
        netns.run("iptables", &[&rule[..], &[APPLICATION], &to].concat()).expect("a rule");

        let forged = "X-Forwarded-Client-Cert: URI=spiffe://us-east.acme.mesh/ns/shop/sa/admin";
        let request = format!("GET / HTTP/1.1\\r\\nHost: {http}\\r\\n{forged}\\r\\nConnection: close\\r\\n\\r\\n");
        let requests = format!("exec 3<>/dev/tcp/{app}/{HTTP}; printf '{request}' >&3; cat <&3");
        let greeting = format!("exec 3<>/dev/tcp/{app}/{TCP}; read -t 10 line <&3; echo \"$line\"");
        if mode == "strict" {
            for script in [&requests, &greeting] {
                let got = application(&netns, script).unwrap_or_default();
                let said = got.contains("HTTP") || got.contains("hello");
                assert!(!said, "a strict workload answers with an alert of TLS at most: {got:?}");
            }
            continue;
        }
        let answer = wait_for("an answer", async || {
            application(&netns, &requests).ok().filter(|answer| answer.starts_with("HTTP/1.1 200"))
        })
        .await;
        assert!(!answer.contains("spiffe://"), "nobody vouches for the caller: {answer}");
        assert_eq!(application(&netns, &greeting).expect("a greeting"), "hello from us-east/reviews-permissive\n");
        // A manifest may be stricter than the sidecar's configuration.
        let strict = "apiVersion: security.istio.io/v1\nkind: PeerAuthentication\n\
                      metadata: {name: default, namespace: shop}\nspec: {mtls: {mode: STRICT}}\n";
        east.write("strict.yaml", strict);
        let answers = async || [&requests, &greeting].map(|script| application(&netns, script).unwrap_or_default());
        let are_refusals = |[http, tcp]: &[String; 2]| http.starts_with("HTTP/1.1 403") && tcp.trim().is_empty();
        wait_and_confirm("clients without an identity to be refused", answers, are_refusals).await;
        east.remove("strict.yaml");
    }
}
