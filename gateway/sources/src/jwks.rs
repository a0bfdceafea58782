//! JSON Web Key Sets (JWKS, RFC 7517), as token issuers publish them.

use data_encoding::BASE64URL_NOPAD;
use isthmus_model::rules::authentication::{Jwk, KEYS_MAX, PublicKey};
use serde::Deserialize;

/// The maximum length of a key's `kid` and `alg`, in bytes.
const TEXT_LEN_MAX: usize = 1_024;
/// The length of an RSA modulus in bytes: 2,048 to 8,192 bits, the range that TLS libraries accept.
const RSA_BYTES: std::ops::RangeInclusive<usize> = 256..=1_024;

/// The reason why a text is not a usable key set.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeysError {
    /// The text is not a JWKS in JSON.
    #[error("it is not a JSON Web Key Set: {0}")]
    Malformed(String),
    /// No key can be used.
    #[error("it has no key that can be used: {0}")]
    NoKey(String),
    /// Too many keys.
    #[error("it has {0} keys, {KEYS_MAX} at most are possible")]
    TooMany(usize),
}

#[derive(Deserialize)]
struct KeySet {
    keys: Vec<RawJwk>,
}

#[derive(Deserialize)]
struct RawJwk {
    kty: String,
    kid: Option<String>,
    alg: Option<String>,
    #[serde(rename = "use")]
    purpose: Option<String>,
    crv: Option<String>,
    n: Option<String>,
    e: Option<String>,
    x: Option<String>,
    y: Option<String>,
}

/// Parses a key set. Encryption keys and keys of unknown types are skipped, because issuers publish them beside their
/// signing keys.
///
/// # Errors
/// [`KeysError`].
pub fn read(text: &str) -> Result<Vec<Jwk>, KeysError> {
    let set: KeySet = serde_json::from_str(text).map_err(|error| KeysError::Malformed(error.to_string()))?;
    if set.keys.len() > KEYS_MAX {
        return Err(KeysError::TooMany(set.keys.len()));
    }
    let mut keys = Vec::new();
    let mut last = "it is empty".to_owned();
    for key in set.keys.into_iter().filter(|key| key.purpose.as_deref().is_none_or(|purpose| purpose == "sig")) {
        let is_short = |text: &Option<String>| text.as_ref().is_none_or(|text| text.len() <= TEXT_LEN_MAX);
        match parse_public_key(&key) {
            Ok(_) if !is_short(&key.kid) || !is_short(&key.alg) => {
                last = format!("`kid` or `alg` of a key is longer than {TEXT_LEN_MAX} bytes");
            }
            Ok(public) => keys.push(Jwk { id: key.kid, algorithm: key.alg, key: public }),
            Err(reason) => last = reason,
        }
    }
    if keys.is_empty() { Err(KeysError::NoKey(last)) } else { Ok(keys) }
}

fn parse_public_key(key: &RawJwk) -> Result<PublicKey, String> {
    let number = |name: &str, text: &Option<String>, length: std::ops::RangeInclusive<usize>| {
        let text = text.as_deref().unwrap_or_default().trim_end_matches('=');
        let is_valid = BASE64URL_NOPAD.decode(text.as_bytes()).is_ok_and(|bytes| length.contains(&bytes.len()));
        if is_valid { Ok(text.to_owned()) } else { Err(format!("`{name}` of a key is missing or invalid")) }
    };
    match (key.kty.as_str(), key.crv.as_deref()) {
        ("RSA", _) => Ok(PublicKey::Rsa(number("n", &key.n, RSA_BYTES)?, number("e", &key.e, 1..=8)?)),
        ("EC", Some("P-256")) => Ok(PublicKey::P256(number("x", &key.x, 32..=32)?, number("y", &key.y, 32..=32)?)),
        ("EC", Some("P-384")) => Ok(PublicKey::P384(number("x", &key.x, 48..=48)?, number("y", &key.y, 48..=48)?)),
        ("OKP", Some("Ed25519")) => Ok(PublicKey::Ed25519(number("x", &key.x, 32..=32)?)),
        ("oct", _) => Err("a shared secret proves no issuer: let it sign with RS256 or ES256".to_owned()),
        (kind, curve) => Err(format!("keys of type {kind} {} are not supported", curve.unwrap_or_default())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_cannot_sign_tokens_are_left_out() {
        let modulus = "A".repeat(342);
        let point = "A".repeat(43);
        let rsa =
            format!(r#"{{"kty": "RSA", "kid": "a", "alg": "RS256", "use": "sig", "n": "{modulus}", "e": "AQAB"}}"#);
        let ec = format!(r#"{{"kty": "EC", "crv": "P-256", "x": "{point}=", "y": "{point}"}}"#);
        let others = [
            rsa.replace("\"sig\"", "\"enc\""),
            r#"{"kty": "oct", "k": "c2VjcmV0"}"#.to_owned(),
            r#"{"kty": "RSA", "n": "AQAB", "e": "AQAB"}"#.to_owned(),
            format!(r#"{{"kty": "EC", "crv": "secp256k1", "x": "{point}", "y": "{point}"}}"#),
        ];
        let all = format!(r#"{{"keys": [{rsa}, {ec}, {}]}}"#, others.join(", "));
        let keys = read(&all).expect("two can be used");
        assert_eq!((keys.len(), keys[0].id.as_deref(), &keys[1].id), (2, Some("a"), &None));
        assert_eq!(keys[1].key, PublicKey::P256(point.clone(), point));
        for (other, reason) in others.iter().zip(["empty", "shared secret", "`n`", "secp256k1"]) {
            let refused = read(&format!(r#"{{"keys": [{other}]}}"#)).map_err(|error| error.to_string());
            assert!(refused.as_ref().is_err_and(|error| error.contains(reason)), "{refused:?}");
        }
        let many = vec![rsa; KEYS_MAX + 1].join(", ");
        assert_eq!(read(&format!(r#"{{"keys": [{many}]}}"#)), Err(KeysError::TooMany(KEYS_MAX + 1)));
        assert!(matches!(read("<html>"), Err(KeysError::Malformed(_))));
    }
}
