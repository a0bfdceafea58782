//! The services that stand for external hosts.

use std::collections::HashMap;
use std::sync::Arc;

use isthmus_model::name::{Label, ServiceName};
use isthmus_model::view::Service;
use parking_lot::Mutex;

/// The maximum number of hosts whose services are kept.
const SERVICES_MAX: usize = 1_024;

/// The services, by the host that was called. A balancer recognizes a service by its
/// pointer, so one that has not changed is used again.
#[derive(Default)]
pub(crate) struct ExternalServices(Mutex<HashMap<ServiceKey, Arc<Service>>>);

type ServiceKey = (String, ServiceName, Option<Label>);

impl ExternalServices {
    /// Returns the cached service that equals `service`, or else `service` itself.
    pub(crate) fn intern_service(&self, host: &str, service: Service) -> Arc<Service> {
        let mut known = self.0.lock();
        let key = (host.to_owned(), service.name.clone(), service.subset.clone());
        if let Some(same) = known.get(&key).filter(|known| ***known == service) {
            return same.clone();
        }
        if known.len() >= SERVICES_MAX {
            known.clear();
        }
        let service = Arc::new(service);
        known.insert(key, service.clone());
        service
    }

    /// Removes the services that no balancer and no call refers to.
    pub(crate) fn remove_unused(&self) {
        self.0.lock().retain(|_, service| Arc::strong_count(service) + Arc::weak_count(service) > 1);
    }
}
