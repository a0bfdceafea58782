//! Conversion of the JWT authentication policies of a sidecar's workload.

use isthmus_model::name::NamespacedName;
use isthmus_model::rules::authentication::{
    ClaimHeader, Jwk, JwtRule, KEYS_MAX, Keys, LIST_MAX, PublicKey, RULES_MAX, RequestAuthentication, TEXT_BYTES_MAX,
    TokenPlace,
};
use isthmus_model::rules::http::valid;
use isthmus_model::value::map::OrdMap;
use isthmus_model::view::View;

use super::authorization::{bounded, name};
use super::routes::checked;
use super::{AUTHORIZATIONS_MAX, Asked, scopes};
use crate::control::{self, KeyType, token_place};
use crate::error::WireError;
use crate::field;

/// Policies by name.
pub(super) type Authentications = OrdMap<NamespacedName, RequestAuthentication>;

/// The policies that a sidecar receives. Those past the limit are left out: the sidecar would refuse the whole message.
pub(super) fn for_sidecar(full: &View, asked: &Asked) -> Authentications {
    let about = full.authentications.iter().filter_map(|(name, RequestAuthentication { selects, rules })| {
        let selects = asked.sidecar_selectors(full, selects);
        (!selects.is_empty()).then(|| (name.clone(), RequestAuthentication { selects, rules: rules.clone() }))
    });
    about.take(AUTHORIZATIONS_MAX).collect()
}

pub(super) fn encode(authentications: &Authentications) -> control::Authentications {
    let policies = authentications.iter().map(|(name, policy)| control::Authentication {
        namespace: name.namespace.to_string(),
        name: name.name.clone(),
        rules: policy.rules.iter().map(rule_of).collect(),
        scopes: scopes::encode(&policy.selects),
    });
    control::Authentications { policies: policies.collect() }
}

fn rule_of(rule: &JwtRule) -> control::JwtRule {
    let keys = match &rule.keys {
        Keys::Known(keys) => keys.iter().map(key_of).collect(),
        Keys::At(_) => Vec::new(),
    };
    let claim_headers = rule.claim_headers.iter();
    control::JwtRule {
        issuer: rule.issuer.clone(),
        audiences: rule.audiences.clone(),
        keys,
        places: rule.places.iter().map(place_of).collect(),
        forwards: rule.forwards,
        payload_header: rule.payload_header.clone().unwrap_or_default(),
        claim_headers: claim_headers
            .map(|ClaimHeader { header, claim }| control::ClaimHeader { header: header.clone(), claim: claim.clone() })
            .collect(),
    }
}

