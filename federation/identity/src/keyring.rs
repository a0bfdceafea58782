//! A gateway's two signing keys, before and after they are certified, and their files.
//!
//! | files | purpose |
//! | --- | --- |
//! | `gateway.key`, `gateway.crt` | the gateway's own identity, signed by the root |
//! | `cluster.key`, `cluster.crt` | the cluster's intermediate, which signs workloads |
//!
//! The files share one directory, which is replaced as a whole: a renewal is prepared in a sibling directory and
//! renamed into place. The root, not the intermediate, signs the gateway's certificate, so a stolen intermediate key
//! can forge that cluster's workloads but not a gateway.

use std::fs;
use std::path::{Path, PathBuf};

use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::registry::node::{NodeCertificates, Requests};
use rustls::pki_types::CertificateDer;

use crate::authority::ClusterAuthority;
use crate::certificate::{self, ValidityPeriod};
use crate::error::IdentityError;
use crate::file::{self, Secrecy};
use crate::key::PrivateKey;
use crate::renewal::endorsing_subject;

const GATEWAY_KEY: &str = "gateway.key";
const GATEWAY_CERTIFICATE: &str = "gateway.crt";
const CLUSTER_KEY: &str = "cluster.key";
const CLUSTER_CERTIFICATE: &str = "cluster.crt";

/// Keys that are not certified yet.
#[derive(Clone, Debug)]
pub struct GatewayKeys {
    gateway: PrivateKey,
    authority: PrivateKey,
}

impl GatewayKeys {
    /// Makes both keys.
    ///
    /// # Errors
    /// [`IdentityError::Crypto`] when the system has no randomness.
    pub fn generate() -> Result<Self, IdentityError> {
        Ok(Self { gateway: PrivateKey::generate()?, authority: PrivateKey::generate()? })
    }

    /// Loads the keys from `dir`, generating and saving any that are missing, so that a retried request has the same
    /// keys.
    ///
    /// # Errors
    /// When a file operation fails, or an existing key file is unusable.
    pub fn load_or_generate(dir: &Path) -> Result<Self, IdentityError> {
        file::create_dir(dir)?;
        let gateway = dir.join(GATEWAY_KEY);
        let cluster = dir.join(CLUSTER_KEY);
        let load = |path: &Path| {
            if path.exists() {
                return PrivateKey::load(path);
            }
            let key = PrivateKey::generate()?;
            key.save(path)?;
            Ok(key)
        };
        Ok(Self { gateway: load(&gateway)?, authority: load(&cluster)? })
    }

    /// Returns the CSRs for both keys.
    ///
    /// # Errors
    /// [`IdentityError::Crypto`] when signing fails.
    pub fn requests(&self) -> Result<Requests, IdentityError> {
        Ok(Requests {
            gateway_key: self.gateway.digest(),
            authority_key: self.authority.digest(),
            gateway: self.gateway.csr()?.into(),
            authority: self.authority.csr()?.into(),
        })
    }

    /// Returns the CSRs for both keys, [endorsed](crate::renewal) by the current key of gateway `id`.
    ///
    /// # Errors
    /// [`IdentityError::Crypto`] when signing fails.
    pub fn renewal_requests(&self, id: &SpiffeId, current_key: &PrivateKey) -> Result<Requests, IdentityError> {
        let requests = self.requests()?;
        let subject = endorsing_subject(id, current_key, &requests)?;
        Ok(Requests { gateway: self.gateway.csr_with(subject, Vec::new())?.into(), ..requests })
    }

    /// Pairs the keys with the certificates issued for them.
    ///
    /// # Errors
    /// When a certificate does not match its key, or is of the wrong kind.
    pub fn into_credentials(self, certificates: &NodeCertificates) -> Result<GatewayCredentials, IdentityError> {
        GatewayCredentials::new(self, certificates.gateway.0.clone(), certificates.intermediate.0.clone())
    }
}

/// A gateway's keys with their certificates.
#[derive(Debug)]
pub struct GatewayCredentials {
    key: PrivateKey,
    certificate: CertificateDer<'static>,
    id: SpiffeId,
    authority: ClusterAuthority,
}

impl GatewayCredentials {
    fn new(keys: GatewayKeys, gateway: Vec<u8>, intermediate: Vec<u8>) -> Result<Self, IdentityError> {
        let flawed = |reason: &str| IdentityError::Certificate { role: "gateway", reason: reason.to_owned() };
        let authority = ClusterAuthority::new(keys.authority, intermediate)?;
        let certificate = CertificateDer::from(gateway);
        let id = {
            let parsed = certificate::parse(&certificate).map_err(flawed)?;
            if !certificate::key_digest(&parsed).constant_time_eq(&keys.gateway.digest()) {
                return Err(IdentityError::KeyMismatch);
            }
            certificate::spiffe_id(&parsed).map_err(|error| flawed(&error.to_string()))?
        };
        if !id.is_gateway() || id.trust_domain != *authority.trust_domain() {
            return Err(flawed("it does not name a gateway of the intermediate's trust domain"));
        }
        Ok(Self { key: keys.gateway, certificate, id, authority })
    }

