//! Plug-ins in WebAssembly, made with the public SDK: in sidecars, and in Envoy to compare with.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use http::Method;
use isthmus_tests::harness::{Process, http as plain, wait_for, wait_until};
use isthmus_tests::plugins::compiled;
use serde_json::Value;

use crate::extension::{ECHO, JUDGE, Shop, ask, envoy, get, upstream};
use crate::federation::host;
use crate::workload::HTTP;

/// A shop that has the plug-ins.
pub(super) async fn open(plugins: &Path) -> Shop {
    let shop = Shop::open().await;
    fs::create_dir(shop.east.path("plugins")).expect("a directory");
    for name in ["headers", "authorize", "count", "rewrite", "hostile"] {
        let program = format!("{name}.wasm");
        fs::copy(plugins.join(&program), shop.east.path("plugins").join(&program)).expect("copied");
    }
    shop
}

impl Shop {
    /// Gives the application a plug-in, and waits until its sidecar runs it. `more` goes into the specification.
    pub(super) async fn plug(&self, name: &str, program: &str, more: &str) {
        self.east.write(
            &format!("{name}.plugin.yaml"),
            &format!(
                "apiVersion: extensions.istio.io/v1alpha1\nkind: WasmPlugin\nmetadata: {{name: {name}, namespace: shop}}\n\
                 spec:\n  targetRefs: [{{group: \"\", kind: Service, name: echo}}]\n  match: [{{mode: SERVER}}]\n  \
                 url: file://{program}.wasm\n{more}"
            ),
        );
        let expected = fs::read(self.east.path("plugins").join(format!("{program}.wasm"))).expect("it is there");
        let expected = isthmus_identity::sha256(&expected).to_string();
        wait_for(&format!("the sidecar to run {program}"), async || {
            let proxies = self.east.ask(["sidecar", "list"]).await;
            let plugins = proxies["proxies"].as_array()?.iter().find_map(|proxy| proxy["plugins"].as_array())?.clone();
            let of = plugins.into_iter().find(|plugin| plugin["name"] == format!("shop/{name}"))?;
            (of["digest"] == expected.as_str() && of["problem"] == Value::Null).then_some(())
        })
        .await;
    }
}

/// The plug-in as a filter of Envoy.
fn filter(program: &Path, configuration: &str) -> String {
    format!(
        r#"name: plugin
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.wasm.v3.Wasm
              config:
                name: plugin
                configuration: {{"@type": type.googleapis.com/google.protobuf.StringValue, value: '{configuration}'}}
                vm_config: {{runtime: envoy.wasm.runtime.v8, code: {{local: {{filename: '{}'}}}}}}"#,
        program.display()
    )
}

