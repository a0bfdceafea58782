//! A proxy without a local port names its own trouble, and neither ejects the instance nor fails over.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use isthmus_model::name::locality::Proximity::OtherRegion;
use isthmus_proxy::metrics::ServiceLabels;
use isthmus_proxy::net::ports::PortsExhausted;
use isthmus_proxy::net::tcp::{TcpStream, VirtualNetwork, set_simulated_network};
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;

use crate::federation::{
    Federation, HOST, SERVICE, TCP, app, echo, endpoint, get, read_head, remote, reviews, splicing_gateway, status,
};

/// The kernel's network, without a port for connections to these addresses.
struct WithoutPorts(Vec<SocketAddr>);

impl VirtualNetwork for WithoutPorts {
    fn connect(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<TcpStream>> {
        if self.0.contains(&to) {
            return Box::pin(std::future::ready(Err(PortsExhausted(to).into())));
        }
        Box::pin(async move {
            let stream = tokio::net::TcpStream::connect(to).await?;
            stream.set_nodelay(true)?;
            Ok(stream.into())
        })
    }

    fn listen(&self, _: SocketAddr) -> mpsc::Receiver<TcpStream> {
        unreachable!("all listeners are bound before")
    }

    fn seed(&self) -> u64 {
        0
    }
}

/// The connection that gets no port.
#[derive(Clone, Copy, Debug)]
enum Hop {
    CallerToApplication,
    CallerToSidecar,
    SidecarToApplication,
}

async fn tunnel_status(proxy: SocketAddr) -> String {
    let mut stream = tokio::net::TcpStream::connect(proxy).await.expect("connected");
    let request = format!("CONNECT {HOST}:{TCP} HTTP/1.1\r\nhost: {HOST}:{TCP}\r\n\r\n");
    stream.write_all(request.as_bytes()).await.expect("sent");
    status(&read_head(&mut stream).await).to_owned()
}

#[tokio::test]
async fn lack_of_ports_ejects_no_instance_and_causes_no_failover() {
    let federation = Federation::found(&["us-east", "us-west"]);
    let west = federation.workload("us-west", app("west").await, echo().await).await;
    let offer = remote("us-west", OtherRegion, splicing_gateway(west.address).await);
    for hop in [Hop::CallerToApplication, Hop::CallerToSidecar, Hop::SidecarToApplication] {
        let http = app("east").await;
        let tcp = echo().await;
        let local = federation.workload("us-east", http, tcp).await;
        let (instance, exhausted) = match hop {
            Hop::CallerToApplication => (endpoint(SERVICE, http, tcp, None), vec![http, tcp]),
            Hop::CallerToSidecar => (local.endpoint.clone(), vec![local.address]),
            Hop::SidecarToApplication => (local.endpoint.clone(), vec![http, tcp]),
        };
        let caller = federation.outbound("us-east", reviews(vec![instance], vec![offer.clone()])).await;

        set_simulated_network(Some(Arc::new(WithoutPorts(exhausted))));
        for _ in 0..10 {
            let response = get(caller.address, "/").await;
            assert!(status(&response) == "503" && response.contains("no local port left"), "{hop:?}: {response}");
            assert_eq!(tunnel_status(caller.address).await, "503", "{hop:?}");
        }
        set_simulated_network(None);

        let labels = ServiceLabels { service: SERVICE.to_owned() };
        assert_eq!(caller.plane.metrics().ejections.get_or_create(&labels).get(), 0, "{hop:?}");
        assert!(get(caller.address, "/").await.contains("east|"), "{hop:?}");
        assert_eq!(tunnel_status(caller.address).await, "200", "{hop:?}");
    }
}
