//! Conversion of the authorization policies of a sidecar's workload. They are always sent together, because a subset
//! would have another meaning.

use std::fmt::Display;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use isthmus_model::name::{NameError, NamespacedName, ServiceName};
use isthmus_model::rules::authorization::{
    AccessRules, AuthorizationPolicy, AuthzAction, AuthzAttribute, AuthzCondition, AuthzOperation, AuthzRule,
    AuthzSource, SIZE_MAX, ValueMatch,
};
use isthmus_model::rules::http::authorizer::{
    BODY_MAX, BodyCheck, CheckProtocol, ExternalAuthorizer, HEADERS_MAX, HttpCheck, TIMEOUT_MAX,
};
use isthmus_model::rules::http::valid;
use isthmus_model::rules::pattern::{PATTERN_BYTES_MAX, Pattern, PatternError};
use isthmus_model::rules::selector::Selector;
use isthmus_model::rules::tenancy::{TRUSTED_NAMES_MAX, TrustedForwarders, TrustedSet};
use isthmus_model::value::map::OrdMap;
use isthmus_model::view::View;

use super::routes::{checked, decode_header_fields, encode_header_field, millis};
use super::{AUTHORIZATIONS_MAX, Asked, authentication, scopes};
use crate::control;
use crate::control::access_condition::About;
use crate::error::WireError;
use crate::field;

/// Policies by name.
pub(super) type Authorizations = OrdMap<NamespacedName, AuthorizationPolicy>;

/// Returns the policies that apply to the sidecar's workload, or a single deny-all policy if there are too many.
pub(super) fn for_sidecar(full: &View, asked: &Asked) -> Authorizations {
    let policies = applicable_policies(full, asked).map(|(name, policy)| (name.clone(), policy)).collect();
    within_limit(policies)
}

/// Replaces too many policies by one that denies all calls: the sidecar would refuse the oversized message, and so miss
/// later deny policies.
pub(super) fn within_limit(policies: Authorizations) -> Authorizations {
    if policies.len() <= AUTHORIZATIONS_MAX {
        return policies;
    }
    let deny_all = AuthorizationPolicy::deny_all(vec![Selector::All]);
    policies.keys().next().cloned().zip(Some(deny_all)).into_iter().collect()
}

fn applicable_policies<'a>(
    full: &'a View,
    asked: &'a Asked,
) -> impl Iterator<Item = (&'a NamespacedName, AuthorizationPolicy)> {
    full.authorizations.iter().filter_map(move |(name, AuthorizationPolicy { selects, says, is_broken })| {
        let selects = asked.sidecar_selectors(full, selects);
        let applies = !selects.is_empty();
        applies.then(|| (name, AuthorizationPolicy { selects, says: says.clone(), is_broken: *is_broken }))
    })
}

pub(super) fn encode(authorizations: &Authorizations) -> control::Authorizations {
    control::Authorizations { policies: authorizations.iter().map(|(name, policy)| policy_of(name, policy)).collect() }
}

fn policy_of(name: &NamespacedName, policy: &AuthorizationPolicy) -> control::Authorization {
    let (action, authorizer) = match &policy.says.action {
        AuthzAction::Allow => (control::Action::Allow, None),
        AuthzAction::Deny => (control::Action::Deny, None),
        AuthzAction::Custom(authorizer) => (control::Action::Custom, Some(authorizer_of(authorizer))),
        AuthzAction::Audit => (control::Action::Audit, None),
        AuthzAction::DryAllow => (control::Action::DryAllow, None),
        AuthzAction::DryDeny => (control::Action::DryDeny, None),
    };
    let rule = |rule: &AuthzRule| control::Rule {
        from: rule.from.iter().map(encode_source).collect(),
        to: rule.to.iter().map(encode_operation).collect(),
        when: rule.when.iter().map(encode_condition).collect(),
    };
    control::Authorization {
        namespace: name.namespace.to_string(),
        name: name.name.clone(),
        action: action.into(),
        rules: policy.says.rules.iter().map(rule).collect(),
        authorizer,
        scopes: scopes::encode(&policy.selects),
        is_broken: policy.is_broken,
    }
}

