//! The entries of a cluster's DNS configuration that forward the federation's names to the gateways.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use k8s_openapi::api::core::v1::{ConfigMap, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ObjectMeta, PostParams};
use kube::{Api, Client, ResourceExt};
use serde_json::json;

use super::corefile::{ZONE, check_others, has_custom_servers, server_block, with_zone, without_zone};
use super::{NAMESPACE, cause, stub_domains};

/// The gateways' DNS service.
const DNS_SERVICE: &str = "isthmus-dns";
/// The namespace of the cluster's DNS.
const DNS_NAMESPACE: &str = "kube-system";
/// The names of CoreDNS's ConfigMap: the usual one, and that of RKE2.
const MAPS: [&str; 2] = ["coredns", "rke2-coredns-rke2-coredns"];
const COREFILE: &str = "Corefile";
/// The ConfigMap with additional server blocks, in AKS and k3s.
const CUSTOM_MAP: &str = "coredns-custom";
const CUSTOM_KEY: &str = "isthmus.server";
/// The ConfigMaps of node-local caches, which pods query instead of CoreDNS: the names in Kubernetes and in Kubespray.
const NODE_CACHE_MAPS: [&str; 2] = ["node-local-dns", "nodelocaldns"];
/// The ConfigMap of kube-dns, as in GKE. GKE's node-local cache reads it too.
const KUBE_DNS_MAP: &str = "kube-dns";
const STUB_DOMAINS: &str = "stubDomains";

/// The annotation of a ConfigMap whose change has not been seen to work. It is written with the change, so that the
/// next leader continues the trial.
const UNPROVEN: &str = "isthmus.dev/unproven";
/// The time in which nodes get a changed ConfigMap, and CoreDNS reloads it.
const RELOAD_DELAY_MAX_SECS: i64 = 180;
const UNKNOWN_DNS: &str = "this cluster has neither CoreDNS nor kube-dns";

/// The cluster's DNS configuration.
pub struct ClusterDns {
    client: Client,
}

/// The result of writing the zone.
#[derive(Default)]
pub struct ZoneWriteResult {
    /// Whether an entry was changed, now or earlier, and is not confirmed yet.
    pub is_unproven: bool,
    /// The reasons why parts of the configuration lack the zone.
    pub failures: Vec<String>,
}

/// An entry of a ConfigMap, which may have to be created.
struct ConfigMapUpdate {
    name: &'static str,
    map: Option<ConfigMap>,
    key: &'static str,
    value: String,
}

impl ConfigMapUpdate {
    fn is_made(&self) -> bool {
        entry(self.map.as_ref(), self.key) == Some(&self.value)
    }
}

fn entry<'a>(map: Option<&'a ConfigMap>, key: &str) -> Option<&'a String> {
    map?.data.as_ref()?.get(key)
}

impl ClusterDns {
    /// The DNS configuration of the cluster that `client` reaches.
    #[must_use]
    pub fn new(client: Client) -> Self {
        Self { client }
    }

    fn maps(&self) -> Api<ConfigMap> {
        Api::namespaced(self.client.clone(), DNS_NAMESPACE)
    }

    /// Adds the zone where it is missing.
    ///
    /// # Errors
    /// When the configuration cannot be read, or the cluster has another DNS server.
    pub async fn configure(&self) -> Result<ZoneWriteResult, String> {
        let address = self.service_address().await?;
        let changes = self.plan_updates(address).await?;
        if changes.is_empty() {
            return Err(format!("{UNKNOWN_DNS}: forward {ZONE} to {address} in its DNS server"));
        }
        let mut configured = ZoneWriteResult::default();
        for change in changes {
            let set = match change {
                Ok(change) => self.apply_update(change).await,
                Err(reason) => Err(reason),
            };
            match set {
                Ok(is_unproven) => configured.is_unproven |= is_unproven,
                Err(reason) => configured.failures.push(reason),
            }
        }
        Ok(configured)
    }

    /// Writes an entry, unless it is there. Returns whether it is unproven.
    async fn apply_update(&self, change: ConfigMapUpdate) -> Result<bool, String> {
        if change.is_made() {
            return Ok(change.map.is_some_and(|map| map.annotations().contains_key(UNPROVEN)));
        }
        let metadata = ObjectMeta { name: Some(change.name.to_owned()), ..ObjectMeta::default() };
        let mut map = change.map.unwrap_or(ConfigMap { metadata, ..ConfigMap::default() });
        map.data.get_or_insert_default().insert(change.key.to_owned(), change.value);
        map.annotations_mut().insert(UNPROVEN.to_owned(), ZONE.to_owned());
        self.write(&map).await.map(|()| true)
    }

