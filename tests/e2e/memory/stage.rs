//! Two clusters for a [`Crowd`]: `near` has a client, and `far` an application, each with a sidecar and without.

use std::io;
use std::net::SocketAddr;

use isthmus_proxy::net::accept::raise_file_limit;
use isthmus_tests::harness::{Process, http, wait_until};
use isthmus_tests::wan::Way;
use tokio::task::JoinSet;

use super::cgroup::Cgroup;
use super::crowd::{Crowd, StreamKind, Written, serve};
use crate::federation::{Cluster, host, port, settled, text};
use crate::workload::{HTTP, Mesh, OUTBOUND, Offer, TCP, configure, manifests};

/// The memory limits of the proxies, in bytes.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    pub(crate) sidecar: u64,
    pub(crate) gateway: u64,
}

/// The gateway and the sidecar of one cluster.
struct Side {
    cluster: Cluster,
    sidecar: Process,
    /// The control groups of the gateway and the sidecar, if there are limits.
    groups: Vec<Cgroup>,
}

impl Side {
    const SIDECAR_HOST: u8 = 20;
    const PLAIN_HOST: u8 = 21;

    async fn start(name: &'static str, founder: Option<&Cluster>, limits: Option<Limits>) -> Self {
        let sizes = limits.into_iter().flat_map(|limits| [limits.gateway, limits.sidecar]);
        let groups: Vec<Cgroup> = sizes.map(Cgroup::with_limit).collect();
        let starter = |number: usize| groups.get(number).into_iter().flat_map(Cgroup::starter).collect::<Vec<_>>();

        let mut cluster = Cluster::new(name, &format!("found: {}\n", founder.is_none()));
        let token = match founder {
            Some(founder) => Some(founder.join_token(name).await),
            None => None,
        };
        cluster.start_by(&starter(0), token.as_deref());
        cluster.ready().await;

        let token = text(&cluster.token("--workload", "shop/meshed", "1h").await["token"]);
        let settings = format!("token: {token}\ngateways: [\"{}\"]\n", cluster.at(port::CONTROL));
        configure(&cluster, "meshed", cluster.host(Self::SIDECAR_HOST), &settings);
        let sidecar = cluster.spawn_by(&starter(1), "sidecar", ["proxy", "--config", "meshed.sidecar.yaml"]);
        Self { cluster, sidecar, groups }
    }

    fn proxy(&self, way: Way) -> &Process {
        if way == Way::Sidecars { &self.sidecar } else { self.cluster.gateway.as_ref().expect("it was started") }
    }
}

pub(crate) struct Stage {
    near: Side,
    far: Side,
    written: Written,
    _applications: Vec<JoinSet<io::Result<()>>>,
}

impl Stage {
    pub(crate) async fn start(limits: Option<Limits>) -> Self {
        raise_file_limit();
        let near = Side::start("near", None, limits).await;
        let far = Side::start("far", Some(&near.cluster), limits).await;
        settled(&near.cluster, 2).await;

        let written = Written::default();
        let mut applications = Vec::new();
        for (name, number, mesh) in
            [("meshed", Side::SIDECAR_HOST, Mesh::Sidecar), ("plain", Side::PLAIN_HOST, Mesh::None)]
        {
            let ip = far.cluster.host(number);
            applications.extend([HTTP, TCP].map(|port| serve((ip, port).into(), written.clone())));
            far.cluster.write(&format!("{name}.yaml"), &manifests(name, &[ip], mesh, Offer::Exported));
        }

        let stage = Self { near, far, written, _applications: applications };
        for way in [Way::Sidecars, Way::Gateways] {
            wait_until("the service to answer", async || stage.serves(way).await).await;
        }
        stage
    }

    /// The near forward proxy, and the URL of the service behind it.
    pub(crate) fn entry(&self, way: Way) -> (SocketAddr, String) {
        let near = &self.near.cluster;
        let proxy =
            if way == Way::Sidecars { (near.host(Side::SIDECAR_HOST), OUTBOUND).into() } else { near.at(port::EGRESS) };
        (proxy, format!("http://{}:{HTTP}/", host(service(way))))
    }

    /// Whether an ordinary request succeeds.
    pub(crate) async fn serves(&self, way: Way) -> bool {
        let (proxy, url) = self.entry(way);
        http::get_via_proxy(proxy, &url).await.is_ok_and(|response| response.status == 200)
    }

    /// Opens streams, and waits until no more data moves.
    pub(crate) async fn crowd(&self, way: Way, kind: StreamKind, count: usize) -> Crowd {
        let crowd = Crowd::open(self.entry(way).0, service(way), kind, count, &self.written).await;
        self.written.wait_until_still().await;
        crowd
    }

    /// The process ids of the near and the far proxy.
    pub(crate) fn pids(&self, way: Way) -> [u32; 2] {
        [&self.near, &self.far].map(|side| side.proxy(way).pid().expect("it runs"))
    }

    /// The number of proxies that the kernel has killed.
    pub(crate) fn kills(&self) -> u64 {
        self.near.groups.iter().chain(&self.far.groups).map(Cgroup::kills).sum()
    }
}

fn service(way: Way) -> &'static str {
    if way == Way::Sidecars { "meshed" } else { "plain" }
}
