//! The rules of a policy.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use isthmus_model::name::Label;
use isthmus_model::rules::authorization::{
    AuthzAttribute, AuthzCondition, AuthzOperation, AuthzRule, AuthzSource, ValueMatch,
};
use isthmus_model::rules::http::valid;
use isthmus_model::rules::pattern::{Pattern, PatternError};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::super::{FieldError, ReadOptions};
use super::principal::{self, Effect};

/// Unknown fields. Ignoring them would leave conditions unchecked.
type Unknown = BTreeMap<String, Value>;

#[derive(Deserialize, Serialize)]
pub(super) struct RuleSpec {
    #[serde(default)]
    from: Vec<FromSpec>,
    #[serde(default)]
    to: Vec<ToSpec>,
    #[serde(default)]
    when: Vec<WhenSpec>,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Deserialize, Serialize)]
struct FromSpec {
    source: Option<SourceSpec>,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
struct SourceSpec {
    principals: Vec<String>,
    not_principals: Vec<String>,
    request_principals: Vec<String>,
    not_request_principals: Vec<String>,
    service_accounts: Vec<String>,
    not_service_accounts: Vec<String>,
    namespaces: Vec<String>,
    not_namespaces: Vec<String>,
    trust_domains: Vec<String>,
    not_trust_domains: Vec<String>,
    ip_blocks: Vec<String>,
    not_ip_blocks: Vec<String>,
    remote_ip_blocks: Vec<String>,
    not_remote_ip_blocks: Vec<String>,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Deserialize, Serialize)]
struct ToSpec {
    operation: Option<OperationSpec>,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
struct OperationSpec {
    hosts: Vec<String>,
    not_hosts: Vec<String>,
    ports: Vec<String>,
    not_ports: Vec<String>,
    methods: Vec<String>,
    not_methods: Vec<String>,
    paths: Vec<String>,
    not_paths: Vec<String>,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct WhenSpec {
    key: String,
    #[serde(default)]
    values: Vec<String>,
    #[serde(default)]
    not_values: Vec<String>,
    #[serde(flatten)]
    unknown: Unknown,
}

/// A condition that never matches.
pub(super) struct Never;

/// Reads the rules of one policy.
pub(super) struct RuleReader<'a> {
    /// Whether this is an allow policy. In other policies, unknown conditions match.
    pub(super) allows: bool,
    pub(super) namespace: &'a Label,
    pub(super) options: &'a ReadOptions,
    pub(super) warnings: &'a mut Vec<FieldError>,
    /// Whether a condition or a value was invalid or unsupported.
    pub(super) has_failed_closed: bool,
}

impl RuleReader<'_> {
    /// Reads a rule. Returns `None` if it can never match.
    pub(super) fn read_rule(&mut self, RuleSpec { from, to, when, unknown }: RuleSpec) -> Option<AuthzRule> {
        self.known(&unknown).ok()?;
        let has_from = !from.is_empty();
        let has_to = !to.is_empty();
        let from: Vec<AuthzSource> = from.into_iter().filter_map(|from| self.read_source(from).ok()).collect();
        let to: Vec<AuthzOperation> = to.into_iter().filter_map(|to| self.read_operation(to).ok()).collect();
        let when = when.into_iter().map(|when| self.read_condition(when)).collect::<Result<Vec<_>, Never>>().ok()?;
        let may_hold = from.is_empty() != has_from && to.is_empty() != has_to;
        may_hold.then(|| AuthzRule { from, to, when: when.into_iter().flatten().collect() })
    }

    fn read_source(&mut self, FromSpec { source, unknown }: FromSpec) -> Result<AuthzSource, Never> {
        self.known(&unknown)?;
        let source = source.unwrap_or_default();
        self.known(&source.unknown)?;
        let principals = self.principals(&source.principals, &source.not_principals)?;
        let accounts = self.accounts(&source.service_accounts, &source.not_service_accounts)?;
        let principals = match (principals.is_any(), accounts.is_any()) {
            (_, true) => principals,
            (true, false) => accounts,
            (false, false) => {
                self.unsupported("serviceAccounts", "serviceAccounts beside principals")?;
                principals
            }
        };
        let options = self.options;
        let clusters = |text: &str, effect| principal::clusters(text, effect, options);
        let names_domains = [&source.not_principals, &source.not_trust_domains].iter().any(|all| !all.is_empty());
        let source = AuthzSource {
            principals,
            namespaces: self.values(&source.namespaces, &source.not_namespaces, Pattern::of_labels)?,
            clusters: self.identities(&source.trust_domains, &source.not_trust_domains, clusters)?,
            addresses: self.values(&source.ip_blocks, &source.not_ip_blocks, network)?,
            client_addresses: self.values(&source.remote_ip_blocks, &source.not_remote_ip_blocks, network)?,
            token_principals: self.values(
                &source.request_principals,
                &source.not_request_principals,
                Pattern::of_texts,
            )?,
        };
        if source == AuthzSource::default() && !names_domains {
            self.unsupported("source", "a source without conditions")?;
        }
        Ok(source)
    }

