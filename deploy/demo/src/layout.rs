//! The demo's layout: the workloads of each cluster, and every address and path. Pure.
//!
//! Each cluster has a /24 of loopback addresses and a /16 for virtual ones, so that all ports can be the fixed ones and
//! an address identifies its owner. A service has the same last octet in each cluster.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use isthmus_config::GatewayConfig;
use isthmus_model::name::ServiceName;
use isthmus_settings::sidecar::{INBOUND_PORT, OUTBOUND_PORT};

/// The federation's domain.
pub(super) const FEDERATION: &str = "acme.mesh";
/// The namespace of the bookshop.
pub(super) const NAMESPACE: &str = "shop";
/// The HTTP port of the bookshop's services.
pub(super) const HTTP_PORT: u16 = 9080;
/// The port on which `greeter` serves lines over plain TCP.
pub(super) const GREETER_PORT: u16 = 7000;
/// The port on which a sidecar reports readiness.
const SIDECAR_STATUS_PORT: u16 = 15_020;
/// The last octet of a cluster's gateway.
const GATEWAY_HOST: u8 = 1;

/// A service of the bookshop.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DemoService {
    /// Its name, and that of its service account.
    pub(super) name: &'static str,
    /// The last octet of its workloads' addresses.
    host: u8,
    /// The port that callers use, which is also the workloads' own.
    pub(super) port: u16,
    /// The services that it calls.
    pub(super) calls: &'static [&'static str],
    /// Its manifests, a template.
    pub(super) manifests: &'static str,
}

/// The bookshop's services.
pub(super) static SERVICES: [DemoService; 5] = [
    DemoService {
        name: "productpage",
        host: 20,
        port: HTTP_PORT,
        calls: &["reviews", "details"],
        manifests: include_str!("../../sample/productpage.yaml"),
    },
    DemoService {
        name: "reviews",
        host: 21,
        port: HTTP_PORT,
        calls: &["ratings"],
        manifests: include_str!("../../sample/reviews.yaml"),
    },
    DemoService {
        name: "details",
        host: 22,
        port: HTTP_PORT,
        calls: &[],
        manifests: include_str!("../../sample/details.yaml"),
    },
    DemoService {
        name: "ratings",
        host: 23,
        port: HTTP_PORT,
        calls: &[],
        manifests: include_str!("../../sample/ratings.yaml"),
    },
    DemoService {
        name: "greeter",
        host: 24,
        port: GREETER_PORT,
        calls: &[],
        manifests: include_str!("../../sample/greeter.yaml"),
    },
];

/// A cluster's name and region, and its workloads as (service, version).
struct DemoSite {
    name: &'static str,
    region: &'static str,
    /// Whether the cluster's gateway has no open port, as if it were behind NAT.
    is_behind_nat: bool,
    workloads: &'static [(&'static str, &'static str)],
}

/// The demo's clusters. The founder comes first.
static SITES: [DemoSite; 3] = [
    DemoSite {
        name: "us-east",
        region: "us-east-1",
        is_behind_nat: false,
        workloads: &[("productpage", "v1"), ("reviews", "v1"), ("details", "v1")],
    },
    DemoSite {
        name: "us-west",
        region: "us-west-2",
        is_behind_nat: false,
        workloads: &[("productpage", "v1"), ("reviews", "v2"), ("ratings", "v1"), ("greeter", "v1")],
    },
    DemoSite {
        name: "eu-central",
        region: "eu-central-1",
        is_behind_nat: true,
        workloads: &[("reviews", "v3"), ("ratings", "v1"), ("greeter", "v1")],
    },
];

/// How many clusters there are.
pub(super) const CLUSTERS: u8 = 3;

/// The whole demo.
#[derive(Debug)]
pub(super) struct Layout {
    /// The state directory, absolute.
    pub(super) dir: PathBuf,
    /// The clusters. The founder comes first.
    pub(super) clusters: Vec<DemoCluster>,
}

