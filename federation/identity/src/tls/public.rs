//! Server certificates for external clients. The operator supplies them in files or Secrets; the federation does not
//! issue them.
//!
//! A client gets the first certificate that is valid for its SNI, and the handshake fails if there is none, so only
//! names in a certificate are served. TLS 1.3 only, as within the federation.
//!
//! Files are read and parsed when they change; a handshake only looks up a name. An unusable file does not block the
//! renewal of other certificates, and its last good version stays in use.

use std::collections::HashSet;
use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};

use isthmus_model::rules::http::HostPattern;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, DnsName, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ServerConfig, version};
use webpki::EndEntityCert;

use super::{PROVIDER, protocols};
use crate::error::IdentityError;
use crate::file::{Secrecy, read_pem};

/// The most certificates in a chain; public CAs use two or three.
const CHAIN_LEN_MAX: usize = 8;

/// The certificates, replaceable at any time. Clones share them.
#[derive(Clone, Default)]
pub struct PublicCertificates(Arc<RwLock<Arc<[ServerCertificate]>>>);

#[derive(Clone)]
struct ServerCertificate {
    file: PathBuf,
    key: Arc<CertifiedKey>,
    /// The certificate's DNS names, in lower case; `*.` matches one label (RFC 9525 §6.3). IP addresses are left out,
    /// because SNI cannot carry them (RFC 6066 §3). The names only select a certificate; the client validates it.
    names: Arc<HashSet<String>>,
    /// The hosts that the certificate is restricted to; empty means no restriction.
    hosts: Vec<HostPattern>,
}

/// A certificate that is not in a file.
pub struct Certificate<'a> {
    /// The certificate's name in error messages.
    pub name: PathBuf,
    /// The chain, PEM.
    pub chain: &'a [u8],
    /// The key, PEM.
    pub key: &'a [u8],
    /// The hosts that the certificate is restricted to; empty means no restriction.
    pub hosts: Vec<HostPattern>,
}

impl ServerCertificate {
    /// Whether the certificate is valid for `name`, which must be in lower case.
    fn is_valid_for(&self, name: &str) -> bool {
        // A certificate may contain `*.example.com`, but that is not a host name and must not match.
        DnsName::try_from(name).is_ok()
            && (self.hosts.is_empty() || self.hosts.iter().any(|host| host.matches(name)))
            && (self.names.contains(name)
                || name.split_once('.').is_some_and(|(_, parent)| self.names.contains(&format!("*.{parent}"))))
    }
}

/// The result of loading certificates.
#[derive(Debug)]
pub struct Reading {
    /// The number of certificates in use.
    pub shown: usize,
    /// The errors of unusable files. The last good version of each, if any, stays in use.
    pub failed: Vec<IdentityError>,
}

impl PublicCertificates {
    /// The most certificates in use at once.
    pub const MAX: usize = 256;

    /// Replaces the certificates with every `NAME.crt` and `NAME.key` pair of a directory, in the order of their names.
    ///
    /// # Errors
    /// When the directory cannot be read, or has no certificates or more than [`Self::MAX`]. The previous ones are
    /// kept.
    pub fn read(&self, directory: &Path) -> Result<Reading, IdentityError> {
        let failed = |source| IdentityError::File { action: "read", path: directory.to_owned(), source };
        let entries = fs::read_dir(directory).map_err(failed)?;
        let mut files = Vec::new();
        for entry in entries {
            let file = entry.map_err(failed)?.path();
            if file.extension().is_some_and(|extension| extension == "crt") {
                files.push(file);
            }
        }
        files.sort();
        if files.is_empty() || files.len() > Self::MAX {
            let (path, expected) = (directory.to_owned(), "1 to 256 certificates, each as NAME.crt with NAME.key");
            return Err(IdentityError::FileContent { path, expected });
        }
        let read = files.into_iter().map(|file| {
            let read = read_one(&file);
            (file, read)
        });
        Ok(self.replace(read))
    }

