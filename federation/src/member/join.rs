//! Joining with a token: the newcomer's side. The server side is [`crate::member::admission`].

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use isthmus_identity::{
    BearerToken, Expected, PeerUsage, TrustBundle, VerifyError, certificate_key_digest, clock, pinned_client_config,
};
use isthmus_model::name::host::HostPort;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::registry::node::{Contact, NO_ADDRESS, NodeCertificates, NodeId};
use isthmus_model::registry::outcome::Refusal;
use isthmus_model::value::digest::Digest;
use isthmus_settings::registry::{GatewayName, JoinTimeouts};
use isthmus_wire::peer::join_client::JoinClient;
use isthmus_wire::peer::join_reply::Result as ReplyResult;
use isthmus_wire::peer::{Admission, JoinRequest};
use tokio::time::Instant;
use tokio_rustls::rustls;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tonic::{Code, Request};

use super::data_dir::DataDir;
use super::enroll::{EnrollError, EnrolledGateway, NewGateway};
use crate::raft::protocol::Spoken;
use crate::rpc::dial::{self, ALPN_H2};
use crate::rpc::route::Connect;

/// Pause before the contacts are tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The delay before a join also tries the next contact.
const CONTACT_HEDGE_DELAY: Duration = Duration::from_secs(2);
/// Pause before an admitted gateway polls for its certificates again. With an offline root, an operator has to sign
/// them by hand.
const SIGNING_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long a join is retried at a contact that does not know the token, because its replica may lag behind the
/// issuer's.
const TOKEN_REPLICATION_TIMEOUT: Duration = Duration::from_secs(10);
/// After this long without an answer, a progress message is logged.
const PROGRESS_LOG_DELAY: Duration = Duration::from_secs(2);

/// Joins a federation with a token. Tries each gateway address in the token with each of `connectors`, in order.
///
/// # Errors
/// [`EnrollError`]; a refused token is refused at once, contacts that do not answer are tried again until
/// the deadline.
pub async fn join(
    name: &GatewayName,
    data: &DataDir,
    token: &BearerToken,
    timeouts: JoinTimeouts,
    connectors: &[Connect],
) -> Result<EnrolledGateway, EnrollError> {
    check_token(name, token)?;
    let newborn = NewGateway::load_or_generate(name, data)?;
    let introduction = &newborn.introduction;
    let request = JoinRequest {
        token_id: token.id.to_string(),
        token_secret: token.secret.as_bytes().to_vec(),
        cluster: name.cluster.to_string(),
        gateway: name.gateway.to_string(),
        locality: name.locality.to_string(),
        east_west: if name.east_west == NO_ADDRESS { String::new() } else { name.east_west.to_string() },
        advertised: name.advertised.iter().map(ToString::to_string).collect(),
        gateway_request: introduction.requests.gateway.0.clone(),
        authority_request: introduction.requests.authority.0.clone(),
        sealing_key: introduction.sealing_key.0.0.to_vec(),
        spoken: Some(Spoken::supported().to_wire()),
    };
    let (contact, admission) = ask_contacts(token, &request, timeouts, connectors).await?;
    let bad = |reason: String| EnrollError::BadAdmission { contact: contact.clone(), reason };
    // Trust only the root that the token pins. Any other roots arrive with the registry.
    let known = |root: &Vec<u8>| certificate_key_digest(root).is_ok_and(|digest| digest == token.root);
    let mut roots = admission.roots;
    roots.retain(known);
    if roots.is_empty() {
        return Err(bad("the token's root is not among the roots".to_owned()));
    }
    let trust = TrustBundle::new(name.federation.clone(), roots.clone())?;
    let verified = trust
        .verify(&[CertificateDer::from(admission.certificate.clone())], PeerUsage::Server, clock::now())
        .map_err(|error| bad(format!("this gateway's certificate: {error}")))?;
    let meant = SpiffeId::gateway(name.federation.trust_domain(&name.cluster), name.gateway.clone());
    if *verified.id() != meant {
        return Err(bad(format!("the certificate is for {}", verified.id())));
    }
    let certificates = NodeCertificates {
        gateway: admission.certificate.into(),
        intermediate: admission.intermediate.into(),
        root: token.root,
        not_after: verified.not_after().into(),
    };
    let unreadable = |error: serde_json::Error| bad(error.to_string());
    let seeds: BTreeMap<NodeId, Contact> = serde_json::from_slice(&admission.seeds).map_err(unreadable)?;
    let indirect_paths = serde_json::from_slice(&admission.indirect_paths).map_err(unreadable)?;
    let origin = serde_json::from_slice(&admission.origin).map_err(unreadable)?;
    data.write_json(&data.seeds_path(), &seeds)?;
    newborn.into_member(name, data, admission.node, &certificates, roots, (indirect_paths, origin))
}

