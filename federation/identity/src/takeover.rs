//! Signs registry takeovers with the root CA's key, and verifies them.

use isthmus_model::registry::takeover::{SignedTakeover, Takeover};

use crate::error::IdentityError;
use crate::key::{has_root_signed, sha256};
use crate::root_key::RootKey;

/// Returns the text to sign. The same key signs certificates, but the text cannot be mistaken for a certificate, which
/// begins with a DER sequence tag.
fn text_to_sign(Takeover { federation, cluster, node, replaces, revision, lineage, root }: &Takeover) -> String {
    let replaces = replaces.map(|lineage| lineage.to_string()).unwrap_or_default();
    format!("isthmus takeover\n{federation}\n{cluster}\n{node}\n{replaces}\n{revision}\n{lineage}\n{root}")
}

pub(crate) fn sign(key: &RootKey, takeover: Takeover) -> Result<SignedTakeover, IdentityError> {
    if key.digest() != takeover.root {
        return Err(IdentityError::KeyMismatch);
    }
    let signature = key.sign(text_to_sign(&takeover).as_bytes())?.into();
    Ok(SignedTakeover { takeover, key: key.public().into(), signature })
}

/// Returns the takeover if the root that it names has signed it.
#[must_use]
pub fn verify(SignedTakeover { takeover, key, signature }: &SignedTakeover) -> Option<&Takeover> {
    (sha256(&key.0) == takeover.root && has_root_signed(&key.0, text_to_sign(takeover).as_bytes(), &signature.0))
        .then_some(takeover)
}

#[cfg(test)]
mod tests {
    use isthmus_model::value::digest::Digest;

    use super::*;
    use crate::key::PrivateKey;

    #[test]
    fn the_signature_covers_every_field_and_needs_the_named_root() {
        let [root, other] = [(); 2].map(|()| RootKey::Local(PrivateKey::generate().expect("a key")));
        let federation = "acme.mesh".parse().expect("valid");
        let cluster = "us-west".parse().expect("valid");
        let takeover = Takeover {
            federation,
            cluster,
            node: 2,
            replaces: None,
            revision: 7,
            lineage: Digest([1; 32]),
            root: root.digest(),
        };
        let signed = sign(&root, takeover.clone()).expect("signed");
        assert_eq!(verify(&signed), Some(&takeover));
        let changes: [fn(&mut Takeover); 6] = [
            |one| one.federation = "other.mesh".parse().expect("valid"),
            |one| one.cluster = "shop".parse().expect("valid"),
            |one| one.node += 1,
            |one| one.replaces = Some(one.lineage),
            |one| one.revision += 1,
            |one| one.lineage.0[31] = 0,
        ];
        for change in changes {
            let mut changed = signed.clone();
            change(&mut changed.takeover);
            assert_eq!(verify(&changed), None);
        }
        let signature = other.sign(text_to_sign(&takeover).as_bytes()).expect("signed").into();
        assert_eq!(verify(&SignedTakeover { takeover, key: other.public().into(), signature }), None);
    }
}