    /// Replaces the certificates with the first [`Self::MAX`] of `all`.
    pub fn show<'a>(&self, all: impl IntoIterator<Item = Certificate<'a>>) -> Reading {
        self.replace(all.into_iter().take(Self::MAX).map(|Certificate { name, chain, key, hosts }| {
            let read = parse(&name, chain, &name, key).map(|read| ServerCertificate { hosts, ..read });
            (name, read)
        }))
    }

    fn replace(&self, all: impl Iterator<Item = (PathBuf, Result<ServerCertificate, IdentityError>)>) -> Reading {
        let before = self.0.read().unwrap_or_else(PoisonError::into_inner).clone();
        let (mut failed, mut shown) = (Vec::new(), Vec::new());
        for (file, read) in all {
            match read {
                Ok(read) => shown.push(read),
                Err(error) => {
                    failed.push(error);
                    shown.extend(before.iter().find(|known| known.file == file).cloned());
                }
            }
        }
        let count = shown.len();
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = shown.into();
        Reading { shown: count, failed }
    }

    /// Returns a server configuration that presents these certificates.
    #[must_use]
    pub fn server_config(&self, alpn: &[&[u8]]) -> Arc<ServerConfig> {
        let builder = ServerConfig::builder_with_provider(PROVIDER.clone())
            .with_protocol_versions(&[&version::TLS13])
            .expect("the provider has TLS 1.3 suites");
        let mut config = builder.with_no_client_auth().with_cert_resolver(Arc::new(self.clone()));
        config.alpn_protocols = protocols(alpn);
        Arc::new(config)
    }

    /// Whether the certificate selected for the SNI `name` is also valid for `host`.
    #[must_use]
    pub fn covers(&self, name: &str, host: &str) -> bool {
        self.choose(name, |shown| shown.is_valid_for(host)).unwrap_or(false)
    }

    fn choose<T>(&self, name: &str, use_it: impl Fn(&ServerCertificate) -> T) -> Option<T> {
        let all = self.0.read().unwrap_or_else(PoisonError::into_inner).clone();
        all.iter().find(|shown| shown.is_valid_for(name)).map(use_it)
    }
}

impl ResolvesServerCert for PublicCertificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.choose(&hello.server_name()?.to_ascii_lowercase(), |shown| shown.key.clone())
    }
}

impl fmt::Debug for PublicCertificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = self.0.read().unwrap_or_else(PoisonError::into_inner).clone();
        f.debug_list().entries(all.iter().map(|shown| &shown.file)).finish()
    }
}

fn read_one(file: &Path) -> Result<ServerCertificate, IdentityError> {
    let key_file = file.with_extension("key");
    let (chain, key) = (read_pem(file, Secrecy::World)?, read_pem(&key_file, Secrecy::World)?);
    parse(file, &chain, &key_file, &key)
}

