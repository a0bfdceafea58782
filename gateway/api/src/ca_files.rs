//! The two JSON files that carry requests to the machine with the root's key, and certificates back.
//!
//! Neither is secret, and neither is trusted: requests are shown to the operator and checked before signing, and
//! certificates are verified before use. Each file has its kind, a format number, the federation and the root that it
//! is for. This module does no I/O.

use std::collections::BTreeSet;

use isthmus_identity::csr_key_digest;
use isthmus_model::name::{ClusterName, FederationDomain, Label};
use isthmus_model::registry::NODES_MAX;
use isthmus_model::registry::node::{NodeCertificates, Requests};
use isthmus_model::value::digest::Digest;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The layout that this release writes and reads.
pub const FORMAT: u32 = 1;
/// The largest file that is read: every gateway of the largest federation, with four kilobytes for each.
pub const FILE_BYTES_MAX: usize = 4096 * NODES_MAX;
/// The most entries in a file: one for every gateway of the largest federation.
pub const ENTRIES_MAX: usize = NODES_MAX;

/// One gateway's requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GatewayRequests {
    /// Its cluster.
    pub cluster: ClusterName,
    /// Its name.
    pub gateway: Label,
    /// Its certificate requests.
    pub requests: Requests,
}

/// The certificates that the root signed for one gateway.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Signed {
    /// Its cluster.
    pub cluster: ClusterName,
    /// Its name.
    pub gateway: Label,
    /// The requested authority key, which matches the certificates to their requests.
    pub authority_key: Digest,
    /// The signed certificates.
    pub certificates: NodeCertificates,
}

/// A kind of entry.
pub trait Entry: Serialize + DeserializeOwned {
    /// The `kind` of a file with these entries.
    const KIND: &'static str;
}

impl Entry for GatewayRequests {
    const KIND: &'static str = "isthmus certificate requests";
}

impl Entry for Signed {
    const KIND: &'static str = "isthmus signed certificates";
}

impl GatewayRequests {
    /// Returns the defect of the requests, if any, as the end of a sentence.
    fn flaw(&self) -> Option<String> {
        let Requests { gateway_key, authority_key, gateway, authority } = &self.requests;
        for (csr, named) in [(gateway, gateway_key), (authority, authority_key)] {
            match csr_key_digest(&csr.0) {
                Err(error) => return Some(error.to_string()),
                Ok(key) if !key.constant_time_eq(named) => {
                    return Some("a request is not for the key that it is listed under".to_owned());
                }
                Ok(_) => {}
            }
        }
        None
    }
}

/// A file of either kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CaFile<T> {
    kind: String,
    format: u32,
    /// The federation.
    pub federation: FederationDomain,
    /// SHA-256 of the key (SPKI) of the root that is asked, or that signed.
    pub root: Digest,
    /// One for each gateway.
    pub entries: Vec<T>,
}

/// The file of requests to the root.
pub type RequestsFile = CaFile<GatewayRequests>;
/// The file of certificates from the root.
pub type SignedFile = CaFile<Signed>;

/// The reason a file cannot be used.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum FileError {
    /// Not JSON of this shape.
    #[error("it is not a file of {kind}: {reason}")]
    Shape {
        /// The expected kind.
        kind: &'static str,
        /// The parser's message.
        reason: String,
    },
    /// JSON of another kind.
    #[error("it is a file of {found:?}, not of {kind}")]
    Kind {
        /// The expected kind.
        kind: &'static str,
        /// The file's kind.
        found: String,
    },
    /// A format of another release.
    #[error("it has format {found}, this release knows {FORMAT}: use the same release on both machines")]
    Format {
        /// The file's format number.
        found: u32,
    },
    /// The file exceeds a limit.
    #[error("it has more than {limit} {what}")]
    TooMuch {
        /// The unit that the limit counts.
        what: &'static str,
        /// The limit.
        limit: usize,
    },
    /// One entry is bad; then none of the file is used.
    #[error("entry {index}, gateway {gateway}: {reason}")]
    Entry {
        /// The entry's position, from 1.
        index: usize,
        /// The entry's gateway.
        gateway: String,
        /// The defect.
        reason: String,
    },
}

/// The part that every format has.
#[derive(Deserialize)]
struct Header {
    kind: String,
    format: u32,
}

impl<T: Entry> CaFile<T> {
    /// A file of this release's format.
    #[must_use]
    pub fn new(federation: FederationDomain, root: Digest, entries: Vec<T>) -> Self {
        Self { kind: T::KIND.to_owned(), format: FORMAT, federation, root, entries }
    }

    /// The file's text.
    ///
    /// # Errors
    /// When an entry cannot be written as JSON.
    pub fn to_text(&self) -> serde_json::Result<String> {
        Ok(serde_json::to_string_pretty(self)? + "\n")
    }

    /// Parses a file's text, within [`FILE_BYTES_MAX`] and [`ENTRIES_MAX`].
    ///
    /// # Errors
    /// [`FileError`].
    pub fn parse(text: &[u8]) -> Result<Self, FileError> {
        if text.len() > FILE_BYTES_MAX {
            return Err(FileError::TooMuch { what: "bytes", limit: FILE_BYTES_MAX });
        }
        let shape = |error: serde_json::Error| FileError::Shape { kind: T::KIND, reason: error.to_string() };
        // Check the header first: a later format may differ in everything else.
        let header: Header = serde_json::from_slice(text).map_err(shape)?;
        if header.kind != T::KIND {
            return Err(FileError::Kind { kind: T::KIND, found: header.kind });
        }
        if header.format != FORMAT {
            return Err(FileError::Format { found: header.format });
        }
        let file: Self = serde_json::from_slice(text).map_err(shape)?;
        if file.entries.len() > ENTRIES_MAX {
            return Err(FileError::TooMuch { what: "entries", limit: ENTRIES_MAX });
        }
        Ok(file)
    }
}