    fn principals(&mut self, any_of: &[String], none_of: &[String]) -> Result<ValueMatch<Pattern>, Never> {
        let options = self.options;
        self.identities(any_of, none_of, |text, effect| principal::principals(text, effect, options))
    }

    /// Reads values that each stand for any number of patterns.
    fn identities(
        &mut self,
        any_of: &[String],
        none_of: &[String],
        read: impl Fn(&str, Effect) -> Result<Vec<Pattern>, PatternError>,
    ) -> Result<ValueMatch<Pattern>, Never> {
        let effect = |admits| if admits { Effect::Admits } else { Effect::Refuses };
        let included = effect(self.allows);
        let excluded = effect(!self.allows);
        let can_tell = !self.options.is_federation_unknown;
        let matches_nobody = |text: &&String| can_tell && read(text, included).is_ok_and(|all| all.is_empty());
        for text in any_of.iter().chain(none_of).filter(matches_nobody) {
            let reason = format!(
                "{text:?} matches no caller: no cluster has its trust domain; if that is another name of cluster.local, list it in \
                 `trustDomainAliases` of gateway.yaml"
            );
            self.warnings.push(FieldError::about(text, reason));
        }
        let any = self.values(any_of, &[], |text| read(text, included))?.any_of;
        let none = self.values(&[], none_of, |text| read(text, excluded))?.none_of;
        if !any.is_empty() && any.iter().all(Vec::is_empty) {
            return Err(Never);
        }
        let mut values = ValueMatch { any_of: any.concat(), none_of: none.concat() };
        // An exclusion admits only callers that have an identity, even if it excludes nobody.
        if self.allows && values.is_any() && !none.is_empty() {
            values.any_of.push(Pattern::Any);
        }
        Ok(values)
    }

    fn accounts(&mut self, any_of: &[String], none_of: &[String]) -> Result<ValueMatch<Pattern>, Never> {
        let own = self.namespace;
        self.values(any_of, none_of, |text| {
            let (namespace, account) = text.split_once('/').unwrap_or((own.as_str(), text));
            Pattern::of_principals(&format!("*/ns/{namespace}/sa/{account}"))
        })
    }

    fn read_operation(&mut self, ToSpec { operation, unknown }: ToSpec) -> Result<AuthzOperation, Never> {
        self.known(&unknown)?;
        let operation = operation.unwrap_or_default();
        self.known(&operation.unknown)?;
        let operation = AuthzOperation {
            services: ValueMatch::default(),
            ports: self.values(&operation.ports, &operation.not_ports, port)?,
            methods: self.values(&operation.methods, &operation.not_methods, Pattern::of_methods)?,
            paths: self.values(&operation.paths, &operation.not_paths, Pattern::of_paths)?,
            hosts: self.values(&operation.hosts, &operation.not_hosts, Pattern::of_hosts)?,
        };
        if operation == AuthzOperation::default() {
            self.unsupported("operation", "an operation without conditions")?;
        }
        Ok(operation)
    }

