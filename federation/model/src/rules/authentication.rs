//! Request authentication with JWTs (RFC 7519): the tokens that a workload accepts, and their claims.
//!
//! The rules and their order are Istio's (`RequestAuthentication`, `security.istio.io/v1`): a request without a token
//! passes unauthenticated, and a request with an invalid token is rejected. Only authorization policies can require a
//! token.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::rules::selector::Selector;

/// Maximum number of rules in one policy.
pub const RULES_MAX: usize = 64;
/// Maximum number of entries in each list of a rule.
pub const LIST_MAX: usize = 64;
/// Maximum number of keys of one issuer. Large providers have about ten.
pub const KEYS_MAX: usize = 64;
/// Maximum length of one value, in bytes.
pub const TEXT_BYTES_MAX: usize = 4 * 1024;

/// A policy that defines which tokens the selected workloads accept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestAuthentication {
    /// The policy applies to workloads that match any of these selectors.
    pub selects: Vec<Selector>,
    /// One rule per issuer.
    pub rules: Arc<[JwtRule]>,
}

/// The rule for the tokens of one issuer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JwtRule {
    /// The required `iss` claim.
    pub issuer: String,
    /// The `aud` claim must contain one of these. Empty means any audience.
    pub audiences: Vec<String>,
    /// The issuer's public keys.
    pub keys: Keys,
    /// The token locations to check. The first that is present is used.
    pub places: Vec<TokenPlace>,
    /// Whether the token is forwarded to the application.
    pub forwards: bool,
    /// The header in which the application gets the token's claims, in base64url.
    pub payload_header: Option<String>,
    /// Headers that each pass one claim to the application.
    pub claim_headers: Vec<ClaimHeader>,
}

/// A header with the value of a claim.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimHeader {
    /// The header's name, in lower case.
    pub header: String,
    /// The claim's path: its name, then the names of nested claims.
    pub claim: Vec<String>,
}

/// The location of a token in a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenPlace {
    /// In a header, by its lower-case name, after a prefix such as `Bearer `.
    Header(String, String),
    /// In a query parameter.
    Parameter(String),
    /// In a cookie.
    Cookie(String),
}

/// The keys of an issuer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Keys {
    /// The keys themselves. If there are none, no token is valid.
    Known(Arc<[Jwk]>),
    /// The URL from which a gateway fetches the keys. Data planes never receive this variant.
    At(String),
}

/// A public key (RFC 7517). Numbers are in base64url.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Jwk {
    /// The `kid`. A token that names a key is verified with that key only.
    pub id: Option<String>,
    /// The `alg`, if the key is restricted to one algorithm.
    pub algorithm: Option<String>,
    /// The key.
    pub key: PublicKey,
}

/// A public key by type. Shared secrets are not supported: every verifier could forge tokens, so they prove no issuer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PublicKey {
    /// `RSA`, with modulus and exponent.
    Rsa(String, String),
    /// `EC`, a point on the curve P-256.
    P256(String, String),
    /// `EC`, a point on the curve P-384.
    P384(String, String),
    /// `OKP`, on the curve Ed25519.
    Ed25519(String),
}

/// The claims of a valid token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifiedJwt {
    claims: JwtClaim,
    principal: Option<String>,
}

impl From<JwtClaim> for VerifiedJwt {
    fn from(claims: JwtClaim) -> Self {
        let text = |name: &str| match claims.texts(&[name.to_owned()]) {
            [text] if !text.is_empty() => Some(text.clone()),
            _ => None,
        };
        let principal = text("iss").zip(text("sub")).map(|(issuer, subject)| format!("{issuer}/{subject}"));
        Self { claims, principal }
    }
}

impl VerifiedJwt {
    /// Returns the request principal: `issuer/subject`.
    #[must_use]
    pub fn principal(&self) -> Option<&str> {
        self.principal.as_deref()
    }