fn parse(file: &Path, chain: &[u8], key_file: &Path, key: &[u8]) -> Result<ServerCertificate, IdentityError> {
    let content = |path: &Path, expected| IdentityError::FileContent { path: path.to_owned(), expected };
    let chain: Result<Vec<CertificateDer<'static>>, _> = CertificateDer::pem_slice_iter(chain).collect();
    let chain = chain.ok().filter(|chain| (1..=CHAIN_LEN_MAX).contains(&chain.len()));
    let chain = chain.ok_or_else(|| content(file, "a chain of PEM certificates, the server's own first"))?;
    let leaf = chain.first().and_then(|leaf| EndEntityCert::try_from(leaf).ok());
    let leaf = leaf.ok_or_else(|| content(file, "a server's certificate"))?;
    let names = Arc::new(leaf.valid_dns_names().map(str::to_ascii_lowercase).collect());
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| content(key_file, "a PEM private key"))?;
    let key = PROVIDER
        .key_provider
        .load_private_key(key)
        .map_err(|_| content(key_file, "a key of a kind that TLS 1.3 uses"))?;
    let key = CertifiedKey::new(chain, key);
    // If the key's public half cannot be derived, a mismatch only shows at the first handshake.
    if key.keys_match().is_err_and(|error| matches!(error, rustls::Error::InconsistentKeys(reason) if reason == rustls::InconsistentKeys::KeyMismatch)) {
        return Err(content(key_file, "the key of the certificate beside it"));
    }
    Ok(ServerCertificate { file: file.to_owned(), key: Arc::new(key), names, hosts: Vec::new() })
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;
    use crate::file::{write_certificate, write_pem};

    fn write(directory: &Path, name: &str, hosts: &[&str]) -> KeyPair {
        let key = KeyPair::generate().expect("a key");
        let params = CertificateParams::new(hosts.iter().map(|host| (*host).to_owned()).collect::<Vec<_>>());
        let certificate = params.expect("names").self_signed(&key).expect("signed");
        write_certificate(&directory.join(format!("{name}.crt")), certificate.der()).expect("written");
        write_key(directory, name, &key);
        key
    }

    fn write_key(directory: &Path, name: &str, key: &KeyPair) {
        let file = directory.join(format!("{name}.key"));
        write_pem(&file, "PRIVATE KEY", &key.serialize_der(), Secrecy::Owner).expect("written");
    }

    #[test]
    fn a_client_gets_a_certificate_valid_for_its_sni_or_none() {
        let directory = tempfile::tempdir().expect("a directory");
        let certificates = PublicCertificates::default();
        assert!(certificates.read(directory.path()).expect_err("empty").to_string().contains("1 to 256 certificates"));
        write(directory.path(), "a", &["www.example.com", "example.com"]);
        write(directory.path(), "b", &["*.example.com"]);
        assert_eq!(certificates.read(directory.path()).expect("read").shown, 2);
        let shown = |name: &str| certificates.choose(name, |shown| shown.file.file_stem().map(|stem| stem.to_owned()));
        assert_eq!(shown("www.example.com").flatten(), Some("a".into()));
        assert_eq!(shown("api.example.com").flatten(), Some("b".into()));
        for name in ["example.org", "a.b.example.com", "*.example.com", ".example.com", "com", "10.0.0.1", ""] {
            assert_eq!(shown(name), None, "{name}");
        }
        assert!(certificates.covers("www.example.com", "example.com"));
        assert!(!certificates.covers("www.example.com", "api.example.com"), "the other one is");
        assert!(certificates.covers("api.example.com", "x.example.com"));
    }

    #[test]
    fn a_certificate_is_shown_for_its_hosts_only() {
        let directory = tempfile::tempdir().expect("a directory");
        write(directory.path(), "a", &["www.example.com", "example.org"]);
        let read = |name: &str| fs::read(directory.path().join(name)).expect("written");
        let (chain, key) = (read("a.crt"), read("a.key"));
        let hosts = vec!["*.example.com".parse().expect("a host")];
        let certificates = PublicCertificates::default();
        assert_eq!(certificates.show([Certificate { name: "a".into(), chain: &chain, key: &key, hosts }]).shown, 1);
        assert!(certificates.covers("www.example.com", "www.example.com"));
        assert!(!certificates.covers("example.org", "example.org"));
    }

    #[test]
    fn an_unusable_file_is_reported_and_blocks_no_other_renewal() {
        let directory = tempfile::tempdir().expect("a directory");
        let certificates = PublicCertificates::default();
        let own = write(directory.path(), "a", &["example.com"]);
        write(directory.path(), "b", &["old.example.org"]);
        assert!(certificates.read(directory.path()).expect("read").failed.is_empty());
        let nonsense = || fs::write(directory.path().join("a.key"), "nonsense").expect("written");
        let others = || write_key(directory.path(), "a", &KeyPair::generate().expect("a key"));
        for (renewed, spoil, expected) in [
            ("new.example.org", &others as &dyn Fn(), "the key of the certificate beside it"),
            ("newer.example.org", &nonsense, "a PEM private key"),
        ] {
            spoil();
            write(directory.path(), "b", &[renewed]);
            let Reading { shown, failed } = certificates.read(directory.path()).expect("read");
            let error = failed.iter().map(ToString::to_string).collect::<String>();
            assert!(failed.len() == 1 && error.contains("a.key") && error.contains(expected), "{error}");
            assert!(shown == 2 && certificates.covers("example.com", "example.com"), "the earlier one stays");
            assert!(
                certificates.covers(renewed, renewed) && !certificates.covers("old.example.org", "old.example.org")
            );
        }
        write_key(directory.path(), "a", &own);
        write_key(directory.path(), "c", &own);
        fs::write(directory.path().join("c.crt"), "nonsense").expect("written");
        let Reading { shown, failed } = certificates.read(directory.path()).expect("read");
        let error = failed.iter().map(ToString::to_string).collect::<String>();
        assert!(shown == 2 && error.contains("c.crt") && error.contains("a chain of PEM certificates"), "{error}");
        // A removed certificate is not served.
        fs::remove_file(directory.path().join("a.crt")).expect("removed");
        certificates.read(directory.path()).expect("read");
        assert!(!certificates.covers("example.com", "example.com"));
    }
}
