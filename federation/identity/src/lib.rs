//! Identities in a federation: keys, the two kinds of certificate authority, tokens, the certificate verifier and the
//! TLS configurations built on it.
//!
//! The hierarchy has three levels. The federated root signs each gateway's certificate and an intermediate for it. The
//! intermediate is bound to the cluster's trust domain by its URI name. It signs the short-lived certificates
//! (X.509-SVIDs) of the cluster's workloads, never a gateway's. [`TrustBundle::verify`] is the only place where a
//! peer's certificates become an identity, and [`Verified`] is the only proof of that.
//!
//! The federation uses ECDSA on P-256 with SHA-256, and TLS 1.3 only. Only a root behind an external signer may be on
//! P-384. All cryptography comes from aws-lc-rs.
//!
//! Deliberately absent: revocation lists (lifetimes are short, and the registry revokes a cluster's keys), session
//! resumption (see [`tls`]) and host name verification (identities are SPIFFE IDs, never DNS names). Callers pass the
//! time in; only handshakes, [`TlsPeer`], [`LiveIdentity::is_valid`] and the timers of [`clock`] read the clock.

pub mod archive;
pub mod authority;
mod certificate;
pub mod clock;
pub mod error;
mod file;
#[cfg(test)]
mod fixture;
pub mod issued;
pub mod key;
pub mod keyring;
pub mod renewal;
mod request;
mod root_key;
pub mod sealing;
pub mod signer;
pub mod stored;
pub mod succession;
pub mod takeover;
mod term;
pub mod tls;
pub mod token;
pub mod verify;

pub use archive::{ArchiveError, ArchiveReader, ArchiveWriter, Recipient};
pub use authority::{
    CLOCK_CORRECTION_MAX, CLOCK_SKEW, ClusterAuthority, INTERMEDIATE_LIFETIME, LiveAuthority, ROOT_LIFETIME,
    ROOT_VALIDITY_LEFT_MIN, RootAuthority, RootCertificate,
};
pub use certificate::{CERTIFICATE_LEN_MAX, certificate_key_digest, certificate_summary};
pub use error::{IdentityError, VerifyError};
pub use file::certificate_pem;
pub use issued::check_issued;
pub use key::{PrivateKey, has_signed, random_digest, sha256};
pub use keyring::{GatewayCredentials, GatewayKeys};
pub use request::{CSR_LEN_MAX, csr_key_digest};
pub use sealing::{OpeningKey, seal};
pub use stored::StoredIdentity;
pub use term::CertificateTerm;
pub use tls::{
    ClientAuth, ClientAuthorities, Expected, ExportedSvid, FormerIdentity, IngressTls, IngressTlsOptions,
    InlineCertificate, LiveIdentity, LoadedCertificates, PublicCertificates, SelfSigned, TlsPeer, pinned_client_config,
    unverified_client_config,
};
pub use token::{BearerToken, CONTACTS_MAX, TokenParseError, TokenSecret};
pub use verify::{CHAIN_LEN_MAX, PeerUsage, ROOTS_MAX, TrustBundle, Verified};
