//! A sidecar's control stream: authentication, certificates and view updates.

mod handover;
mod hello;
mod restart;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use handover::Handover;
use hello::authenticate_client;
use isthmus_config::Users;
use isthmus_federation::caller::{self, CallerState};
use isthmus_identity::{LiveAuthority, random_digest};
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::registry::{Epoch, Registry};
use isthmus_model::rules::FORM;
use isthmus_model::rules::telemetry::TelemetrySettings;
use isthmus_model::value::digest::Digest;
use isthmus_model::value::time::UnixMillis;
use isthmus_model::view::{Coverage, DirectPolicyIndex, Site, View};
use isthmus_proxy::data_plane::EmptyServices;
use isthmus_proxy::net::unix;
use isthmus_proxy::observe::unknown_keys::UnknownKeys;
use isthmus_wire::control::from_gateway::Message as ToSidecar;
use isthmus_wire::control::from_sidecar::Message as FromSidecarMessage;
use isthmus_wire::control::{
    Certificate, FromGateway, FromSidecar, Hello, LimitParts, ModulePart, ModuleRequest, Renew, Welcome, control_server,
};
use isthmus_wire::observe::{Instruction, Report};
use isthmus_wire::quota::{self, LIMITS_PER_SIDECAR_MAX};
use isthmus_wire::view::{Asked, difference};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::credential::{PresentedCredential, SidecarCredential};
use super::review::Reviewer;
use super::{module, observe};
use crate::discovery::catch_up::Knowledge;
use crate::discovery::plugins::ProgramStore;
use crate::sidecars::attached::{PER_WORKLOAD_MAX, Registration};
use crate::sidecars::live::Live;
use crate::sidecars::quotas::{PlaneId, Quotas};
use crate::sidecars::{PlaintextTracker, RefusedSidecars, SidecarSources, SidecarTracker};

/// The time within which a new stream must send its `Hello`.
pub(super) const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// The most messages queued for a slow sidecar. View updates are merged while the queue is full.
const WAITING_MAX: usize = 4;
/// The most certificates that one stream may request per [`CERTIFICATE_WINDOW`]. Normal renewals are hours apart.
const CERTIFICATES_PER_WINDOW: u32 = 10;
/// The most plaintext clients that are read from one message; sidecars send fewer.
const PLAINTEXT_CLIENTS_MAX: usize = 64;
const CERTIFICATE_WINDOW: Duration = Duration::from_secs(60);

/// The state that the control service needs.
pub struct ControlContext {
    /// The local federation, cluster and locality.
    pub site: Site,
    /// The CA that signs the sidecars' certificates.
    pub authority: LiveAuthority,
    /// The lifetime of those certificates.
    pub certificate_ttl: Duration,
    /// The workload for each Unix user id that may use the control socket.
    pub users: Users,
    /// The registry, for looking up tokens.
    pub registry: watch::Receiver<Arc<Registry>>,
    /// The view, of which each sidecar gets its part.
    pub view: watch::Receiver<Arc<View>>,
    /// Whether that view may replace the one that a sidecar has.
    pub(crate) knowledge: watch::Receiver<Knowledge>,
    /// The attached sidecars.
    pub attached: SidecarTracker,
    /// The source addresses of the attached sidecars.
    pub sources: SidecarSources,
    /// Verifies service account tokens. `None` outside Kubernetes.
    pub reviewer: Option<Reviewer>,
    /// Sidecars that were refused.
    pub refused: RefusedSidecars,
    /// Records calls to services without instances.
    pub empty_services: EmptyServices,
    /// Records plaintext clients.
    pub plaintext: PlaintextTracker,
    /// Records the issuers of JWTs with an unknown key.
    pub unknown_keys: Arc<UnknownKeys>,
    /// Divides federation-wide rate limits among this gateway and its sidecars.
    pub quotas: Quotas,
    /// Records the calls that sidecars report.
    pub live: Live,
    /// The WebAssembly modules of the sidecars' plug-ins.
    pub(crate) programs: ProgramStore,
    /// The sidecars' telemetry settings, unless a Telemetry resource overrides them.
    pub telemetry: Arc<TelemetrySettings>,
    /// Cancelled to end every stream.
    pub shutdown: CancellationToken,
}

/// The gRPC control service for the local cluster's sidecars.
pub struct ControlService(Arc<ControlContext>);

impl ControlService {
    /// Creates the service.
    #[must_use]
    pub fn new(inputs: ControlContext) -> Self {
        Self(Arc::new(inputs))
    }
}

