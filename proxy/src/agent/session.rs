//! One `Attach` stream to one gateway: the greeting, certificate renewals, subscriptions and view updates.
//!
//! State that outlives the stream is in [`Agent`].

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use isthmus_identity::{CLOCK_SKEW, PrivateKey, clock};
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::name::{ClusterName, FederationDomain};
use isthmus_model::registry::Epoch;
use isthmus_model::rules;
use isthmus_model::view::LookupKey;
use isthmus_model::view::Site;
use isthmus_wire::control::{self, Ask, FromGateway, FromSidecar, from_gateway, from_sidecar};
use isthmus_wire::quota;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::Streaming;

use super::attempts::{AuthMethod, ControlAddr};
use super::connect::{AgentSessionError, connect};
use super::views::{QUESTIONS_PER_ASK, encode_subscriptions};
use super::{Agent, BootstrapAuth, observe, plaintext};

/// The timeout for the gateway's `Welcome`. The gateway may have to look up the token in its registry, but asks no
/// peer.
const GREETING_WITHIN: Duration = Duration::from_secs(5);
/// The timeout for a certificate request. The gateway holds the signing key itself.
const CERTIFICATE_WITHIN: Duration = Duration::from_secs(10);
/// How long the first view of a stream is held back, at most, until it covers the earlier subscriptions. It is then
/// published incomplete, and requests for the missing parts look them up again.
const HOLD_BACK_MAX: Duration = Duration::from_secs(5);
/// The number of messages handed to HTTP/2 ahead of its flow control.
const OUTBOX_LEN: usize = 4;
/// The number of waiting messages at which new lookups are left in their queue (backpressure). It exceeds the number of
/// messages that resend all subscriptions at the start of a stream.
const WAITING_LEN_MAX: usize = 64;

/// A stream in progress.
struct AgentSession<'a> {
    agent: &'a mut Agent,
    outbox: mpsc::Sender<FromSidecar>,
    /// Messages that did not fit the outbox. Bounded by [`WAITING_LEN_MAX`] and one message of each other kind.
    waiting: VecDeque<from_sidecar::Message>,
    /// The key of the requested certificate, and the deadline.
    requested: Option<(PrivateKey, Instant)>,
    /// When a view that is held back is published anyway.
    hold_back: Instant,
}

/// An event that the session waits for.
enum SessionEvent {
    Gateway(Box<FromGateway>),
    Room(mpsc::OwnedPermit<FromSidecar>),
    Questions(Vec<LookupKey>),
    PlaintextClients(Vec<IpAddr>),
    LimitsDue,
    RenewalDue,
    CertificateTimedOut,
    HoldBackOver,
}

/// Attaches to `gateway` and serves the stream until it ends. Every end is an error.
pub(super) async fn run(agent: &mut Agent, gateway: &ControlAddr, proof: AuthMethod) -> Result<!, AgentSessionError> {
    let mut client = connect(&agent.config, &agent.identity, gateway, proof).await?;
    let (outbox, messages) = mpsc::channel(OUTBOX_LEN);
    let hello = from_sidecar::Message::Hello(build_hello(agent, proof)?);
    outbox.send(FromSidecar { message: Some(hello) }).await.map_err(|_| AgentSessionError::Closed)?;
    let greeting = async {
        let mut incoming = client.attach(ReceiverStream::new(messages)).await?.into_inner();
        match next_message(&mut incoming).await?.message {
            Some(from_gateway::Message::Welcome(welcome)) => Ok((incoming, welcome)),
            _ => Err(AgentSessionError::Unexpected("another message before Welcome")),
        }
    };
    let timeout = AgentSessionError::Timeout { what: "greeting", after: GREETING_WITHIN };
    let (mut incoming, welcome) = tokio::time::timeout(GREETING_WITHIN, greeting).await.map_err(|_| timeout)??;
    let site = check_welcome(agent, &welcome)?;
    agent.on_attached(gateway);
    agent.views.reset_for_stream(site);
    let published = agent.published.borrow().clone();
    agent.questions.remove_absent(&published, Instant::now());
    let waiting = agent.questions.encode_all().into_iter().map(from_sidecar::Message::Ask).collect();
    let hold_back = Instant::now() + HOLD_BACK_MAX;
    let mut session = AgentSession { agent, outbox, waiting, requested: None, hold_back };
    session.agent.limits.reattach();
    session.agent.attachment.send_replace(Some((client.clone(), welcome.observe_ticket.clone())));
    let metrics = session.agent.metrics.clone();
    let comparisons = session.agent.comparisons.clone();
    let dry_runs = session.agent.dry_runs.clone();
    let observing = observe::keep_stream_open(client, welcome.observe_ticket, metrics, comparisons, dry_runs);
    let _observing = AbortOnDropHandle::new(tokio::spawn(observing));
    loop {
        let event = session.next_event(&mut incoming).await?;
        session.handle_event(event)?;
    }
}

