//! A gateway's membership status: whether it can participate in its federation.

use std::time::SystemTime;

use isthmus_model::registry::outcome::Refusal;
use isthmus_model::value::time::UnixMillis;

/// The cause and the remedy, once the federation's root has expired.
pub const ROOT_EXPIRED: &str = "the federation's root certificate has expired, unless this clock is ahead. All \
     certificates ended with it, so no cluster is at fault, and a rotation cannot run. Check the clock first. If it is right, replace the root with \
     `isthmus registry recover --root sealed` (docs/how-to/expired-root.md)";

/// The state of a gateway's certificates, and the result of its last membership check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IdentityStatus {
    /// Whether the membership check at startup has finished.
    pub is_checked: bool,
    /// The reason why the federation refuses to readmit this gateway.
    pub refusal: Option<Refusal>,
    /// The reason why this gateway could not obtain the new certificates that it needs.
    pub renewal_error: Option<String>,
    pub(super) expires_at: Option<UnixMillis>,
    /// The end of the oldest trusted root. During a rotation, this gateway's certificate may still be of that one.
    pub(super) root_expires_at: Option<UnixMillis>,
}

impl IdentityStatus {
    pub(super) fn expiring_at(not_after: SystemTime) -> Self {
        Self { expires_at: Some(not_after.into()), ..Self::default() }
    }

    /// Whether the gateway's certificates have expired.
    #[must_use]
    pub fn is_expired(&self, now: UnixMillis) -> bool {
        self.expires_at.is_some_and(|end| end <= now)
    }

    /// Whether the gateway can serve its own cluster. A cluster that has left, or is fenced, keeps working internally.
    #[must_use]
    pub fn can_serve(&self, now: UnixMillis) -> bool {
        !self.is_expired(now) && !matches!(self.refusal, Some(Refusal::NodeUnknown { .. }))
    }

    /// Returns a message that explains why the gateway cannot participate and how to fix that; `None` if it can.
    #[must_use]
    pub fn problem(&self, now: UnixMillis) -> Option<String> {
        if let Some(refusal) = &self.refusal {
            return Some(format!(
                "the federation does not take this gateway back: {refusal} (docs/how-to/sites-that-are-off.md)"
            ));
        }
        let obstacle = self.renewal_error.as_deref().unwrap_or("the request is in progress");
        if self.is_expired(now) && self.root_expires_at.is_some_and(|end| end <= now) {
            return Some(format!(
                "{ROOT_EXPIRED}. Only if it was rotated while this gateway was off, a member renews this gateway: {obstacle}"
            ));
        }
        let cause = match &self.renewal_error {
            _ if self.is_expired(now) => "this gateway's certificate has expired, or its clock is ahead",
            Some(_) => "the root was replaced while this gateway was away",
            None => return None,
        };
        Some(format!(
            "{cause}. It gets a new certificate from any member that has a quorum, and has none yet: {obstacle} (docs/how-to/sites-that-are-off.md)"
        ))
    }
}