/// A cluster.
#[derive(Debug)]
pub(super) struct DemoCluster {
    /// Its name.
    pub(super) name: &'static str,
    /// Its region.
    pub(super) region: &'static str,
    /// Its subdirectory of the state directory.
    pub(super) dir: PathBuf,
    /// Its gateway's configuration.
    pub(super) config: GatewayConfig,
    /// Its workloads.
    pub(super) workloads: Vec<DemoWorkload>,
}

/// An application process with its sidecar.
#[derive(Debug)]
pub(super) struct DemoWorkload {
    /// The cluster that it is in.
    pub(super) cluster: &'static str,
    /// The service that it is an instance of.
    pub(super) service: &'static DemoService,
    /// Its version.
    pub(super) version: &'static str,
    /// The workload's IP address.
    pub(super) ip: Ipv4Addr,
    /// The sidecar's configuration file.
    pub(super) config_file: PathBuf,
    /// The sidecar's token file.
    pub(super) token_file: PathBuf,
}

impl Layout {
    /// Lays out a demo in `dir`, with its clusters at 127.0.`block`.0/24 and the next two /24 networks.
    pub(super) fn new(dir: &Path, block: u8) -> Self {
        let blocks = (0..CLUSTERS).map(|index| block.saturating_add(index));
        let clusters = SITES.iter().zip(blocks).enumerate();
        Self {
            dir: dir.to_owned(),
            clusters: clusters.map(|(index, (site, block))| DemoCluster::new(site, dir, block, index == 0)).collect(),
        }
    }

    /// The cluster that founds the federation.
    pub(super) fn founder(&self) -> &DemoCluster {
        &self.clusters[0]
    }

    /// The cluster of that name.
    pub(super) fn cluster(&self, name: &str) -> &DemoCluster {
        self.clusters.iter().find(|cluster| cluster.name == name).expect("only clusters of the layout are asked for")
    }

    /// Every workload.
    pub(super) fn workloads(&self) -> impl Iterator<Item = &DemoWorkload> {
        self.clusters.iter().flat_map(|cluster| &cluster.workloads)
    }

    /// The clusters that run `service`.
    pub(super) fn clusters_running(&self, service: &str) -> impl Iterator<Item = &DemoCluster> {
        self.clusters.iter().filter(move |cluster| cluster.workloads.iter().any(|w| w.service.name == service))
    }

    /// Returns the path of the file that describes the demo to programs.
    pub(super) fn document(&self) -> PathBuf {
        self.dir.join("demo.json")
    }
}

impl DemoCluster {
    fn new(site: &'static DemoSite, base: &Path, block: u8, found: bool) -> Self {
        let dir = base.join(site.name);
        let DemoSite { name, region, .. } = site;
        let address = Ipv4Addr::new(127, 0, block, GATEWAY_HOST);
        let advertise = if site.is_behind_nat { "advertise: []\n" } else { "" };
        let text = format!(
            "federation: {FEDERATION}\ncluster: {name}\nlocality: {region}/a\nfound: {found}\ndata_dir: data\n\
             manifests: manifests\naddress: {address}\nvip_range: 127.{block}.0.0/16\ndrain: 2s\n{advertise}"
        );
        let config = GatewayConfig::parse(&text, &dir).expect("the demo's own configuration is valid");
        let workloads = site.workloads.iter().map(|(service, version)| {
            let service = SERVICES.iter().find(|known| known.name == *service).expect("sites name known services");
            DemoWorkload {
                cluster: name,
                service,
                version,
                ip: Ipv4Addr::new(127, 0, block, service.host),
                config_file: dir.join(format!("sidecars/{}.yaml", service.name)),
                token_file: dir.join(format!("sidecars/{}.token", service.name)),
            }
        });
        Self { name, region, workloads: workloads.collect(), config, dir }
    }

    /// Its gateway's configuration file.
    pub(super) fn config_file(&self) -> PathBuf {
        self.dir.join("gateway.yaml")
    }

    /// The directory of its manifests.
    pub(super) fn manifests(&self) -> PathBuf {
        self.dir.join("manifests")
    }

    /// Whether its gateway is a member already.
    pub(super) fn is_member(&self) -> bool {
        self.config.data_dir.join("node.json").exists()
    }

