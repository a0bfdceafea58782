//! Tests of the Workload API over its real socket: with the `spiffe` crate as an independent client, and with raw calls
//! for invalid input. A real agent and a fake gateway stand behind it.

mod bounds;
mod clients;
mod refusals;

use std::future::Future;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use isthmus_model::name::ClusterName;
use isthmus_model::name::locality::{Locality, Proximity};
use isthmus_model::view::{RemoteCluster, View};
use isthmus_tests::harness::HANG_GUARD;
use spiffe::WorkloadApiClient;
use tempfile::TempDir;
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};

use super::server::WorkloadApi;
use crate::agent::tests::gateway::{FakeGateway, Federation};
use crate::agent::tests::metrics;
use crate::agent::{Agent, AgentConfig, AgentHandle, BootstrapAuth};
use crate::config::WorkloadApiConfig;
use crate::net::unix::AllowedUsers;

async fn soon<T>(step: impl Future<Output = T>) -> T {
    tokio::time::timeout(HANG_GUARD, step).await.expect("in time")
}

fn own_uid() -> u32 {
    rustix::process::getuid().as_raw()
}

/// A gateway's view of a federation with one other member.
fn two_members(federation: &Federation) -> View {
    let mut view = federation.view();
    add_member(&mut view, "us-west");
    view
}

fn add_member(view: &mut View, name: &str) {
    let name: ClusterName = name.parse().expect("valid");
    let locality: Locality = "us-west-2/b".parse().expect("valid");
    let proximity = Proximity::OtherRegion;
    let cluster = RemoteCluster {
        trust: Default::default(),
        name: name.clone(),
        locality,
        proximity,
        gateways: Default::default(),
    };
    view.clusters.insert(name, Arc::new(cluster));
}

/// An agent and the Workload API over it.
struct Served {
    agent: AgentHandle,
    socket: PathBuf,
    shutdown: CancellationToken,
    serving: JoinHandle<()>,
    agent_shutdown: CancellationToken,
    _dir: TempDir,
}

impl Served {
    fn start(federation: &Federation, gateway: SocketAddr, callers: AllowedUsers) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let shutdown = CancellationToken::new();
        let agent_shutdown = CancellationToken::new();
        let workload_address = [127, 0, 0, 9].into();
        let introduction = BootstrapAuth::Token { token: federation.token(), gateways: vec![gateway] };
        let config = AgentConfig {
            introduction,
            trust_domain: federation.trust_domain(),
            workload_address,
            second_address: None,
            identity_file: None,
            external_hosts: false,
        };
        let agent = Agent::start(config, metrics(), agent_shutdown.clone());
        let socket = dir.path().join("workload.sock");
        let config = WorkloadApiConfig { socket: socket.clone(), callers };
        let bound = WorkloadApi::bind(config, agent.clone()).expect("bound");
        let serving = tokio::spawn(bound.serve(shutdown.clone()));
        Self { agent, socket, shutdown, serving, agent_shutdown, _dir: dir }
    }

    /// Starts the API for this process's user, and waits until the agent is attached to a gateway that serves `facts`.
    async fn ready(federation: &Federation, facts: watch::Receiver<View>, lifetime: Duration) -> (Self, FakeGateway) {
        let gateway = FakeGateway::start(federation, facts, lifetime).await;
        let served = Self::start(federation, gateway.address, AllowedUsers::Owner);
        soon(served.agent.ready()).await;
        (served, gateway)
    }

    /// Returns the socket's address in the form of `SPIFFE_ENDPOINT_SOCKET`.
    fn endpoint(&self) -> String {
        format!("unix://{}", self.socket.display())
    }

    async fn client(&self) -> WorkloadApiClient {
        WorkloadApiClient::connect_to(self.endpoint()).await.expect("a socket")
    }

    /// Returns a raw channel, which does not add the security header.
    async fn channel(&self) -> Channel {
        let socket = self.socket.clone();
        let connect = tower::service_fn(move |_| {
            let socket = socket.clone();
            async { UnixStream::connect(socket).await.map(TokioIo::new) }
        });
        let endpoint = Endpoint::from_static("http://workload");
        endpoint.connect_with_connector(connect).await.expect("a connection")
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        self.shutdown.cancel();
        self.agent_shutdown.cancel();
    }
}