    /// Reads a condition of `when`. Returns `None` if the condition is unknown and is treated as always matching.
    fn read_condition(&mut self, when: WhenSpec) -> Result<Option<AuthzCondition>, Never> {
        let WhenSpec { key, values, not_values, unknown } = when;
        self.known(&unknown)?;
        if values.is_empty() && not_values.is_empty() {
            self.unsupported(&key, &format!("{key} without values"))?;
            return Ok(None);
        }
        let of = &values[..];
        let not = &not_values[..];
        let source = |source| Some(AuthzCondition::Source(source));
        Ok(match key.as_str() {
            "source.ip" => source(AuthzSource { addresses: self.values(of, not, network)?, ..AuthzSource::default() }),
            "remote.ip" => {
                source(AuthzSource { client_addresses: self.values(of, not, network)?, ..AuthzSource::default() })
            }
            "source.namespace" => {
                source(AuthzSource { namespaces: self.values(of, not, Pattern::of_labels)?, ..AuthzSource::default() })
            }
            "source.principal" => {
                source(AuthzSource { principals: self.principals(of, not)?, ..AuthzSource::default() })
            }
            "source.serviceAccount" => {
                source(AuthzSource { principals: self.accounts(of, not)?, ..AuthzSource::default() })
            }
            "request.auth.principal" => source(AuthzSource {
                token_principals: self.values(of, not, Pattern::of_texts)?,
                ..AuthzSource::default()
            }),
            "destination.port" => Some(AuthzCondition::Operation(AuthzOperation {
                ports: self.values(of, not, port)?,
                ..AuthzOperation::default()
            })),
            "destination.ip" => Some(AuthzCondition::Destination(self.values(of, not, network)?)),
            _ => match attribute_for_key(&key) {
                Some(property) => Some(AuthzCondition::Text(property, self.values(of, not, Pattern::of_texts)?)),
                None => {
                    self.unsupported(&key, &format!("the condition {key:?}"))?;
                    None
                }
            },
        })
    }

    fn known(&mut self, unknown: &Unknown) -> Result<(), Never> {
        unknown.keys().try_for_each(|field| self.unsupported(field, field))
    }

    /// Reports a condition that cannot be checked, and fails closed.
    fn unsupported(&mut self, about: &str, what: &str) -> Result<(), Never> {
        let (outcome, matches) = match self.allows {
            true => ("what it would allow is not allowed", Err(Never)),
            false => ("the policy denies as if it always held", Ok(())),
        };
        self.has_failed_closed = true;
        self.warnings.push(FieldError::about(about, format!("{what} is not supported: {outcome}")));
        matches
    }

    /// Reads the values of a condition and of its negation.
    fn values<T>(
        &mut self,
        any_of: &[String],
        none_of: &[String],
        read: impl Fn(&str) -> Result<T, PatternError>,
    ) -> Result<ValueMatch<T>, Never> {
        let mut read = |texts: &[String]| -> (Vec<T>, bool) {
            let mut all_known = true;
            let known = texts.iter().filter_map(|text| {
                let value = read(text);
                if let Err(error) = &value {
                    all_known = false;
                    let outcome = if self.allows { "allows nothing" } else { "denies as if it matched everything" };
                    self.has_failed_closed = true;
                    self.warnings.push(FieldError::about(text, format!("{error}: the condition {outcome}")));
                }
                value.ok()
            });
            (known.collect(), all_known)
        };
        let (any, any_known) = read(any_of);
        let (none, none_known) = read(none_of);
        match self.allows {
            // An invalid exclusion could have meant any caller, and a list of only invalid values allows no caller.
            true if !none_known || (any.is_empty() && !any_known) => Err(Never),
            false if !any_known => Ok(ValueMatch { any_of: Vec::new(), none_of: none }),
            _ => Ok(ValueMatch { any_of: any, none_of: none }),
        }
    }
}

/// Returns the request property that a key of `when` names.
fn attribute_for_key(key: &str) -> Option<AuthzAttribute> {
    let claim = |name: &str| Some(AuthzAttribute::Claim(vec![name.to_owned()]));
    match key {
        "connection.sni" => Some(AuthzAttribute::ServerName),
        "source.region" => Some(AuthzAttribute::Region),
        "request.auth.audiences" => claim("aud"),
        "request.auth.presenter" => claim("azp"),
        _ => {
            if let Some(name) = key.strip_prefix("request.headers[").and_then(|rest| rest.strip_suffix(']')) {
                return valid::header(name).ok().map(AuthzAttribute::Header);
            }
            let path = key.strip_prefix("request.auth.claims[")?.strip_suffix(']')?;
            let path: Vec<String> = path.split("][").map(str::to_owned).collect();
            path.iter()
                .all(|name| !name.is_empty() && !name.contains(['[', ']']))
                .then_some(AuthzAttribute::Claim(path))
        }
    }
}

fn port(text: &str) -> Result<u16, PatternError> {
    let port = text.parse::<u16>().ok().filter(|port| *port > 0);
    port.ok_or_else(|| PatternError::new(text, "is not a port number"))
}

/// Parses an IP address or a CIDR block.
fn network(text: &str) -> Result<IpNet, PatternError> {
    let address = text.parse::<IpAddr>().map(IpNet::from);
    address.or_else(|_| text.parse()).map_err(|_| PatternError::new(text, "is neither an address nor a network"))
}
