//! TLS origination to applications that terminate TLS themselves: instances without a sidecar, and external hosts.

use std::hash::{Hash, Hasher};

use serde::{Deserialize, Serialize};

/// Maximum number of names that a server's certificate is checked against.
pub const NAMES_MAX: usize = 16;
/// Maximum size of the CA certificates in PEM, in bytes.
pub const ROOTS_BYTES_MAX: usize = 64 * 1024;

/// The TLS settings for connecting to such an application.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerTls {
    /// The server name in the TLS handshake; `None` for the host of the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_name: Option<String>,
    /// The certificate must be valid for one of these names or, if empty, for the server name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
    /// The trusted CA certificates in PEM; `None` for the system's trust store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub roots: Option<String>,
}

impl ServerTls {
    /// Returns settings that trust no CA, for an application that cannot be verified: it gets no requests, not even in
    /// plaintext.
    #[must_use]
    pub fn closed() -> Self {
        Self { roots: Some(String::new()), ..Self::default() }
    }
}

/// Skips the certificates, which are long and rarely the only difference.
impl Hash for ServerTls {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.server_name.hash(state);
        self.names.hash(state);
    }
}
