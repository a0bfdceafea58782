//! Kills each operation that writes a data directory at each of its syncs, and checks that the gateway starts
//! afterwards.

use std::fs;
use std::os::unix::process::ExitStatusExt as _;

use isthmus_tests::harness::wait_until;

use crate::federation::{Cluster, copy, is_ok, port, settled};

const SIGKILL: i32 = 9;
/// More syncs than any operation needs.
const SYNCS_MAX: usize = 60;

/// Runs `isthmus` until one of its threads reaches its `syncs`-th sync, or until it exits or is ready. Returns whether
/// it was killed.
async fn dies_at(cluster: &Cluster, syncs: usize, args: &[&str]) -> bool {
    let inject = format!("inject=fsync,fdatasync:signal=KILL:when={syncs}");
    let tracer = ["strace", "-f", "-o", "/dev/null", "-e", "trace=fsync,fdatasync", "-e", &inject];
    let mut process = cluster.spawn_by(&tracer, "dying", args.iter().copied());
    wait_until("it to end or to be ready", async || {
        process.ended().expect("a child").is_some() || is_ok(cluster.at(port::READINESS)).await
    })
    .await;
    let Some(status) = process.ended().expect("a child") else {
        drop(process);
        wait_until("its ports to be free", async || !is_ok(cluster.at(port::READINESS)).await).await;
        return false;
    };
    let killed = status.signal() == Some(SIGKILL) || status.code() == Some(128 + SIGKILL);
    assert!(killed || status.success(), "{args:?}: {}", process.stderr());
    killed
}

/// Repeats `operation`, killed one sync later each time, until it completes.
async fn at_every_sync(what: &str, mut operation: impl AsyncFnMut(usize) -> bool) {
    let mut syncs = 1;
    while operation(syncs).await {
        syncs += 1;
        assert!(syncs < SYNCS_MAX, "{what}: it never ends");
    }
    println!("{what}: killed {} times", syncs - 1);
    assert!(syncs > 3, "{what}: it was not traced");
}

const GATEWAY: [&str; 3] = ["gateway", "--config", "gateway.yaml"];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs strace, a full run"]
async fn a_gateway_that_is_killed_while_it_founds_or_joins_resumes() {
    at_every_sync("founding", async |syncs| {
        let mut cluster = Cluster::new("us-east", "found: true");
        let killed = dies_at(&cluster, syncs, &GATEWAY).await;
        cluster.start(None);
        cluster.ready().await;
        cluster.join_token("us-west").await;
        killed
    })
    .await;
    let mut east = Cluster::new("us-east", "found: true");
    east.start(None);
    east.ready().await;
    at_every_sync("joining", async |syncs| {
        let token = east.join_token("us-west").await;
        let mut west = Cluster::new("us-west", "");
        let killed = dies_at(&west, syncs, &[&GATEWAY[..], &["--join", &token]].concat()).await;
        west.start(Some(&token));
        settled(&west, 2).await;
        killed
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs strace, a full run"]
async fn a_command_that_is_killed_while_it_changes_a_data_directory_can_be_repeated() {
    let mut cluster = Cluster::new("us-east", "found: true");
    cluster.start(None);
    cluster.ready().await;
    let key = cluster.path("backup.key");
    let file = cluster.path("federation.backup");
    let recipient =
        cluster.ask(["backup", "create-key", "--out", key.to_str().expect("text")]).await["recipient"].clone();
    let create = ["backup", "create", file.to_str().expect("text"), "--recipient", recipient.as_str().expect("text")];
    wait_until("a backup", async || cluster.cli(create).await.status.success()).await;
    cluster.crash().await;
    let data = cluster.path("data");
    let before = cluster.path("before");
    fs::rename(&data, &before).expect("there");

    let restore = ["backup", "restore", "federation.backup", "--identity", "backup.key", "--config", "gateway.yaml"];
    let recover = ["registry", "recover", "--force", "--config", "gateway.yaml"];
    let discard = ["registry", "discard", "--config", "gateway.yaml"];
    for (args, has_registry) in [(&restore[..], false), (&recover, true), (&discard, true)] {
        at_every_sync(args[args.len().min(2) - 1], async |syncs| {
            if data.exists() {
                fs::remove_dir_all(&data).expect("removed");
            }
            copy(&before, &data);
            if !has_registry {
                fs::remove_file(data.join("registry.redb")).expect("there");
            }
            let killed = dies_at(&cluster, syncs, args).await;
            let mut again = cluster.spawn("again", args.iter().copied());
            // The second run may fail if the first one completed.
            let _ = again.wait().await;
            cluster.start(None);
            if args == discard {
                // The gateway waits for another gateway's registry.
                wait_until("it to run", async || cluster.admin("/v1/status").await.is_some()).await;
            } else {
                cluster.ready().await;
                cluster.join_token("us-west").await;
            }
            cluster.crash().await;
            killed
        })
        .await;
    }
}
