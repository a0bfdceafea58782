//! Decides whether the first gateway of a cluster with `found: true` founds the federation, and under which root.
//!
//! A ConfigMap records the decision, so that a gateway that lost its volume does not found a second federation. A
//! rebuilt cluster has lost the ConfigMap too, so it first asks its peers whether the federation exists.

use std::collections::BTreeMap;
use std::time::SystemTime;

use isthmus_config::GatewayConfig;
use isthmus_config::kube::{FOUNDER_MAP, NAMESPACE, ROOT_SECRET};
use isthmus_federation::data_dir::DataDir;
use isthmus_federation::member;
use isthmus_identity::RootAuthority;
use isthmus_settings::registry::GatewayName;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::Api;
use kube::api::{ObjectMeta, PostParams};

use super::InPod;
use super::enroll::{EnrollStep, StepError};
use crate::peering::paths::GatewayConnector;

const FOUNDER_KEY: &str = "founder-key";

impl InPod {
    /// Returns the next step in creating the federation. `None` if this gateway must join an existing federation
    /// instead.
    pub(super) async fn founding_step(
        &self,
        (name, data): (&GatewayName, &DataDir),
        config: &GatewayConfig,
        connector: &GatewayConnector,
    ) -> Result<Option<EnrollStep>, StepError> {
        let maps: Api<ConfigMap> = Api::namespaced(self.client.clone(), NAMESPACE);
        let key = member::founder_key(name, data)?.to_string();
        let known = maps.get_opt(FOUNDER_MAP).await?.map(|map| map.data.unwrap_or_default());
        if known.as_ref().is_some_and(|known| known.get(FOUNDER_KEY) != Some(&key)) {
            return Ok(None);
        }
        let peers = if known.is_none() { &config.join.peers[..] } else { &[] };
        if let Some(peer) = member::find_peer(name, peers, config.join.timeouts(), &connector.join_connectors()).await {
            tracing::warn!(%peer, "the federation exists already, so this gateway joins it instead of founding it");
            maps.create(
                &PostParams::default(),
                &founder_config_map(format!("none: the federation answered at {peer}")),
            )
            .await?;
            return Ok(None);
        }
        let root = match root_from_secret(self.secrets().get_opt(ROOT_SECRET).await?, config) {
            Ok(root) => root,
            Err(reason) => {
                return Ok(Some(EnrollStep::Wait(format!("founding is waiting for Secret {ROOT_SECRET}: {reason}"))));
            }
        };
        if known.is_none() {
            maps.create(&PostParams::default(), &founder_config_map(key)).await?;
        }
        Ok(Some(EnrollStep::Found(root.map(Box::new))))
    }
}

fn founder_config_map(founder: String) -> ConfigMap {
    let metadata = ObjectMeta { name: Some(FOUNDER_MAP.to_owned()), ..ObjectMeta::default() };
    ConfigMap { metadata, data: Some(BTreeMap::from([(FOUNDER_KEY.to_owned(), founder)])), ..ConfigMap::default() }
}

/// Returns the root CA in `secret`, or `None` if a new root should be generated. Fails if the declared credentials pin
/// a root that `secret` does not hold.
fn root_from_secret(secret: Option<Secret>, config: &GatewayConfig) -> Result<Option<RootAuthority>, String> {
    let credentials = config.declare.iter().flat_map(|declare| declare.0.credentials.iter().flatten());
    let pinned: Vec<_> = credentials.map(|credential| credential.fingerprint.root).collect();
    let Some(secret) = secret else {
        return if pinned.is_empty() {
            Ok(None)
        } else {
            Err("create the Secret with the root CA of the declared credentials".to_owned())
        };
    };
    let data = secret.data.unwrap_or_default();
    let (certificate, key) =
        data.get("root.crt").zip(data.get("root.key")).ok_or("the Secret must contain root.crt and root.key")?;
    let root = RootAuthority::from_pem(config.federation.clone(), &certificate.0, &key.0, SystemTime::now());
    let root = root.map_err(|error| error.to_string())?;
    if !pinned.is_empty() && !pinned.contains(&root.digest()) {
        return Err("the declared credentials were created for a different root CA".to_owned());
    }
    Ok(Some(root))
}