/// An attached sidecar.
struct SidecarSession {
    inputs: Arc<ControlContext>,
    identity: SpiffeId,
    credential: SidecarCredential,
    asked: Asked,
    registration: Registration,
    plane: PlaneId,
    /// The view that the sidecar was last sent.
    sent: View,
    /// The epoch of the sidecar's trust state, if newer than this gateway's. The sidecar then keeps its own roots.
    newer_epoch: Option<Epoch>,
    /// The generation of the update that carried new roots, until the sidecar acknowledges it.
    roots_sent_in: Option<u64>,
    certificates: u32,
    window_began: tokio::time::Instant,
}

type AttachSender = mpsc::Sender<Result<FromGateway, Status>>;

impl SidecarSession {
    async fn run(mut self, mut incoming: Streaming<FromSidecar>, outgoing: &AttachSender) -> Result<(), Status> {
        let mut view = self.inputs.view.clone();
        let mut registry = self.inputs.registry.clone();
        let shutdown = self.inputs.shutdown.clone();
        let began = tokio::time::Instant::now();
        let first = view.borrow_and_update().clone();
        self.update(&first, outgoing).await?;
        self.request_renewal(outgoing).await?;
        loop {
            tokio::select! {
                () = self.registration.wait_for_issuer_change() => self.request_renewal(outgoing).await?,
                () = shutdown.cancelled() => return Err(Status::unavailable("the gateway is stopping")),
                () = outgoing.closed() => return Ok(()),
                message = incoming.message() => match message? {
                    None => return Ok(()),
                    Some(message) => {
                        if self.handle_message(message, outgoing).await? {
                            let current = view.borrow().clone();
                            self.update(&current, outgoing).await?;
                        }
                    }
                },
                changed = registry.changed() => {
                    if changed.is_err() {
                        return Ok(());
                    }
                    let current = registry.borrow_and_update().clone();
                    self.credential.check_still_valid(&self.inputs.site.cluster, &current, SystemTime::now())?;
                }
                changed = view.changed() => {
                    if changed.is_err() {
                        return Ok(());
                    }
                    let current = view.borrow_and_update().clone();
                    self.update(&current, outgoing).await?;
                    restart::check_subscriptions(&self.sent.coverage, began.elapsed())?;
                }
            }
        }
    }

    /// Handles a message. Returns whether the sidecar asked for more of the view.
    async fn handle_message(&mut self, message: FromSidecar, outgoing: &AttachSender) -> Result<bool, Status> {
        match message.message {
            // Ignore the request, so that the sidecar reattaches later, when the Kubernetes API may be back to verify
            // its token.
            Some(FromSidecarMessage::CertificateRequest(_))
                if matches!(self.credential, SidecarCredential::Unconfirmed { .. }) =>
            {
                Ok(false)
            }
            Some(FromSidecarMessage::CertificateRequest(csr)) => {
                let ends = SystemTime::now() + self.inputs.certificate_ttl;
                let (chain, issuer) = self.sign(&csr)?;
                send(outgoing, ToSidecar::Certificate(Certificate { chain })).await?;
                self.registration.record_certificate(issuer, ends);
                Ok(false)
            }
            Some(FromSidecarMessage::Ask(ask)) => {
                self.asked.add(&ask).map_err(|error| Status::resource_exhausted(error.to_string()))?;
                Ok(true)
            }
            Some(FromSidecarMessage::PlaintextClients(clients)) => {
                let addresses = clients.addresses.iter().filter_map(|address| address.parse().ok());
                if let Some(workload) = self.identity.as_workload() {
                    addresses
                        .take(PLAINTEXT_CLIENTS_MAX)
                        .for_each(|client| self.inputs.plaintext.record(workload, client));
                }
                Ok(false)
            }
            Some(FromSidecarMessage::LimitUsages(usages)) => {
                let usages = quota::decode(&usages.limits, LIMITS_PER_SIDECAR_MAX);
                let usages = usages.map_err(|error| Status::invalid_argument(error.to_string()))?;
                let limits = quota::encode_shares(&self.inputs.quotas.record_usage(self.plane, usages));
                send(outgoing, ToSidecar::LimitParts(LimitParts { limits })).await?;
                Ok(false)
            }
            Some(FromSidecarMessage::Acknowledged(generation)) => {
                self.registration.record_acknowledged(generation);
                if self.newer_epoch.is_none() && self.roots_sent_in.take_if(|sent_in| *sent_in <= generation).is_some()
                {
                    self.registration.record_roots(self.sent.roots.clone());
                }
                Ok(false)
            }
            Some(FromSidecarMessage::Hello(_)) => Err(Status::invalid_argument("the sidecar sent a second hello")),
            None => Err(Status::invalid_argument("the sidecar sent an empty message")),
        }
    }

