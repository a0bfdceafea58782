//! TLS origination to instances that terminate TLS themselves (BackendTLSPolicies).

use std::collections::BTreeMap;
use std::sync::Arc;

use isthmus_model::catalog::LocalCatalog;
use isthmus_model::name::{NamespacedName, ServiceName};
use isthmus_model::rules::server_tls::{ROOTS_BYTES_MAX, ServerTls};
use isthmus_model::rules::traffic::TrafficPolicy;

use super::ReferenceError;
use crate::object::{BackendTlsRecord, ObjectKey};
use crate::problem::ProblemCause;

/// A service, and one of its ports; `None` for all.
type TlsPolicyTarget = (ServiceName, Option<u16>);

/// BackendTLSPolicies, and the certificate authorities in ConfigMaps.
#[derive(Default)]
pub(super) struct BackendTls<'a> {
    pub(super) policies: Vec<(&'a ObjectKey, &'a BackendTlsRecord)>,
    pub(super) authorities: BTreeMap<NamespacedName, &'a str>,
}

impl BackendTls<'_> {
    /// Adds the TLS settings to the traffic policies of services and their subsets. A policy for one port has
    /// precedence, then the oldest policy.
    pub(super) fn write_to(mut self, catalog: &mut LocalCatalog, errors: &mut Vec<ReferenceError>) {
        self.policies.sort_by_key(|(key, policy)| (policy.created, *key));
        let mut found: BTreeMap<TlsPolicyTarget, (&ObjectKey, Arc<ServerTls>)> = BTreeMap::new();
        for (key, policy) in &self.policies {
            let mut report = |cause, reason| errors.push(ReferenceError { key: (*key).clone(), reason, cause });
            let tls = self.with_authorities(key, policy).unwrap_or_else(|reason| {
                report(Some(ProblemCause::UnusableAuthority), format!("{reason}: requests get 502"));
                // Fail closed: no server passes verification, and nothing is sent in plaintext.
                Arc::new(ServerTls::closed())
            });
            for (name, port) in &policy.targets {
                let service = ServiceName { namespace: key.namespace.clone(), name: name.clone() };
                let known = catalog.services.get(&service);
                let ports = known.map(|known| known.ports.as_slice()).unwrap_or_default();
                let number = ports.iter().find(|known| port.is_some() && known.name == *port).map(|known| known.port);
                match (port, number) {
                    (Some(_), None) if known.is_none() => {}
                    (Some(port), None) => report(None, format!("Service {service} has no port named {port}")),
                    _ if found.contains_key(&(service.clone(), number)) => {
                        report(
                            Some(ProblemCause::TlsPolicyConflict),
                            format!("an older policy already targets {service}"),
                        );
                    }
                    _ => drop(found.insert((service, number), (key, tls.clone()))),
                }
            }
        }
        // Policies for all ports of a service sort before policies for one port.
        for ((service, port), (key, tls)) in found {
            let known = catalog.traffic.get(&service).cloned().unwrap_or_else(TrafficPolicy::shared_default);
            let updated = with_tls(&known, port, &tls);
            if updated.check().is_err() {
                let reason = format!("{service} has too many ports with a policy of their own: this one has no effect");
                errors.push(ReferenceError::new(key.clone(), reason));
                continue;
            }
            catalog.traffic.insert(service.clone(), Arc::new(updated));
            let consumers = catalog.consumer_traffic.get_mut(&service).map(Arc::make_mut);
            for consumer in consumers.into_iter().flat_map(BTreeMap::values_mut) {
                for traffic in consumer.subsets.values_mut().map(|one| &mut one.traffic).chain([&mut consumer.traffic])
                {
                    let updated = with_tls(traffic, port, &tls);
                    // A policy without room for one more port gets TLS on all.
                    *traffic = Arc::new(if updated.check().is_ok() { updated } else { with_tls(traffic, None, &tls) });
                }
            }
            let Some(mut subsets) = catalog.subsets.get(&service).cloned() else { continue };
            for subset in Arc::make_mut(&mut subsets).values_mut() {
                subset.traffic = Arc::new(with_tls(&subset.traffic, port, &tls));
            }
            catalog.subsets.insert(service, subsets);
        }
    }

    fn with_authorities(&self, key: &ObjectKey, policy: &BackendTlsRecord) -> Result<Arc<ServerTls>, String> {
        if policy.authorities.is_empty() {
            return Ok(Arc::new(policy.tls.clone()));
        }
        let authority = |name: &String| {
            let of_map = NamespacedName { namespace: key.namespace.clone(), name: name.clone() };
            self.authorities
                .get(&of_map)
                .copied()
                .ok_or(format!("there is no ConfigMap {name} with certificates in an entry ca.crt of 64 KiB at most"))
        };
        let roots = policy.authorities.iter().map(authority).collect::<Result<Vec<_>, _>>()?.join("\n");
        if roots.len() > ROOTS_BYTES_MAX {
            return Err(format!("its authorities have {} bytes, {ROOTS_BYTES_MAX} at most are possible", roots.len()));
        }
        Ok(Arc::new(ServerTls { roots: Some(roots), ..policy.tls.clone() }))
    }
}

/// Returns the policy with TLS set for one port, or for all ports.
fn with_tls(policy: &TrafficPolicy, port: Option<u16>, tls: &Arc<ServerTls>) -> TrafficPolicy {
    let mut updated = policy.clone();
    match port {
        Some(port) => {
            let all = TrafficPolicy { ports: BTreeMap::new(), ..policy.clone() };
            let of_port = updated.ports.entry(port).or_insert_with(|| Arc::new(all));
            Arc::make_mut(of_port).tls = Some(tls.clone());
        }
        None => {
            updated.tls = Some(tls.clone());
            updated.ports.values_mut().for_each(|port| Arc::make_mut(port).tls = Some(tls.clone()));
        }
    }
    updated
}
