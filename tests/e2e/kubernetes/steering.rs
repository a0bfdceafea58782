//! Tests traffic shares, evacuations and the failover of cluster-local names under load, as well as exports by label
//! and export status.

use isthmus_tests::harness::{wait_and_confirm, wait_for, wait_until};

use super::{CALLS_TO_REACH_BOTH_GATEWAYS, Clusters, Kubernetes, REVIEWS, Scope};
use crate::federation::binary;
use crate::workload::service_export;

/// The statuses with which the instances of us-east and of us-west answer.
const EAST: &str = "200";
const WEST: &str = "202";
const GLOBAL: &str = "http://site.books.svc.clusterset.local:9080/";
const PLAIN: &str = "http://site.books:9080/";
/// The number of calls over which a share is measured, and the tolerated deviation in percentage points (four sigma).
const CALLS: usize = 150;
const NOISE_PERCENT: usize = 15;

const SLICE: &str = "
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata:
  name: diverting
  namespace: books
  labels: {endpointslice.kubernetes.io/managed-by: isthmus.dev, kubernetes.io/service-name: site}
addressType: IPv4
endpoints: []
";

/// The Service `books/site`, its pod, and its export.
fn site(status: &str) -> String {
    let (service, _client) = REVIEWS.rsplit_once("---").expect("the client comes last");
    let objects = format!("{service}---\n{}", service_export("reviews"));
    objects.replace("reviews", "site").replace("shop", "books").replace("response(200)", &format!("response({status})"))
}

impl Kubernetes {
    async fn annotate(&self, object: &str, annotations: &[&str]) {
        let command = ["-n", "books", "annotate", "--overwrite", object];
        self.kubectl(command.into_iter().chain(annotations.iter().copied()), "").await;
    }

    /// Whether the gateways' account may add endpoints to a Service of `books`.
    async fn may_divert(&self) -> bool {
        let slice = tempfile::NamedTempFile::new().expect("created");
        std::fs::write(&slice, SLICE).expect("written");
        let account = "system:serviceaccount:isthmus-system:isthmus";
        let create = ["create", "--dry-run=server", "--as", account, "-f", slice.path().to_str().expect("text")];
        self.command("kubectl", create).output().await.expect("it ran").status.success()
    }

    /// Returns the `ready` condition of the gateways' endpoints in `books/site`, or an empty string if there are none.
    async fn gateways_as_endpoints(&self) -> String {
        let labels = "kubernetes.io/service-name=site,endpointslice.kubernetes.io/managed-by=isthmus.dev";
        let ready = "jsonpath={.items[*].endpoints[0].conditions.ready}";
        self.kubectl(["-n", "books", "get", "endpointslices", "-l", labels, "-o", ready], "").await
    }

    /// Waits until us-west answers this percentage of a client's connections.
    async fn wait_for_share(&self, namespace: &str, url: &str, percent: usize) {
        let noise = if percent.is_multiple_of(100) { 0 } else { NOISE_PERCENT };
        let curl = format!("curl -s -m 10 -H 'Connection: close' -w '\\n%{{http_code}}\\n' '{url}[1-{CALLS}]' || true");
        wait_until(&format!("{percent} % of {url} from {namespace} in {}", self.context), async || {
            let statuses = self.exec(namespace, "client", &curl).await;
            let [east, west] = [EAST, WEST].map(|status| statuses.lines().filter(|line| *line == status).count());
            println!("{namespace} in {}: {east} and {west} of {url}", self.context);
            east + west == CALLS && (100 * west / CALLS).abs_diff(percent) <= noise
        })
        .await;
    }

    /// Waits until a command prints these words, whether or not it succeeds.
    pub(super) async fn wait_for_cli_output(&self, command: &[&str], words: &str) -> String {
        wait_for(words, async || {
            let output = self.command(binary(), command.iter().copied()).output().await.expect("it ran");
            String::from_utf8([output.stdout, output.stderr].concat()).ok().filter(|printed| printed.contains(words))
        })
        .await
    }

