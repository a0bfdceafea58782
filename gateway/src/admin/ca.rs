//! Roots of trust and their rotation.
//!
//! `next_root` provides the next root. Every later step is committed to the registry, so any gateway of an
//! administering cluster can continue the rotation.

mod next_root;
mod routes;
mod view;

use std::time::SystemTime;

use axum::http::StatusCode;
use isthmus_api::ca as api;
use isthmus_api::time::moment;
use isthmus_federation::ProposeError;
use isthmus_federation::own_identity::ROOT_EXPIRED;
use isthmus_model::registry::Registry;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::node::ISSUED_MAX;
use isthmus_model::registry::outcome::{Outcome, Refusal};
use isthmus_model::registry::trust::{Root, RotationPhase};
pub(super) use routes::{changes, reads};

use super::failure::AdminError;
use crate::observe::state::{AdminState, GatewaySnapshot};

/// Starts a rotation to the root `next`, unless a rotation is in progress.
async fn start(state: &AdminState, next: Option<api::NextRoot>) -> Result<api::RotationStarted, AdminError> {
    let reading = state.read(SystemTime::now().into());
    check_root_valid(&reading)?;
    if let Some(root) = under_way(&reading.registry) {
        return already_started(root, next.as_ref());
    }
    check_certificate_limit(&reading)?;
    let root = next_root::build_root(&reading, &state.opening_key, next.clone())?;
    let key = root.key;
    match state.proposals.propose(Command::StartRotation { root }).await {
        Ok(_) => {
            tracing::info!(root = %key, "began to rotate the root");
            Ok(api::RotationStarted { root: key, changed: true })
        }
        // A concurrent request started the rotation, or an earlier request whose response was lost.
        Err(ProposeError::Refused(Refusal::RotationUnderWay)) => {
            let unheard = || AdminError::new(StatusCode::SERVICE_UNAVAILABLE, Refusal::RotationUnderWay.to_string());
            let registry = state.registry.borrow().clone();
            already_started(under_way(&registry).ok_or_else(unheard)?, next.as_ref())
        }
        Err(error) => Err(error.into()),
    }
}

/// Refuses a rotation after the root's expiry. All other clusters then seem to be down, and might get fenced.
fn check_root_valid(reading: &GatewaySnapshot) -> Result<(), AdminError> {
    if reading.has_root_expired() { Err(AdminError::new(StatusCode::CONFLICT, ROOT_EXPIRED)) } else { Ok(()) }
}

/// Refuses a rotation that could not end, because a gateway may get no further certificate. Only this cluster's
/// gateways count, so that a member which is about to be fenced cannot prevent it.
fn check_certificate_limit(reading: &GatewaySnapshot) -> Result<(), AdminError> {
    let own = reading.registry.members().map(|(_, node)| node).filter(|node| node.cluster == reading.config.cluster);
    let full = own.filter(|node| node.issued.len() >= ISSUED_MAX);
    let first_expiries = full.filter_map(|node| node.issued.iter().map(|issued| issued.certificates.not_after).min());
    let Some(free_at) = first_expiries.max().filter(|at| *at > reading.now) else { return Ok(()) };
    let message = format!(
        "a gateway of this cluster has the limit of {ISSUED_MAX} unexpired certificates, and a rotation needs another: \
         rotate after {}",
        moment(free_at)
    );
    Err(AdminError::new(StatusCode::CONFLICT, message))
}

/// Returns the new root of the rotation in progress.
fn under_way(registry: &Registry) -> Option<&Root> {
    let trust = registry.trust()?;
    trust.rotation().and(trust.roots().last())
}

/// Responds to a start request while the rotation to `root` is in progress. Fails if the request names another root.
fn already_started(root: &Root, next: Option<&api::NextRoot>) -> Result<api::RotationStarted, AdminError> {
    if next.is_some_and(|next| !next_root::is_such(root, next)) {
        let message = format!(
            "a rotation to another root is under way, {}: finish it with `isthmus ca rotate`, or give it up with --undo",
            root.key
        );
        return Err(AdminError::new(StatusCode::CONFLICT, message));
    }
    Ok(api::RotationStarted { root: root.key, changed: false })
}

/// Advances the rotation to its next phase. Fences the clusters that have not completed the current phase; the request
/// must list them all, except absent guests, which are skipped.
async fn advance_rotation(state: &AdminState, request: api::Advance) -> Result<api::RotationChanged, AdminError> {
    let api::Advance { root, from, fence } = request;
    let reading = state.read(SystemTime::now().into());
    check_root_valid(&reading)?;
    let missing = reading.pending_clusters(&root, from);
    let (absent, missing): (Vec<_>, Vec<_>) =
        missing.into_iter().partition(|one| one.skippable && !fence.contains(&one.name));
    let waits_for: Vec<_> = missing.iter().map(|one| one.name.clone()).collect();
    if let Some(api::ClusterProgress { name: named, .. }) = missing.iter().find(|one| one.unsigned) {
        let message = format!(
            "{named} waits for the root, whose key is offline: see `isthmus csr list`, sign, and `isthmus csr import`"
        );
        return Err(AdminError::new(StatusCode::CONFLICT, message));
    }
    if let Some(named) = waits_for.iter().find(|cluster| !fence.contains(cluster)) {
        let others = waits_for.len() - 1;
        let more = if others == 0 { String::new() } else { format!(" and {others} more") };
        let message = format!(
            "{named}{more} has not done its part yet: see `isthmus ca show`; bring it back, or let the federation \
             go on without it (--fence {named})"
        );
        return Err(AdminError::new(StatusCode::CONFLICT, message));
    }
    for cluster in &waits_for {
        let why = format!("did not follow the change to root {root}");
        state.proposals.propose(Command::Fence { cluster: cluster.clone(), why }).await?;
        tracing::warn!(%cluster, "fenced: it did not follow the new root");
    }
    if let Some(replica) = state.replica.as_ref().filter(|_| !absent.is_empty()) {
        let gateways = absent.iter().flat_map(|cluster| &cluster.gateways).filter(|gateway| !gateway.done);
        let nodes = gateways.map(|gateway| gateway.node).collect();
        state.proposals.propose(replica.skip_guests_command(root, nodes)).await?;
    }
    let outcome = state.proposals.propose(Command::AdvanceRotation { root, from }).await?;
    let done = match from {
        RotationPhase::Distribute => "the new root signs",
        RotationPhase::Reissue => "the old root is retired",
    };
    tracing::info!(%root, done);
    Ok(api::RotationChanged {
        changed: outcome == Outcome::Changed,
        fenced: waits_for,
        skipped: absent.into_iter().map(|cluster| cluster.name).collect(),
    })
}

/// Aborts the rotation.
async fn abort(state: &AdminState) -> Result<api::RotationChanged, AdminError> {
    let aborted = state.proposals.propose(Command::AbortRotation).await;
    let outcome = aborted.map_err(|error| match error {
        ProposeError::Refused(Refusal::RotationUnderWay) => {
            let message = "the new root signs already, so that there is no way back: finish with `isthmus ca rotate`";
            AdminError::new(StatusCode::CONFLICT, message)
        }
        other => other.into(),
    })?;
    Ok(api::RotationChanged { changed: outcome == Outcome::Changed, fenced: Vec::new(), skipped: Vec::new() })
}

#[cfg(test)]
mod tests;