pub(super) fn authorizer_of(authorizer: &ExternalAuthorizer) -> control::ExternalAuthorizer {
    let written = |patterns: &[Pattern]| patterns.iter().map(ToString::to_string).collect();
    let http = match &authorizer.protocol {
        CheckProtocol::Grpc => None,
        CheckProtocol::Http(check) => Some(control::HttpCheck {
            path_prefix: check.path_prefix.clone(),
            from_request: written(&check.from_request),
            added: check.added.iter().map(encode_header_field).collect(),
            to_application: written(&check.to_application),
            to_refused: written(&check.to_refused),
            to_admitted: written(&check.to_admitted),
        }),
    };
    control::ExternalAuthorizer {
        service: authorizer.service.to_string(),
        port: authorizer.port.into(),
        http,
        timeout: millis(authorizer.timeout),
        fail_open: authorizer.fail_open,
        status_on_error: authorizer.status_on_error.into(),
        body: authorizer.body.map(|BodyCheck { max_len, allow_partial, as_bytes }| control::BodyCheck {
            max_len,
            allow_partial,
            as_bytes,
        }),
    }
}

fn encode_condition(condition: &AuthzCondition) -> control::AccessCondition {
    let (about, values) = match condition {
        AuthzCondition::Source(source) => (About::Source(encode_source(source)), None),
        AuthzCondition::Operation(operation) => (About::Operation(encode_operation(operation)), None),
        AuthzCondition::Destination(networks) => {
            (About::Property(control::Property::Destination.into()), texts(networks))
        }
        AuthzCondition::Text(property, wanted) => {
            let about = match property {
                AuthzAttribute::Header(name) => About::Header(name.clone()),
                AuthzAttribute::Claim(path) => About::Claim(control::Claim { path: path.clone() }),
                AuthzAttribute::ServerName => About::Property(control::Property::ServerName.into()),
                AuthzAttribute::Region => About::Property(control::Property::Region.into()),
            };
            (about, texts(wanted))
        }
    };
    control::AccessCondition { about: Some(about), values }
}

fn encode_source(source: &AuthzSource) -> control::Source {
    let principals = |are_templates: bool| {
        let of_kind = |all: &[Pattern]| {
            all.iter().filter(|one| matches!(one, Pattern::Template(_)) == are_templates).cloned().collect()
        };
        texts(&ValueMatch { any_of: of_kind(&source.principals.any_of), none_of: of_kind(&source.principals.none_of) })
    };
    control::Source {
        principals: principals(false),
        principal_templates: principals(true),
        namespaces: texts(&source.namespaces),
        clusters: texts(&source.clusters),
        addresses: texts(&source.addresses),
        client_addresses: texts(&source.client_addresses),
        token_principals: texts(&source.token_principals),
    }
}

fn encode_operation(operation: &AuthzOperation) -> control::Operation {
    control::Operation {
        services: texts(&operation.services),
        ports: operation.ports.any_of.iter().map(|port| u32::from(*port)).collect(),
        not_ports: operation.ports.none_of.iter().map(|port| u32::from(*port)).collect(),
        methods: texts(&operation.methods),
        paths: texts(&operation.paths),
        hosts: texts(&operation.hosts),
    }
}

fn texts<T: Display>(choice: &ValueMatch<T>) -> Option<control::Choice> {
    let written = |values: &[T]| values.iter().map(ToString::to_string).collect();
    (!choice.is_any()).then(|| control::Choice { of: written(&choice.any_of), not: written(&choice.none_of) })
}

pub(super) fn decode(message: &control::Authorizations) -> Result<Authorizations, WireError> {
    field::count("authorizations", message.policies.len(), AUTHORIZATIONS_MAX)?;
    let mut authorizations = Authorizations::new();
    for record in &message.policies {
        let says = Arc::new(ruleset(record)?);
        let name = name("authorizations.name", &record.namespace, &record.name)?;
        let policy =
            AuthorizationPolicy { selects: scopes::decode(&record.scopes)?, says, is_broken: record.is_broken };
        if authorizations.insert(name, policy).is_some() {
            return Err(WireError::Duplicate { field: "authorizations.name", value: record.name.clone() });
        }
    }
    Ok(authorizations)
}

pub(super) fn encode_forwarders(forwarders: &TrustedForwarders) -> control::Forwarders {
    control::Forwarders {
        namespaces: forwarders.namespaces.clone().into(),
        clusters: forwarders.clusters.clone().into(),
    }
}

pub(super) fn decode_forwarders(message: &control::Forwarders) -> Result<Arc<TrustedForwarders>, WireError> {
    let namespaces = decode_trusted("forwarders.namespaces", &message.namespaces)?;
    Ok(Arc::new(TrustedForwarders { namespaces, clusters: decode_trusted("forwarders.clusters", &message.clusters)? }))
}

fn decode_trusted<T: Ord + FromStr<Err = NameError>>(
    field: &'static str,
    texts: &[String],
) -> Result<TrustedSet<T>, WireError> {
    field::count(field, texts.len(), TRUSTED_NAMES_MAX)?;
    let entry = |text| {
        TrustedSet::<T>::read_entry(field::text(field, text)?).map_err(|source| WireError::Name { field, source })
    };
    texts.iter().map(String::as_str).map(entry).collect()
}