impl RequestsFile {
    /// Checks every request, and that no key occurs twice: a key identifies one gateway, in one role.
    ///
    /// # Errors
    /// [`FileError::Entry`] for the first bad entry.
    pub fn check(&self) -> Result<(), FileError> {
        let mut keys = BTreeSet::new();
        for (index, asking) in self.entries.iter().enumerate() {
            let Requests { gateway_key, authority_key, .. } = &asking.requests;
            let fresh = keys.insert(*gateway_key) && keys.insert(*authority_key);
            let repeated = || (!fresh).then(|| "it asks for a key that is asked for already".to_owned());
            if let Some(reason) = asking.flaw().or_else(repeated) {
                let gateway = format!("{}/{}", asking.cluster, asking.gateway);
                return Err(FileError::Entry { index: index + 1, gateway, reason });
            }
        }
        Ok(())
    }
}

impl SignedFile {
    /// Returns the certificates for `requests`, if the file has them.
    #[must_use]
    pub fn certificates_for(&self, requests: &Requests) -> Option<&NodeCertificates> {
        let found = self.entries.iter().find(|signed| signed.authority_key.constant_time_eq(&requests.authority_key));
        found.map(|signed| &signed.certificates)
    }
}

#[cfg(test)]
mod tests {
    use isthmus_identity::GatewayKeys;

    use super::*;

    fn asking(cluster: &str) -> GatewayRequests {
        let requests = GatewayKeys::generate().and_then(|keys| keys.requests()).expect("made");
        GatewayRequests { cluster: cluster.parse().expect("valid"), gateway: "gw-1".parse().expect("valid"), requests }
    }

    fn file(entries: Vec<GatewayRequests>) -> RequestsFile {
        RequestsFile::new("acme.mesh".parse().expect("valid"), Digest([7; 32]), entries)
    }

    #[test]
    fn a_file_round_trips_and_stays_within_its_bound_per_gateway() {
        let file = file(vec![asking("us-east"), asking("us-west")]);
        let text = file.to_text().expect("text");
        assert_eq!(RequestsFile::parse(text.as_bytes()), Ok(file.clone()));
        assert_eq!(file.check(), Ok(()));
        assert!(text.len() / 2 < FILE_BYTES_MAX / ENTRIES_MAX, "{}", text.len());
    }

    #[test]
    fn invalid_files_are_rejected_with_a_reason() {
        let text = file(vec![asking("us-east")]).to_text().expect("text");
        let shape = |text: &str| matches!(RequestsFile::parse(text.as_bytes()), Err(FileError::Shape { .. }));
        for bad in ["", "{}", "[]", &text[..text.len() / 2], &text.replace("us-east", "US"), &format!("{text}x")] {
            assert!(shape(bad), "{bad}");
        }
        assert!(shape(&text.replacen("\"entries\"", "\"more\": 1, \"entries\"", 1)), "unknown fields are no comments");
        let found = SignedFile::parse(text.as_bytes());
        assert_eq!(found, Err(FileError::Kind { kind: Signed::KIND, found: GatewayRequests::KIND.to_owned() }));
        let later = text.replacen("\"format\": 1", "\"format\": 2", 1).replacen("entries", "gateways", 1);
        assert_eq!(RequestsFile::parse(later.as_bytes()), Err(FileError::Format { found: 2 }));
        let limit = FILE_BYTES_MAX;
        let long = vec![b' '; limit + 1];
        assert_eq!(RequestsFile::parse(&long), Err(FileError::TooMuch { what: "bytes", limit }));
        let many = format!(
            "{{\"kind\":{:?},\"format\":1,\"federation\":\"acme.mesh\",\"root\":\"{}\",\"entries\":[{}]}}",
            Signed::KIND,
            "00".repeat(32),
            vec![signed(); ENTRIES_MAX + 1].join(",")
        );
        let limit = ENTRIES_MAX;
        assert_eq!(SignedFile::parse(many.as_bytes()), Err(FileError::TooMuch { what: "entries", limit }));
    }

    fn signed() -> String {
        let zeros = "00".repeat(32);
        let none = "\"\"";
        format!(
            "{{\"cluster\":\"a\",\"gateway\":\"b\",\"authority_key\":\"{zeros}\",\"certificates\":\
             {{\"gateway\":{none},\"intermediate\":{none},\"root\":\"{zeros}\",\"not_after\":0}}}}"
        )
    }

    #[test]
    fn bad_requests_are_reported_by_entry_and_gateway() {
        let refused = |file: &RequestsFile| match file.check() {
            Err(FileError::Entry { index, gateway, reason }) => (index, gateway, reason),
            other => panic!("{other:?}"),
        };
        let mut swapped = asking("us-west");
        std::mem::swap(&mut swapped.requests.gateway_key, &mut swapped.requests.authority_key);
        let (index, gateway, reason) = refused(&file(vec![asking("us-east"), swapped]));
        assert_eq!((index, gateway.as_str()), (2, "us-west/gw-1"));
        assert!(reason.contains("not for the key"), "{reason}");

        let mut forged = asking("us-west");
        let last = forged.requests.gateway.0.len() - 1;
        forged.requests.gateway.0[last] ^= 1;
        assert_eq!(refused(&file(vec![forged])).0, 1);

        let east = asking("us-east");
        let again = GatewayRequests { cluster: "us-west".parse().expect("valid"), ..east.clone() };
        assert!(refused(&file(vec![east, again])).2.contains("already"));
    }
}
