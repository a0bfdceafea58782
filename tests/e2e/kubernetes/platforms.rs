//! Tests the CLI in a corporate laptop's environment, and `isthmus check` on restrictive Kubernetes platforms.

use isthmus_tests::harness::wait_until;
use serde_json::{Value, json};

use super::{Clusters, Kubernetes, Scope};
use crate::federation::binary;

const OPERATOR: &str = "
apiVersion: v1
kind: ServiceAccount
metadata: {name: operator, namespace: default}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: isthmus-test-operator}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{kind: ServiceAccount, name: operator, namespace: default}]
";

/// A fake Cilium DaemonSet whose node selector matches no node.
const CILIUM: &str = "
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: cilium, namespace: default}
spec:
  selector: {matchLabels: {k8s-app: cilium}}
  template:
    metadata: {labels: {k8s-app: cilium}}
    spec:
      nodeSelector: {none: none}
      containers: [{name: cilium-agent, image: 'registry.example:5000/cilium:VERSION@sha256:1234'}]
";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes, openssl, python3"]
async fn status_works_wherever_kubectl_does() {
    let clusters = Clusters::joined(Scope::OwnNamespaces).await;
    clusters.west.apply(OPERATOR).await;
    let compare = r#"python3 -c "$2" "$3" "$1" "$(kubectl --context "$1" -n default create token operator)""#;
    clusters.west.shell(compare, &[include_str!("laptop.py"), binary()]).await;
    clusters.west.delete(OPERATOR).await;
}

/// Returns admission rules like those of AKS Automatic, which cannot be detected from labels. They apply to dry runs
/// only, so that other pods still start.
fn admission() -> Value {
    let rules = [
        ("object.spec.?containers[0].securityContext.capabilities.add.orValue([]) == []", "non-default capabilities"),
        ("object.spec.?tolerations.orValue([]).all(one, has(one.key))", "wildcard tolerations are not allowed"),
        ("object.kind != 'Service'", "same selector as another service"),
    ];
    let policy = json!({
        "matchConstraints": { "resourceRules": [
            { "apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods", "services"] },
        ] },
        "matchConditions": [{ "name": "trial", "expression": "request.dryRun" }],
        "validations": rules.map(|(expression, message)| json!({ "expression": expression, "message": message })),
    });
    let binding = json!({ "policyName": "platform", "validationActions": ["Deny"] });
    let items = [("ValidatingAdmissionPolicy", policy), ("ValidatingAdmissionPolicyBinding", binding)].map(|(kind, spec)| {
        json!({ "apiVersion": "admissionregistration.k8s.io/v1", "kind": kind, "metadata": { "name": "platform" }, "spec": spec })
    });
    json!({ "apiVersion": "v1", "kind": "List", "items": items })
}

impl Kubernetes {
    /// Returns which of the `remedies` a command prints.
    async fn printed_remedies<const N: usize>(&self, command: &str, remedies: [&str; N]) -> [bool; N] {
        let output = self.command(binary(), command.split(' ')).output().await.expect("it ran");
        remedies.map(|remedy| String::from_utf8_lossy(&output.stdout).contains(remedy))
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes"]
async fn check_names_the_settings_that_a_platform_needs() {
    let clusters = Clusters::joined(Scope::Exclusive).await;
    let cluster = clusters.east;
    let rules = admission().to_string();
    let remedies = ["inject.redirectBy=node", "inject.agentTolerations", "exempt isthmus-system"];
    cluster.apply(&rules).await;
    wait_until("all remedies", async || cluster.printed_remedies("check --pre", remedies).await == [true; 3]).await;
    assert_eq!(cluster.printed_remedies("check", ["namespace mesh forbids", remedies[2]]).await, [true; 2]);
    cluster.delete(&rules).await;
    wait_until("no remedy", async || cluster.printed_remedies("check --pre", remedies).await == [false; 3]).await;

    for (version, expected) in [("v1.15.6", [true, true]), ("v1.17.2", [true, false]), ("v1.18.0", [false, false])] {
        cluster.apply(&CILIUM.replace("VERSION", version)).await;
        let advised = cluster.printed_remedies("check --pre", ["standby_endpoints=false", "networkPolicy=false"]).await;
        assert_eq!(advised, expected, "{version}");
    }
    cluster.delete(CILIUM).await;
}
