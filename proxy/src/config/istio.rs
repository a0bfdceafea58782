//! The section `istio`, which sidecars and gateways have.

use std::fmt;
use std::path::Path;

use http::uri::Authority;

use super::section::{Section, text};
use crate::istiod::{DIRECTORY, IstioConfig};

/// Reads the section of a file in the directory `base`.
pub fn read(section: &mut Section<'_>, base: &Path) -> Option<IstioConfig> {
    let address = section.required("address", |text| match text.parse::<Authority>() {
        Ok(address) if address.port_u16().is_some() => Ok(text.to_owned()),
        _ => Err("write istiod's host and port, such as istiod.istio-system.svc:15012"),
    });
    let cluster_id = section.value("cluster_id", text);
    let trust_domain = section.value("trust_domain", text);
    let directory = base.join(section.value("directory", text).as_deref().unwrap_or(DIRECTORY));
    Some(IstioConfig { address: address?, cluster_id, trust_domain, directory })
}

impl fmt::Display for IstioConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "istio:\n  address: {:?}", self.address)?;
        self.cluster_id.iter().try_for_each(|cluster_id| writeln!(f, "  cluster_id: {cluster_id:?}"))?;
        self.trust_domain.iter().try_for_each(|domain| writeln!(f, "  trust_domain: {domain:?}"))?;
        writeln!(f, "  directory: {:?}", self.directory)
    }
}