    async fn wait_for_unready_reason(&self, export: &str, reason: &str) {
        let path = ".status.conditions[?(@.type==\"Ready\")].reason";
        wait_until(reason, async || self.get("books", &format!("serviceexport/{export}"), path).await == reason).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes, a full run"]
async fn share_changes_evacuation_and_local_name_failover_fail_no_call() {
    let clusters = Clusters::joined(Scope::Exclusive).await;
    clusters.with_reviews().await;
    let Clusters { east, west, .. } = clusters;
    assert!(!east.may_divert().await, "the operator has not allowed it");
    for (cluster, status) in [(east, EAST), (west, WEST)] {
        cluster.apply(&site(status)).await;
        cluster.kubectl(["label", "namespace", "books", "isthmus.dev/divert=enabled"], "").await;
        cluster.annotate("service/site", &["isthmus.dev/failover=clusterset"]).await;
    }
    wait_until("the label to allow it", async || east.may_divert().await).await;
    let callers = [(east, "mesh", GLOBAL), (east, "books", PLAIN), (west, "books", GLOBAL)];
    for (cluster, namespace, url) in callers {
        cluster.kubectl(["-n", "books", "rollout", "status", "deployment/site"], "").await;
        cluster.wait_for_share(namespace, url, if cluster.context == west.context { 100 } else { 0 }).await;
        cluster.start_calls(namespace, url).await;
    }

    wait_until("standby endpoints", async || east.gateways_as_endpoints().await == "false").await;
    assert_eq!(west.gateways_as_endpoints().await, "", "it has `standby_endpoints: false`");
    east.annotate("serviceexport/site", &["isthmus.dev/share=60"]).await;
    west.annotate("serviceexport/site", &["isthmus.dev/share=40"]).await;
    for (cluster, namespace, url) in callers {
        cluster.wait_for_share(namespace, url, 40).await;
    }
    wait_until("ready endpoints", async || west.gateways_as_endpoints().await == "true").await;
    east.annotate("serviceexport/site", &["isthmus.dev/share-", "isthmus.dev/priority=1"]).await;
    west.annotate("serviceexport/site", &["isthmus.dev/share-", "isthmus.dev/priority=2"]).await;
    tokio::join!(west.wait_for_share("books", GLOBAL, 0), east.wait_for_share("books", PLAIN, 0));

    east.isthmus(["cluster", "evacuate", "us-east", "--step", "50", "--interval", "1s"]).await;
    tokio::join!(east.wait_for_share("mesh", PLAIN, 100), west.wait_for_share("books", GLOBAL, 100));
    east.isthmus(["cluster", "evacuate", "us-east", "--undo"]).await;

    east.kubectl(["-n", "books", "scale", "deployment/site", "--replicas=0"], "").await;
    east.kubectl(["-n", "books", "wait", "--for=delete", "pod", "-l", "app=site", "--timeout=5m"], "").await;
    east.wait_for_share("books", PLAIN, 100).await;
    east.isthmus(["explain", "books/client", "books/site", "--local"]).await;
    let described = async || east.kubectl(["-n", "books", "describe", "service/site"], "").await;
    wait_until("an Event", async || described().await.contains("calls from us-east went to us-west")).await;
    for (cluster, namespace, _) in callers {
        let calls = cluster.end_calls(namespace).await;
        let failed: Vec<&String> = calls.iter().filter(|call| ![EAST, WEST].contains(&call.as_str())).collect();
        assert!(
            failed.is_empty(),
            "{namespace} in {}: {} of {}: {failed:?}",
            cluster.context,
            failed.len(),
            calls.len()
        );
    }

    // Without any instance, the gateways do not pass a call back and forth.
    west.kubectl(["-n", "books", "delete", "deployment/site", "--cascade=foreground"], "").await;
    let calls = format!("for call in $(seq {CALLS_TO_REACH_BOTH_GATEWAYS}); do curl -s -m 5 {PLAIN} || break; done");
    let are_refusals = |answers: &String| answers.matches("no instance").count() == CALLS_TO_REACH_BOTH_GATEWAYS;
    wait_and_confirm("refusals", async || east.exec("books", "client", &calls).await, are_refusals).await;
    for cluster in [east, west] {
        cluster.kubectl(["delete", "--ignore-not-found", "-f", "-"], &site(EAST)).await;
        cluster.kubectl(["label", "namespace", "books", "isthmus.dev/divert-"], "").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes"]
async fn namespace_label_exports_services_and_export_problems_are_reported() {
    let clusters = Clusters::joined(Scope::Exclusive).await;
    clusters.with_reviews().await;
    let Clusters { east, west, .. } = clusters;
    let service = |namespace: &str, name: &str, port: &str| {
        format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}, namespace: {namespace}}}\nspec: {{ports: [{{{port}}}]}}"
        )
    };
    let export = |name| service_export(name).replace("shop", "books");

    east.kubectl(["create", "namespace", "labeled"], "").await;
    east.apply(&service("labeled", "db", "port: 80")).await;
    east.kubectl(["label", "namespace", "labeled", "isthmus.dev/export=all"], "").await;
    let advice = &format!("kubectl --context {} create namespace labeled", west.context);
    west.wait_for_cli_output(&["service", "show", "labeled/db"], advice).await;
    west.wait_for_cli_output(&["explain", "books/default", "labeled/db:80"], advice).await;
    let proxied = "curl -s -x isthmus-egress.isthmus-system:15001 http://db.labeled.svc.clusterset.local/";
    let is_explained = async || west.exec("books", "client", proxied).await.contains("lacks its namespace");
    wait_until("the forward proxy to give the reason", is_explained).await;
    east.kubectl(["delete", "namespace", "labeled", "--wait=false"], "").await;

    let udp = format!("{}\n---\n{}", service("books", "udp", "port: 53, protocol: UDP"), export("udp"));
    let web =
        |name| format!("{}\n---\n{}", service("books", "web", &format!("name: {name}, port: 8080")), export("web"));
    tokio::join!(async { east.apply(&format!("{udp}---\n{}", web("tcp"))).await }, async {
        west.apply(&web("http")).await
    });
    east.wait_for_unready_reason("udp", "NoTcpPorts").await;
    east.wait_for_cli_output(&["problem", "list"], "port 8080 is TCP in us-east and HTTP in us-west").await;
    east.delete(&format!("{udp}---\n{}", web("tcp"))).await;
    west.delete(&web("http")).await;

    west.annotate("serviceexport/reviews", &["isthmus.dev/cluster-name=true"]).await;
    let named = "curl -sf -m 5 http://reviews.books.us-west.cluster.clusterset.local:9080/ || true";
    for namespace in ["books", "mesh"] {
        let caller =
            wait_for(named, async || Some(east.exec(namespace, "client", named).await).filter(|said| !said.is_empty()));
        assert!(caller.await.contains("spiffe://us-east"), "only another cluster hears who called");
    }
    west.annotate("serviceexport/reviews", &["isthmus.dev/cluster-name-"]).await;

    west.isthmus(["cluster", "drain", "us-west"]).await;
    west.wait_for_unready_reason("reviews", "Drained").await;
    west.call("books", "http://reviews.books.svc.clusterset.local:9080/").await;
    west.isthmus(["cluster", "drain", "us-west", "--undo"]).await;
    west.wait_for_condition("Ready").await;
}