/// The longest RFC 1123 subdomain.
const NAME_BYTES_MAX: usize = 253;

/// Decodes a policy's namespace and name.
pub(super) fn name(field: &'static str, namespace: &str, name: &str) -> Result<NamespacedName, WireError> {
    let name = bounded(field, name, NAME_BYTES_MAX)?.to_owned();
    Ok(NamespacedName { namespace: field::name(field, namespace)?, name })
}

fn ruleset(record: &control::Authorization) -> Result<AccessRules, WireError> {
    let action = match control::Action::try_from(record.action) {
        Ok(control::Action::Allow) => AuthzAction::Allow,
        Ok(control::Action::Deny) => AuthzAction::Deny,
        Ok(control::Action::Custom) => {
            let missing = WireError::Missing { field: "authorizations.authorizer" };
            AuthzAction::Custom(Arc::new(authorizer(record.authorizer.as_ref().ok_or(missing)?)?))
        }
        Ok(control::Action::Audit) => AuthzAction::Audit,
        Ok(control::Action::DryAllow) => AuthzAction::DryAllow,
        Ok(control::Action::DryDeny) => AuthzAction::DryDeny,
        Ok(control::Action::Unknown) | Err(_) => {
            let value = record.action.into();
            let limit = i32::from(control::Action::DryDeny).into();
            return Err(WireError::OutOfRange { field: "authorizations.action", value, limit });
        }
    };
    let says = AccessRules { action, rules: record.rules.iter().map(decode_rule).collect::<Result<_, _>>()? };
    let too_large = |too_large: isthmus_model::rules::authorization::PolicyTooLarge| WireError::TooMany {
        field: "authorizations.rules",
        count: too_large.0,
        limit: SIZE_MAX,
    };
    says.check_size().map_err(too_large)?;
    Ok(says)
}

pub(super) fn authorizer(record: &control::ExternalAuthorizer) -> Result<ExternalAuthorizer, WireError> {
    const TIMEOUT: &str = "authorizations.authorizer.timeout";
    const HEADERS: &str = "authorizations.authorizer.http";
    let patterns = |texts: &[String]| {
        field::count(HEADERS, texts.len(), HEADERS_MAX)?;
        texts.iter().map(|text| of(Pattern::of_texts)(HEADERS, text)).collect::<Result<Vec<_>, WireError>>()
    };
    let http = |check: &control::HttpCheck| {
        field::count(HEADERS, check.added.len(), HEADERS_MAX)?;
        Ok::<_, WireError>(HttpCheck {
            path_prefix: bounded(HEADERS, &check.path_prefix, PATTERN_BYTES_MAX)?.to_owned(),
            from_request: patterns(&check.from_request)?,
            added: decode_header_fields(HEADERS, &check.added)?,
            to_application: patterns(&check.to_application)?,
            to_refused: patterns(&check.to_refused)?,
            to_admitted: patterns(&check.to_admitted)?,
        })
    };
    if record.timeout > millis(TIMEOUT_MAX) {
        let value = record.timeout.try_into().unwrap_or(i64::MAX);
        return Err(WireError::OutOfRange {
            field: TIMEOUT,
            value,
            limit: millis(TIMEOUT_MAX).try_into().unwrap_or(i64::MAX),
        });
    }
    Ok(ExternalAuthorizer {
        service: field::name("authorizations.authorizer.service", &record.service)?,
        port: field::port("authorizations.authorizer.port", record.port)?,
        protocol: record.http.as_ref().map(http).transpose()?.map_or(CheckProtocol::Grpc, CheckProtocol::Http),
        timeout: Duration::from_millis(record.timeout),
        fail_open: record.fail_open,
        status_on_error: field::port("authorizations.authorizer.status_on_error", record.status_on_error)?,
        body: record.body.map(|control::BodyCheck { max_len, allow_partial, as_bytes }| BodyCheck {
            max_len: max_len.min(BODY_MAX),
            allow_partial,
            as_bytes,
        }),
    })
}

fn decode_rule(record: &control::Rule) -> Result<AuthzRule, WireError> {
    Ok(AuthzRule {
        from: record.from.iter().map(decode_source).collect::<Result<_, _>>()?,
        to: record.to.iter().map(decode_operation).collect::<Result<_, _>>()?,
        when: record.when.iter().map(decode_condition).collect::<Result<_, _>>()?,
    })
}

