//! The instances for which this data plane sheds requests: their metrics, and the reports for the gateway.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::AtomicU64;

use isthmus_decision::overload::{Criticality, OverloadReport};
use isthmus_model::name::ServiceName;
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::sync::Notify;

/// The highest demand ratio. While an instance's queue drains it gets few requests, and an autoscaler would overshoot.
const DEMAND_RATIO_MAX: f64 = 4.0;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OverloadLabels {
    /// `namespace/name`.
    service: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ShedLabels {
    service: String,
    criticality: &'static str,
}

impl ShedLabels {
    fn new(service: &ServiceName, criticality: Criticality) -> Self {
        Self { service: service.to_string(), criticality: criticality.name() }
    }
}

/// An overloaded instance.
#[derive(Debug)]
pub(crate) struct Overload {
    pub(crate) report: OverloadReport,
    /// The requests per second that ask for the instance, without those that another instance has refused.
    pub(crate) offered_per_sec: f64,
}

/// A data plane's overloaded instances.
#[derive(Debug, Default)]
pub struct Overloads {
    current: Mutex<BTreeMap<ServiceName, BTreeMap<SocketAddr, Overload>>>,
    added: Notify,
    limit: Family<OverloadLabels, Gauge>,
    demand: Family<OverloadLabels, Gauge<f64, AtomicU64>>,
    shed: Family<ShedLabels, Counter>,
}

impl Overloads {
    pub(crate) fn register(&self, registry: &mut Registry) {
        let help = "Requests that the overloaded instances get at once; 0 without an overload";
        registry.register("overload_limit", help, self.limit.clone());
        let help = "Requests that ask for the overloaded instances, per request that they get; 0 without an overload";
        registry.register("overload_demand_ratio", help, self.demand.clone());
        let help = "Requests that an overloaded instance did not get: refused, or given up while they waited";
        registry.register("overload_shed", help, self.shed.clone());
    }

    /// Creates a service's series at 0. An autoscaler does not scale down while a metric is missing.
    pub(crate) fn begin_service(&self, service: &ServiceName) {
        let labels = OverloadLabels { service: service.to_string() };
        drop(self.limit.get_or_create(&labels));
        drop(self.demand.get_or_create(&labels));
        for criticality in Criticality::ALL {
            drop(self.shed.get_or_create(&ShedLabels::new(service, criticality)));
        }
    }

    /// Removes a service's series.
    pub(crate) fn end_service(&self, service: &ServiceName) {
        let labels = OverloadLabels { service: service.to_string() };
        self.limit.remove(&labels);
        self.demand.remove(&labels);
        for criticality in Criticality::ALL {
            self.shed.remove(&ShedLabels::new(service, criticality));
        }
    }

    pub(crate) fn count_shed(&self, service: &ServiceName, criticality: Criticality) {
        self.shed.get_or_create(&ShedLabels::new(service, criticality)).inc();
    }

    /// Sets the state of an instance; `None` if it is not overloaded. Logs the beginning and the end of an overload.
    pub(crate) fn update(&self, service: &ServiceName, instance: SocketAddr, overload: Option<Overload>) {
        let mut current = self.current.lock();
        let instances = current.entry(service.clone()).or_default();
        match overload {
            Some(overload) => {
                let limit = overload.report.limit;
                if instances.insert(instance, overload).is_none() {
                    tracing::warn!(%service, %instance, limit, "the instance is overloaded; shedding requests");
                    self.added.notify_one();
                }
            }
            None if instances.remove(&instance).is_some() => {
                tracing::info!(%service, %instance, "the instance's overload is over");
            }
            None => {}
        }

        let admitted: f64 = instances.values().map(|one| one.report.admitted_per_sec).sum();
        let offered: f64 = instances.values().map(|one| one.offered_per_sec).sum();
        let ratio = (offered / admitted.max(f64::MIN_POSITIVE)).clamp(1.0, DEMAND_RATIO_MAX);
        let labels = OverloadLabels { service: service.to_string() };
        self.limit.get_or_create(&labels).set(instances.values().map(|one| i64::from(one.report.limit)).sum());
        self.demand.get_or_create(&labels).set(if instances.is_empty() { 0.0 } else { ratio });

        if instances.is_empty() {
            current.remove(service);
        }
    }

    /// Waits until an instance is overloaded. At most one task may wait at a time.
    pub async fn wait(&self) {
        while self.current.lock().is_empty() {
            self.added.notified().await;
        }
    }

    /// Lists the overloaded instances.
    pub fn reports(&self) -> Vec<OverloadReport> {
        self.current.lock().values().flat_map(BTreeMap::values).map(|one| one.report.clone()).collect()
    }
}
