//! The Lease and the webhook's certificate hold when the clocks of gateways jump. With libfaketime.

use std::path::Path;
use std::time::{Duration, SystemTime};

use data_encoding::BASE64;
use isthmus_identity::SelfSigned;
use isthmus_tests::harness::wait_until;
use serde_json::json;

use super::{Clusters, Kubernetes, Scope};
use crate::clock::{environment, faketime_library};

const SYSTEM: &str = "isthmus-system";
const GATEWAYS: [&str; 2] = ["isthmus-0", "isthmus-1"];
/// On a gateway's volume, because no other directory can be written.
const OFFSET: &str = "/data/offset";
const HOUR: Duration = Duration::from_secs(3600);

impl Kubernetes {
    /// Replaces both gateways at once, by a `kubectl` command that changes their StatefulSet.
    async fn replace_gateways<'a>(&self, change: impl IntoIterator<Item = &'a str>) {
        self.kubectl(["-n", SYSTEM].into_iter().chain(change), "").await;
        // kubectl 1.34 can miss that a pod was recreated, and then waits forever (kubernetes/kubernetes#135562).
        self.kubectl(["-n", SYSTEM, "delete", "pod", "--wait=false"].into_iter().chain(GATEWAYS), "").await;
        self.kubectl(["-n", SYSTEM, "rollout", "status", "statefulset/isthmus"], "").await;
    }

    async fn preload(&self, library: &str) {
        let file = format!("--from-file=library={library}");
        self.kubectl(["-n", SYSTEM, "create", "configmap", "faketime", &file], "").await;
        let variables = environment("/faketime/library", Path::new(OFFSET));
        let variables = variables.iter().filter_map(|variable| variable.split_once('='));
        let container = json!({
            "name": "gateway",
            "env": variables.map(|(name, value)| json!({ "name": name, "value": value })).collect::<Vec<_>>(),
            "volumeMounts": [{ "name": "faketime", "mountPath": "/faketime" }],
        });
        let volume = json!({ "name": "faketime", "configMap": { "name": "faketime" } });
        let patch = json!({ "spec": { "template": { "spec": { "containers": [container], "volumes": [volume] } } } });
        self.replace_gateways(["patch", "statefulset/isthmus", "-p", &patch.to_string()]).await;
    }

    async fn set_clock(&self, gateway: &str, offset: &str) {
        let script = format!("echo {offset} > {OFFSET}.new && mv {OFFSET}.new {OFFSET}");
        self.kubectl(["-n", SYSTEM, "exec", gateway, "--", "sh", "-c", &script], "").await;
    }

    /// Gives the webhook a certificate that is due in twelve hours, and returns it as the Secret has it.
    async fn age_certificate(&self) -> String {
        let created = SystemTime::now() - (60 * 24 - 12) * HOUR;
        let old = SelfSigned::create("isthmus-webhook.isthmus-system.svc", 90 * 24 * HOUR, created).expect("created");
        let certificate = BASE64.encode(&old.certificate);
        let patch = json!({ "data": { "certificate": certificate, "key": BASE64.encode(&old.key) } }).to_string();
        self.kubectl(["-n", SYSTEM, "patch", "secret/isthmus-webhook", "-p", &patch], "").await;
        certificate
    }

    async fn certificate(&self) -> String {
        self.get(SYSTEM, "secret/isthmus-webhook", ".data.certificate").await
    }

    async fn lease(&self, field: &str) -> String {
        self.get(SYSTEM, "lease/isthmus-leader", &format!(".spec.{field}")).await
    }

    async fn adds_sidecars(&self) -> bool {
        let run = ["-n", "mesh", "run", "new", "--image=curlimages/curl", "--dry-run=server", "-o", "json"];
        let output = self.command("kubectl", run).output().await.expect("it ran");
        String::from_utf8_lossy(&output.stdout).contains("isthmus-proxy")
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes, faketime, a full run"]
async fn clock_jumps_keep_the_lease_holder_and_renew_the_webhook_certificate() {
    let Clusters { west, .. } = &Clusters::joined(Scope::Exclusive).await;
    let library = faketime_library();
    let old = west.age_certificate().await;
    west.preload(&library).await;
    wait_until("the old certificate to serve", async || west.adds_sidecars().await).await;
    let holder = west.lease("holderIdentity").await;
    let acquired = west.lease("acquireTime").await;
    let other = GATEWAYS.into_iter().find(|gateway| *gateway != holder).expect("two gateways");

    // By the other gateway's clock, the Lease was last renewed 30 hours ago.
    west.set_clock(other, "+30h").await;
    for _ in 0..3 {
        let renewed = west.lease("renewTime").await;
        wait_until("a renewal", async || west.lease("renewTime").await != renewed).await;
    }
    assert_eq!(west.certificate().await, old, "only the holder writes");

    west.set_clock(&holder, "+30h").await;
    wait_until("a new certificate", async || west.certificate().await != old).await;

    // The API server has the real time, by which that certificate begins tomorrow.
    let early = west.certificate().await;
    for gateway in GATEWAYS {
        west.set_clock(gateway, "+0").await;
    }
    wait_until("a valid certificate", async || west.certificate().await != early).await;
    wait_until("sidecars for new pods", async || west.adds_sidecars().await).await;
    assert_eq!((west.lease("holderIdentity").await, west.lease("acquireTime").await), (holder, acquired));

    west.replace_gateways(["rollout", "undo", "statefulset/isthmus"]).await;
    west.kubectl(["-n", SYSTEM, "delete", "configmap", "faketime"], "").await;
}
