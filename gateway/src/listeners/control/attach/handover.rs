//! Keeps a gateway that [knows less](crate::discovery::catch_up) from replacing a sidecar's view.

use std::time::Duration;

use isthmus_wire::control::Hello;
use tokio::sync::watch;
use tokio::time::sleep;
use tonic::Status;

use crate::discovery::catch_up::{Knowledge, wait_for_knowledge};
use crate::listeners::control::credential::PresentedCredential;

/// How long a gateway that is behind its sibling serves a sidecar without a view or a certificate. The sidecar gets
/// both, and with the view the sibling's address.
const BOOTSTRAP_GRACE: Duration = Duration::from_secs(5);

/// The rules for one sidecar's stream.
pub(super) struct Handover {
    knowledge: watch::Receiver<Knowledge>,
    has_view: bool,
    /// The time after which the sidecar can move to a sibling. `None` on the control socket, which leads to no other.
    movable_after: Option<Duration>,
}

fn use_sibling() -> Status {
    Status::unavailable("another gateway of the cluster has a fresher catalog or a newer registry than this one")
}

impl Handover {
    pub(super) fn new(knowledge: watch::Receiver<Knowledge>, hello: &Hello, presented: &PresentedCredential) -> Self {
        let has_view = hello.known_revision > 0;
        let movable_after = match presented {
            PresentedCredential::User(_) => None,
            PresentedCredential::Certificate(_) if has_view => Some(Duration::ZERO),
            _ => Some(BOOTSTRAP_GRACE),
        };
        Self { knowledge, has_view, movable_after }
    }

    /// Refuses a sidecar that should attach to a sibling.
    pub(super) fn admit(&self) -> Result<(), Status> {
        let is_behind = *self.knowledge.borrow() == Knowledge::BehindSibling;
        if is_behind && self.movable_after == Some(Duration::ZERO) { Err(use_sibling()) } else { Ok(()) }
    }

    /// Starts `session` once the sidecar loses nothing by its view, and ends it when the sidecar should move. A waiting
    /// sidecar is attached, so that its calls can leave the cluster through this gateway.
    pub(super) async fn supervise(mut self, session: impl Future<Output = Result<(), Status>>) -> Result<(), Status> {
        if self.has_view && self.knowledge.wait_for(|known| *known != Knowledge::Incomplete).await.is_err() {
            return Err(Status::unavailable("the gateway is stopping"));
        }
        self.admit()?;
        let Some(grace) = self.movable_after else { return session.await };
        let falls_behind = async {
            sleep(grace).await;
            wait_for_knowledge(&self.knowledge, Knowledge::BehindSibling).await;
        };
        tokio::select! {
            ended = session => ended,
            () = falls_behind => Err(use_sibling()),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_sidecar_gets_a_lesser_view_only_if_it_has_no_alternative() {
        for (known, has_view, movable_after, is_served, is_moved) in [
            (Knowledge::Incomplete, true, Some(Duration::ZERO), false, false),
            (Knowledge::Incomplete, false, Some(BOOTSTRAP_GRACE), true, false),
            (Knowledge::BehindSibling, true, Some(Duration::ZERO), false, true),
            (Knowledge::BehindSibling, false, Some(BOOTSTRAP_GRACE), true, true),
            (Knowledge::BehindSibling, true, None, true, false),
            (Knowledge::Sufficient, true, Some(Duration::ZERO), true, false),
        ] {
            let (_publish, knowledge) = watch::channel(known);
            let mut has_started = false;
            let session = async {
                has_started = true;
                std::future::pending().await
            };
            let handover = Handover { knowledge, has_view, movable_after };
            let has_ended = timeout(2 * BOOTSTRAP_GRACE, handover.supervise(session)).await.is_ok();
            assert_eq!((has_started, has_ended), (is_served, is_moved), "{known:?} {has_view} {movable_after:?}");
        }
    }
}
