//! PeerAuthentication (`security.istio.io`): the ports that require mutual TLS.

use std::collections::BTreeMap;

use isthmus_model::rules::authorization::{
    AccessRules, AuthzAction, AuthzOperation, AuthzRule, AuthzSource, ValueMatch,
};
use isthmus_model::rules::pattern::Pattern;
use serde::{Deserialize, Serialize};

use super::FieldError;
use super::target::LabelSelector;

/// The manifest.
pub(crate) type Manifest = super::Manifest<Option<Spec>>;

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Spec {
    #[serde(default)]
    selector: LabelSelector,
    mtls: Option<Mtls>,
    #[serde(default)]
    port_level_mtls: BTreeMap<String, Mtls>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Mtls {
    mode: Option<String>,
}

/// The most ports with their own mode: as many as a Service can have.
const PORTS_MAX: usize = 64;

/// The mutual TLS mode of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MtlsModeSpec {
    /// Inherited from the wider scope.
    Unset,
    /// A sidecar of Istio expects plaintext only. For ours, the same as `Permissive`.
    Disable,
    /// Plaintext too, if the sidecar's `inbound_mode` allows it.
    Permissive,
    /// Mutual TLS only.
    Strict,
}

/// A PeerAuthentication.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PeerAuthenticationRecord {
    /// The pods that the policy applies to; without labels, all pods in its namespace.
    pub(crate) selector: LabelSelector,
    pub(crate) mode: MtlsModeSpec,
    pub(crate) ports: BTreeMap<u16, MtlsModeSpec>,
    /// Whether this is the fallback for an invalid policy.
    pub(crate) is_broken: bool,
}

impl PeerAuthenticationRecord {
    /// Returns the fallback for an invalid policy, which requires mutual TLS.
    pub(crate) fn closed(selector: LabelSelector) -> Self {
        Self { selector, mode: MtlsModeSpec::Strict, ports: BTreeMap::new(), is_broken: true }
    }

    /// Returns the rules that deny callers without an identity, if any port is strict. `wider` is the mode of the wider
    /// scope.
    pub(crate) fn access_rules(&self, inherited_mode: MtlsModeSpec) -> Option<AccessRules> {
        let resolved = |mode, wider| if mode == MtlsModeSpec::Unset { wider } else { mode };
        let mode = resolved(self.mode, inherited_mode);
        let is_other =
            |port: MtlsModeSpec| (resolved(port, mode) == MtlsModeSpec::Strict) != (mode == MtlsModeSpec::Strict);
        let others = self.ports.iter().filter(|(_, port)| is_other(**port)).map(|(port, _)| *port);
        let ports = if mode == MtlsModeSpec::Strict { ValueMatch::none_of(others) } else { ValueMatch::any_of(others) };
        if mode != MtlsModeSpec::Strict && !self.ports.values().any(|port| *port == MtlsModeSpec::Strict) {
            return None;
        }
        let operation = AuthzOperation { ports, ..AuthzOperation::default() };
        let to = if operation == AuthzOperation::default() { Vec::new() } else { vec![operation] };
        // Plaintext callers belong to no cluster. `principals` would also match requests that gateways forward over
        // mutual TLS.
        let anonymous = AuthzSource { clusters: ValueMatch::none_of([Pattern::Any]), ..AuthzSource::default() };
        Some(AccessRules {
            action: AuthzAction::Deny,
            rules: vec![AuthzRule { from: vec![anonymous], to, ..AuthzRule::default() }],
        })
    }
}

/// Reads a PeerAuthentication.
///
/// # Errors
/// If a mode or port is invalid, or there are too many ports.
pub(crate) fn convert(
    manifest: Manifest,
    warnings: &mut Vec<FieldError>,
) -> Result<PeerAuthenticationRecord, FieldError> {
    let Spec { selector, mtls, port_level_mtls } = manifest.spec.unwrap_or_default();
    let mut mode = |mtls: Option<Mtls>| match mtls.and_then(|mtls| mtls.mode).as_deref() {
        None | Some("UNSET") => Ok(MtlsModeSpec::Unset),
        Some("STRICT") => Ok(MtlsModeSpec::Strict),
        Some("PERMISSIVE") => Ok(MtlsModeSpec::Permissive),
        Some("DISABLE") => {
            warnings
                .push(FieldError::about("DISABLE", "mode DISABLE is read as PERMISSIVE: peers go on using mutual TLS"));
            Ok(MtlsModeSpec::Disable)
        }
        Some(other) => {
            let reason = format!("mode {other:?} is not known: use STRICT or PERMISSIVE");
            Err(FieldError::about(other, reason))
        }
    };
    let whole = mode(mtls)?;
    if port_level_mtls.len() > PORTS_MAX {
        let reason = format!("portLevelMtls has {} ports, {PORTS_MAX} are allowed", port_level_mtls.len());
        return Err(FieldError::about("portLevelMtls", reason));
    }
    let mut ports = BTreeMap::new();
    for (text, mtls) in port_level_mtls {
        let port = text.parse().ok().filter(|port| *port > 0);
        let port =
            port.ok_or_else(|| FieldError::about(&text, format!("portLevelMtls: {text:?} is not a port number")))?;
        ports.insert(port, mode(Some(mtls))?);
    }
    if selector.match_labels.is_empty() && ports.values().any(|mode| *mode != MtlsModeSpec::Strict) {
        let reason = "portLevelMtls without a selector has no effect, unless it is STRICT";
        warnings.push(FieldError::about("portLevelMtls", reason));
        ports.retain(|_, mode| *mode == MtlsModeSpec::Strict);
    }
    Ok(PeerAuthenticationRecord { selector, mode: whole, ports, is_broken: false })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(mode: MtlsModeSpec, ports: &[(u16, MtlsModeSpec)]) -> PeerAuthenticationRecord {
        PeerAuthenticationRecord {
            mode,
            ports: ports.iter().copied().collect(),
            ..PeerAuthenticationRecord::closed(LabelSelector::default())
        }
    }

    /// The ports on which plaintext callers are denied: some, or all but some.
    fn denied(record: &PeerAuthenticationRecord, wider: MtlsModeSpec) -> Option<(Vec<u16>, Vec<u16>)> {
        let rules = record.access_rules(wider)?;
        let ports = rules.rules[0].to.first().map(|operation| operation.ports.clone()).unwrap_or_default();
        Some((ports.any_of, ports.none_of))
    }

    #[test]
    fn narrower_mtls_mode_overrides_the_wider_one() {
        use MtlsModeSpec::{Disable, Permissive, Strict, Unset};
        for (mode, ports, wider, expected) in [
            (Strict, &[][..], Permissive, Some((vec![], vec![]))),
            (Strict, &[(9090, Permissive)], Permissive, Some((vec![], vec![9090]))),
            (Permissive, &[], Strict, None),
            (Permissive, &[(80, Strict), (81, Unset)], Strict, Some((vec![80], vec![]))),
            (Permissive, &[(80, Strict), (81, Disable)], Strict, Some((vec![80], vec![]))),
            (Unset, &[], Strict, Some((vec![], vec![]))),
            (Unset, &[(80, Unset)], Permissive, None),
        ] {
            assert_eq!(denied(&record(mode, ports), wider), expected, "{mode:?} {ports:?} {wider:?}");
        }
    }
}