    /// Records that the entries work.
    ///
    /// # Errors
    /// When the configuration cannot be read or written.
    pub async fn confirm(&self) -> Result<(), String> {
        self.settle(|_| {}).await
    }

    /// Returns each entry that forwards the zone to `gateways`, or why it cannot be written. Empty if the cluster has
    /// neither CoreDNS nor kube-dns.
    async fn plan_updates(&self, gateways: IpAddr) -> Result<Vec<Result<ConfigMapUpdate, String>>, String> {
        for name in MAPS {
            if let Some(map) = self.map(name).await? {
                let mut changes = vec![self.coredns_update(name, map, gateways).await];
                for name in NODE_CACHE_MAPS {
                    if let Some(map) = self.map(name).await? {
                        changes.push(corefile_update(name, map, gateways));
                    }
                }
                return Ok(changes);
            }
        }
        let Some(map) = self.map(KUBE_DNS_MAP).await? else { return Ok(Vec::new()) };
        let domains = entry(Some(&map), STUB_DOMAINS).map_or("{}", String::as_str);
        let value = stub_domains::with_zone(domains, gateways);
        let change = match value {
            Ok(value) => Ok(ConfigMapUpdate { name: KUBE_DNS_MAP, map: Some(map), key: STUB_DOMAINS, value }),
            Err(reason) => Err(format!("ConfigMap {KUBE_DNS_MAP}: {reason}")),
        };
        Ok(vec![change])
    }

    async fn coredns_update(
        &self,
        name: &'static str,
        map: ConfigMap,
        gateways: IpAddr,
    ) -> Result<ConfigMapUpdate, String> {
        let corefile = entry(Some(&map), COREFILE).cloned().unwrap_or_default();
        if !has_custom_servers(&corefile) {
            return corefile_update(name, map, gateways);
        }
        check_others(&corefile).map_err(|reason| format!("ConfigMap {name}: {reason}"))?;
        let map = self.map(CUSTOM_MAP).await?;
        // Keys without the suffix `.server` are fragments of the root zone's block.
        let is_server = |key: &str| key.ends_with(".server") && key != CUSTOM_KEY;
        for (key, servers) in map.iter().flat_map(|map| map.data.iter().flatten()) {
            if is_server(key) {
                check_others(servers).map_err(|reason| format!("ConfigMap {CUSTOM_MAP}: {key}: {reason}"))?;
            }
        }
        Ok(ConfigMapUpdate { name: CUSTOM_MAP, map, key: CUSTOM_KEY, value: server_block(":53", "", gateways) })
    }

    /// Why gateways cannot configure this cluster's DNS, if they cannot.
    pub async fn obstacle(&self) -> Option<String> {
        match self.plan_updates(Ipv4Addr::UNSPECIFIED.into()).await {
            Ok(changes) if changes.is_empty() => Some(UNKNOWN_DNS.to_owned()),
            Ok(changes) => changes.into_iter().find_map(Result::err),
            Err(reason) => Some(reason),
        }
    }

    /// Whether DNS forwarding for the zone is still being set up: the configuration was written recently, or newly
    /// installed gateways will write it (`gateways_configure`).
    pub async fn is_loading(&self, gateways_configure: bool) -> bool {
        let is_recent = |Time(at): &Time| Timestamp::now().as_second() - at.as_second() < RELOAD_DELAY_MAX_SECS;
        let (Ok(service), Ok(address)) = (self.fetch_dns_service().await, self.service_address().await) else {
            return false;
        };
        let Ok(changes) = self.plan_updates(address).await.and_then(Result::<Vec<_>, _>::from_iter) else {
            return false;
        };
        if !changes.iter().all(ConfigMapUpdate::is_made) {
            return gateways_configure && service.metadata.creation_timestamp.as_ref().is_some_and(is_recent);
        }
        let mut writes = changes.iter().flat_map(|change| &change.map).flat_map(ResourceExt::managed_fields);
        writes.any(|write| write.time.as_ref().is_some_and(is_recent))
    }