    /// Returns the values of the claim at the path `claim`; empty if there is no such claim.
    #[must_use]
    pub fn texts(&self, claim: &[String]) -> &[String] {
        self.claims.texts(claim)
    }
}

/// A claim of a token: strings, or nested claims by name. Numbers and booleans are stored as strings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JwtClaim {
    /// One string or a list of strings.
    Texts(Vec<String>),
    /// Nested claims.
    Members(BTreeMap<String, Self>),
}

impl JwtClaim {
    fn texts(&self, path: &[String]) -> &[String] {
        match (self, path) {
            (Self::Texts(texts), []) => texts,
            (Self::Members(members), [name, rest @ ..]) => members.get(name).map_or(&[], |claim| claim.texts(rest)),
            _ => &[],
        }
    }
}

impl<'de> Deserialize<'de> for JwtClaim {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(AnyClaim)
    }
}

struct AnyClaim;

impl AnyClaim {
    fn text_claim<E>(text: impl ToString) -> Result<JwtClaim, E> {
        Ok(JwtClaim::Texts(vec![text.to_string()]))
    }
}

impl<'de> Visitor<'de> for AnyClaim {
    type Value = JwtClaim;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a claim")
    }

    fn visit_bool<E>(self, value: bool) -> Result<JwtClaim, E> {
        Self::text_claim(value)
    }

    fn visit_i64<E>(self, value: i64) -> Result<JwtClaim, E> {
        Self::text_claim(value)
    }

    fn visit_u64<E>(self, value: u64) -> Result<JwtClaim, E> {
        Self::text_claim(value)
    }

    fn visit_f64<E>(self, value: f64) -> Result<JwtClaim, E> {
        Self::text_claim(value)
    }

    fn visit_str<E>(self, value: &str) -> Result<JwtClaim, E> {
        Self::text_claim(value)
    }

    fn visit_unit<E>(self) -> Result<JwtClaim, E> {
        Ok(JwtClaim::Texts(Vec::new()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<JwtClaim, A::Error> {
        let mut texts = Vec::new();
        // Objects in a list are skipped: policies compare only strings.
        while let Some(item) = items.next_element::<JwtClaim>()? {
            if let JwtClaim::Texts(item) = item {
                texts.extend(item);
            }
        }
        Ok(JwtClaim::Texts(texts))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<JwtClaim, A::Error> {
        let mut members = BTreeMap::new();
        while let Some((name, claim)) = entries.next_entry::<String, JwtClaim>()? {
            members.insert(name, claim);
        }
        Ok(JwtClaim::Members(members))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(text: &str) -> VerifiedJwt {
        serde_json::from_str::<JwtClaim>(text).expect("claims").into()
    }

    #[test]
    fn claims_are_looked_up_by_path_as_strings() {
        let token = token(
            r#"{"iss": "https://idp.example", "sub": "ann", "aud": ["a", "b"], "admin": true, "level": 3, "none": null,
                "org": {"team": {"name": "shop"}, "roles": ["x", ["y"], {"z": 1}]}}"#,
        );
        assert_eq!(token.principal(), Some("https://idp.example/ann"));
        let texts =
            |path: &[&str]| token.texts(&path.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>()).join(" ");
        for (path, expected) in [
            (&["aud"][..], "a b"),
            (&["admin"], "true"),
            (&["level"], "3"),
            (&["none"], ""),
            (&["org", "team", "name"], "shop"),
            (&["org", "roles"], "x y"),
            (&["org"], ""),
            (&["org", "team", "name", "more"], ""),
            (&["aud", "a"], ""),
        ] {
            assert_eq!(texts(path), expected, "{path:?}");
        }
    }

    #[test]
    fn principal_requires_one_issuer_and_a_non_empty_subject() {
        for text in
            [r#"{"iss": "a"}"#, r#"{"sub": "a"}"#, r#"{"iss": "a", "sub": ""}"#, r#"{"iss": ["a", "b"], "sub": "c"}"#]
        {
            assert_eq!(token(text).principal(), None, "{text}");
        }
    }
}
