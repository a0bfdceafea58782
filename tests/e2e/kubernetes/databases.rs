//! The recipes of docs/how-to/databases.md, with the real programs: etcd, Valkey with Sentinel, and PostgreSQL, each in
//! both clusters.

use std::net::IpAddr;
use std::time::Duration;

use isthmus_tests::harness::{wait_for, wait_until};
use tokio::time::sleep;

use super::{Clusters, Kubernetes, Scope};

/// The manifests with their namespaces. In `mixed`, only the pods of us-east have sidecars.
const RECIPES: [(&str, &str); 3] = [
    ("mixed", include_str!("databases/etcd.yaml")),
    ("mesh", include_str!("databases/valkey.yaml")),
    ("mesh", include_str!("databases/postgres.yaml")),
];

/// Starts pgbench and a transaction at the primary. Both last until the file `end` exists.
const LONG_CLIENTS: &str = "cd /tmp; pgbench -h $PRIMARY -i -q 2>&1
    (pgbench -h $PRIMARY -c 8 -R 20 -T 900 -P 1 & echo $! > pid; wait) > bench 2>&1 &
    (echo 'begin; create table kept (n int); insert into kept values (7);'; until test -f end; do sleep 1; done; echo 'commit;') 2> /dev/null \
        | psql -h $PRIMARY > transaction 2>&1 &";

/// Asks the pod's Sentinel for the name of the primary.
const VALKEY_PRIMARY: &str = "$(valkey-cli -p 26379 sentinel get-master-addr-by-name main | head -1)";

/// A pod of a database.
#[derive(Clone, Copy)]
struct Pod<'a>(&'a Kubernetes, &'a str, &'a str);

impl Pod<'_> {
    /// Runs `script` in the pod, and returns its stdout and stderr, whether or not it succeeds.
    async fn run(self, script: &str) -> String {
        let Self(cluster, namespace, name) = self;
        let exec = ["-n", namespace, "exec", name, "-c", "db", "--", "timeout", "30", "sh", "-c", script];
        let output = cluster.command("kubectl", exec).output().await.expect("it ran");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    }

    /// Reruns `script` until its output contains `words` exactly `times` times.
    async fn wait_for_output(self, script: &str, words: &str, times: usize) {
        wait_until(&format!("{} in {}: {script}", self.2, self.0.context), async || {
            let said = self.run(script).await;
            println!("{script}: {said}");
            sleep(Duration::from_secs(1)).await;
            said.matches(words).count() == times
        })
        .await;
    }

    async fn address_of(self, name: &str) -> IpAddr {
        let found = async || self.run(&format!("getent hosts {name}")).await.split(' ').next()?.parse().ok();
        wait_for(name, found).await
    }

    async fn delete(self) {
        self.0.kubectl(["-n", self.1, "delete", "pod", self.2], "").await;
    }
}