    /// Returns the steps an operator must take so that the cluster's DNS forwards the federation's names. `None` if the
    /// configuration already does, though the server may not have read it. `gateways_do` is the setting
    /// `dns.configure`.
    ///
    /// # Errors
    /// When the configuration cannot be read or changed.
    pub async fn remedy(&self, context: &str, gateways_do: bool) -> Result<Option<String>, String> {
        let address = self.service_address().await?;
        let changes: Vec<ConfigMapUpdate> = self.plan_updates(address).await?.into_iter().collect::<Result<_, _>>()?;
        if !changes.is_empty() && changes.iter().all(ConfigMapUpdate::is_made) {
            return Ok(None);
        }
        // If the gateways configure DNS and the entry is missing, they reverted it: pods do not use kube-dns, so a
        // patch would not help.
        let of_kube_dns = changes.iter().find(|change| change.key == STUB_DOMAINS && !gateways_do);
        let Some(ConfigMapUpdate { value, .. }) = of_kube_dns else {
            return Ok(Some(format!("forward {ZONE} to {address} in the cluster's DNS server")));
        };
        let patch = json!({ "data": { STUB_DOMAINS: value } }).to_string().replace('\'', r"'\''");
        Ok(Some(format!(
            "kubectl --context {context} -n {DNS_NAMESPACE} patch configmap {KUBE_DNS_MAP} --type merge -p '{patch}'"
        )))
    }

    async fn fetch_dns_service(&self) -> Result<Service, String> {
        Api::namespaced(self.client.clone(), NAMESPACE).get(DNS_SERVICE).await.map_err(cause)
    }

    async fn service_address(&self) -> Result<IpAddr, String> {
        let service = self.fetch_dns_service().await?;
        let address = service.spec.and_then(|spec| spec.cluster_ip?.parse::<IpAddr>().ok());
        address.ok_or_else(|| format!("Service {DNS_SERVICE} has no address"))
    }

    /// Removes the gateways' entries from all ConfigMaps.
    ///
    /// # Errors
    /// When the configuration cannot be read or written.
    pub async fn restore(&self) -> Result<(), String> {
        self.settle(|data| {
            data.remove(CUSTOM_KEY);
            data.entry(COREFILE.to_owned()).and_modify(|corefile| *corefile = without_zone(corefile));
            // An empty `stubDomains` may not have existed before the change.
            let domains = data.remove(STUB_DOMAINS).map(|domains| stub_domains::without_zone(&domains));
            data.extend(domains.filter(|domains| domains != "{}").map(|domains| (STUB_DOMAINS.to_owned(), domains)));
        })
        .await
    }

    /// Ends the trial in all ConfigMaps, and applies `change` to their entries.
    async fn settle(&self, change: impl Fn(&mut BTreeMap<String, String>)) -> Result<(), String> {
        for name in MAPS.into_iter().chain(NODE_CACHE_MAPS).chain([KUBE_DNS_MAP, CUSTOM_MAP]) {
            let Some(known) = self.map(name).await? else { continue };
            let mut map = known.clone();
            map.metadata.annotations.as_mut().map(|annotations| annotations.remove(UNPROVEN));
            map.data.iter_mut().for_each(&change);
            if map != known {
                self.write(&map).await?;
            }
        }
        Ok(())
    }

    async fn map(&self, name: &str) -> Result<Option<ConfigMap>, String> {
        self.maps().get_opt(name).await.map_err(cause)
    }

    /// Creates a ConfigMap, or replaces one that was just read. Fails if that was changed since.
    async fn write(&self, map: &ConfigMap) -> Result<(), String> {
        let written = match map.resource_version() {
            Some(_) => self.maps().replace(&map.name_any(), &PostParams::default(), map).await,
            None => self.maps().create(&PostParams::default(), map).await,
        };
        written.map(drop).map_err(cause)
    }
}

fn corefile_update(name: &'static str, map: ConfigMap, gateways: IpAddr) -> Result<ConfigMapUpdate, String> {
    let corefile = entry(Some(&map), COREFILE).map_or("", String::as_str);
    let value = with_zone(corefile, gateways).map_err(|reason| format!("ConfigMap {name}: {reason}"))?;
    Ok(ConfigMapUpdate { name, map: Some(map), key: COREFILE, value })
}
