//! Trust domains in policies.
//!
//! Istio's clusters share the trust domain `cluster.local`; here each has its own. So that a policy fails closed either
//! way, `cluster.local` and its aliases mean every cluster where a match refuses a caller, and the own cluster and the
//! aliases where it admits one. Other trust domains are taken literally.

use isthmus_model::name::TrustDomain;
use isthmus_model::rules::pattern::{Pattern, PatternError};

use super::super::ReadOptions;

const DEFAULT_DOMAIN: &str = "cluster.local";

/// The effect on a caller that matches a value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    Admits,
    Refuses,
}

/// Reads a principal as Istio writes it: a SPIFFE ID without its scheme. Returns no pattern if no cluster can have its
/// trust domain.
pub(super) fn principals(text: &str, effect: Effect, options: &ReadOptions) -> Result<Vec<Pattern>, PatternError> {
    let text = text.strip_prefix("spiffe://").unwrap_or(text);
    if text.starts_with('*') {
        return Ok(vec![Pattern::of_principals(text)?]);
    }
    let (Some((domain, path)), Some(own)) = (text.split_once('/'), &options.trust_domain) else {
        return Ok(vec![Pattern::of_principals(&format!("spiffe://{text}"))?]);
    };
    let within = |domain: &TrustDomain| Pattern::of_principals(&format!("spiffe://{domain}/{path}"));
    // The path and the domain's characters are checked even if no cluster has the domain.
    let of_own = within(own)?;
    Pattern::of_principals(&format!("spiffe://{domain}/*"))?;
    match of_own.in_every_domain().filter(|_| effect == Effect::Refuses && is_alias(domain, options)) {
        Some(everywhere) => Ok(vec![of_own, everywhere]),
        None => domains(domain, own, options).iter().map(within).collect(),
    }
}

/// Reads an entry of `trustDomains` as patterns of clusters.
pub(super) fn clusters(text: &str, effect: Effect, options: &ReadOptions) -> Result<Vec<Pattern>, PatternError> {
    if text == "*" || (effect == Effect::Refuses && is_alias(text, options)) {
        return Ok(vec![Pattern::Any]);
    }
    let unknown = || PatternError::new(text, "is not the trust domain of a cluster here");
    let own = options.trust_domain.as_ref().ok_or_else(unknown)?;
    if let Some(clusters) = text.strip_suffix(own.federation.as_str()).and_then(|rest| rest.strip_suffix('.'))
        && !is_alias(text, options)
    {
        return Ok(vec![Pattern::of_labels(clusters)?]);
    }
    Pattern::of_principals(&format!("spiffe://{text}/*")).map_err(|_| unknown())?;
    domains(text, own, options).iter().map(|domain| Pattern::of_labels(domain.cluster.as_str())).collect()
}

fn is_alias(domain: &str, options: &ReadOptions) -> bool {
    domain == DEFAULT_DOMAIN || options.aliases.trust_domains.iter().any(|alias| alias == domain)
}

/// Returns the trust domains of this federation that `written` stands for.
fn domains(written: &str, own: &TrustDomain, options: &ReadOptions) -> Vec<TrustDomain> {
    let parse = |text: &str| text.parse::<TrustDomain>().ok().filter(|domain| domain.federation == own.federation);
    if !is_alias(written, options) {
        return parse(written).into_iter().collect();
    }
    let aliases = options.aliases.trust_domains.iter().filter_map(|alias| parse(alias));
    std::iter::once(own.clone()).chain(aliases).collect()
}
