//! The change to the configuration of kube-dns that lets the cluster's pods resolve the federation's names. Pure.
//!
//! Stub domains are a JSON object from zones to servers. The change edits the text, so that the rest keeps its
//! formatting, and an admission policy (`deploy/chart/templates/access.yaml`) can check what a gateway changed. The
//! space before the colon marks the gateways' entry: other software writes none there.

use std::net::IpAddr;

use serde_json::{Map, Value, json};

use super::corefile::ZONE;

/// The text before and after the gateways' address.
const BEGIN: &str = r#""clusterset.local" :[""#;
const END: &str = r#""]"#;

/// The reason the text cannot be changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum StubDomainsError {
    #[error("stubDomains has another server for {ZONE}: remove it, if no other software needs it")]
    ZoneIsTaken,
    #[error("stubDomains is not a JSON object")]
    NotJson,
}

/// Returns the stub domains with the gateways' entry, which replaces any earlier one.
pub(super) fn with_zone(domains: &str, gateways: IpAddr) -> Result<String, StubDomainsError> {
    if let Some((before, after)) = split(domains) {
        return Ok(format!("{before}{BEGIN}{gateways}{END}{after}"));
    }
    let known: Map<String, Value> = serde_json::from_str(domains).map_err(|_| StubDomainsError::NotJson)?;
    match known.get(ZONE) {
        // An operator already added the same entry.
        Some(servers) if *servers == json!([gateways]) => return Ok(domains.to_owned()),
        Some(_) => return Err(StubDomainsError::ZoneIsTaken),
        None => {}
    }
    let (before, after) = domains.split_once('{').ok_or(StubDomainsError::NotJson)?;
    let comma = if known.is_empty() { "" } else { "," };
    Ok(format!("{before}{{{BEGIN}{gateways}{END}{comma}{after}"))
}

/// The stub domains without the zone.
pub(super) fn without_zone(domains: &str) -> String {
    let Some((before, after)) = split(domains) else { return domains.to_owned() };
    match after.strip_prefix(',') {
        Some(after) => format!("{before}{after}"),
        None => format!("{}{after}", before.strip_suffix(',').unwrap_or(before)),
    }
}

/// Returns the text before and after the zone's entry.
fn split(domains: &str) -> Option<(&str, &str)> {
    let (before, rest) = domains.split_once(BEGIN)?;
    Some((before, rest.split_once(END)?.1))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GATEWAYS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 9));

    #[test]
    fn adding_the_stub_domain_is_idempotent_and_exactly_reversible() {
        for before in
            ["{}", "{ }", r#"{"acme.corp":["10.1.1.1"]}"#, "{\n  \"acme.corp\": [\"10.1.1.1\", \"10.1.1.2\"]\n}\n"]
        {
            let changed = with_zone(before, GATEWAYS).expect("suitable");
            let domains: Map<String, Value> = serde_json::from_str(&changed).expect("JSON");
            assert_eq!(domains[ZONE], serde_json::json!(["10.0.0.9"]), "{changed}");
            assert_eq!(without_zone(&changed), before);
            assert_eq!(with_zone(&changed, GATEWAYS), Ok(changed.clone()), "a second time changes nothing");
            let moved = with_zone(&changed, [10, 0, 0, 8].into()).expect("suitable");
            assert_eq!(without_zone(&moved), before);
        }
        let last = r#"{"acme.corp":["10.1.1.1"],"clusterset.local" :["10.0.0.9"]}"#;
        assert_eq!(without_zone(last), r#"{"acme.corp":["10.1.1.1"]}"#);
    }

    #[test]
    fn foreign_entries_are_left_alone() {
        let taken = r#"{"clusterset.local":["10.1.1.1"]}"#;
        let by_hand = r#"{"clusterset.local":["10.0.0.9"]}"#;
        assert_eq!(with_zone(by_hand, GATEWAYS).as_deref(), Ok(by_hand));
        for (domains, reason) in
            [(taken, StubDomainsError::ZoneIsTaken), ("", StubDomainsError::NotJson), ("[]", StubDomainsError::NotJson)]
        {
            assert_eq!(with_zone(domains, GATEWAYS), Err(reason), "{domains}");
            assert_eq!(without_zone(domains), domains);
        }
    }
}
