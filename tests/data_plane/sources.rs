//! The clients that a sidecar's outbound port serves: their requests carry the workload's identity.
//!
//! Needs root, `ip` and `curl`: two network namespaces of the test's own, joined by a link.

use std::sync::Arc;

use isthmus_proxy::listeners::{BoundListener, ClientSources, ListenerRole, OutboundPolicy};
use isthmus_tests::harness::Netns;

use crate::federation::{Federation, reviews};

const OWN: &str = "198.18.0.1";
const NEIGHBOUR: &str = "198.18.0.2";
/// An address of the own machine on another interface.
const OWN_TOO: &str = "198.18.1.1";

fn machines() -> Result<(Netns, Netns), String> {
    let own = Netns::new("own")?;
    let neighbour = Netns::new("near")?;
    own.run("ip", &["link", "add", "eth0", "type", "veth", "peer", "name", "eth0", "netns", neighbour.name()])?;
    for (machine, address) in [(&own, OWN), (&neighbour, NEIGHBOUR)] {
        machine.run("ip", &["address", "add", &format!("{address}/24"), "dev", "eth0"])?;
        machine.run("ip", &["link", "set", "eth0", "up"])?;
    }
    own.run("ip", &["address", "add", &format!("{OWN_TOO}/32"), "dev", "lo"])?;
    Ok((own, neighbour))
}

#[test]
#[ignore = "needs root, ip, curl"]
fn clients_on_other_machines_are_served_only_if_they_are_listed() {
    let (own, neighbour) = machines().expect("network namespaces");
    // This thread's runtime listens in the first namespace.
    own.enter().expect("a namespace");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let federation = Federation::found(&["us-east"]);
    let listen = |listed: &[&str]| {
        let sources = listed.iter().map(|network| network.parse().expect("valid")).collect();
        let role = ListenerRole::Outbound {
            sources: Arc::new(ClientSources::new(sources)),
            service_cidrs: Arc::default(),
            policy: OutboundPolicy::AllowAny,
        };
        runtime.block_on(async {
            let plane = federation.outbound("us-east", reviews(vec![], vec![])).await.plane;
            let listener = BoundListener::bind(format!("{OWN}:0").parse().expect("valid"), plane, role);
            let listener = listener.expect("bound");
            let address = listener.local_addr();
            tokio::spawn(listener.serve(federation.shutdown.clone()));
            address
        })
    };
    let closed = listen(&[]);
    let open = listen(&["198.18.0.2/32"]);
    let serving = federation.shutdown.clone();
    let clients = std::thread::spawn(move || {
        // Any answer counts: there is no instance, so that it is a 503.
        let is_served = |machine: &Netns, source: &str, address| {
            let proxy = format!("http://{address}");
            let url = "http://reviews.shop.svc.clusterset.local:9080/";
            machine.run("curl", &["-s", "-m", "10", "--interface", source, "-x", &proxy, url]).is_ok()
        };
        let own_served = [OWN, OWN_TOO].map(|source| is_served(&own, source, closed));
        let neighbour_served = [closed, open].map(|address| is_served(&neighbour, NEIGHBOUR, address));
        serving.cancel();
        (own_served, neighbour_served)
    });
    runtime.block_on(federation.shutdown.cancelled());
    let (own_served, neighbour_served) = clients.join().expect("no panic");
    assert_eq!(own_served, [true, true], "by each address of the own machine");
    assert_eq!(neighbour_served, [false, true], "not listed, listed");
}
