//! The `istio` section of the sidecar and gateway configuration.

use std::fmt;
use std::path::{Path, PathBuf};

use http::uri::Authority;
use serde::Serialize;

use super::section::{ConfigSection, text};

/// The default of [`IstioConfig::directory`]: the volume's mount path in pods.
pub const DIRECTORY_DEFAULT: &str = "/var/run/secrets/isthmus-istio";
/// The default of [`IstioConfig::trust_domain`], as in Istio.
pub const TRUST_DOMAIN: &str = "cluster.local";
/// The file with the service account's token.
pub const TOKEN_FILE: &str = "token";
/// The name of the file with istiod's root certificates, which is its key in the ConfigMap `istio-ca-root-cert`.
pub const ROOTS_FILE: &str = "root-cert.pem";

/// The settings for connecting to istiod.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct IstioConfig {
    /// istiod's host and port. The host must be the name in istiod's certificate.
    pub address: String,
    /// Istio's name for this cluster, which an istiod in another cluster needs to check the token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// Istio's trust domain, for the identity in the certificate request; [`TRUST_DOMAIN`] if `None`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trust_domain: Option<String>,
    /// The directory of [`TOKEN_FILE`] and [`ROOTS_FILE`].
    pub directory: PathBuf,
}

/// Reads the `istio` section. A relative `directory` is resolved against `base`, the configuration file's directory.
pub fn read(section: &mut ConfigSection<'_>, base: &Path) -> Option<IstioConfig> {
    let address = section.required("address", |text| match text.parse::<Authority>() {
        Ok(address) if address.port_u16().is_some() => Ok(text.to_owned()),
        _ => Err("write istiod's host and port, such as istiod.istio-system.svc:15012"),
    });
    let cluster_id = section.value("cluster_id", text);
    let trust_domain = section.value("trust_domain", text);
    let directory = base.join(section.value("directory", text).as_deref().unwrap_or(DIRECTORY_DEFAULT));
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
