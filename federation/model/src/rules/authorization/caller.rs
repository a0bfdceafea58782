//! The caller of a request, and how a rule's `source` is matched against the caller's identity.
//!
//! A gateway forwards calls from unauthenticated clients. An `ALLOW` rule's identity conditions therefore match a
//! gateway only if they name it explicitly, and a rule that denies anonymous callers denies gateways too.
//!
//! An untrusted cluster can give its workloads any namespace and service account. Only patterns that name that cluster
//! explicitly can allow these workloads, or exempt them from a `DENY`.
//!
//! In Istio the ingress is a workload, and policies name it by its service account. Here it is a part of the gateway,
//! so its requests have all the names that Istio's installers give it.

use std::net::IpAddr;

use super::{AuthzSource, ValueMatch};
use crate::name::spiffe::{SpiffeId, WorkloadName};
use crate::rules::pattern::Pattern;
use crate::service::ClusterTrust;

/// The namespaces in which istioctl and Istio's Helm instructions install Istio's ingress.
const INGRESS_NAMESPACES: [&str; 2] = ["istio-system", "istio-ingress"];
/// The service accounts of Istio's ingress, from its `manifests/charts/gateways` and `manifests/charts/gateway`.
const INGRESS_ACCOUNTS: [&str; 3] = ["istio-ingressgateway-service-account", "istio-ingressgateway", "istio-ingress"];
/// Istio runs a Gateway API Gateway under the service account `<name>-<class>`. This is the suffix for the class
/// `istio`.
const CLASS_SUFFIX: &str = "-istio";

/// The caller's attributes that policies match. [`identify`](crate::access::caller::identify) derives them from a
/// connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Caller<'a> {
    /// Its kind and identity.
    pub identity: CallerIdentity<'a>,
    /// The trust level of the caller's cluster.
    pub trust: ClusterTrust,
    /// The region of its cluster.
    pub region: Option<&'a str>,
    /// Its address; `None` if it is hidden behind gateways.
    pub address: Option<IpAddr>,
    /// The original client's address if the caller forwards for a client, otherwise the caller's own.
    pub client: ClientAddress,
    /// Whether the caller is trusted to report the original client of a request.
    pub is_trusted_forwarder: bool,
}

/// The kinds of callers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CallerIdentity<'a> {
    /// A client without a certificate.
    #[default]
    Anonymous,
    /// A workload that calls on its own behalf.
    Workload(&'a SpiffeId),
    /// A gateway that calls on behalf of a client without a sidecar.
    Gateway(&'a SpiffeId),
    /// A gateway that calls on behalf of an ingress client.
    Ingress {
        /// The gateway.
        gateway: &'a SpiffeId,
        /// The Gateway objects that accept the request's route, as `namespace/name`, separated by commas.
        objects: &'a str,
        /// Whether the gateway is in the local cluster. Istio's ingress names match another cluster's ingress in `DENY`
        /// policies, but not in `ALLOW` policies.
        is_local: bool,
    },
}

/// The address of the original client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientAddress {
    /// The client's address is known.
    At(IpAddr),
    /// The client is a workload in another cluster, so it matches no IP range in a policy.
    #[default]
    Hidden,
    /// An untrusted forwarder reported the client, so the real address could be in any network.
    Unverified,
}

/// Whether a workload has a service account of Istio's ingress, in whichever namespace.
#[must_use]
pub fn has_ingress_account(workload: &WorkloadName) -> bool {
    let account = workload.service_account.as_str();
    INGRESS_ACCOUNTS.contains(&account) || account.ends_with(CLASS_SUFFIX)
}

/// A service account by which Istio policies refer to the ingress.
struct IngressAccount<'a> {
    namespace: &'a str,
    name: String,
    principal: String,
}

impl IngressAccount<'_> {
    /// Whether a principal pattern explicitly names this account, or its namespace if that is one of Istio's. Naming a
    /// Gateway's own namespace is not enough: a policy that allows a team's workloads would then allow the internet.
    fn is_named_by(&self, pattern: &Pattern) -> bool {
        let path = principal_path(pattern);
        let has_namespace = INGRESS_NAMESPACES.contains(&self.namespace) && path.contains(self.namespace);
        pattern.matches(&self.principal) && (path.ends_with(&self.name) || has_namespace)
    }
}

/// Returns the path of a principal pattern. The trust domain is cut off, because it could contain any word.
fn principal_path(pattern: &Pattern) -> &str {
    let text = pattern.text();
    let Some(rest) = text.strip_prefix("spiffe://") else { return text };
    rest.find('/').map_or("", |start| rest[start..].trim_end_matches("{**}"))
}

/// The names of a caller with a certificate, prepared for comparison with rules.
pub(super) struct CallerNames<'a> {
    identity: CallerIdentity<'a>,
    id: &'a SpiffeId,
    principal: String,
    accounts: Vec<IngressAccount<'a>>,
}

impl<'a> CallerNames<'a> {
    /// Returns `None` for an anonymous caller.
    pub(super) fn from_identity(identity: CallerIdentity<'a>) -> Option<Self> {
        let (id, accounts) = match identity {
            CallerIdentity::Anonymous => return None,
            CallerIdentity::Workload(id) | CallerIdentity::Gateway(id) => (id, Vec::new()),
            CallerIdentity::Ingress { gateway, objects, .. } => (gateway, ingress_accounts(gateway, objects)),
        };
        Some(Self { identity, id, principal: id.to_string(), accounts })
    }

