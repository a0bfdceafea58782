//! DestinationRule (`networking.istio.io`): the traffic policy and subsets of a service.

mod locality;
mod manifest;
mod tls;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::name::locality::Locality;
use isthmus_model::name::{Label, ServiceName};
use isthmus_model::rules::http::{HostPattern, valid};
use isthmus_model::rules::residency::RESIDENCY_PREFIX;
use isthmus_model::rules::server_tls::ServerTls;
use isthmus_model::rules::subsets::SUBSETS_MAX;
use isthmus_model::rules::traffic::{
    Affinity, COUNT_MAX, CircuitBreaker, Keepalive, LocalityShare, OutlierDetection, TcpSettings, TrafficPolicy, Warmup,
};
use serde_json::Value;

use super::istio::{self, duration, service_of, unbounded_duration};
use super::{FieldError, ReadOptions, label};
pub(crate) use manifest::Manifest;
use manifest::{
    BalancerSpec, BudgetSpec, CookieSpec, HashSpec, OutlierSpec, PolicySpec, PoolSpec, PortSpec, Spec, SubsetSpec,
    TcpSpec,
};

/// The number of requests that may wait if only connections are limited, like Envoy's `max_pending_requests`.
const PENDING_DEFAULT: usize = 1_024;

/// The host that a DestinationRule applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RuleHost {
    Service(ServiceName),
    /// The Services and the hosts of ServiceEntries with a matching name; `None` for all.
    Matching(Option<HostPattern>),
}

/// A DestinationRule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DestinationRecord {
    pub(crate) host: RuleHost,
    pub(crate) traffic: TrafficPolicy,
    pub(crate) subsets: Vec<SubsetRecord>,
    /// The namespaces whose clients may follow the rule; `None` for all.
    pub(crate) clients: Option<Arc<[Label]>>,
    /// All localities that the rule names, including in settings for the clients of other clusters.
    pub(crate) localities: Vec<LocalityShare>,
    /// The creation time, in seconds since the Unix epoch.
    pub(crate) created: i64,
}

/// A subset: the pods with these labels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SubsetRecord {
    pub(crate) name: Label,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) traffic: TrafficPolicy,
}

/// Reads a DestinationRule.
///
/// # Errors
/// If a value is invalid.
pub(crate) fn convert(
    manifest: Manifest,
    namespace: &Label,
    options: &ReadOptions,
    warnings: &mut Vec<FieldError>,
) -> Result<DestinationRecord, FieldError> {
    let own = options.locality.as_ref();
    let created = manifest.created();
    let Spec { host, traffic_policy, subsets, export_to, workload_selector } = manifest.spec;
    let clients = istio::export_to(&export_to.unwrap_or_default(), namespace)?;
    if workload_selector.is_some() {
        let reason = "workloadSelector is not supported: the rule would apply to all workloads";
        return Err(FieldError::about("workloadSelector", reason));
    }
    if subsets.len() > SUBSETS_MAX {
        let reason = format!("subsets has {} entries, {SUBSETS_MAX} at most are possible", subsets.len());
        return Err(FieldError::about("subsets", reason));
    }
    let localities = locality::referenced_localities(
        traffic_policy.iter().chain(subsets.iter().flat_map(|one| &one.traffic_policy)),
    );
    let traffic = policy(traffic_policy, TrafficPolicy::default(), own, warnings)?;
    let subsets = subsets.into_iter().map(|SubsetSpec { name, labels, traffic_policy }| {
        if name.starts_with(RESIDENCY_PREFIX) {
            let reason = format!("subsets.name: names that begin with {RESIDENCY_PREFIX} are reserved: choose another");
            return Err(FieldError::about(name, reason));
        }
        let name = label("subsets.name", &name)?;
        Ok(SubsetRecord { name, labels, traffic: policy(traffic_policy, traffic.clone(), own, warnings)? })
    });
    let subsets = subsets.collect::<Result<_, FieldError>>()?;
    Ok(DestinationRecord { host: RuleHost::read(&host, namespace)?, traffic, subsets, clients, localities, created })
}

