//! The instances of one service in one cluster. They start and stop as pods do, with the same states in their
//! EndpointSlice.

use std::collections::VecDeque;
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use isthmus_tests::harness::Process;
use isthmus_tests::wan::RoutedWan;
use tokio::sync::RwLock;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::application::Application;
use super::journal::Journal;
use super::plan::{Routing, STANDBY, Service};
use super::site::Site;
use crate::workload::{Mesh, Offer, manifests, service_export};

/// How long a terminating instance goes on serving, as with a `preStop` hook.
const PRE_STOP: Duration = Duration::from_secs(3);
/// The number of addresses that a deployment's instances use in turn.
pub(super) const ADDRESSES: u8 = 40;

/// The conditions of an endpoint.
const STARTING: &str = "{ready: false, serving: false, terminating: false}";
const READY: &str = "{ready: true, serving: true, terminating: false}";
const TERMINATING: &str = "{ready: false, serving: true, terminating: true}";

/// The state that all deployments share.
pub(super) struct Surroundings {
    pub(super) wan: RoutedWan,
    pub(super) journal: Arc<Journal>,
    /// Locked for writing by a rotation, and for reading from a token's creation to its use: a token pins the root.
    pub(super) root: RwLock<()>,
}

struct Instance {
    ip: Ipv4Addr,
    conditions: &'static str,
    application: Option<AbortOnDropHandle<()>>,
    sidecar: Option<Process>,
}

pub(super) struct Deployment {
    site: Rc<Site>,
    service: Service,
    /// The oldest comes first.
    instances: Vec<Instance>,
    free_addresses: VecDeque<Ipv4Addr>,
}

impl Deployment {
    /// Creates a deployment without instances. Its addresses begin at `first_host`.
    pub(super) fn new(site: Rc<Site>, service: Service, first_host: u8) -> Self {
        let free_addresses = (0..ADDRESSES).map(|offset| site.gateway().host(first_host + offset)).collect();
        Self { site, service, instances: Vec::new(), free_addresses }
    }

    pub(super) fn replicas(&self) -> usize {
        self.instances.len()
    }

    /// Adds instances, which are not ready for at least `startup`.
    pub(super) async fn grow(&mut self, count: usize, startup: Duration, surroundings: &Surroundings) {
        let before = self.instances.len();
        for ip in self.free_addresses.drain(..count) {
            self.instances.push(Instance { ip, conditions: STARTING, application: None, sidecar: None });
        }
        self.publish();
        sleep(startup).await;

        for index in before..self.instances.len() {
            let application = Application {
                cluster: self.site.name(),
                service: self.service.name,
                is_standby: self.service.routing == Routing::ActiveStandby && self.site.number == STANDBY,
                journal: surroundings.journal.clone(),
            };
            let instance = &mut self.instances[index];
            instance.application = Some(application.start(surroundings.wan.site(self.site.number), instance.ip));
            if self.service.mesh == Mesh::Sidecar {
                let _root = surroundings.root.read().await;
                instance.sidecar = Some(self.site.start_sidecar(self.service.name, instance.ip).await);
            }
            instance.conditions = READY;
            self.publish();
        }
    }

    /// Stops the oldest instances in order.
    pub(super) async fn shrink(&mut self, count: usize) {
        for instance in &mut self.instances[..count] {
            instance.conditions = TERMINATING;
        }
        self.publish();
        sleep(PRE_STOP).await;

        for mut instance in self.instances.drain(..count) {
            if let Some(sidecar) = &mut instance.sidecar {
                sidecar.terminate().expect("it ran");
                sidecar.wait().await;
            }
            self.free_addresses.push_back(instance.ip);
        }
        self.publish();
    }

    fn publish(&self) {
        let Service { name, routing, mesh } = self.service;
        let addresses: Vec<_> = self.instances.iter().map(|instance| instance.ip).collect();
        let mut objects = manifests(name, &addresses, mesh, Offer::Private);
        for Instance { ip, conditions, .. } in &self.instances {
            objects = objects.replace(&format!("[\"{ip}\"]"), &format!("[\"{ip}\"]\n    conditions: {conditions}"));
        }
        let mut export = service_export(name);
        if routing == Routing::ActiveStandby {
            let priority = if self.site.number == STANDBY { 2 } else { 1 };
            export = export.replace("shop", &format!("shop, annotations: {{isthmus.dev/priority: '{priority}'}}"));
        }
        self.site.gateway().write(&format!("{name}.yaml"), &format!("{objects}---\n{export}"));
    }
}
