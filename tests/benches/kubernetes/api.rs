//! A mock API server of a large cluster. It only lists and watches, so that the measured cost is the gateway's.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufStream};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::broadcast;
use tokio::time::{Instant, timeout_at};

pub(crate) const SERVICES: usize = 5_000;
pub(crate) const PODS: usize = 50_000;
const NAMESPACES: usize = 100;
const PODS_PER_SERVICE: usize = PODS / SERVICES;
/// The watch timeout that clients request.
const WATCH_SECONDS: u64 = 60;

/// The mock API server. Only one pod ever changes: the single pod behind `service-0`.
pub(crate) struct ApiServer(Arc<State>);

struct State {
    /// The address of the pod behind `service-0`.
    first: Mutex<SocketAddr>,
    slices: broadcast::Sender<String>,
}

impl ApiServer {
    pub(crate) async fn start(address: SocketAddr, first: SocketAddr) -> io::Result<Self> {
        let listener = TcpListener::bind(address).await?;
        let state = Arc::new(State { first: Mutex::new(first), slices: broadcast::Sender::new(16) });
        let serving = state.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, serving.clone()));
            }
        });
        Ok(Self(state))
    }

    /// Moves the pod behind `service-0` to `address`.
    pub(crate) fn replace_first(&self, address: SocketAddr) {
        *self.0.first.lock() = address;
        let event = json!({ "type": "MODIFIED", "object": self.0.slice(0) });
        // There is no receiver between two watches. The next list includes the change.
        let _ = self.0.slices.send(format!("{event}\n"));
    }
}

async fn serve(stream: TcpStream, state: Arc<State>) -> io::Result<()> {
    let mut stream = BufStream::new(stream);
    loop {
        let mut target = String::new();
        let mut line = String::new();
        loop {
            line.clear();
            if stream.read_line(&mut line).await? == 0 {
                return Ok(());
            }
            match line.trim_end() {
                "" => break,
                first if target.is_empty() => target.push_str(first.split(' ').nth(1).unwrap_or_default()),
                _ => {}
            }
        }
        let (path, query) = target.split_once('?').unwrap_or((&target, ""));
        let head = "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\n";
        if query.contains("watch=true") {
            stream.write_all(format!("{head}transfer-encoding: chunked\r\n\r\n").as_bytes()).await?;
            stream.flush().await?;
            let mut events = state.slices.subscribe();
            let end = Instant::now() + Duration::from_secs(WATCH_SECONDS);
            while let Ok(Ok(event)) = timeout_at(end, events.recv()).await {
                if path.ends_with("endpointslices") {
                    stream.write_all(format!("{:x}\r\n{event}\r\n", event.len()).as_bytes()).await?;
                    stream.flush().await?;
                }
            }
            stream.write_all(b"0\r\n\r\n").await?;
        } else {
            let body = state.list(path, query).to_string();
            let head = format!("{head}content-length: {}\r\n\r\n", body.len());
            stream.write_all(head.as_bytes()).await?;
            stream.write_all(body.as_bytes()).await?;
        }
        stream.flush().await?;
    }
}

impl State {
    fn list(&self, path: &str, query: &str) -> Value {
        match path {
            "/apis" => json!({ "kind": "APIGroupList", "apiVersion": "v1", "groups": [] }),
            "/api/v1/namespaces" => {
                page(query, NAMESPACES, |number| json!({ "metadata": { "name": namespace(number) } }))
            }
            "/api/v1/services" => page(query, SERVICES, service),
            "/api/v1/pods" => page(query, PODS, pod),
            "/apis/discovery.k8s.io/v1/endpointslices" => page(query, SERVICES, |number| self.slice(number)),
            _ => page(query, 0, |_| Value::Null),
        }
    }

    fn slice(&self, number: usize) -> Value {
        let (endpoints, port) = match number {
            0 => {
                let first = *self.first.lock();
                (vec![json!({ "addresses": [first.ip()], "conditions": { "ready": true } })], first.port())
            }
            _ => ((number * PODS_PER_SERVICE..).take(PODS_PER_SERVICE).map(endpoint).collect(), 8_080),
        };
        let mut metadata = metadata(&format!("service-{number}-abcde"), number);
        metadata["labels"] = json!({ "kubernetes.io/service-name": format!("service-{number}") });
        json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": metadata,
            "addressType": "IPv4",
            "endpoints": endpoints,
            "ports": [{ "name": "http", "port": port, "protocol": "TCP" }],
        })
    }
}

/// One page of a list.
fn page(query: &str, total: usize, object: impl Fn(usize) -> Value) -> Value {
    let parameter = |name: &str| {
        query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')?.parse::<usize>().ok())
    };
    let from = parameter("continue").unwrap_or(0);
    let to = from.saturating_add(parameter("limit").unwrap_or(total)).min(total);
    let rest = if to < total { to.to_string() } else { String::new() };
    let items: Vec<Value> = (from..to).map(object).collect();
    json!({ "kind": "List", "apiVersion": "v1", "metadata": { "resourceVersion": "1", "continue": rest }, "items": items })
}

fn namespace(number: usize) -> String {
    format!("team-{}", number % NAMESPACES)
}

/// Returns metadata as large as that of real objects.
fn metadata(name: &str, number: usize) -> Value {
    let fields: Value = (0..20).map(|field| (format!("f:field-with-a-name-{field}"), json!({}))).collect();
    let managed = json!({
        "manager": "kube-controller-manager",
        "operation": "Update",
        "apiVersion": "v1",
        "time": "2026-12-01T00:00:00Z",
        "fieldsType": "FieldsV1",
        "fieldsV1": { "f:metadata": fields },
    });
    json!({
        "name": name,
        "namespace": namespace(number),
        "uid": format!("00000000-0000-4000-8000-{number:012}"),
        "resourceVersion": "1",
        "creationTimestamp": "2026-12-01T00:00:00Z",
        "managedFields": [managed],
    })
}

fn service(number: usize) -> Value {
    let address = IpAddr::from([10, 96, (number / 256) as u8, (number % 256) as u8]);
    let ports = json!([{ "name": "http", "port": 80, "targetPort": 8080, "protocol": "TCP" }]);
    json!({
        "metadata": metadata(&format!("service-{number}"), number),
        "spec": { "clusterIP": address, "clusterIPs": [address], "selector": { "app": "web" }, "ports": ports },
    })
}

fn pod(number: usize) -> Value {
    let mut metadata = metadata(&format!("pod-{number}"), number / PODS_PER_SERVICE);
    metadata["labels"] = json!({ "app": "web", "isthmus.dev/sidecar": "15006" });
    let variables: Value =
        (0..20).map(|one| json!({ "name": format!("VARIABLE_{one}"), "value": "a value" })).collect();
    json!({
        "metadata": metadata,
        "spec": { "serviceAccountName": "web", "containers": [{ "name": "web", "image": "web", "env": variables }] },
        "status": { "phase": "Running", "podIP": pod_address(number) },
    })
}

fn pod_address(number: usize) -> IpAddr {
    [10, 128 + (number >> 16) as u8, (number >> 8) as u8, number as u8].into()
}

fn endpoint(pod: usize) -> Value {
    json!({
        "addresses": [pod_address(pod)],
        "conditions": { "ready": true, "serving": true, "terminating": false },
        "nodeName": format!("node-{}", pod % 1_000),
        "targetRef": { "kind": "Pod", "namespace": namespace(pod / PODS_PER_SERVICE), "name": format!("pod-{pod}") },
    })
}