fn build_hello(agent: &Agent, auth_method: AuthMethod) -> Result<control::Hello, AgentSessionError> {
    let (token_id, token_secret) = match (auth_method, &agent.config.introduction) {
        (AuthMethod::Token, BootstrapAuth::Token { token, .. }) => {
            (token.id.to_string(), token.secret.as_bytes().to_vec())
        }
        _ => (String::new(), Vec::new()),
    };
    let service_account_token = match &agent.config.introduction {
        BootstrapAuth::ServiceAccount { token_file, .. } => std::fs::read_to_string(token_file)
            .map_err(|source| AgentSessionError::ServiceAccount { path: token_file.clone(), source })?,
        _ => String::new(),
    };
    let Epoch { restored_at, revision } = agent.views.trust_epoch();
    Ok(control::Hello {
        token_id,
        token_secret,
        workload_address: agent.config.workload_address.to_string(),
        second_address: agent.config.second_address.map(|address| address.to_string()).unwrap_or_default(),
        known_restored_at: restored_at.0,
        known_revision: revision,
        rules_form: rules::FORM,
        service_account_token: service_account_token.trim().to_owned(),
        external_hosts: agent.config.external_hosts,
    })
}

/// Checks that the gateway serves the local cluster, and supports the policies that protect the workload.
fn check_welcome(agent: &Agent, welcome: &control::Welcome) -> Result<Site, AgentSessionError> {
    let identity: SpiffeId = welcome.identity.parse()?;
    let own = agent.config.trust_domain.clone();
    let federation: FederationDomain = welcome.federation.parse()?;
    let cluster: ClusterName = welcome.cluster.parse()?;
    if identity.trust_domain != own || federation.trust_domain(&cluster) != own || identity.is_gateway() {
        return Err(AgentSessionError::OtherIdentity { assigned: identity, expected: own.to_string() });
    }
    if welcome.rules_form < rules::EARLIEST_FORM {
        return Err(AgentSessionError::OutdatedGateway);
    }
    if welcome.rules_form < agent.rules_form() {
        return Err(AgentSessionError::EarlierGateway);
    }
    Ok(Site { federation, cluster, locality: welcome.locality.parse()? })
}

async fn next_message(incoming: &mut Streaming<FromGateway>) -> Result<FromGateway, AgentSessionError> {
    incoming.message().await?.ok_or(AgentSessionError::Closed)
}