/// Returns one of `peers` at which a gateway of the federation responds before the deadline. The gateway may have any
/// root CA.
pub async fn find_peer(
    name: &GatewayName,
    peers: &[HostPort],
    timeouts: JoinTimeouts,
    connectors: &[Connect],
) -> Option<HostPort> {
    if peers.is_empty() {
        return None;
    }
    let seconds = timeouts.deadline.as_secs();
    tracing::info!(seconds, "checking `join.peers` for an existing federation before founding a new one");
    // Pin a digest that matches no root CA, so that the handshake aborts at the peer's certificate and no request is
    // sent.
    let nothing = BearerToken::mint(name.federation.clone(), None, Vec::new(), Digest([0; 32]));
    let token = BearerToken { contacts: peers.to_vec(), ..nothing };
    match ask_contacts(&token, &JoinRequest::default(), timeouts, connectors).await {
        Err(EnrollError::WrongRoot { contact }) => Some(contact),
        _ => None,
    }
}

fn check_token(name: &GatewayName, token: &BearerToken) -> Result<(), EnrollError> {
    if token.federation != name.federation {
        let token = token.federation.clone();
        let configured = name.federation.clone();
        return Err(EnrollError::WrongFederation { token, configured });
    }
    if let Some(cluster) = token.cluster.as_ref().filter(|cluster| **cluster != name.cluster) {
        let token = cluster.clone();
        let configured = name.cluster.clone();
        return Err(EnrollError::WrongCluster { token, configured });
    }
    Ok(())
}

async fn ask_contacts(
    token: &BearerToken,
    request: &JoinRequest,
    timeouts: JoinTimeouts,
    connectors: &[Connect],
) -> Result<(HostPort, Admission), EnrollError> {
    let started = Instant::now();
    let mut last = String::new();
    let mut logged = false;
    let mut waits = false;
    loop {
        match hedge_join_request(token, request, timeouts.attempt, connectors).await {
            Ok((contact, JoinOutcome::Admitted(admission))) => return Ok((contact, admission)),
            Ok((_, JoinOutcome::Waiting { offline })) => {
                if !std::mem::replace(&mut waits, true) {
                    log_waiting_for_signature(token, offline);
                }
            }
            Ok((_, JoinOutcome::TokenNotReplicated))
                if started.elapsed() < TOKEN_REPLICATION_TIMEOUT.min(timeouts.deadline) =>
            {
                tokio::time::sleep(SIGNING_POLL_INTERVAL).await;
                continue;
            }
            Ok((_, JoinOutcome::TokenNotReplicated)) => return Err(Refusal::TokenUnknown.into()),
            Err(EnrollError::Unreachable { last: why }) => last = why,
            Err(error) => return Err(error),
        }
        // The deadline does not apply to an admitted gateway, which may be waiting for an operator.
        if !waits && started.elapsed() > timeouts.deadline {
            return Err(EnrollError::Unreachable { last });
        }
        if !logged && !waits && started.elapsed() > PROGRESS_LOG_DELAY {
            tracing::info!(federation = %token.federation, %last, "still waiting for a contact to answer the join");
            logged = true;
        }
        tokio::time::sleep(if waits { SIGNING_POLL_INTERVAL } else { RETRY_PAUSE }).await;
    }
}