fn decode_source(record: &control::Source) -> Result<AuthzSource, WireError> {
    let networks = |choice: Option<&control::Choice>| self::choice("authorizations.addresses", choice, network);
    let read = |principals: Option<_>| choice("authorizations.principals", principals, of(Pattern::of_principals));
    let mut principals = read(record.principals.as_ref())?;
    let templates = read(record.principal_templates.as_ref())?;
    principals.any_of.extend(templates.any_of);
    principals.none_of.extend(templates.none_of);
    Ok(AuthzSource {
        principals,
        namespaces: choice("authorizations.namespaces", record.namespaces.as_ref(), of(Pattern::of_labels))?,
        clusters: choice("authorizations.clusters", record.clusters.as_ref(), of(Pattern::of_labels))?,
        addresses: networks(record.addresses.as_ref())?,
        client_addresses: networks(record.client_addresses.as_ref())?,
        token_principals: choice(
            "authorizations.token_principals",
            record.token_principals.as_ref(),
            of(Pattern::of_texts),
        )?,
    })
}

fn decode_operation(record: &control::Operation) -> Result<AuthzOperation, WireError> {
    let port = |port: &u32| field::port("authorizations.ports", *port);
    Ok(AuthzOperation {
        services: choice("authorizations.services", record.services.as_ref(), field::name::<ServiceName>)?,
        ports: ValueMatch {
            any_of: record.ports.iter().map(port).collect::<Result<_, _>>()?,
            none_of: record.not_ports.iter().map(port).collect::<Result<_, _>>()?,
        },
        methods: choice("authorizations.methods", record.methods.as_ref(), of(Pattern::of_methods))?,
        paths: choice("authorizations.paths", record.paths.as_ref(), of(Pattern::of_paths))?,
        hosts: choice("authorizations.hosts", record.hosts.as_ref(), of(Pattern::of_hosts))?,
    })
}

fn decode_condition(record: &control::AccessCondition) -> Result<AuthzCondition, WireError> {
    const WHEN: &str = "authorizations.when";
    let texts = || choice(WHEN, record.values.as_ref(), of(Pattern::of_texts));
    let property = match record.about.as_ref().ok_or(WireError::Missing { field: WHEN })? {
        About::Source(record) => return Ok(AuthzCondition::Source(decode_source(record)?)),
        About::Operation(record) => return Ok(AuthzCondition::Operation(decode_operation(record)?)),
        About::Header(name) => AuthzAttribute::Header(checked(WHEN, valid::header(name))?),
        About::Claim(claim) => AuthzAttribute::Claim(authentication::claim(WHEN, &claim.path)?),
        About::Property(property) => match control::Property::try_from(*property) {
            Ok(control::Property::ServerName) => AuthzAttribute::ServerName,
            Ok(control::Property::Region) => AuthzAttribute::Region,
            Ok(control::Property::Destination) => {
                return Ok(AuthzCondition::Destination(choice(WHEN, record.values.as_ref(), network)?));
            }
            Ok(control::Property::Unknown) | Err(_) => {
                let value = (*property).into();
                let limit = i32::from(control::Property::Destination).into();
                return Err(WireError::OutOfRange { field: WHEN, value, limit });
            }
        },
    };
    Ok(AuthzCondition::Text(property, texts()?))
}

pub(super) fn network(field: &'static str, text: &str) -> Result<IpNet, WireError> {
    let bad = |_| WireError::Address { field, text: text.to_owned(), expected: "a network" };
    field::text(field, text)?.parse().map_err(bad)
}

fn choice<T>(
    field: &'static str,
    record: Option<&control::Choice>,
    read: impl Fn(&'static str, &str) -> Result<T, WireError>,
) -> Result<ValueMatch<T>, WireError> {
    let Some(record) = record else { return Ok(ValueMatch::default()) };
    let all = |texts: &[String]| texts.iter().map(|text| read(field, text)).collect::<Result<_, _>>();
    Ok(ValueMatch { any_of: all(&record.of)?, none_of: all(&record.not)? })
}

fn of(
    read: impl Fn(&str) -> Result<Pattern, PatternError>,
) -> impl Fn(&'static str, &str) -> Result<Pattern, WireError> {
    move |field, text| {
        read(bounded(field, text, PATTERN_BYTES_MAX)?).map_err(|source| WireError::Pattern { field, source })
    }
}

pub(super) fn bounded<'a>(field: &'static str, text: &'a str, limit: usize) -> Result<&'a str, WireError> {
    if text.len() <= limit { Ok(text) } else { Err(WireError::TooLong { field, length: text.len(), limit }) }
}
