//! The demo asks its gateways as an operator does: over the admin socket in the data directory.

use std::time::Duration;

use isthmus_api::{Clusters, Grant, Invitation, Services, Status, TokenCreated, TokenRequest, Tokens};
use isthmus_cli::client::{AdminAddress, AdminClient};
use isthmus_model::name::spiffe::WorkloadName;
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::registry::token::ClusterRole;
use serde::de::DeserializeOwned;

use super::layout::{DemoCluster, DemoWorkload, NAMESPACE, service_name};

/// The lifetime of a join token, which is used at once.
const JOIN_TTL: Duration = Duration::from_secs(600);
/// The lifetime of a workload's token, which must outlast any session with the demo.
const WORKLOAD_TTL: Duration = Duration::from_secs(30 * 24 * 3600);

/// One gateway's admin API.
#[derive(Debug)]
pub(super) struct Admin(AdminClient);

impl Admin {
    /// Returns the admin API of `cluster`.
    pub(super) fn from_cluster(cluster: &DemoCluster) -> Self {
        Self(AdminClient::new(AdminAddress::Socket(cluster.config.admin_socket())))
    }

    async fn read<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        Ok(serde_json::from_value(self.0.get(path).await?)?)
    }

    /// Returns the status of the gateway and its federation.
    pub(super) async fn status(&self) -> anyhow::Result<Status> {
        self.read("/v1/status").await
    }

    /// The member clusters.
    pub(super) async fn clusters(&self) -> anyhow::Result<Clusters> {
        self.read("/v1/clusters").await
    }

    /// Every service that the gateway knows.
    pub(super) async fn services(&self) -> anyhow::Result<Services> {
        self.read("/v1/services").await
    }

    /// The tokens on record.
    pub(super) async fn tokens(&self) -> anyhow::Result<Tokens> {
        self.read("/v1/tokens").await
    }

    /// Creates a token with which `cluster` may join.
    pub(super) async fn mint_join_token(&self, cluster: &DemoCluster) -> anyhow::Result<String> {
        // Request the keeper role: by default, a cluster without an open port joins as a guest.
        let invitation =
            Invitation { role: Some(ClusterRole::Keeper), ..Invitation::for_cluster(cluster.config.cluster.clone()) };
        self.mint(Grant::Join(invitation), JOIN_TTL).await
    }

    /// Creates a token with which sidecars of `workload` get its identity.
    pub(super) async fn mint_workload_token(&self, workload: &DemoWorkload) -> anyhow::Result<String> {
        self.mint(Grant::Workload { workload: workload_name(workload) }, WORKLOAD_TTL).await
    }

    async fn mint(&self, grant: Grant, ttl: Duration) -> anyhow::Result<String> {
        let request = TokenRequest { grant, ttl_seconds: ttl.as_secs() };
        let created: TokenCreated = serde_json::from_value(self.0.post("/v1/tokens", &request).await?)?;
        Ok(created.token)
    }
}

/// Returns the identity that a workload runs as.
pub(super) fn workload_name(workload: &DemoWorkload) -> WorkloadName {
    let ServiceName { name, .. } = service_name(workload.service.name);
    let namespace = NAMESPACE.parse().expect("the bookshop's namespace has a valid name");
    WorkloadName { namespace, service_account: name }
}

/// Returns the reachable clusters that offer a service, as the queried gateway sees them.
pub(super) fn offering(services: &Services, service: &str) -> Vec<ClusterName> {
    let name = service_name(service);
    let found = services.services.iter().find(|known| known.name == name).filter(|known| known.federated);
    let backends = found.into_iter().flat_map(|known| &known.backends);
    backends.filter(|backend| backend.exported && backend.ready > 0).map(|backend| backend.cluster.clone()).collect()
}
