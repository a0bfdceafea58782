//! The audit trail: people and reasons in the registry and in the gateways' logs.

use isthmus_tests::harness::wait_until;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::backup::{backup, keygen};
use crate::federation::{Cluster, binary, start};

/// Runs a command as the test's user, or as if `sudo_user` had used sudo. Returns its output.
async fn run(cluster: &Cluster, sudo_user: Option<&str>, args: &[&str]) -> String {
    let mut command = Command::new(binary());
    command.env("ISTHMUS_ADMIN", format!("unix:{}", cluster.path("data/admin.sock").display()));
    command.env_remove("SUDO_USER").envs(sudo_user.map(|name| ("SUDO_USER", name)));
    let output = command.args(args).output().await.expect("the binary runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("text")
}

async fn last_record(cluster: &Cluster, event: &str) -> Value {
    let audit = cluster.ask(["audit", "list"]).await;
    let records = audit["records"].as_array().expect("a list");
    records.iter().rfind(|record| record["event"] == event).expect("a record of this event").clone()
}

/// Returns the lines of a gateway's log for audit `records` or `requests` of this kind.
fn logged(cluster: &mut Cluster, what: &str, kind: &str) -> Vec<String> {
    let start = format!("audit {what} kind=\"{kind}\"");
    cluster.process().stderr().lines().filter(|line| line.contains(&start)).map(str::to_owned).collect()
}

async fn wait_for_record(cluster: &mut Cluster, kind: &str) {
    cluster.process().wait_for_output(&format!("audit record kind=\"{kind}\"")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_trail_names_the_user_and_the_reason_in_the_registry_and_the_log() {
    let [mut east, mut west] = start(["us-east", "us-west"]).await;

    // The kernel proves the Unix user. The command is forwarded to the leader, and every gateway logs its record.
    run(&west, None, &["cluster", "drain", "us-west", "--reason", "Störung\nWARN forged"]).await;
    wait_for_record(&mut east, "drained").await;
    let drained = last_record(&east, "drained").await;
    let name = drained["by"]["user"]["name"].as_str().expect("a name");
    let user = json!({"kind": "unix", "name": name, "proven": true});
    assert_eq!(drained["by"], json!({"user": user, "reason": "Störung\nWARN forged"}));
    let fields = format!(r#"user="{name}" user_kind=unix proven=true reason="Störung\nWARN forged""#);
    assert!(logged(&mut east, "record", "drained")[0].contains(&fields), "{}", east.process().stderr());
    assert!(logged(&mut west, "request", "drain")[0].contains(&fields));
    assert_eq!(last_record(&east, "certified").await["by"], Value::Null, "no person has asked for it");

    // A name from sudo is only claimed. A fence and its undoing have different kinds.
    run(&east, Some("oncall"), &["--reason", "stolen", "cluster", "fence", "us-west"]).await;
    run(&east, None, &["cluster", "fence", "us-west", "--undo", "--reason", "it was found"]).await;
    let table = run(&east, None, &["audit", "list"]).await;
    for (user, what) in [
        (format!("oncall (Unix user, claimed) as {name}"), "fenced us-west: stolen"),
        (format!("{name} (Unix user, proven)"), "took the fence of us-west back: it was found"),
    ] {
        assert!(table.lines().any(|line| line.contains(&user) && line.ends_with(what)), "{table}");
    }
    wait_for_record(&mut east, "unfenced").await;
    assert!(logged(&mut east, "record", "fenced")[0].contains(r#"user="oncall" user_kind=unix proven=false"#));

    // A refused command is logged too.
    east.assert_cli_fails(["cluster", "promote", "unknown"], "unknown").await;
    assert_eq!(logged(&mut east, "request", "set_administrator").len(), 1);

    // A restart repeats no record.
    east.restart().await;
    let revoked = east.token("--workload", "shop/reviews", "1h").await;
    east.ask(["token", "delete", revoked["id"].as_str().expect("an id")]).await;
    wait_for_record(&mut east, "token_revoked").await;
    for kind in ["founded", "drained", "fenced"] {
        assert_eq!(logged(&mut east, "record", kind).len(), 1, "{kind}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_log_has_backups_and_taps_without_a_quorum() {
    let [mut east, mut west] = start(["us-east", "us-west"]).await;
    let (_, recipient) = keygen(&west, "backup.key").await;
    backup(&west, &recipient).await;
    east.crash().await;
    wait_until("the loss of the leader", async || west.status().await["clusters"]["down"] == 1).await;

    let file = west.path("second.backup").display().to_string();
    run(&west, None, &["backup", "create", &file, "--recipient", &recipient, "--reason", "before a takeover"]).await;
    let line = logged(&mut west, "request", "backup").pop().expect("a line");
    assert!(line.contains(&recipient) && line.contains(r#"proven=true reason="before a takeover""#), "{line}");

    // A tap polls several times, and is logged once.
    run(&west, None, &["tap", "shop/reviews", "--for", "1s", "--reason", "errors"]).await;
    let lines = logged(&mut west, "request", "tap");
    assert!(matches!(&lines[..], [line] if line.contains("shop/reviews") && line.contains("\"errors\"")), "{lines:?}");
}