/// Sends a hedged join request, and returns the first response. Tries the next gateway when one fails or is slow. Joins
/// are idempotent, so duplicates are harmless.
async fn hedge_join_request(
    token: &BearerToken,
    request: &JoinRequest,
    timeout: Duration,
    connectors: &[Connect],
) -> Result<(HostPort, JoinOutcome), EnrollError> {
    let ways = token.contacts.iter().flat_map(|contact| connectors.iter().map(move |connect| (contact, connect)));
    let mut ways = Vec::from_iter(ways).into_iter();
    let mut asked = FuturesUnordered::new();
    let mut errors = Vec::new();
    loop {
        if let Some((contact, connect)) = ways.next() {
            asked.push(async move { (contact, request_admission(contact, token, request, timeout, connect).await) });
        }
        match tokio::time::timeout(CONTACT_HEDGE_DELAY, asked.next()).await {
            Ok(Some((contact, Err(EnrollError::Unreachable { last })))) => errors.push(format!("{contact}: {last}")),
            Ok(Some((contact, Err(EnrollError::Refused(Refusal::TokenUnknown)))))
                if Some(contact) != token.contacts.first() =>
            {
                return Ok((contact.clone(), JoinOutcome::TokenNotReplicated));
            }
            Ok(Some((contact, answer))) => return answer.map(|answer| (contact.clone(), answer)),
            Ok(None) if errors.is_empty() => {
                errors.push("the token names no contact, and `join.peers` is empty".to_owned())
            }
            Ok(None) => return Err(EnrollError::Unreachable { last: errors.join("; ") }),
            Err(_) => {}
        }
    }
}

/// Logs that the gateway is admitted and waits for its certificates. Called once.
fn log_waiting_for_signature(token: &BearerToken, offline: bool) {
    let cluster = token.cluster.as_ref().map(ToString::to_string);
    if offline {
        tracing::info!(
            cluster,
            "admitted; waiting for an operator to sign this gateway's certificates: \
            `isthmus csr list --out FILE` at a member writes the request down, `isthmus csr sign` answers it \
            where the root's key is, `isthmus csr import` at the member brings the answer"
        );
    } else {
        tracing::info!(cluster, "admitted; waiting for a keeper of the root's key to sign this gateway's certificates");
    }
}

/// A contact's reply.
enum JoinOutcome {
    Admitted(Admission),
    Waiting {
        offline: bool,
    },
    /// The first contact is slow or busy, and a later contact does not know the token, perhaps because its replica
    /// lags.
    TokenNotReplicated,
}

async fn request_admission(
    contact: &HostPort,
    token: &BearerToken,
    request: &JoinRequest,
    timeout: Duration,
    connect: &Connect,
) -> Result<JoinOutcome, EnrollError> {
    let expected: Expected = Arc::new(SpiffeId::is_gateway);
    let tls = pinned_client_config(token.root, token.federation.clone(), expected, None, &[ALPN_H2]);
    let mut client = JoinClient::new(dial::tls_channel(connect, contact.clone(), token.federation.join_sni(), tls));
    let mut call = Request::new(request.clone());
    call.set_timeout(timeout);
    let reply = client.redeem(call).await.map_err(|status| {
        let contact = contact.clone();
        if matches!(VerifyError::find_in(&status), Some(VerifyError::RootMismatch)) {
            EnrollError::WrongRoot { contact }
        } else if status.code() == Code::Unimplemented {
            EnrollError::NoJoins { contact }
        } else if status.code() == Code::FailedPrecondition {
            EnrollError::Version { contact, reason: status.message().to_owned() }
        } else if was_closed(&status) {
            // A gateway closes a connection whose SNI names another federation.
            let federation = &token.federation;
            EnrollError::Unreachable { last: format!("it closed the connection: is it a gateway of {federation}?") }
        } else {
            EnrollError::Unreachable { last: dial::root_cause(&status) }
        }
    })?;
    let bad = |reason| EnrollError::BadAdmission { contact: contact.clone(), reason };
    match reply.into_inner().result {
        Some(ReplyResult::Admission(admission)) => Ok(JoinOutcome::Admitted(admission)),
        Some(ReplyResult::Waiting(waiting)) => Ok(JoinOutcome::Waiting { offline: waiting.offline }),
        Some(ReplyResult::Refusal(refusal)) => {
            Err(serde_json::from_slice::<Refusal>(&refusal).map_err(|error| bad(error.to_string()))?.into())
        }
        None => Err(bad("the join response is empty".to_owned())),
    }
}

/// Whether the contact accepted the connection and closed it without a reply, or for its unknown SNI.
fn was_closed(status: &tonic::Status) -> bool {
    let status: &(dyn std::error::Error + 'static) = status;
    let errors = std::iter::successors(Some(status), |error| error.source());
    let unknown_name = rustls::Error::AlertReceived(rustls::AlertDescription::UnrecognisedName);
    errors.filter_map(|error| error.downcast_ref::<std::io::Error>()).any(|error| {
        matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset)
            || error.get_ref().and_then(|cause| cause.downcast_ref()) == Some(&unknown_name)
    })
}

#[cfg(test)]
mod tests;