/// Istio's cluster name for the service that plug-ins call.
fn judge() -> String {
    format!("outbound|{HTTP}||{}", host("judge"))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Rust for WebAssembly, envoy"]
async fn a_plugin_behaves_as_in_envoy() {
    let plugins = compiled();
    let shop = open(plugins).await;
    let judge = format!(r#"{{"upstream":"{}","host":"{}"}}"#, judge(), host("judge"));
    let long = "a long body ".repeat(20_000);
    let get = (Method::GET, "/a");
    let post = (Method::POST, "/b?c=d");
    for (program, configuration, requests) in [
        ("headers", "{}", vec![(get.clone(), ("x-a", "b"), ""), (post.clone(), ("x-a", "b"), "")]),
        ("authorize", &judge, vec![(get.clone(), ("x-ask", "/yes"), ""), (post.clone(), ("x-ask", "/no"), "hello")]),
        ("count", "{}", vec![(get.clone(), ("x-a", "b"), ""), (get.clone(), ("x-a", "b"), "")]),
        ("rewrite", "{}", vec![(get.clone(), ("x-a", "b"), ""), (post.clone(), ("x-a", "b"), &long)]),
    ] {
        let directory = tempfile::tempdir().expect("a directory");
        let file = plugins.join(format!("{program}.wasm"));
        let service = upstream(&self::judge(), shop.east.host(JUDGE), "");
        let (_envoy, to_envoy) = envoy(directory.path(), &shop.east, &filter(&file, configuration), &service).await;
        shop.plug("tested", program, &format!("  pluginConfig: {configuration}\n")).await;
        for (target, header, body) in requests {
            let ours = ask(shop.client.outbound(), target.0.clone(), target.1, header, body).await;
            let theirs = ask(to_envoy, target.0.clone(), target.1, header, body).await;
            assert_eq!(ours, theirs, "{program}: {target:?} {header:?}");
            let marks = ["x-judge", "GET /A", "POST /B"];
            let is_changed = !ours.headers.is_empty() || marks.iter().any(|mark| ours.body.contains(mark));
            assert!(is_changed, "{program} has an effect: {ours:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Rust for WebAssembly, a full run"]
async fn a_plugin_that_fails_harms_no_other_request() {
    let plugins = compiled();
    let shop = open(plugins).await;
    let to = shop.client.outbound();
    shop.plug("other", "headers", "").await;
    for (strategy, status) in [("FAIL_CLOSE", 503), ("FAIL_OPEN", 200)] {
        shop.plug("tested", "hostile", &format!("  failStrategy: {strategy}\n")).await;
        // The plug-in is unchanged, so only its behaviour on failure shows which strategy applies.
        wait_until(strategy, async || get(to, ("x-harm", "trap")).await.status == status).await;
        let is_over = Arc::new(AtomicBool::new(false));
        let served = Arc::new(AtomicU32::new(0));
        let others = tokio::spawn({
            let is_over = is_over.clone();
            let served = served.clone();
            async move {
                while !is_over.load(Ordering::Relaxed) {
                    let answer = get(to, ("x-harm", "none")).await;
                    assert_eq!(
                        (answer.status, answer.headers.get("x-harmless").map(String::as_str)),
                        (200, Some("yes"))
                    );
                    served.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
        let answer = ask(to, Method::POST, "/a", ("x-harm", "trap"), "a whole body").await;
        assert_eq!((answer.status, answer.body.contains("a whole body")), (status, status == 200), "{answer:?}");
        for harm in ["loop", "memory", "trap", "loop"] {
            let answer = get(to, ("x-harm", harm)).await;
            assert_eq!(answer.status, status, "{strategy} {harm}: {answer:?}");
            assert!(!answer.headers.contains_key("x-harmless"), "{answer:?}");
            let answer = get(to, ("x-harm", "none")).await;
            assert_eq!(
                answer.headers.get("x-plugin").map(String::as_str),
                Some("was here"),
                "the other plug-in goes on"
            );
        }
        kill_plugins(&shop.sidecar);
        is_over.store(true, Ordering::Relaxed);
        // A request that a process was handling when it was killed may fail.
        let _ = others.await;
        assert!(served.load(Ordering::Relaxed) > 0);
        // Compiling the plug-ins may take longer than requests wait for them.
        wait_until("new processes to serve", async || {
            let answer = get(to, ("x-harm", "none")).await;
            (answer.status, answer.headers.len()) == (200, 2)
        })
        .await;
    }
}

/// Kills the processes of a sidecar's plug-ins.
fn kill_plugins(sidecar: &Process) {
    let pid = sidecar.pid().expect("it runs");
    let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).expect("it runs");
    let children: Vec<&str> = children.split_whitespace().collect();
    // A replaced process may linger for a moment.
    assert!(children.len() >= 2, "each plug-in has a process");
    for child in children {
        let child = rustix::process::Pid::from_raw(child.parse().expect("a number")).expect("a process");
        let _ = rustix::process::kill_process(child, rustix::process::Signal::KILL);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Rust for WebAssembly, a full run"]
async fn plugin_upgrade_loses_no_request() {
    let plugins = compiled();
    let shop = open(plugins).await;
    let to = shop.client.outbound();
    shop.plug("tested", "headers", "").await;
    let is_over = Arc::new(AtomicBool::new(false));
    let clients: Vec<_> = (0..4)
        .map(|_| {
            let is_over = is_over.clone();
            tokio::spawn(async move {
                while !is_over.load(Ordering::Relaxed) {
                    let answer = get(to, ("x-a", "b")).await;
                    assert_eq!((answer.status, answer.headers.len()), (200, 1), "one version or the other: {answer:?}");
                }
            })
        })
        .collect();
    for program in ["count", "headers", "count"] {
        shop.plug("tested", program, "").await;
    }
    is_over.store(true, Ordering::Relaxed);
    for client in clients {
        client.await.expect("no request was lost");
    }
    let status = (shop.east.host(ECHO), 15_020).into();
    let metrics = plain::get(status, "/metrics").await.expect("metrics").body;
    assert!(metrics.contains("plugin_requests{plugin=\"shop/tested\"} "), "{metrics}");
    assert!(shop.sidecar.stderr().contains("counted /a"), "its lines are in the sidecar's log");
    shop.east.remove("tested.plugin.yaml");
    wait_until("the plug-in to end", async || get(to, ("x-a", "b")).await.headers.is_empty()).await;
}