    /// Signs a CSR, within the rate limit. Returns the certificate chain and the digest of the signing CA's key.
    fn sign(&mut self, csr: &[u8]) -> Result<(Vec<Vec<u8>>, Digest), Status> {
        if self.window_began.elapsed() > CERTIFICATE_WINDOW {
            self.certificates = 0;
            self.window_began = tokio::time::Instant::now();
        }
        self.certificates += 1;
        if self.certificates > CERTIFICATES_PER_WINDOW {
            return Err(Status::resource_exhausted("too many certificate requests"));
        }
        let lifetime = self.inputs.certificate_ttl;
        let now = SystemTime::now();
        let registry = self.inputs.registry.borrow().clone();
        self.credential.check_still_valid(&self.inputs.site.cluster, &registry, now)?;
        let authority = self.inputs.authority.current();
        let signed = authority.sign(csr, &self.identity, self.credential.voucher(), lifetime, now);
        let chain = signed.map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok((chain, authority.key_digest()))
    }

    /// Asks the sidecar to renew its certificate if the signing authority has changed.
    async fn request_renewal(&mut self, outgoing: &AttachSender) -> Result<(), Status> {
        if self.registration.has_to_renew() { send(outgoing, ToSidecar::Renew(Renew {})).await } else { Ok(()) }
    }

    async fn update(&mut self, current: &View, outgoing: &AttachSender) -> Result<(), Status> {
        if self.newer_epoch.take_if(|known| *known <= current.epoch).is_some() {
            // This gateway has caught up. Resend the roots, even if unchanged, because the sidecar ignored them.
            self.sent.roots = Arc::from([]);
        }
        let (next, update) = difference(&self.sent, current, &self.asked);
        if next.roots != self.sent.roots {
            self.roots_sent_in = Some(next.generation);
        }
        self.sent = next;
        if self.asked.rules_form < isthmus_wire::view::DIRECT_POLICIES_FORM {
            let index = DirectPolicyIndex::new(current);
            let guarded = self.sent.services.values().filter(|service| index.restricts(service));
            self.registration.record_unguarded(guarded.map(|service| service.name.clone()).collect());
        }
        match update {
            // A sidecar subscribes to the services that its workload calls, so these count as called.
            Some(update) => {
                self.sent.services.values().for_each(|service| self.inputs.empty_services.record_call(service));
                self.registration.record_sent(self.sent.generation);
                send(outgoing, ToSidecar::Update(update)).await
            }
            None => Ok(()),
        }
    }
}

async fn send(outgoing: &AttachSender, message: ToSidecar) -> Result<(), Status> {
    let sent = outgoing.send(Ok(FromGateway { message: Some(message) })).await;
    sent.map_err(|_| Status::cancelled("the sidecar disconnected"))
}

/// Reads the first message of a stream, which must be a `Hello` and arrive within [`HELLO_TIMEOUT`].
async fn read_hello(incoming: &mut Streaming<FromSidecar>) -> Result<Hello, Status> {
    let first = tokio::time::timeout(HELLO_TIMEOUT, incoming.message()).await;
    match first.map_err(|_| Status::deadline_exceeded("timed out waiting for the sidecar's hello"))?? {
        Some(FromSidecar { message: Some(FromSidecarMessage::Hello(hello)) }) => Ok(hello),
        _ => Err(Status::invalid_argument("the first message must be a hello")),
    }
}

/// Returns the parts of the view that a sidecar gets without asking.
fn first_subscriptions(hello: &Hello, own_address: IpAddr, identity: &SpiffeId) -> Asked {
    Asked {
        own_address: Some(own_address),
        // This address needs no verification: it only adds policies, and services of the workload's own namespace, to
        // the view.
        second_address: hello.second_address.parse().ok(),
        workload: identity.as_workload().cloned(),
        rules_form: hello.rules_form,
        external_hosts: hello.external_hosts,
        ..Asked::default()
    }
}

/// The client of a connection.
struct ControlPeer {
    presented: PresentedCredential,
    proof: CallerState,
    address: Option<IpAddr>,
}