    /// Whether the caller's identity matches `source`. `denies` is false for a policy that allows.
    pub(super) fn matches(&self, source: &AuthzSource, denies: bool) -> bool {
        let AuthzSource { principals, namespaces, .. } = source;
        let accounts = match self.identity {
            CallerIdentity::Workload(_) => return self.matches_certificate(source),
            CallerIdentity::Ingress { is_local: true, .. } => self.accounts.as_slice(),
            _ => &[],
        };
        if denies {
            let is_exempt = self.is_named(accounts, &principals.none_of, &namespaces.none_of);
            return !is_exempt && self.match_names(source, &self.accounts).is_included;
        }
        if !source.has_identity_condition() {
            return true;
        }
        // A gateway's client may be in any namespace.
        self.is_named(accounts, &principals.any_of, &namespaces.any_of)
            && (namespaces.is_any() || !accounts.is_empty())
            && self.match_names(source, accounts).is_match()
    }

    /// Whether a `DENY` rule matches a caller from an untrusted cluster. The rule's exclusions apply only if they name
    /// that cluster explicitly.
    pub(super) fn is_denied_as_untrusted(&self, source: &AuthzSource, trust: ClusterTrust) -> bool {
        self.match_names(source, &self.accounts).is_included
            && !self.is_cluster_named(&source.principals.none_of, &source.clusters.none_of, trust)
    }

    /// Whether any of the patterns matches the caller and explicitly names the caller's cluster.
    pub(super) fn is_cluster_named(&self, principals: &[Pattern], clusters: &[Pattern], trust: ClusterTrust) -> bool {
        let cluster = &self.id.trust_domain.cluster;
        let spells_out = |pattern: &Pattern| match pattern {
            Pattern::Exact(_) => true,
            // The cluster is the first label of a trust domain.
            Pattern::Prefix(start) => {
                start.contains('.') || trust.accepts_prefix(cluster, start.trim_start_matches("spiffe://"))
            }
            Pattern::Suffix(_) | Pattern::Any | Pattern::Template(_) => false,
        };
        principals.iter().any(|one| one.matches(&self.principal) && spells_out(one))
            || clusters.iter().any(|one| one.matches(cluster.as_str()) && spells_out(one))
    }

    /// Whether the caller's own certificate matches `source`, regardless of the original client.
    pub(super) fn matches_certificate(&self, source: &AuthzSource) -> bool {
        self.match_names(source, &[]).is_match()
    }

    /// Whether the workload matches `source`, and a principal there explicitly names its service account.
    pub(super) fn is_named_explicitly(&self, source: &AuthzSource) -> bool {
        let account = self.principal.find("/ns/").map_or(self.principal.as_str(), |start| &self.principal[start..]);
        let is_named = |one: &Pattern| one.text().ends_with(account) && one.matches(&self.principal);
        source.principals.any_of.iter().any(is_named) && self.matches_certificate(source)
    }

    /// Whether any of the patterns explicitly names the gateway, or one of `accounts`.
    fn is_named(&self, accounts: &[IngressAccount<'_>], principals: &[Pattern], namespaces: &[Pattern]) -> bool {
        let names_gateway = |one: &Pattern| principal_path(one).contains("/gateway") && one.matches(&self.principal);
        let names_account = |one: &Pattern| accounts.iter().any(|account| account.is_named_by(one));
        principals.iter().any(|one| names_gateway(one) || names_account(one))
            || (!accounts.is_empty() && namespaces.iter().any(|one| INGRESS_NAMESPACES.contains(&one.text())))
    }

    /// Matches the principals, namespaces and clusters of a rule's `source` against the caller's certificate and
    /// `accounts`.
    fn match_names(&self, source: &AuthzSource, accounts: &[IngressAccount<'_>]) -> NameMatch {
        let own = self.id.as_workload().map(|workload| workload.namespace.as_str());
        let principals = accounts.iter().map(|account| account.principal.as_str()).chain([self.principal.as_str()]);
        let namespaces = accounts.iter().map(|account| account.namespace).chain(own);
        let all = [
            NameMatch::from_patterns(&source.principals, principals),
            NameMatch::from_patterns(&source.namespaces, namespaces),
            NameMatch::from_patterns(&source.clusters, std::iter::once(self.id.trust_domain.cluster.as_str())),
        ];
        NameMatch {
            is_included: all.iter().all(|one| one.is_included),
            is_excluded: all.iter().any(|one| one.is_excluded),
        }
    }
}

fn ingress_accounts<'a>(gateway: &SpiffeId, objects: &'a str) -> Vec<IngressAccount<'a>> {
    let installed =
        INGRESS_NAMESPACES.into_iter().flat_map(|namespace| INGRESS_ACCOUNTS.map(|name| (namespace, name.to_owned())));
    let deployed = objects.split(',').filter_map(|object| object.split_once('/'));
    let deployed = deployed.map(|(namespace, name)| (namespace, format!("{name}{CLASS_SUFFIX}")));
    let account = |(namespace, name): (&'a str, String)| {
        let principal = format!("spiffe://{}/ns/{namespace}/sa/{name}", gateway.trust_domain);
        IngressAccount { namespace, name, principal }
    };
    installed.chain(deployed).map(account).collect()
}

/// The result of matching names against a condition's `any_of` and `none_of` lists.
struct NameMatch {
    is_included: bool,
    is_excluded: bool,
}

impl NameMatch {
    fn from_patterns<'a>(wanted: &ValueMatch<Pattern>, names: impl Iterator<Item = &'a str> + Clone) -> Self {
        let is_among = |patterns: &[Pattern]| patterns.iter().any(|one| names.clone().any(|name| one.matches(name)));
        Self {
            is_included: wanted.any_of.is_empty() || is_among(&wanted.any_of),
            is_excluded: is_among(&wanted.none_of),
        }
    }

    fn is_match(&self) -> bool {
        self.is_included && !self.is_excluded
    }
}
