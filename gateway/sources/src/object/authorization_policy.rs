//! AuthorizationPolicy (`security.istio.io`): access control for workloads.
//!
//! Unsupported input fails closed: an unknown condition always matches in a deny policy, and never in an allow policy.
//! Each one is reported, so that the author sees why more is denied than the policy says.

mod principal;
mod rule;

use std::sync::Arc;

use isthmus_model::name::Label;
use isthmus_model::rules::authorization::{AccessRules, AuthzAction};
use rule::{RuleReader, RuleSpec};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::target::{LabelSelector, PolicySelector, TargetRef};
use super::{FieldError, ReadOptions};
use crate::problem::ProblemCause;

/// The annotation of a policy that is counted and logged, but not enforced.
const DRY_RUN: &str = "istio.io/dry-run";

/// The manifest. Without `spec`, the policy allows nothing.
pub(crate) type Manifest = super::Manifest<Option<Spec>>;

/// The specification. An unknown field is an error: ignoring it might invert the policy's meaning.
#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Spec {
    selector: Option<LabelSelector>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    target_refs: Vec<TargetRef>,
    target_ref: Option<TargetRef>,
    action: Option<String>,
    /// The external authorizer of the action `CUSTOM`.
    provider: Option<AuthzProviderRef>,
    #[serde(default)]
    rules: Vec<RuleSpec>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct AuthzProviderRef {
    name: String,
}

/// A policy as read from its manifest, before its target is resolved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PolicyRecord {
    pub(crate) target: PolicySelector,
    pub(crate) says: AccessRules,
    /// Whether the rules deny more than the manifest says, because that has an error.
    pub(crate) is_broken: bool,
}

impl PolicyRecord {
    /// Returns the fallback for an invalid policy, which denies all requests.
    pub(crate) fn fail_closed(target: PolicySelector) -> Self {
        Self { target, says: AccessRules::deny_all(), is_broken: true }
    }
}

/// Whether annotations ask for a dry run. The spellings are those of Go's `ParseBool`; with any other value, the policy
/// is enforced.
fn is_dry_run(annotations: &Value) -> bool {
    let value = &annotations[DRY_RUN];
    *value == true || value.as_str().is_some_and(|text| ["1", "t", "T", "true", "True", "TRUE"].contains(&text))
}

/// Whether a policy protects nothing, even if it is valid.
pub(super) fn only_logs(manifest: &Value) -> bool {
    manifest["spec"]["action"] == "AUDIT" || is_dry_run(&manifest["metadata"]["annotations"])
}

/// Reads a policy.
///
/// # Errors
/// If it is too large.
pub(crate) fn convert(
    manifest: Manifest,
    namespace: &Label,
    options: &ReadOptions,
    warnings: &mut Vec<FieldError>,
) -> Result<PolicyRecord, FieldError> {
    let is_dry_run = is_dry_run(manifest.annotations());
    let Spec { selector, target_refs, target_ref, action, provider, rules } = manifest.spec.unwrap_or_default();
    let target =
        PolicySelector::read(selector, target_refs.into_iter().chain(target_ref), namespace, options, warnings)?;
    let mut lacks_provider = false;
    let (action, rules) = match action.as_deref() {
        None | Some("ALLOW") if is_dry_run => (AuthzAction::DryAllow, rules),
        Some("DENY") if is_dry_run => (AuthzAction::DryDeny, rules),
        // The authorizer is not asked, and the requests that it would get are logged.
        Some(_) if is_dry_run => (AuthzAction::Audit, rules),
        None | Some("ALLOW") => (AuthzAction::Allow, rules),
        Some("DENY") => (AuthzAction::Deny, rules),
        Some("AUDIT") => (AuthzAction::Audit, rules),
        Some("CUSTOM") => {
            let name = provider.map(|provider| provider.name).unwrap_or_default();
            let action = options.providers.get(&name).map(|authorizer| AuthzAction::Custom(Arc::clone(authorizer)));
            lacks_provider = action.is_none();
            if lacks_provider {
                let reason = format!(
                    "the gateway's extensionProviders have no provider {name:?}: requests that match the rules are denied"
                );
                let warning = FieldError::about(if name.is_empty() { "CUSTOM" } else { &name }, reason);
                warnings.push(warning.with_cause(ProblemCause::MissingProvider));
            }
            (action.unwrap_or(AuthzAction::Deny), rules)
        }
        Some(other) => {
            let reason = format!("action {other:?} is not known: nobody may call; use ALLOW, DENY, CUSTOM or AUDIT");
            warnings.push(FieldError::about(other, reason));
            return Ok(PolicyRecord::fail_closed(target));
        }
    };
    let mut reader = RuleReader { allows: action.is_allow(), namespace, options, warnings, has_failed_closed: false };
    let says = AccessRules { action, rules: rules.into_iter().filter_map(|rule| reader.read_rule(rule)).collect() };
    says.check_size().map_err(|error| FieldError::about("rules", error.to_string()))?;
    Ok(PolicyRecord { target, says, is_broken: lacks_provider || reader.has_failed_closed })
}

#[cfg(test)]
mod tests;
