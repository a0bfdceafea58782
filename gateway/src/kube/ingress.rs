//! Ingress in Kubernetes: a listener for each port of a Gateway, at the port of the pod that its Service leads to.

mod certificates;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use certificates::IngressCertificates;
pub use certificates::UnusableSecrets;
use isthmus_model::view::{IngressPortName, IngressPorts};
use isthmus_proxy::DataPlane;
use isthmus_proxy::listeners::{GatewayPorts, IngressSecurity};
use isthmus_settings::limits::IDLE_TIMEOUT_DEFAULT;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::{InPod, LastFailure};
use crate::listeners::expiry::HeldCertificates;
use crate::listeners::ingress::FrontProxies;

/// The pause before a port is bound again. Its former listener closes within milliseconds.
const REBIND_PAUSE: Duration = Duration::from_millis(200);
/// How long a starting gateway waits for its certificates before it becomes ready without them.
const CERTIFICATES_WITHIN: Duration = Duration::from_secs(10);

/// The listeners of Gateways.
struct GatewayListeners {
    pod: InPod,
    plane: DataPlane,
    proxies: FrontProxies,
    shared: Arc<GatewayPorts>,
    tasks: TaskTracker,
    shutdown: CancellationToken,
    /// By the pod's port: the port that it stands for, whether that has TLS, and the token that closes it.
    open: BTreeMap<u16, (IngressPortName, bool, CancellationToken)>,
    last: LastFailure,
}

impl InPod {
    /// Serves external clients until `shutdown`. Returns a watch of the problems with certificates.
    pub async fn serve_ingress(
        &self,
        plane: &DataPlane,
        proxies: FrontProxies,
        held: HeldCertificates,
        tasks: &TaskTracker,
        shutdown: &CancellationToken,
    ) -> watch::Receiver<Arc<UnusableSecrets>> {
        let shared = Arc::new(GatewayPorts::new(plane));
        let (publish, mut unusable) = watch::channel(Arc::default());
        let following =
            IngressCertificates::new(self.client.clone()).follow(plane.watch_view(), shared.clone(), held, publish);
        tokio::spawn(shutdown.clone().run_until_cancelled_owned(following));
        let _ = timeout(CERTIFICATES_WITHIN, unusable.changed()).await;
        let pod = self.clone();
        let plane = plane.clone();
        let mut listeners = GatewayListeners {
            pod,
            plane,
            proxies,
            shared,
            tasks: tasks.clone(),
            shutdown: shutdown.clone(),
            open: BTreeMap::new(),
            last: LastFailure::default(),
        };
        let first = listeners.plane.view().ingress_ports.clone();
        listeners.bind(&first);
        tokio::spawn(shutdown.clone().run_until_cancelled_owned(listeners.follow()));
        unusable
    }
}

impl GatewayListeners {
    async fn follow(mut self) {
        let mut view = self.plane.watch_view();
        loop {
            let ports = view.borrow_and_update().ingress_ports.clone();
            if !self.bind(&ports) {
                tokio::time::sleep(REBIND_PAUSE).await;
            } else if view.wait_for(|view| !Arc::ptr_eq(&view.ingress_ports, &ports)).await.is_err() {
                return;
            }
        }
    }

    /// Closes and opens listeners. Returns whether all ports have one.
    fn bind(&mut self, ports: &IngressPorts) -> bool {
        self.open.retain(|target, (name, is_tls, stop)| {
            let is_wanted = ports.get(name).is_some_and(|port| (port.target, port.is_tls) == (Some(*target), *is_tls));
            if !is_wanted {
                stop.cancel();
            }
            is_wanted
        });
        let mut failure = None;
        for (name, port) in ports.iter() {
            let Some(target) = port.target.filter(|target| !self.open.contains_key(target)) else { continue };
            let security =
                IngressSecurity::Gateway { port: name.clone(), is_tls: port.is_tls, shared: self.shared.clone() };
            let bind = |ip| {
                self.proxies.bind(SocketAddr::new(ip, target), &self.plane, security.clone(), IDLE_TIMEOUT_DEFAULT)
            };
            // Also bind 127.0.0.1, which `kubectl port-forward` connects to even in an IPv6-only cluster.
            let addresses = BTreeSet::from([self.pod.pod.ip, Ipv4Addr::LOCALHOST.into()]);
            match addresses.into_iter().map(bind).collect::<Result<Vec<_>, _>>() {
                Ok(listeners) => {
                    let stop = self.shutdown.child_token();
                    for listener in listeners {
                        self.tasks.spawn(listener.called_at(name.port).serve(stop.clone()));
                    }
                    self.open.insert(target, (name.clone(), port.is_tls, stop));
                }
                Err(error) => failure = Some(error.to_string()),
            }
        }
        let reason = failure.as_deref().unwrap_or_default();
        if self.last.is_new(reason) && failure.is_some() {
            tracing::warn!(reason, "a port of a Gateway is not served yet");
        }
        failure.is_none()
    }
}
