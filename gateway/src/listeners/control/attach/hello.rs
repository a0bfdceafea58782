//! Authenticates a sidecar's `Hello`: by service account token in a pod, otherwise by workload token, certificate or
//! Unix user.

use std::net::IpAddr;
use std::time::SystemTime;

use isthmus_model::LAST_RELEASE;
use isthmus_model::name::spiffe::WorkloadName;
use isthmus_model::rules::EARLIEST_FORM;
use isthmus_wire::control::Hello;
use tonic::{Code, Status};

use super::ControlContext;
use crate::listeners::control::credential::{PresentedCredential, SidecarCredential, accept_unconfirmed, authenticate};

/// Authenticates the client. Logs a refusal, and records it for `isthmus problem list`.
pub(super) async fn authenticate_client(
    inputs: &ControlContext,
    hello: &Hello,
    presented: PresentedCredential,
    own_address: IpAddr,
    source: Option<IpAddr>,
) -> Result<(WorkloadName, SidecarCredential), Status> {
    let stranger = matches!(presented, PresentedCredential::User(uid) if !inputs.users.contains_key(&uid));
    let authenticated = if hello.service_account_token.is_empty() {
        let registry = inputs.registry.borrow().clone();
        authenticate(hello, presented, &inputs.site, &inputs.users, &registry, SystemTime::now())
    } else {
        by_service_account(inputs, hello, presented, own_address, source).await
    };
    let is_authenticated = authenticated.is_ok();
    let accepted = authenticated.and_then(|identity| check_version(hello).map(|()| identity));
    accepted.inspect_err(|status| {
        let why = status.message();
        // Log unknown users at debug level only: any local user could otherwise flood the log by connecting repeatedly.
        if stranger {
            tracing::debug!(%own_address, why, "refused a sidecar");
        } else {
            tracing::warn!(%own_address, why, "refused a sidecar");
        }
        // The address that an unknown client claims could be another workload's, unless it connects from there.
        if is_authenticated || source_matches_claim(source, own_address) {
            inputs.refused.record(own_address, why);
        }
    })
}

/// Refuses a sidecar that would ignore the rules that it does not know, and so admit more than they allow.
fn check_version(hello: &Hello) -> Result<(), Status> {
    if hello.rules_form >= EARLIEST_FORM {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "this sidecar is too old: upgrade isthmus-proxy to {LAST_RELEASE} or later"
    )))
}

/// Whether a connection comes from the address that its client claims.
fn source_matches_claim(source: Option<IpAddr>, claimed: IpAddr) -> bool {
    source.map(|source| source.to_canonical()) == Some(claimed)
}

/// Authenticates a pod by its service account token. The connection must come from the address that the pod claims.
async fn by_service_account(
    inputs: &ControlContext,
    hello: &Hello,
    presented: PresentedCredential,
    claimed: IpAddr,
    source: Option<IpAddr>,
) -> Result<(WorkloadName, SidecarCredential), Status> {
    let reviewer = inputs.reviewer.as_ref().ok_or_else(|| {
        Status::unimplemented("this gateway is not in a pod and cannot verify service accounts: use a workload token")
    })?;
    if !source_matches_claim(source, claimed) {
        return Err(Status::permission_denied(format!(
            "the pod at {claimed} connects from {source:?}: check for source NAT between the pod and the gateway"
        )));
    }
    match (reviewer.review_token(&hello.service_account_token, claimed).await, presented) {
        (Err(status), PresentedCredential::Certificate(presented)) if status.code() == Code::Unavailable => {
            accept_unconfirmed(&presented, &inputs.site)
        }
        (reviewed, _) => Ok((reviewed?, SidecarCredential::ServiceAccount)),
    }
}