async fn serve(
    inputs: Arc<ControlContext>,
    ControlPeer { presented, proof, address }: ControlPeer,
    mut incoming: Streaming<FromSidecar>,
    outgoing: &AttachSender,
) -> Result<(), Status> {
    let hello = read_hello(&mut incoming).await?;
    let own_address: IpAddr = hello
        .workload_address
        .parse()
        .map_err(|error| Status::invalid_argument(format!("workload_address: {error}")))?;
    let known = Epoch { restored_at: UnixMillis(hello.known_restored_at), revision: hello.known_revision };
    let site = inputs.site.clone();
    let certificate_ends = match &presented {
        PresentedCredential::Certificate(presented) => Some(presented.not_after()),
        PresentedCredential::Nothing | PresentedCredential::Former(_) | PresentedCredential::User(_) => None,
    };
    let handover = Handover::new(inputs.knowledge.clone(), &hello, &presented);
    handover.admit()?;
    let (workload, credential) = authenticate_client(&inputs, &hello, presented, own_address, address).await?;
    proof.record_authorized();
    inputs.refused.remove(own_address);
    let _source = address.map(|address| inputs.sources.register(address));
    let identity = SpiffeId::workload(site.trust_domain(), workload.clone());
    let ticket = random_digest().map_err(|error| Status::internal(error.to_string()))?;
    let registration =
        inputs.attached.register(identity.clone(), own_address, certificate_ends, ticket, proof).ok_or_else(|| {
            let reason = format!(
                "{PER_WORKLOAD_MAX} sidecars of {workload} are attached to this gateway, the most for one workload: \
             add a gateway to the cluster, or give some of them another workload's token"
            );
            tracing::warn!(%own_address, why = reason, "refused a sidecar");
            Status::resource_exhausted(reason)
        })?;
    tracing::info!(%identity, %own_address, "a sidecar attached");
    let welcome = Welcome {
        federation: site.federation.to_string(),
        cluster: site.cluster.to_string(),
        locality: site.locality.to_string(),
        identity: identity.to_string(),
        rules_form: FORM,
        takes_plaintext_clients: true,
        takes_limit_usages: true,
        observe_ticket: ticket.0.to_vec(),
    };
    send(outgoing, ToSidecar::Welcome(welcome)).await?;
    let asked = first_subscriptions(&hello, own_address, &identity);
    let coverage = Coverage::Partial { absent: Default::default(), absent_addresses: Default::default() };
    let session = SidecarSession {
        registration,
        plane: inputs.quotas.register_data_plane(),
        newer_epoch: Some(known).filter(|known| *known > inputs.view.borrow().epoch),
        roots_sent_in: None,
        sent: View::empty(site, coverage),
        inputs,
        identity,
        credential,
        asked,
        certificates: 0,
        window_began: tokio::time::Instant::now(),
    };
    let detached = session.registration.detach_token();
    tokio::select! {
        ended = handover.supervise(Box::pin(session.run(incoming, outgoing))) => ended,
        // Detaching here also works while `run` is blocked on a sidecar that does not read.
        () = detached.cancelled() => Err(Status::aborted("the sidecar did not switch to the new root CA in time: attach again")),
    }
}

#[tonic::async_trait]
impl control_server::Control for ControlService {
    type AttachStream = ReceiverStream<Result<FromGateway, Status>>;

    async fn attach(&self, request: Request<Streaming<FromSidecar>>) -> Result<Response<Self::AttachStream>, Status> {
        let presented = match request.extensions().get::<unix::UnixCaller>() {
            Some(local) => PresentedCredential::User(local.uid),
            None => match (caller::verified_peer(&request), caller::former_identity(&request)) {
                (Ok(verified), _) => PresentedCredential::Certificate(verified),
                (Err(_), Some(former)) => PresentedCredential::Former(former),
                (Err(_), None) => PresentedCredential::Nothing,
            },
        };
        let (outgoing, stream) = mpsc::channel(WAITING_MAX);
        let client =
            ControlPeer { presented, proof: caller::caller_state(&request), address: caller::source_address(&request) };
        let inputs = self.0.clone();
        let incoming = request.into_inner();
        tokio::spawn(async move {
            if let Err(status) = serve(inputs, client, incoming, &outgoing).await {
                // Sending fails if the sidecar is already gone.
                let _ = outgoing.send(Err(status)).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    type ModuleStream = ReceiverStream<Result<ModulePart, Status>>;

    async fn module(&self, request: Request<ModuleRequest>) -> Result<Response<Self::ModuleStream>, Status> {
        let (parts, stream) = mpsc::channel(1);
        let inputs = self.0.clone();
        let request = request.into_inner();
        tokio::spawn(async move {
            if let Err(status) = module::stream_module(&inputs, &request, &parts).await {
                let _ = parts.send(Err(status)).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    type ObserveStream = ReceiverStream<Result<Instruction, Status>>;

    async fn observe(&self, request: Request<Streaming<Report>>) -> Result<Response<Self::ObserveStream>, Status> {
        let (outgoing, stream) = mpsc::channel(WAITING_MAX);
        let inputs = self.0.clone();
        let incoming = request.into_inner();
        tokio::spawn(async move {
            if let Err(status) = observe::serve(inputs, incoming, &outgoing).await {
                let _ = outgoing.send(Err(status)).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

#[cfg(test)]
mod tests;