    /// Reads a directory.
    ///
    /// # Errors
    /// When a file is missing, unreadable, or does not belong to the others.
    pub fn load(dir: &Path) -> Result<Self, IdentityError> {
        let read = |name: &str| file::read_certificate(&dir.join(name)).map(|der| der.to_vec());
        let gateway = read(GATEWAY_CERTIFICATE)?;
        let intermediate = read(CLUSTER_CERTIFICATE)?;
        let gateway_key = PrivateKey::load(&dir.join(GATEWAY_KEY))?;
        let authority = PrivateKey::load(&dir.join(CLUSTER_KEY))?;
        Self::new(GatewayKeys { gateway: gateway_key, authority }, gateway, intermediate)
    }

    /// Writes all files into `next`, then renames it to `current`. [`recover`] handles a crash in between.
    ///
    /// # Errors
    /// When a file operation fails.
    pub fn install(&self, next: &Path, current: &Path) -> Result<(), IdentityError> {
        file::create_dir(next)?;
        self.key.save(&next.join(GATEWAY_KEY))?;
        self.authority.key().save(&next.join(CLUSTER_KEY))?;
        file::write_certificate(&next.join(CLUSTER_CERTIFICATE), self.authority.certificate())?;
        file::write_certificate(&next.join(GATEWAY_CERTIFICATE), &self.certificate)?;
        swap(next, current)
    }

    /// Writes the gateway's own key and certificate to one file, with the root that signed it. The cluster's signing
    /// key is not included.
    ///
    /// # Errors
    /// When a file operation fails.
    pub fn save_own(&self, path: &Path, root: &[u8]) -> Result<(), IdentityError> {
        let sections = [("PRIVATE KEY", self.key.pkcs8()), ("CERTIFICATE", &self.certificate), ("CERTIFICATE", root)];
        file::write_sections(path, sections, Secrecy::Owner)
    }

    /// The gateway's own key.
    #[must_use]
    pub fn key(&self) -> &PrivateKey {
        &self.key
    }

    /// The gateway's own certificate chain, DER: one certificate, which the root signed.
    #[must_use]
    pub fn chain(&self) -> Vec<Vec<u8>> {
        vec![self.certificate.to_vec()]
    }

    /// The gateway's SPIFFE ID.
    #[must_use]
    pub fn id(&self) -> &SpiffeId {
        &self.id
    }

    /// The start and end of the period in which both certificates are valid.
    #[must_use]
    pub fn lifetime(&self) -> (std::time::SystemTime, std::time::SystemTime) {
        let (not_before, not_after) = self.authority.lifetime();
        let own = certificate::parse(&self.certificate).map(|parsed| ValidityPeriod::of(&parsed));
        own.map_or((not_before, not_after), |own| (own.not_before.max(not_before), own.not_after.min(not_after)))
    }

    /// The cluster's intermediate.
    #[must_use]
    pub fn authority(&self) -> &ClusterAuthority {
        &self.authority
    }
}

fn outdated(current: &Path) -> PathBuf {
    current.with_extension("old")
}

fn swap(next: &Path, current: &Path) -> Result<(), IdentityError> {
    let old = outdated(current);
    let failed = |action, path: &Path| {
        let path = path.to_owned();
        move |source| IdentityError::File { action, path, source }
    };
    if old.exists() {
        fs::remove_dir_all(&old).map_err(failed("remove", &old))?;
    }
    if current.exists() {
        fs::rename(current, &old).map_err(failed("set aside", current))?;
    }
    fs::rename(next, current).map_err(failed("put in place", next))?;
    if old.exists() {
        fs::remove_dir_all(&old).map_err(failed("remove", &old))?;
    }
    file::sync_dir(current.parent().unwrap_or(current))
}

/// Moves the installed credentials from `current` back to `next`, to be installed again. Does nothing if `next` exists
/// or `current` does not.
///
/// # Errors
/// When the rename fails.
pub fn set_back(current: &Path, next: &Path) -> Result<(), IdentityError> {
    if next.exists() || !current.exists() {
        return Ok(());
    }
    fs::rename(current, next).map_err(|source| IdentityError::File {
        action: "set back",
        path: current.to_owned(),
        source,
    })
}

/// Finishes an [`install`](GatewayCredentials::install) that a crash interrupted. If `current` is missing, a complete
/// `next` takes its place; failing that, the previous credentials are restored.
///
/// # Errors
/// When a file operation fails.
pub fn recover(next: &Path, current: &Path) -> Result<(), IdentityError> {
    if current.exists() {
        // Only the last step can be missing: removing the replaced keys.
        let old = outdated(current);
        return match fs::remove_dir_all(&old) {
            Err(source) if old.exists() => Err(IdentityError::File { action: "remove", path: old, source }),
            _ => Ok(()),
        };
    }
    if next.exists() && GatewayCredentials::load(next).is_ok() {
        return swap(next, current);
    }
    let old = outdated(current);
    if old.exists() {
        fs::rename(&old, current).map_err(|source| IdentityError::File { action: "bring back", path: old, source })?;
    }
    Ok(())
}
