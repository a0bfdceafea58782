//! Conversion of a service's traffic policy. Only the parts that differ from the defaults are sent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::name::Label;
use isthmus_model::rules::http::valid;
use isthmus_model::rules::traffic::{
    Affinity, CircuitBreaker, Keepalive, LocalityShare, OutlierDetection, PARTS_MAX, RetryBudget, TcpSettings,
    TrafficPolicy, Warmup,
};

use super::routes::{checked, millis};
use super::server_tls;
use crate::control::{self, affinity::Of};
use crate::error::WireError;
use crate::field;

/// Returns `None` for the default policy, which most services have.
pub(super) fn encode(policy: &TrafficPolicy) -> Option<control::TrafficPolicy> {
    let traffic = traffic(policy);
    (traffic != control::TrafficPolicy::default()).then_some(traffic)
}

fn traffic(policy: &TrafficPolicy) -> control::TrafficPolicy {
    let port = |(port, policy): (&u16, &Arc<TrafficPolicy>)| control::PortTraffic {
        port: (*port).into(),
        traffic: Some(traffic(policy)),
    };
    control::TrafficPolicy {
        outliers: non_default(&policy.outliers).map(|outliers| control::OutlierDetection {
            connect_failures: outliers.connect_failures,
            resets: outliers.resets,
            server_errors: outliers.server_errors,
            gateway_errors: outliers.gateway_errors,
            first: millis(outliers.first),
            longest: millis(outliers.longest),
            share_max_permille: outliers.share_max_permille,
            is_stated: outliers.is_stated,
        }),
        limits: non_default(&policy.limits).map(|limits| control::Limits {
            requests: limits.requests as u64,
            connections: limits.connections as u64,
            pending: limits.pending as u64,
            retries: limits.retries as u64,
            is_requests_stated: limits.is_requests_stated,
        }),
        retries: non_default(&policy.retries).map(|retries| control::Retries {
            per_request_permille: retries.per_request_permille,
            per_second: retries.per_second,
            saved_max: retries.saved_max,
            pause: millis(retries.pause),
            pause_max: millis(retries.pause_max),
        }),
        warmup: non_default(&policy.warmup).map(|warmup| control::Warmup {
            slow_start: millis(warmup.slow_start),
            failback_after: millis(warmup.failback_after),
            failback_within: millis(warmup.failback_within),
        }),
        affinity: policy.affinity.as_ref().map(|affinity| control::Affinity { of: Some(affinity_of(affinity)) }),
        next_region: policy.next_region.as_ref().map(ToString::to_string).unwrap_or_default(),
        shares: policy.shares.iter().map(share_of).collect(),
        ports: policy.ports.iter().map(port).collect(),
        tls: policy.tls.as_deref().map(server_tls::encode),
        idle_timeout: policy.idle_timeout.map_or(0, millis),
        tcp: non_default(&policy.tcp).map(|TcpSettings { keepalive, idle_timeout }| control::TcpSettings {
            keepalive_time_secs: keepalive.time_secs.into(),
            keepalive_interval_secs: keepalive.interval_secs.into(),
            keepalive_probes: keepalive.probes.into(),
            idle_timeout: idle_timeout.map_or(0, millis),
        }),
    }
}

fn share_of(share: &LocalityShare) -> control::LocalityShare {
    let text = |name: &Option<Label>| name.as_ref().map(ToString::to_string).unwrap_or_default();
    control::LocalityShare {
        region: text(&share.region),
        zone: text(&share.zone),
        own: share.own,
        permille: share.permille,
    }
}

fn share(record: &control::LocalityShare) -> Result<LocalityShare, WireError> {
    Ok(LocalityShare {
        region: optional("services.traffic.shares.region", &record.region)?,
        zone: optional("services.traffic.shares.zone", &record.zone)?,
        own: record.own,
        permille: record.permille,
    })
}

fn optional(field: &'static str, name: &str) -> Result<Option<Label>, WireError> {
    if name.is_empty() { Ok(None) } else { field::name(field, name).map(Some) }
}

fn affinity_of(affinity: &Affinity) -> Of {
    match affinity {
        Affinity::Header(name) => Of::Header(name.clone()),
        Affinity::Query(name) => Of::Query(name.clone()),
        Affinity::Cookie { name, given } => {
            let (path, time) = given.clone().unwrap_or_default();
            let is_given = given.is_some();
            Of::Cookie(control::AffinityCookie { name: name.clone(), is_given, path, seconds: time.as_secs() })
        }
        Affinity::Address => Of::Address(true),
    }
}

