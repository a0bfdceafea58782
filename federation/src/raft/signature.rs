//! Commands are signed by the gateway that proposes them. Each replica verifies them when it applies the log, so that a
//! leader with modified software cannot append entries in the name of another cluster. Snapshots are not signed, but
//! compared (`snapshot/verification.rs`).
//!
//! A command's user and reason have a signature of their own, so a leader cannot change them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use isthmus_identity::{IdentityError, LiveIdentity, PrivateKey, has_signed, sha256};
use isthmus_model::registry::Registry;
use isthmus_model::registry::attribution::{Attribution, SignedAttribution};
use isthmus_model::registry::command::{Command, RegistryEntry, Signature};
use isthmus_model::registry::node::{NodeId, Requests};
use isthmus_model::registry::outcome::{Outcome, Refusal};
use isthmus_model::registry::readmission::Readmission;
use isthmus_model::value::blob::Blob;
use isthmus_wire::peer::CommandSignature;
use tokio::sync::watch;

/// Begins every signed text. Signatures of TLS handshakes, which the same key makes, begin with 64 spaces (RFC 8446
/// §4.4.3).
const CONTEXT: &[u8] = b"isthmus registry command\0";
/// Begins the signed text of an attribution.
const ATTRIBUTION_CONTEXT: &[u8] = b"isthmus registry attribution\0";

/// Signs this gateway's proposals. Clones share the sequence number.
#[derive(Clone)]
pub(crate) struct Signer {
    node: NodeId,
    identity: LiveIdentity,
    registry: watch::Receiver<Arc<Registry>>,
    last: Arc<AtomicU64>,
}

impl Signer {
    pub(crate) fn new(node: NodeId, identity: LiveIdentity, registry: watch::Receiver<Arc<Registry>>) -> Self {
        Self { node, identity, registry, last: Arc::default() }
    }

    /// Returns a new signature on each call, because each is accepted once. `None` while the registry requires none.
    pub(crate) fn sign(&self, command: &Command) -> Option<Signature> {
        let registry = self.registry.borrow().clone();
        if !registry.requires_signatures() {
            return None;
        }
        // After a restart, only the registry knows the last sequence number.
        self.last.fetch_max(registry.last_signature(self.node), Ordering::Relaxed);
        let number = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        let key = self.identity.key()?;
        match key.sign(&signed_bytes(&registry, self.node, number, command)) {
            Ok(bytes) => Some(Signature { node: self.node, number, key: Blob(key.public()), bytes: Blob(bytes) }),
            Err(error) => {
                tracing::error!(%error, "cannot sign a change to the registry");
                None
            }
        }
    }

    /// Binds `by` to the command with this signature. If that fails, the leader refuses the attempt as not signed.
    pub(crate) fn sign_attribution(&self, by: &Attribution, command: Option<&Signature>) -> SignedAttribution {
        let signature = command.and_then(|command| self.identity.key()?.sign(&attribution_bytes(by, command)).ok());
        SignedAttribution { by: by.clone(), signature: Blob(signature.unwrap_or_default()) }
    }
}

/// The signed bytes of an attribution. They contain the command's signature, so that they fit no other entry.
fn attribution_bytes(by: &Attribution, command: &Signature) -> Vec<u8> {
    let mut text = ATTRIBUTION_CONTEXT.to_vec();
    // Strings and numbers can always be serialized.
    let _ = serde_json::to_writer(&mut text, &(command, by));
    text
}

/// The bytes that are signed. Every version serializes a command in the same way, which the files of `tests/fixtures`
/// guard.
fn signed_bytes(registry: &Registry, node: NodeId, number: u64, command: &Command) -> Vec<u8> {
    let mut text = CONTEXT.to_vec();
    // Sequence numbers start again in a restored registry.
    text.extend(registry.lineage().map_or([0; 32], |lineage| lineage.0));
    text.extend(node.to_be_bytes());
    text.extend(number.to_be_bytes());
    // A command that cannot be serialized cannot be proposed either.
    let _ = serde_json::to_writer(&mut text, command);
    text
}

