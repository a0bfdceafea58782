//! `--context`: the admin API of a gateway in a pod, through the Kubernetes API.
//!
//! `isthmus admin-relay` in the pod connects its standard input and output to the admin socket. Anyone who may exec
//! into the gateways' pods can therefore use it. The files that a command reads or writes are on the operator's
//! machine.

use std::io;
use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use http::{Request, header};
use http_body_util::Full;
use isthmus_config::GatewayConfig;
use isthmus_config::kube::{GATEWAY_PODS, NAMESPACE};
use isthmus_runtime::delegate_write;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{AttachParams, AttachedProcess, ListParams};
use kube::{Api, ResourceExt};
use tokio::io::{AsyncRead, AsyncWrite, Join, ReadBuf, ReadHalf, SimplexStream, WriteHalf, copy_bidirectional, join};
use tokio::net::UnixStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::{client, to_io_error};
use crate::client::{AdminConnection, handshake};
use crate::{CliError, notify};

/// The command in the gateways' image.
const RELAY: [&str; 4] = ["/usr/local/bin/isthmus", "admin-relay", "--config", "/etc/isthmus/gateway.yaml"];
/// The delay before the next pod is tried in parallel. Kubernetes reports a pod as ready for a while after its node
/// lost power.
const HEDGE_DELAY: Duration = Duration::from_secs(2);
/// The total timeout for connecting to any pod. It is below the admin client's timeout, so that the error can name the
/// unresponsive nodes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(9);
/// The size of the read-ahead buffer for a response.
const BUFFER_BYTES: usize = 64 << 10;

/// The bytes to and from an admin socket.
struct AdminTunnel {
    stream: Join<ReadHalf<SimplexStream>, WriteHalf<SimplexStream>>,
    /// The relay process, which ends with the tunnel.
    _relay: AttachedProcess,
}

/// Connects to the gateway in a pod of the cluster of `context`, or to any that is ready.
pub(crate) async fn open(context: &str, pod: Option<&str>) -> io::Result<AdminConnection> {
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    let client = client(Some(context)).await.map_err(io::Error::other)?;
    let pods: Api<Pod> = Api::namespaced(client, NAMESPACE);
    let list = pods.list(&ListParams::default().labels(GATEWAY_PODS)).await.map_err(to_io_error)?;
    let is_meant = |known: &&Pod| is_ready(known) && pod.is_none_or(|pod| known.name_any() == pod);
    let ready: Vec<&Pod> = list.items.iter().filter(is_meant).collect();
    if ready.is_empty() {
        let why = if list.items.is_empty() { "there is no gateway" } else { "no gateway is ready" };
        return Err(io::Error::new(io::ErrorKind::NotFound, why));
    }
    let mut attempts = JoinSet::new();
    for (turn, pod) in (0..).zip(&ready) {
        let pods = pods.clone();
        let name = pod.name_any();
        attempts.spawn(async move {
            sleep(HEDGE_DELAY * turn).await;
            connect(&pods, &name).await.map(|connection| (turn as usize, connection))
        });
    }
    let mut cause = String::new();
    while let Ok(Some(attempt)) = timeout_at(deadline, attempts.join_next()).await {
        match attempt? {
            Ok((turn, connection)) => {
                if turn > 0 {
                    notify(format_args!(
                        "isthmus: no answer from {}; asking {}",
                        describe_pods(&ready[..turn]),
                        ready[turn].name_any()
                    ));
                }
                return Ok(connection);
            }
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Err(error),
            Err(error) => cause = format!(": {error}"),
        }
    }
    Err(io::Error::new(io::ErrorKind::HostUnreachable, format!("no answer from {}{cause}", describe_pods(&ready))))
}

/// The pods' names with their nodes.
fn describe_pods(pods: &[&Pod]) -> String {
    let node = |pod: &Pod| pod.spec.as_ref().and_then(|spec| spec.node_name.clone()).unwrap_or_default();
    pods.iter().map(|pod| format!("{} on node {}", pod.name_any(), node(pod))).collect::<Vec<_>>().join(", ")
}

/// Opens a tunnel to a gateway pod, and verifies that the gateway responds. The API server accepts the WebSocket before
/// it dials the node (KEP-4006), so opening succeeds even if the node is down.
async fn connect(pods: &Api<Pod>, name: &str) -> io::Result<AdminConnection> {
    let mut connection = handshake(start_relay(pods, name).await?).await?;
    let probe = Request::head("/v1/snapshot").header(header::HOST, "localhost").body(Full::default());
    connection.send_request(probe.map_err(io::Error::other)?).await.map_err(io::Error::other)?;
    connection.ready().await.map_err(io::Error::other)?;
    Ok(connection)
}

async fn start_relay(pods: &Api<Pod>, name: &str) -> io::Result<AdminTunnel> {
    let buffer = Some(BUFFER_BYTES);
    let streams = AttachParams { stdin: true, stderr: false, ..AttachParams::default() };
    let streams = AttachParams { max_stdin_buf_size: buffer, max_stdout_buf_size: buffer, ..streams };
    let mut relay = pods.exec(name, RELAY, &streams).await.map_err(to_io_error)?;
    let (Some(output), Some(input)) = (relay.stdout(), relay.stdin()) else {
        return Err(io::ErrorKind::BrokenPipe.into());
    };
    Ok(AdminTunnel { stream: join(output, input), _relay: relay })
}

pub(super) fn is_ready(pod: &Pod) -> bool {
    let conditions = pod.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// `isthmus admin-relay`, which runs in the pod.
pub(crate) async fn relay(config: &Path) -> Result<(), CliError> {
    let socket = GatewayConfig::load(config)?.admin_socket();
    let mut gateway = UnixStream::connect(socket).await?;
    copy_bidirectional(&mut join(tokio::io::stdin(), tokio::io::stdout()), &mut gateway).await?;
    Ok(())
}

impl AsyncRead for AdminTunnel {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for AdminTunnel {
    delegate_write!(stream: poll_write, poll_flush, poll_shutdown);
}
