//! A gateway of `us-east` without services, beside `us-west`, and a client for its ports. For tests only.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use isthmus_identity::{LiveIdentity, PrivateKey, RootAuthority, TrustBundle};
use isthmus_model::name::FederationDomain;
use isthmus_model::name::locality::Proximity;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::view::{Coverage, RemoteCluster, Site, View};
use isthmus_proxy::{DataPlane, Metrics};
use tokio::sync::watch;
use tokio_rustls::TlsConnector;

/// Returns the gateway's data plane, and a client that trusts it and has no certificate.
pub(crate) fn gateway_and_client() -> (DataPlane, TlsConnector) {
    let domain = "acme.mesh".parse::<FederationDomain>().expect("valid");
    let now = SystemTime::now();
    let cluster = "us-east".parse().expect("valid");
    let root = RootAuthority::create(&domain, now).expect("a root");
    let own_key = PrivateKey::generate().expect("a key");
    let csr = own_key.csr().expect("a request");
    let id = SpiffeId::gateway(domain.trust_domain(&cluster), "gw-1".parse().expect("valid"));
    let leaf = root.sign_gateway(&csr, &id, Duration::from_secs(3600), now).expect("signed");
    let trusting = || {
        let identity = LiveIdentity::new();
        identity.set_trust(TrustBundle::new(domain.clone(), vec![root.certificate().to_vec()]).expect("a bundle"));
        identity
    };
    let gateway = trusting();
    gateway.set_credentials(vec![leaf], own_key).expect("credentials");
    let client = TlsConnector::from(trusting().client_config(Arc::new(|_: &SpiffeId| true), &[b"h2"]));

    let site = Site { federation: domain, cluster, locality: "r1".parse().expect("valid") };
    let west = RemoteCluster {
        name: "us-west".parse().expect("valid"),
        locality: "r2".parse().expect("valid"),
        proximity: Proximity::OtherRegion,
        trust: Default::default(),
        gateways: Default::default(),
    };
    let mut view = View::empty(site, Coverage::Complete);
    view.clusters.insert(west.name.clone(), Arc::new(west));
    let (_, view) = watch::channel(Arc::new(view));
    let metrics = Arc::new(Metrics::register(&mut prometheus_client::registry::Registry::default()));
    (DataPlane::new(view, None, gateway, metrics), client)
}
