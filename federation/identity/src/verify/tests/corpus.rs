//! Generated cases in the classes by which X.509 libraries are compared (as in the x509-limbo corpus). Each case
//! changes one thing in a good chain and states the expected result. Any other result fails the test, whether it
//! accepts or refuses.
//!
//! Where RFC 5280 constrains issuers but not verifiers, the expected result is webpki's behaviour, and the case says
//! why that is safe: trust depends on names, keys and signatures, which the federation controls.
//!
//! Classes that do not apply:
//! - matching of DNS names and IP addresses, wildcards, common names: a peer is identified by its SPIFFE ID alone
//!   ([`names`](super::names) tests the constraint on DNS names);
//! - revocation lists and OCSP: the registry's denylist replaces them;
//! - Web PKI rules (CA/Browser Forum baseline: lifetimes, key sizes, policies, transparency) and RSA parameters: a
//!   federation's CAs are not public CAs, and RSA signatures are refused ([`fixtures`](super::fixtures));
//! - certificate policies: none are issued, and an unknown critical extension is refused.

mod issuer;
mod leaf;
mod path;

use super::forge::{self, Draft, EAST_KEY, NOW, ROOT_KEY};
use super::*;

/// Drafts of a root, an intermediate and a leaf, which a case changes before they are signed.
struct Chain {
    root: Draft,
    east: Draft,
    leaf: Draft,
    usage: PeerUsage,
    /// The time of verification, in seconds after `NOW`.
    late: i64,
}

impl Chain {
    fn good() -> Self {
        let root = forge::root();
        let east = forge::east();
        let leaf = forge::leaf();
        Self { root, east, leaf, usage: PeerUsage::Client, late: 0 }
    }

    fn shown(&self) -> Vec<CertificateDer<'static>> {
        vec![self.leaf.sign(&EAST_KEY), self.east.sign(&ROOT_KEY)]
    }

    fn bundle(&self) -> Result<TrustBundle, IdentityError> {
        TrustBundle::new(federation_domain(), vec![self.root.sign(&ROOT_KEY).to_vec()])
    }

    fn judge(&self, shown: &[CertificateDer<'_>]) -> Verdict {
        let now = UNIX_EPOCH + Duration::from_secs(NOW.saturating_add_signed(self.late));
        let bundle = self.bundle().expect("a root");
        bundle.verify(shown, self.usage, now).map(|_| ())
    }
}

type Verdict = Result<(), VerifyError>;
/// A description, a change to the good chain, and the expected result.
type Case = (&'static str, fn(&mut Chain), Verdict);

const fn malformed(why: &'static str) -> Verdict {
    Err(VerifyError::Malformed(why))
}

const fn refused(why: webpki::Error) -> Verdict {
    Err(VerifyError::Chain(why))
}

fn unknown_root() -> Verdict {
    Err(VerifyError::UnknownRoot(federation_domain()))
}

/// Runs every case, and fails with a list of all unexpected results.
fn run(cases: Vec<Case>) {
    let judge = |(what, change, expected): Case| {
        let mut chain = Chain::good();
        change(&mut chain);
        let verdict = chain.judge(&chain.shown());
        (verdict != expected).then(|| format!("{what}: {verdict:?} instead of {expected:?}"))
    };
    let deviations: Vec<_> = cases.into_iter().filter_map(judge).collect();
    assert!(deviations.is_empty(), "{deviations:#?}");
}

#[test]
fn unmodified_chain_verifies() {
    run(vec![("unchanged", |_| {}, Ok(()))]);
}