    /// Its workload of `service`.
    pub(super) fn workload(&self, service: &str) -> &DemoWorkload {
        let found = self.workloads.iter().find(|workload| workload.service.name == service);
        found.expect("only workloads of the layout are asked for")
    }
}

impl DemoWorkload {
    fn at(&self, port: u16) -> SocketAddr {
        (self.ip, port).into()
    }

    /// Returns the address of the application's service port.
    pub(super) fn app(&self) -> SocketAddr {
        self.at(self.service.port)
    }

    /// Returns the application's HTTP address; every application has one.
    pub(super) fn http(&self) -> SocketAddr {
        self.at(HTTP_PORT)
    }

    /// The sidecar's forward proxy.
    pub(super) fn outbound(&self) -> SocketAddr {
        self.at(OUTBOUND_PORT)
    }

    /// Returns the address on which the sidecar accepts sessions.
    pub(super) fn inbound(&self) -> SocketAddr {
        self.at(INBOUND_PORT)
    }

    /// Returns the address on which the sidecar reports readiness.
    pub(super) fn status(&self) -> SocketAddr {
        self.at(SIDECAR_STATUS_PORT)
    }
}

/// The name of a service of the bookshop.
pub(super) fn service_name(service: &str) -> ServiceName {
    format!("{NAMESPACE}/{service}").parse().expect("the bookshop's services have valid names")
}

/// `host:port` of a service of the bookshop, anywhere in the federation.
pub(super) fn authority(service: &DemoService) -> String {
    format!("{}:{}", service_name(service.name).host(), service.port)
}

/// A service of the bookshop by its name.
pub(super) fn service(name: &str) -> &'static DemoService {
    SERVICES.iter().find(|service| service.name == name).expect("only services of the bookshop are asked for")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn addresses(layout: &Layout) -> Vec<SocketAddr> {
        let gateways = layout.clusters.iter().flat_map(|cluster| cluster.config.listen.all().map(|(_, at)| at));
        let workloads = layout.workloads().flat_map(|w| [w.app(), w.outbound(), w.inbound(), w.status()]);
        gateways.chain(workloads).collect()
    }

    #[test]
    fn layout_uses_the_documented_addresses() {
        let layout = Layout::new(Path::new("/demo"), 11);
        let east = layout.founder();
        assert_eq!((east.name, east.config.found), ("us-east", true));
        assert_eq!(east.config.listen.egress, ([127, 0, 11, 1], 15001).into());
        assert_eq!(east.config.listen.admin, ([127, 0, 11, 1], 15000).into());
        assert_eq!(east.workload("reviews").app(), ([127, 0, 11, 21], 9080).into());
        assert_eq!(east.config.admin_socket(), Path::new("/demo/us-east/data/admin.sock"));
        let eu = layout.cluster("eu-central");
        assert_eq!((eu.config.listen.dns, eu.config.found), (([127, 0, 13, 1], 15053).into(), false));
        assert_eq!(eu.config.vip_range.map(|range| range.to_string()).as_deref(), Some("127.13.0.0/16"));
        assert_eq!(authority(service("greeter")), "greeter.shop.svc.clusterset.local:7000");
    }

    #[test]
    fn addresses_are_unique_within_a_demo_and_across_adjacent_blocks() {
        let first = addresses(&Layout::new(Path::new("/demo"), 11));
        let all: BTreeSet<SocketAddr> =
            first.iter().copied().chain(addresses(&Layout::new(Path::new("/demo"), 11 + CLUSTERS))).collect();
        assert_eq!(all.len(), first.len() * 2);
    }

    #[test]
    fn details_runs_in_one_cluster_and_other_services_in_several() {
        let layout = Layout::new(Path::new("/demo"), 250);
        for (service, local_instances) in
            [("details", 1), ("reviews", 3), ("ratings", 2), ("greeter", 2), ("productpage", 2)]
        {
            assert_eq!(layout.clusters_running(service).count(), local_instances, "{service}");
        }
    }
}
