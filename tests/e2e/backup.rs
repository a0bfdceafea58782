//! Tests the procedure in docs/how-to/restore.md: all registry replicas are lost, one gateway is restored from a
//! backup, and the other gateways rejoin with their existing identities.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Output;

use isthmus_tests::harness::wait_until;
use serde_json::Value;

use crate::federation::{Cluster, DOMAIN, settled, start, text};
use crate::takeover::wait_for_keepers;
use crate::workload::{Mesh, Offer, manifests};

fn shown(path: &Path) -> &str {
    path.to_str().expect("text")
}

fn stderr_of(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Generates a recipient's key in the cluster's directory. Returns its path and the recipient.
pub(crate) async fn keygen(cluster: &Cluster, name: &str) -> (PathBuf, String) {
    let key = cluster.path(name);
    let answer = cluster.ask(["backup", "create-key", "--out", shown(&key)]).await;
    (key, text(&answer["recipient"]))
}

/// Creates a backup on the cluster's gateway, as soon as the root's key is sealed to that gateway.
pub(crate) async fn backup(cluster: &Cluster, recipient: &str) -> PathBuf {
    let file = cluster.path("federation.backup");
    let what = format!("{} to make a backup", cluster.name);
    wait_until(&what, async || {
        cluster.cli(["backup", "create", shown(&file), "--recipient", recipient]).await.status.success()
    })
    .await;
    file
}

pub(crate) async fn restore(cluster: &Cluster, file: &Path, key: &Path) -> Output {
    let config = cluster.path("restore.yaml");
    let absolute = fs::read_to_string(cluster.path("gateway.yaml")).expect("read");
    let absolute = absolute.replace("data_dir: data", &format!("data_dir: {}", cluster.path("data").display()));
    let absolute =
        absolute.replace("manifests: manifests", &format!("manifests: {}", cluster.path("manifests").display()));
    fs::write(&config, absolute).expect("written");
    cluster.cli(["backup", "restore", shown(file), "--identity", shown(key), "--config", shown(&config)]).await
}

pub(crate) fn lose_registry(cluster: &Cluster) {
    fs::remove_file(cluster.path("data/registry.redb")).expect("it was there");
}

async fn token_state(cluster: &Cluster, id: &Value) -> String {
    let tokens = cluster.ask(["token", "list"]).await;
    let token = tokens["tokens"].as_array().expect("a list").iter().find(|token| token["id"] == *id).cloned();
    text(&token.expect("on record")["state"])
}

/// Whether the gateway knows that `owner` exports the service, up or not.
async fn knows_export(cluster: &Cluster, service: &str, owner: &str) -> bool {
    let services = cluster.ask(["service", "list"]).await;
    let mut found = services["services"].as_array().expect("a list").iter();
    let backends = found.find(|entry| entry["name"] == service).map(|entry| entry["backends"].clone());
    let backends = backends.and_then(|backends| backends.as_array().cloned()).unwrap_or_default();
    backends.iter().any(|backend| backend["cluster"] == owner && backend["exported"] == true)
}

fn is_private_and_sealed(key: &Path, file: &Path) {
    for private in [key, file] {
        assert_eq!(fs::metadata(private).expect("there").permissions().mode() & 0o777, 0o600, "{private:?}");
    }
    let sealed = fs::read(file).expect("read");
    for name in ["us-east", "us-west", "ledger", "shop", DOMAIN, "registry"] {
        assert!(!sealed.windows(name.len()).any(|window| window == name.as_bytes()), "{name} can be read");
    }
}

/// Checks that a backup is refused if it was altered or is sealed to another key.
async fn refuses_altered_backups_and_wrong_keys(cluster: &Cluster, file: &Path, key: &Path) {
    let (other, _) = keygen(cluster, "other.key").await;
    let refused = restore(cluster, file, &other).await;
    assert!(stderr_of(&refused).contains("sealed to another key"), "{}", stderr_of(&refused));
    let sealed = fs::read(file).expect("read");
    let spoilt = cluster.path("spoilt.backup");
    let middle = sealed.len() / 2;
    let flipped = [&sealed[..middle], &[sealed[middle] ^ 1], &sealed[middle + 1..]].concat();
    for content in [&flipped, &sealed[..sealed.len() - 1], &sealed[..middle]] {
        fs::write(&spoilt, content).expect("written");
        let refused = restore(cluster, &spoilt, key).await;
        assert!(stderr_of(&refused).contains("altered or cut short"), "{}", stderr_of(&refused));
    }
    assert!(!cluster.path("data/registry.redb").exists());
}

/// Waits until a gateway reports that `other` has a different registry, and what to do.
async fn reports_another_registry(cluster: &Cluster, other: &str) {
    let what = format!("{} to report the registry of {other}", cluster.name);
    wait_until(&what, async || {
        let problems = cluster.admin("/v1/problems").await.unwrap_or_default()["problems"].take();
        let is_reported = |problem: &Value| {
            let reason = text(&problem["reason"]);
            problem["about"] == "registry" && reason.contains(other) && reason.contains("`isthmus registry discard`")
        };
        problems.as_array().is_some_and(|problems| problems.iter().any(is_reported))
    })
    .await;
    let status = cluster.status().await;
    let mut problems = status["registry"]["problems"].as_array().into_iter().flatten();
    assert!(problems.any(|problem| text(problem).contains(other)), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn a_federation_that_lost_every_registry_starts_again_from_a_backup() {
    // Three clusters, an export, a token of each kind.
    let [mut east, mut west, mut eu] = start(["us-east", "us-west", "eu-central"]).await;
    east.write("ledger.yaml", &manifests("ledger", &[east.host(9)], Mesh::None, Offer::Exported));
    wait_until("west to hear of the export", async || knows_export(&west, "shop/ledger", "us-east").await).await;
    let workload = west.token("--workload", "shop/ledger", "1h").await["id"].clone();
    let open = east.token("--cluster", "ap-south", "1h").await["id"].clone();
    wait_until("west to hear of both tokens", async || {
        let tokens = west.ask(["token", "list"]).await["tokens"].clone();
        let ids: Vec<Value> = tokens.as_array().expect("a list").iter().map(|token| token["id"].clone()).collect();
        ids.contains(&workload) && ids.contains(&open)
    })
    .await;

    // Only its owner can read the backup, and it contains no plaintext.
    let (key, recipient) = keygen(&west, "backup.key").await;
    let file = backup(&west, &recipient).await;
    is_private_and_sealed(&key, &file);
    let contents = west.ask(["backup", "show", shown(&file), "--identity", shown(&key)]).await;
    assert_eq!((&contents["federation"], &contents["root_key"]), (&DOMAIN.into(), &"sealed".into()), "{contents}");
    assert_eq!(contents["members"].as_array().map(Vec::len), Some(3), "{contents}");
    assert_eq!(contents["services"], 1);
    // Neither is replaced by a second one.
    assert!(!west.cli(["backup", "create-key", "--out", shown(&key)]).await.status.success());
    assert!(!west.cli(["backup", "create", shown(&file), "--recipient", &recipient]).await.status.success());

    // All gateways stop. A restore does not replace an existing registry.
    for cluster in [&mut east, &mut west, &mut eu] {
        cluster.crash().await;
    }
    let refused = restore(&west, &file, &key).await;
    assert!(stderr_of(&refused).contains("registry.redb exists"), "{}", stderr_of(&refused));
    lose_registry(&west);
    refuses_altered_backups_and_wrong_keys(&west, &file, &key).await;

    // West restores the federation with the same members, exports and tokens. Join tokens are invalid, because they may
    // have been used since the backup.
    let restored = restore(&west, &file, &key).await;
    assert!(restored.status.success(), "{}", stderr_of(&restored));
    let answer: Value = serde_json::from_slice(&restored.stdout).expect("JSON");
    assert_eq!(answer["kept_identity"], true);
    west.start(None);
    west.ready().await;
    settled_alone(&west).await;
    assert!(knows_export(&west, "shop/ledger", "us-east").await);
    assert_eq!(token_state(&west, &workload).await, "open");
    assert_eq!(token_state(&west, &open).await, "revoked");

    // The others still have the old registry, and a quorum of it: both sides report the other one.
    for cluster in [&mut east, &mut eu] {
        cluster.start(None);
    }
    reports_another_registry(&west, "us-east/gw-1").await;
    reports_another_registry(&east, "us-west/gw-1").await;
    assert_eq!(west.status().await["registry"]["voters"].as_array().map(Vec::len), Some(1));
    for cluster in [&mut east, &mut eu] {
        cluster.crash().await;
    }

    // After discarding the old registry, both return with their identities.
    for cluster in [&mut east, &mut eu] {
        cluster.discard_registry().await;
        cluster.start(None);
    }
    for cluster in [&east, &west, &eu] {
        settled(cluster, 3).await;
    }
    wait_until("eu to hear of the export", async || knows_export(&eu, "shop/ledger", "us-east").await).await;

    // The restored root can sign: a fourth cluster joins.
    let token = west.join_token("ap-south").await;
    let mut south = Cluster::new("ap-south", "");
    south.start(Some(&token));
    for cluster in [&south, &east, &west, &eu] {
        settled(cluster, 4).await;
    }
}

/// Waits until the only voter that is left takes writes.
async fn settled_alone(cluster: &Cluster) {
    wait_until("the only voter to lead", async || {
        let Some(status) = cluster.admin("/v1/status").await else { return false };
        status["registry"]["role"] == "leader" && status["registry"]["stale_since"].is_null()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn a_gateway_that_lost_everything_gets_new_keys_from_the_root_in_the_backup() {
    let [mut east, mut west] = start(["us-east", "us-west"]).await;
    let (key, recipient) = keygen(&east, "backup.key").await;
    // A cluster that is not a keeper has no root key to back up.
    east.ask(["cluster", "set-role", "us-west", "voter"]).await;
    west.join_token("us-west").await;
    wait_for_keepers(&west, 1).await;
    let refused = west.cli(["backup", "create", shown(&west.path("b")), "--recipient", &recipient]).await;
    assert!(stderr_of(&refused).contains("us-east/"), "{}", stderr_of(&refused));
    let file = backup(&east, &recipient).await;
    east.crash().await;
    west.crash().await;
    fs::remove_dir_all(east.path("data")).expect("removed");
    // If the backup does not know the gateway, the error lists the known ones.
    let stranger = Cluster::new("ap-south", "");
    let refused = restore(&stranger, &file, &key).await;
    assert!(
        stderr_of(&refused).contains("us-east/") && stderr_of(&refused).contains("us-west/"),
        "{}",
        stderr_of(&refused)
    );

    let restored = restore(&east, &file, &key).await;
    assert!(restored.status.success(), "{}", stderr_of(&restored));
    let answer: Value = serde_json::from_slice(&restored.stdout).expect("JSON");
    assert_eq!(answer["kept_identity"], false);
    east.start(None);
    east.ready().await;
    // A gateway that lost its registry does not start with an empty one, unless an operator allows it.
    lose_registry(&west);
    west.start(None);
    assert!(!west.process().wait().await.success());
    assert!(west.process().stderr().contains("which this gateway had, is gone"), "{}", west.process().stderr());
    west.discard_registry().await;
    west.start(None);
    for cluster in [&east, &west] {
        settled(cluster, 2).await;
    }
    let token = east.join_token("eu-central").await;
    let mut eu = Cluster::new("eu-central", "");
    eu.start(Some(&token));
    for cluster in [&east, &west, &eu] {
        settled(cluster, 3).await;
    }
}