fn place_of(place: &TokenPlace) -> control::TokenPlace {
    let (place, prefix) = match place {
        TokenPlace::Header(name, prefix) => (token_place::In::Header(name.clone()), prefix.clone()),
        TokenPlace::Parameter(name) => (token_place::In::Parameter(name.clone()), String::new()),
        TokenPlace::Cookie(name) => (token_place::In::Cookie(name.clone()), String::new()),
    };
    control::TokenPlace { r#in: Some(place), prefix }
}

fn key_of(jwk: &Jwk) -> control::Jwk {
    let (kind, x, y) = match &jwk.key {
        PublicKey::Rsa(modulus, exponent) => (KeyType::Rsa, modulus, exponent.as_str()),
        PublicKey::P256(x, y) => (KeyType::P256, x, y.as_str()),
        PublicKey::P384(x, y) => (KeyType::P384, x, y.as_str()),
        PublicKey::Ed25519(x) => (KeyType::Ed25519, x, ""),
    };
    control::Jwk {
        id: jwk.id.clone().unwrap_or_default(),
        algorithm: jwk.algorithm.clone().unwrap_or_default(),
        r#type: kind.into(),
        x: x.clone(),
        y: y.to_owned(),
    }
}

pub(super) fn decode(message: &control::Authentications) -> Result<Authentications, WireError> {
    field::count("authentications", message.policies.len(), AUTHORIZATIONS_MAX)?;
    let mut authentications = Authentications::new();
    for record in &message.policies {
        field::count("authentications.rules", record.rules.len(), RULES_MAX)?;
        let rules = record.rules.iter().map(rule).collect::<Result<_, _>>()?;
        let name = name("authentications.name", &record.namespace, &record.name)?;
        let policy = RequestAuthentication { selects: scopes::decode(&record.scopes)?, rules };
        if authentications.insert(name, policy).is_some() {
            return Err(WireError::Duplicate { field: "authentications.name", value: record.name.clone() });
        }
    }
    Ok(authentications)
}

fn rule(record: &control::JwtRule) -> Result<JwtRule, WireError> {
    const HEADERS: &str = "authentications.rules.claim_headers";
    field::count("authentications.rules.keys", record.keys.len(), KEYS_MAX)?;
    field::count("authentications.rules.places", record.places.len(), LIST_MAX)?;
    field::count(HEADERS, record.claim_headers.len(), LIST_MAX)?;
    let claim_header = |record: &control::ClaimHeader| {
        Ok(ClaimHeader {
            header: checked(HEADERS, valid::writable(&record.header))?,
            claim: claim(HEADERS, &record.claim)?,
        })
    };
    let payload_header = text("authentications.rules.payload_header", &record.payload_header)?;
    Ok(JwtRule {
        issuer: text("authentications.rules.issuer", &record.issuer)?,
        audiences: claim("authentications.rules.audiences", &record.audiences)?,
        keys: Keys::Known(record.keys.iter().map(key).collect::<Result<_, _>>()?),
        places: record.places.iter().map(place).collect::<Result<_, _>>()?,
        forwards: record.forwards,
        payload_header: match payload_header.as_str() {
            "" => None,
            name => Some(checked("authentications.rules.payload_header", valid::writable(name))?),
        },
        claim_headers: record.claim_headers.iter().map(claim_header).collect::<Result<_, WireError>>()?,
    })
}

fn text(field: &'static str, text: &str) -> Result<String, WireError> {
    bounded(field, text, TEXT_BYTES_MAX).map(str::to_owned)
}

/// Decodes a claim's path, or another short list of texts.
pub(super) fn claim(field: &'static str, names: &[String]) -> Result<Vec<String>, WireError> {
    field::count(field, names.len(), LIST_MAX)?;
    names.iter().map(|name| text(field, name)).collect()
}

fn place(record: &control::TokenPlace) -> Result<TokenPlace, WireError> {
    const PLACES: &str = "authentications.rules.places";
    Ok(match record.r#in.as_ref().ok_or(WireError::Missing { field: PLACES })? {
        token_place::In::Header(name) => {
            TokenPlace::Header(checked(PLACES, valid::header(name))?, text(PLACES, &record.prefix)?)
        }
        token_place::In::Parameter(name) => TokenPlace::Parameter(text(PLACES, name)?),
        token_place::In::Cookie(name) => TokenPlace::Cookie(text(PLACES, name)?),
    })
}

fn key(record: &control::Jwk) -> Result<Jwk, WireError> {
    const KEYS: &str = "authentications.rules.keys";
    let x = text(KEYS, &record.x)?;
    let y = text(KEYS, &record.y)?;
    let key = match KeyType::try_from(record.r#type) {
        Ok(KeyType::Rsa) => PublicKey::Rsa(x, y),
        Ok(KeyType::P256) => PublicKey::P256(x, y),
        Ok(KeyType::P384) => PublicKey::P384(x, y),
        Ok(KeyType::Ed25519) => PublicKey::Ed25519(x),
        Ok(KeyType::Unknown) | Err(_) => {
            let value = record.r#type.into();
            let limit = i32::from(KeyType::Ed25519).into();
            return Err(WireError::OutOfRange { field: KEYS, value, limit });
        }
    };
    let known = |value: String| Some(value).filter(|value| !value.is_empty());
    Ok(Jwk { id: known(text(KEYS, &record.id)?), algorithm: known(text(KEYS, &record.algorithm)?), key })
}