/// Waits until etcdctl 3.4 reaches all three etcd members from each of `members`, and a write succeeds.
async fn wait_for_healthy_etcd(members: [Pod<'_>; 2]) {
    for member in members {
        member.wait_for_output("etcdctl endpoint status --cluster -w json", "\"Endpoint\"", 3).await;
    }
    members[0].wait_for_output("etcdctl put key $HOSTNAME", "OK", 1).await;
}

/// Waits until all Valkey members know each other, and a write at the primary reaches the replicas.
async fn wait_for_healthy_valkey(members: [Pod<'_>; 3], value: &str) {
    for member in members {
        member.wait_for_output("valkey-cli -p 26379 info sentinel", "slaves=2,sentinels=3", 1).await;
    }
    members[2].wait_for_output(&format!("valkey-cli -h {VALKEY_PRIMARY} info replication"), "state=online", 2).await;
    members[2].wait_for_output(&format!("valkey-cli -h {VALKEY_PRIMARY} set key {value}"), "OK", 1).await;
    for member in members {
        member.wait_for_output("valkey-cli get key", value, 1).await;
    }
}

/// Asserts that long-running clients and replication keep their connections while the gateways of both clusters
/// restart.
async fn postgres_outlives_the_gateways([primary, standby]: [Pod<'_>; 2]) {
    let replication = "psql -Atc 'select pid from pg_stat_replication'";
    let sender = primary.run(replication).await;
    standby.run(LONG_CLIENTS).await;
    for cluster in [primary.0, standby.0] {
        for action in ["restart", "status"] {
            cluster.kubectl(["-n", "isthmus-system", "rollout", action, "statefulset/isthmus"], "").await;
        }
    }
    let bench = standby.run("cd /tmp; kill $(cat pid) && echo alive; touch end; cat bench").await;
    println!("{bench}");
    assert!(bench.contains("alive") && !bench.contains("abort"), "{bench}");
    standby.wait_for_output("psql -Atc 'select n from kept'", "7\n", 1).await;
    assert_eq!(primary.run(replication).await, sender, "the standby has kept its connection");
}

/// Promotes the standby, and asserts that a client blocked on the old primary loses its connection.
async fn fail_over_postgres([primary, standby]: [Pod<'_>; 2], client: Pod<'_>) {
    standby.run("psql -h $PRIMARY -c 'select pg_sleep(900)' > /tmp/pooled 2>&1 &").await;
    primary.wait_for_output("psql -Atc 'select wait_event from pg_stat_activity'", "PgSleep", 1).await;
    primary.0.kubectl(["-n", "mesh", "label", "--overwrite", "pod/postgres", "role=former"], "").await;
    standby.wait_for_output("cat /tmp/pooled", "connection to server was lost", 1).await;
    primary.delete().await;
    standby.wait_for_output("psql -Atc 'select pg_promote()'", "t\n", 1).await;
    standby.0.kubectl(["-n", "mesh", "label", "--overwrite", "pod/postgres", "role=primary"], "").await;
    let insert = "psql -U postgres -h postgres.mesh.svc.clusterset.local -c 'insert into kept values (8)'";
    client.wait_for_output(insert, "INSERT 0 1", 1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes, eight minutes: `just nightly` runs it"]
async fn multi_cluster_databases_survive_pod_and_gateway_restarts() {
    let clusters = Clusters::joined(Scope::Exclusive).await;
    let Clusters { east, west, .. } = clusters;
    let sites = [(east, "us-east", "2", "primary", "enabled"), (west, "us-west", "1", "standby", "disabled")];
    for (cluster, name, replicas, role, inject) in sites {
        cluster.kubectl(["create", "namespace", "mixed"], "").await;
        cluster.kubectl(["label", "namespace", "mixed", &format!("isthmus.dev/inject={inject}")], "").await;
        for (namespace, recipe) in RECIPES {
            let recipe =
                recipe.replace("OWN_CLUSTER", name).replace("OWN_REPLICAS", replicas).replace("OWN_ROLE", role);
            cluster.kubectl(["-n", namespace, "apply", "-f", "-"], &recipe).await;
        }
    }
    let etcd = [Pod(east, "mixed", "etcd-0"), Pod(west, "mixed", "etcd-0")];
    let valkey = [Pod(east, "mesh", "valkey-0"), Pod(east, "mesh", "valkey-1"), Pod(west, "mesh", "valkey-0")];
    let postgres = [east, west].map(|cluster| Pod(cluster, "mesh", "postgres"));
    wait_for_healthy_etcd(etcd).await;
    wait_for_healthy_valkey(valkey, "first").await;
    postgres[0].wait_for_output("psql -Atc 'select state from pg_stat_replication'", "streaming", 1).await;
    let caller = east.get("mesh", "pod/valkey-1", ".status.podIP").await;
    valkey[1].wait_for_output("valkey-cli -h $FIRST client info", &format!(" addr={caller}:"), 1).await;

    postgres_outlives_the_gateways(postgres).await;

    let name = "etcd-0.us-west.etcd.mixed.svc.clusterset.local";
    let address = etcd[0].address_of(name).await;
    tokio::join!(etcd[1].delete(), valkey[2].delete());
    wait_for_healthy_etcd(etcd).await;
    assert_eq!(etcd[0].address_of(name).await, address);
    valkey[2].wait_for_output("valkey-cli get key", "first", 1).await;
    valkey[2].wait_for_output("valkey-cli -p 26379 sentinel failover main", "OK", 1).await;
    valkey[0].wait_for_output("valkey-cli role", "slave", 1).await;
    valkey[2].wait_for_output(&format!("valkey-cli -h {VALKEY_PRIMARY} set key second"), "OK", 1).await;
    valkey[0].wait_for_output("valkey-cli get key", "second", 1).await;

    fail_over_postgres(postgres, valkey[0]).await;

    for cluster in [east, west] {
        cluster.kubectl(["delete", "namespace", "mixed", "--wait=false"], "").await;
        let objects = "statefulset/valkey pod/postgres service/valkey service/postgres serviceexport/valkey serviceexport/postgres";
        cluster.kubectl(["-n", "mesh", "delete", "--ignore-not-found"].into_iter().chain(objects.split(' ')), "").await;
    }
}