fn affinity(record: &control::Affinity) -> Result<Affinity, WireError> {
    const AFFINITY: &str = "services.traffic.affinity";
    Ok(match record.of.as_ref().ok_or(WireError::Missing { field: AFFINITY })? {
        Of::Header(name) => Affinity::Header(checked(AFFINITY, valid::header(name))?),
        Of::Query(name) => Affinity::Query(checked(AFFINITY, valid::parameter(name)).map(|()| name.clone())?),
        Of::Cookie(cookie) => {
            checked(AFFINITY, valid::token(&cookie.name))?;
            checked(AFFINITY, valid::cookie_path(&cookie.path))?;
            let given = || (cookie.path.clone(), Duration::from_secs(cookie.seconds));
            Affinity::Cookie { name: cookie.name.clone(), given: cookie.is_given.then(given) }
        }
        Of::Address(_) => Affinity::Address,
    })
}

/// Decodes a policy and checks its bounds.
pub(super) fn decode(record: Option<&control::TrafficPolicy>) -> Result<Arc<TrafficPolicy>, WireError> {
    let Some(record) = record else { return Ok(TrafficPolicy::shared_default()) };
    field::count("services.traffic.ports", record.ports.len(), PARTS_MAX)?;
    let ports = record.ports.iter().map(|of| {
        let traffic = of.traffic.as_ref().map(policy).transpose()?.unwrap_or_default();
        Ok((field::port("services.traffic.ports.port", of.port)?, Arc::new(traffic)))
    });
    let policy = TrafficPolicy { ports: ports.collect::<Result<_, WireError>>()?, ..policy(record)? };
    policy.check()?;
    Ok(if policy == TrafficPolicy::default() { TrafficPolicy::shared_default() } else { Arc::new(policy) })
}

/// Decodes a policy without its per-port overrides.
fn policy(record: &control::TrafficPolicy) -> Result<TrafficPolicy, WireError> {
    let outliers = record.outliers.as_ref().map(|outliers| OutlierDetection {
        connect_failures: outliers.connect_failures,
        resets: outliers.resets,
        server_errors: outliers.server_errors,
        gateway_errors: outliers.gateway_errors,
        first: Duration::from_millis(outliers.first),
        longest: Duration::from_millis(outliers.longest),
        share_max_permille: outliers.share_max_permille,
        is_stated: outliers.is_stated,
    });
    let limits = record.limits.as_ref().map(|limits| CircuitBreaker {
        requests: count(limits.requests),
        connections: count(limits.connections),
        pending: count(limits.pending),
        retries: count(limits.retries),
        is_requests_stated: limits.is_requests_stated,
    });
    let retries = record.retries.as_ref().map(|retries| RetryBudget {
        per_request_permille: retries.per_request_permille,
        per_second: retries.per_second,
        saved_max: retries.saved_max,
        pause: Duration::from_millis(retries.pause),
        pause_max: Duration::from_millis(retries.pause_max),
    });
    let warmup = record.warmup.as_ref().map(|warmup| Warmup {
        slow_start: Duration::from_millis(warmup.slow_start),
        failback_after: Duration::from_millis(warmup.failback_after),
        failback_within: Duration::from_millis(warmup.failback_within),
    });
    let tcp = record.tcp.as_ref().map(|tcp| TcpSettings {
        keepalive: Keepalive::new(
            tcp.keepalive_time_secs.into(),
            tcp.keepalive_interval_secs.into(),
            tcp.keepalive_probes.into(),
        ),
        idle_timeout: (tcp.idle_timeout > 0).then(|| Duration::from_millis(tcp.idle_timeout)),
    });
    field::count("services.traffic.shares", record.shares.len(), PARTS_MAX)?;
    Ok(TrafficPolicy {
        outliers: outliers.unwrap_or_default(),
        limits: limits.unwrap_or_default(),
        retries: retries.unwrap_or_default(),
        warmup: warmup.unwrap_or_default(),
        affinity: record.affinity.as_ref().map(affinity).transpose()?,
        next_region: optional("services.traffic.next_region", &record.next_region)?,
        shares: record.shares.iter().map(share).collect::<Result<_, _>>()?,
        tls: record.tls.as_ref().map(server_tls::decode).transpose()?,
        idle_timeout: (record.idle_timeout > 0).then(|| Duration::from_millis(record.idle_timeout)),
        tcp: tcp.unwrap_or_default(),
        ports: BTreeMap::new(),
    })
}

fn non_default<T: Default + PartialEq>(part: &T) -> Option<&T> {
    (*part != T::default()).then_some(part)
}

/// Converts to `usize`, saturating: a number that does not fit also fails the bounds check.
fn count(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}
