//! WorkloadEntry (`networking.istio.io`): a machine that Services and ServiceEntries select by its labels, like a pod.

use std::collections::BTreeMap;
use std::net::IpAddr;

use isthmus_model::service::selection::Labels;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::endpoint_slice::{self, SERVICE_ACCOUNT_ANNOTATION, SERVICE_NAME_LABEL};
use super::{FieldError, ISTIO_TLS_LABEL, IstioSidecar, ReadOptions, SliceRecord};

/// The manifest.
pub(crate) type Manifest = super::Manifest<WorkloadEntrySpec>;

/// A machine, also as an endpoint of a ServiceEntry.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct WorkloadEntrySpec {
    pub(super) address: String,
    #[serde(default)]
    pub(super) ports: BTreeMap<String, i32>,
    #[serde(default)]
    pub(super) labels: Labels,
    pub(super) service_account: Option<String>,
    network: Option<Value>,
    locality: Option<Value>,
    weight: Option<Value>,
}

impl WorkloadEntrySpec {
    pub(super) fn report_unused(&self, warnings: &mut Vec<FieldError>) {
        for (field, value) in [("network", &self.network), ("locality", &self.locality), ("weight", &self.weight)] {
            if value.as_ref().is_some_and(|value| value != "") {
                warnings.push(FieldError::about(
                    field,
                    format!("{field} has no effect: instances are chosen by latency and load"),
                ));
            }
        }
    }
}

/// Reads a WorkloadEntry as an EndpointSlice of one instance that belongs to no service.
///
/// # Errors
/// As for an EndpointSlice.
pub(crate) fn convert(
    manifest: &Manifest,
    rules: &ReadOptions,
    warnings: &mut Vec<FieldError>,
) -> Result<SliceRecord, FieldError> {
    let WorkloadEntrySpec { address, ports, labels, service_account, .. } = &manifest.spec;
    manifest.spec.report_unused(warnings);
    let parsed: IpAddr = address
        .parse()
        .map_err(|_| FieldError::about(address, format!("address: {address:?} is not an IP address")))?;
    let mut annotations: BTreeMap<String, String> =
        Deserialize::deserialize(manifest.annotations()).unwrap_or_default();
    annotations.extend(service_account.clone().map(|account| (SERVICE_ACCOUNT_ANNOTATION.to_owned(), account)));
    let slice = json!({
        "metadata": { "labels": { SERVICE_NAME_LABEL: "none" }, "annotations": annotations },
        "addressType": if parsed.is_ipv4() { "IPv4" } else { "IPv6" },
        "ports": ports.iter().map(|(name, port)| json!({ "name": name, "port": port })).collect::<Vec<_>>(),
        "endpoints": [{ "addresses": [address] }],
    });
    let slice = serde_json::from_value(slice).map_err(|error| FieldError::new(error.to_string()))?;
    // As in Istio, the labels of the object have precedence over those in its specification.
    let mut all = labels.clone();
    all.extend(Labels::deserialize(manifest.labels()).unwrap_or_default());
    // Istio takes a machine with a service account to have its sidecar, unless the label says otherwise.
    let (name, value) = ISTIO_TLS_LABEL;
    let implied = service_account.iter().map(|_| (name.to_owned(), value.to_owned()));
    let istio = IstioSidecar::of(&implied.chain(all.clone()).collect(), &annotations, rules);
    Ok(SliceRecord { service: None, istio, labels: all, ..endpoint_slice::convert(&slice, rules, warnings)? })
}