impl RuleHost {
    fn read(host: &str, namespace: &Label) -> Result<Self, FieldError> {
        service_of(host, namespace)
            .map_or_else(|| istio::hosts("host", host).map(Self::Matching), |service| Ok(Self::Service(service)))
    }
}

impl DestinationRecord {
    /// Returns the fallback for an invalid rule that asks for TLS: its host gets no requests, and so no plaintext.
    pub(super) fn closed(manifest: &Value, namespace: &Label) -> Option<Self> {
        let text = manifest.to_string();
        ["SIMPLE", "MUTUAL"].iter().find(|mode| text.contains(&format!(r#""mode":"{mode}""#)))?;
        let host = RuleHost::read(manifest["spec"]["host"].as_str()?, namespace).ok()?;
        let traffic = TrafficPolicy { tls: Some(Arc::new(ServerTls::closed())), ..TrafficPolicy::default() };
        Some(Self { host, traffic, subsets: Vec::new(), clients: None, localities: Vec::new(), created: i64::MAX })
    }
}

fn no_effect(field: &str) -> FieldError {
    FieldError::about(field, format!("{field} has no effect here"))
}

/// Returns `policy` with the settings of `spec` applied and all others unchanged. `own` is the local cluster's
/// locality.
fn policy(
    spec: Option<PolicySpec>,
    mut policy: TrafficPolicy,
    own: Option<&Locality>,
    warnings: &mut Vec<FieldError>,
) -> Result<TrafficPolicy, FieldError> {
    let Some(spec) = spec else { return Ok(policy) };
    for (field, value) in [("tunnel", &spec.tunnel), ("proxyProtocol", &spec.proxy_protocol)] {
        if value.is_some() {
            return Err(FieldError::about(field, format!("trafficPolicy.{field} is not supported")));
        }
    }
    let changes = [
        spec.connection_pool.is_some(),
        spec.outlier_detection.is_some(),
        spec.load_balancer.is_some(),
        spec.tls.is_some(),
    ];
    let mut ports = std::mem::take(&mut policy.ports);
    if let Some(tls) = spec.tls {
        policy.tls = tls::read(tls, warnings);
    }
    // A subset replaces each of these groups of settings as a whole.
    if let Some(pool) = spec.connection_pool {
        policy.limits = CircuitBreaker::default();
        let idle = pool.http.idle_timeout.as_deref().map(|time| duration("idleTimeout", time)).transpose()?;
        // In Istio, 0 means for ever. The data plane has its own maximum.
        policy.idle_timeout = idle.map(|idle| if idle.is_zero() { Duration::from_secs(u32::MAX.into()) } else { idle });
        // Invalid TCP settings cause only a warning, so that the rest of the rule stays in effect.
        policy.tcp = tcp_settings(&pool.tcp).map_err(|error| warnings.push(error)).unwrap_or_default();
        apply_pool_limits(pool, &mut policy.limits, warnings);
    }
    if let Some(outliers) = spec.outlier_detection {
        policy.outliers = OutlierDetection::default();
        detect(outliers, &mut policy, warnings)?;
    }
    if let Some(balancer) = spec.load_balancer {
        policy.affinity = None;
        policy.warmup = Warmup::default();
        balance(balancer, &mut policy, own, warnings)?;
    }
    if let Some(BudgetSpec { percent, min_retry_concurrency }) = spec.retry_budget {
        if let Some(percent) = percent.filter(|percent| (0.0..=100.0).contains(percent)) {
            #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)] // The value is between 0 and 1,000.
            let permille = (percent * 10.0).round() as u64;
            policy.retries.per_request_permille = permille;
        }
        if let Some(least) = min_retry_concurrency {
            policy.retries.per_second = least;
        }
    }
    // A subset's settings also override the port-level settings of its service.
    for port in ports.values_mut().map(Arc::make_mut) {
        if changes[0] {
            port.limits = policy.limits.clone();
            port.tcp = policy.tcp;
        }
        if changes[1] {
            port.outliers.clone_from(&policy.outliers);
        }
        if changes[2] {
            port.affinity = policy.affinity.clone();
            port.warmup = policy.warmup.clone();
            port.next_region = policy.next_region.clone();
            port.shares = policy.shares.clone();
        }
        if changes[3] {
            port.tls.clone_from(&policy.tls);
        }
    }
    for spec in spec.port_level_settings {
        let PortSpec { port, connection_pool, outlier_detection, load_balancer, tls } = spec;
        let spec = PolicySpec { connection_pool, outlier_detection, load_balancer, tls, ..PolicySpec::default() };
        // As in Istio, port-level settings inherit nothing from the rest of the rule.
        ports.insert(port.number, Arc::new(self::policy(Some(spec), TrafficPolicy::default(), own, warnings)?));
    }
    policy.ports = ports;
    policy.check().map_err(|error| FieldError::about("trafficPolicy", format!("trafficPolicy: {error}")))?;
    Ok(policy)
}

fn report(fields: &[(&str, &Option<Value>)], warnings: &mut Vec<FieldError>) {
    warnings.extend(fields.iter().filter(|(_, value)| value.is_some()).map(|(field, _)| no_effect(field)));
}

fn tcp_settings(spec: &TcpSpec) -> Result<TcpSettings, FieldError> {
    let read = |field, time: &Option<String>| {
        time.as_deref().map_or(Ok(Duration::ZERO), |time| unbounded_duration(field, time))
    };
    let seconds = |field, time| read(field, time).map(|time| time.as_secs() + u64::from(time.subsec_nanos() > 0));
    let keepalive = match &spec.tcp_keepalive {
        Some(spec) => {
            let time = seconds("time", &spec.time)?;
            let interval = seconds("interval", &spec.interval)?;
            Keepalive::new(time, interval, spec.probes.unwrap_or(0))
        }
        None => Keepalive::DEFAULT,
    };
    // In Istio, an idle timeout of 0 disables the timeout.
    Ok(TcpSettings {
        keepalive,
        idle_timeout: Some(read("idleTimeout", &spec.idle_timeout)?).filter(|idle| !idle.is_zero()),
    })
}

fn apply_pool_limits(PoolSpec { tcp, http }: PoolSpec, limits: &mut CircuitBreaker, warnings: &mut Vec<FieldError>) {
    report(
        &[
            ("connectTimeout", &tcp.connect_timeout),
            ("maxConnectionDuration", &tcp.max_connection_duration),
            ("maxRequestsPerConnection", &http.max_requests_per_connection),
            ("h2UpgradePolicy", &http.h2_upgrade_policy),
            ("useClientProtocol", &http.use_client_protocol),
            ("maxConcurrentStreams", &http.max_concurrent_streams),
        ],
        warnings,
    );
    // In Istio, 0 means unset.
    let count = |number: Option<u64>| {
        number.filter(|number| *number > 0).map(|number| usize::try_from(number.min(COUNT_MAX)).unwrap_or(usize::MAX))
    };
    let pending = count(http.http1_max_pending_requests);
    let connections = count(tcp.max_connections);
    limits.pending = pending.unwrap_or(limits.pending);
    limits.connections = connections.unwrap_or(limits.connections);
    limits.retries = count(http.max_retries).unwrap_or(limits.retries);
    // Over HTTP/1, each request needs its own connection; pending requests come on top.
    let by_connections = connections.map(|connections| connections + pending.unwrap_or(PENDING_DEFAULT));
    let requests = count(http.http2_max_requests).into_iter().chain(by_connections).min();
    limits.is_requests_stated = requests.is_some();
    limits.requests =
        requests.map_or(limits.requests, |requests| requests.min(usize::try_from(COUNT_MAX).unwrap_or(usize::MAX)));
}

fn detect(spec: OutlierSpec, policy: &mut TrafficPolicy, warnings: &mut Vec<FieldError>) -> Result<(), FieldError> {
    report(
        &[
            ("interval", &spec.interval),
            ("minHealthPercent", &spec.min_health_percent),
            ("splitExternalLocalOriginErrors", &spec.split_external_local_origin_errors),
        ],
        warnings,
    );
    let outliers = &mut policy.outliers;
    outliers.is_stated = true;
    // As in Istio's `applyOutlierDetection`, 0 disables a check, and the former field replaces that of all 5xx.
    let is_former = spec.consecutive_errors.is_some_and(|errors| errors > 0);
    outliers.server_errors = match spec.consecutive5xx_errors.or(is_former.then_some(0)) {
        Some(0) => u32::try_from(COUNT_MAX).unwrap_or(u32::MAX),
        errors => errors.unwrap_or(outliers.server_errors),
    };
    outliers.gateway_errors = spec.consecutive_gateway_errors.or(spec.consecutive_errors).unwrap_or_default();
    if let Some(failures) = spec.consecutive_local_origin_failures.filter(|failures| *failures > 0) {
        outliers.connect_failures = failures;
    }
    if let Some(time) = spec.base_ejection_time {
        outliers.first = duration("baseEjectionTime", &time)?;
        outliers.longest = outliers.longest.max(outliers.first);
    }
    if let Some(percent) = spec.max_ejection_percent {
        outliers.share_max_permille = percent.saturating_mul(10);
    }
    Ok(())
}

fn balance(
    spec: BalancerSpec,
    policy: &mut TrafficPolicy,
    own: Option<&Locality>,
    warnings: &mut Vec<FieldError>,
) -> Result<(), FieldError> {
    (policy.next_region, policy.shares) = match spec.locality_lb_setting {
        Some(setting) => locality::read(setting, own, warnings)?,
        None => (None, Vec::new()),
    };
    if let Some(hash) = spec.consistent_hash {
        policy.affinity = affinity(hash)?;
    }
    match spec.simple.as_deref() {
        // Instances are chosen by latency and load, which serves the purpose of each of these.
        None | Some("UNSPECIFIED" | "LEAST_REQUEST" | "LEAST_CONN" | "ROUND_ROBIN" | "RANDOM") => {}
        Some("PASSTHROUGH") => {
            let reason = "loadBalancer.simple: PASSTHROUGH is not supported: call the instance's address";
            return Err(FieldError::about("PASSTHROUGH", reason));
        }
        Some(other) => {
            let reason =
                format!("loadBalancer.simple: {other:?} is not known: use LEAST_REQUEST, ROUND_ROBIN or RANDOM");
            return Err(FieldError::about(other, reason));
        }
    }
    if let Some(time) = spec.warmup.map(|warmup| warmup.duration).or(spec.warmup_duration_secs) {
        policy.warmup.slow_start = duration("warmupDurationSecs", &time)?.min(Duration::from_secs(3_600));
    }
    Ok(())
}

fn affinity(spec: HashSpec) -> Result<Option<Affinity>, FieldError> {
    let wrong = |name: &str, error| FieldError::about(name, format!("consistentHash: {name:?}: {error}"));
    Ok(match spec {
        HashSpec { http_header_name: Some(name), .. } => {
            Some(Affinity::Header(valid::header(&name).map_err(|error| wrong(&name, error))?))
        }
        HashSpec { http_cookie: Some(CookieSpec { name, path, ttl }), .. } => {
            let path = path.unwrap_or_default();
            valid::token(&name).map_err(|error| wrong(&name, error))?;
            valid::cookie_path(&path).map_err(|error| wrong(&path, error))?;
            let time = ttl.map(|ttl| duration("consistentHash.httpCookie.ttl", &ttl)).transpose()?;
            Some(Affinity::Cookie { name, given: time.map(|time| (path, time)) })
        }
        HashSpec { http_query_parameter_name: Some(name), .. } => {
            valid::parameter(&name).map_err(|error| wrong(&name, error))?;
            Some(Affinity::Query(name))
        }
        HashSpec { use_source_ip: true, .. } => Some(Affinity::Address),
        HashSpec { .. } => None,
    })
}

#[cfg(test)]
mod tests;