fn readmission_bytes(node: NodeId, requests: &Requests) -> Vec<u8> {
    format!("isthmus readmission\n{node}\n{}", serde_json::to_string(requests).unwrap_or_default()).into_bytes()
}

/// Signs the readmission request of gateway `node`. A replay is harmless, because it requests certificates for the same
/// keys.
pub(crate) fn sign_readmission(
    key: &PrivateKey,
    node: NodeId,
    requests: Requests,
) -> Result<Readmission, IdentityError> {
    let signature = Blob(key.sign(&readmission_bytes(node, &requests))?);
    Ok(Readmission { node, requests, key: key.digest(), public_key: Blob(key.public()), signature })
}

/// Checks that the request is signed with the key that it names.
pub(crate) fn verify_readmission(request: &Readmission) -> Result<(), Refusal> {
    let Readmission { node, requests, key, public_key, signature } = request;
    let is_genuine =
        sha256(&public_key.0) == *key && has_signed(&public_key.0, &readmission_bytes(*node, requests), &signature.0);
    if is_genuine { Ok(()) } else { Err(Refusal::KeyOutdated) }
}

/// Applies an entry, if its signature is genuine.
pub(crate) fn verify_and_apply(registry: &mut Registry, entry: &RegistryEntry) -> Result<Outcome, Refusal> {
    verify_signature(registry, entry)?;
    registry.apply(entry)
}

/// Checks that the gateway named in the signature signed the entry. The registry checks that gateway's cluster, and
/// that a signature is present.
pub(crate) fn verify_signature(registry: &Registry, entry: &RegistryEntry) -> Result<(), Refusal> {
    if let Command::Readmit { request } = &entry.command {
        verify_readmission(request)?;
    }
    let Some(signature @ Signature { node: id, number, key, bytes }) = &entry.signature else { return Ok(()) };
    let Some(node) = registry.nodes().get(id).filter(|_| registry.requires_signatures()) else { return Ok(()) };
    let digest = sha256(&key.0);
    // The gateway requested this key's certificate itself, in a signed command or when it joined.
    let is_own = node.issued.iter().any(|issued| issued.gateway_key == digest);
    let is_attribution_genuine = entry.attribution.as_ref().is_none_or(|attribution| {
        has_signed(&key.0, &attribution_bytes(&attribution.by, signature), &attribution.signature.0)
    });
    if is_own
        && is_attribution_genuine
        && has_signed(&key.0, &signed_bytes(registry, *id, *number, &entry.command), &bytes.0)
    {
        return Ok(());
    }
    Err(Refusal::NotSigned { origin: entry.origin.clone() })
}

pub(crate) fn to_wire(Signature { node, number, key, bytes }: Signature) -> CommandSignature {
    CommandSignature { node, number, key: key.0, bytes: bytes.0 }
}

pub(crate) fn from_wire(CommandSignature { node, number, key, bytes }: CommandSignature) -> Signature {
    Signature { node, number, key: Blob(key), bytes: Blob(bytes) }
}

#[cfg(test)]
mod tests {
    use isthmus_model::fixture::requests;

    use super::*;

    #[test]
    fn readmission_modified_after_signing_is_refused() {
        let signed = || sign_readmission(&PrivateKey::generate().expect("a key"), 2, requests(1)).expect("signed");
        let verify = |request| {
            verify_signature(
                &Registry::default(),
                &RegistryEntry::new("eu".parse().expect("valid"), Default::default(), Command::Readmit { request }),
            )
        };
        assert_eq!(verify(signed()), Ok(()));
        for forged in [
            Readmission { node: 3, ..signed() },
            Readmission { requests: requests(2), ..signed() },
            Readmission { key: signed().key, ..signed() },
        ] {
            assert_eq!(verify(forged), Err(Refusal::KeyOutdated));
        }
    }
}