impl AgentSession<'_> {
    async fn next_event(&mut self, incoming: &mut Streaming<FromGateway>) -> Result<SessionEvent, AgentSessionError> {
        let renewable = self.requested.is_none();
        let certificate_due = self.requested.as_ref().map_or_else(Instant::now, |(_, until)| *until);
        let mut questions = Vec::new();
        let mut clients = Vec::new();
        let has_room = self.waiting.len() < WAITING_LEN_MAX;
        Ok(tokio::select! {
            message = next_message(incoming) => SessionEvent::Gateway(Box::new(message?)),
            room = self.outbox.clone().reserve_owned(), if !self.waiting.is_empty() => {
                SessionEvent::Room(room.map_err(|_| AgentSessionError::Closed)?)
            }
            count = self.agent.demand.recv_many(&mut questions, QUESTIONS_PER_ASK),
                if has_room && !self.agent.demand.is_closed() => {
                questions.truncate(count);
                SessionEvent::Questions(questions)
            }
            _ = self.agent.plaintext.recv_many(&mut clients, plaintext::WAITING_MAX),
                if has_room && !self.agent.plaintext.is_closed() => {
                SessionEvent::PlaintextClients(clients)
            }
            () = self.agent.limits.due(), if has_room => SessionEvent::LimitsDue,
            () = clock::sleep_until(self.agent.renew_at), if renewable => SessionEvent::RenewalDue,
            () = clock::set_back_before(self.agent.certified_at - CLOCK_SKEW), if renewable => SessionEvent::RenewalDue,
            () = sleep_until(certificate_due), if !renewable => SessionEvent::CertificateTimedOut,
            () = sleep_until(self.hold_back), if self.agent.views.holding() => SessionEvent::HoldBackOver,
        })
    }

    fn handle_event(&mut self, event: SessionEvent) -> Result<(), AgentSessionError> {
        match event {
            SessionEvent::Gateway(message) => self.handle_message(*message)?,
            SessionEvent::Room(room) => {
                let message = self.waiting.pop_front();
                drop(room.send(FromSidecar { message }));
            }
            SessionEvent::Questions(questions) => self.send_subscriptions(questions),
            SessionEvent::PlaintextClients(clients) => {
                let addresses = clients.iter().map(ToString::to_string).collect();
                self.waiting
                    .push_back(from_sidecar::Message::PlaintextClients(control::PlaintextClients { addresses }));
            }
            SessionEvent::LimitsDue => {
                let limits = quota::encode(&self.agent.limits.report(SystemTime::now()));
                if !limits.is_empty() {
                    self.waiting.push_back(from_sidecar::Message::LimitUsages(control::LimitUsages { limits }));
                }
            }
            SessionEvent::RenewalDue => self.request_certificate()?,
            SessionEvent::CertificateTimedOut => {
                return Err(AgentSessionError::Timeout { what: "certificate", after: CERTIFICATE_WITHIN });
            }
            SessionEvent::HoldBackOver => {
                self.agent.publish_view(true);
                self.hold_back = Instant::now() + HOLD_BACK_MAX;
            }
        }
        Ok(())
    }

    fn handle_message(&mut self, message: FromGateway) -> Result<(), AgentSessionError> {
        match message.message {
            Some(from_gateway::Message::Update(update)) => self.update(update)?,
            Some(from_gateway::Message::Certificate(certificate)) => self.install_certificate(certificate)?,
            Some(from_gateway::Message::LimitParts(parts)) => {
                self.agent.limits.apply_shares(&quota::decode_shares(&parts.limits));
            }
            // A pending certificate request makes a new one unnecessary: the current authority will sign it.
            Some(from_gateway::Message::Renew(_)) if self.requested.is_none() => self.request_certificate()?,
            Some(from_gateway::Message::Renew(_)) => {}
            Some(from_gateway::Message::Welcome(_)) => return Err(AgentSessionError::Unexpected("a second Welcome")),
            None => return Err(AgentSessionError::Unexpected("a message of an unknown kind")),
        }
        self.agent.on_message();
        Ok(())
    }

    fn update(&mut self, update: control::Update) -> Result<(), AgentSessionError> {
        let update_generation = update.generation;
        if let Some(trust) = self.agent.views.apply_update(update)? {
            self.agent.identity.set_trust(trust);
            self.agent.changed.notify_one();
            if !self.agent.identity.is_valid() {
                // The root was replaced while this sidecar was off.
                self.agent.renew_at = SystemTime::UNIX_EPOCH;
            }
        }
        self.agent.attempts.record_success();
        self.agent.attempts.set_learnt_ports(&self.agent.views.control_ports());
        self.agent.publish_view(false);
        // The latest acknowledgement includes the earlier ones.
        if matches!(self.waiting.back(), Some(from_sidecar::Message::Acknowledged(_))) {
            self.waiting.pop_back();
        }
        self.waiting.push_back(from_sidecar::Message::Acknowledged(update_generation));
        Ok(())
    }

    fn send_subscriptions(&mut self, lookup_keys: Vec<LookupKey>) {
        let new: Vec<LookupKey> = lookup_keys
            .into_iter()
            .filter(|question| self.agent.questions.subscribe(question.clone(), Instant::now()))
            .collect();
        let message: Ask = encode_subscriptions(new.iter());
        if message != Ask::default() {
            self.waiting.push_back(from_sidecar::Message::Ask(message));
        }
    }

    /// Requests a certificate for a new key: a leaked key is useless after one certificate's lifetime.
    fn request_certificate(&mut self) -> Result<(), AgentSessionError> {
        let key = PrivateKey::generate()?;
        self.waiting.push_back(from_sidecar::Message::CertificateRequest(key.csr()?));
        self.requested = Some((key, Instant::now() + CERTIFICATE_WITHIN));
        Ok(())
    }

    fn install_certificate(&mut self, certificate: control::Certificate) -> Result<(), AgentSessionError> {
        let (key, _) = self.requested.take().ok_or(AgentSessionError::Unexpected("a certificate without a request"))?;
        self.agent.identity.set_credentials(certificate.chain, key)?;
        self.agent.on_certificate(SystemTime::now());
        Ok(())
    }
}
