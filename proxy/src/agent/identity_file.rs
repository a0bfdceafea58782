//! The workload's certificate: when it is renewed, and the file that keeps it over restarts.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use isthmus_identity::stored::StoredIdentity;
use isthmus_identity::{IdentityError, LiveIdentity};
use tokio::sync::Notify;

use super::{AgentConfig, BootstrapAuth};

/// Returns the path of the identity file. An identity based on the local user is not stored: the control socket issues
/// a new one.
pub(super) fn path(config: &AgentConfig) -> Option<&Path> {
    match config.introduction {
        BootstrapAuth::Token { .. } | BootstrapAuth::ServiceAccount { .. } => config.identity_file.as_deref(),
        BootstrapAuth::User { .. } => None,
    }
}

/// Loads the stored identity, if it was issued for the configured token and trust domain. A different token may belong
/// to a different workload.
pub(super) fn load(config: &AgentConfig, identity: &LiveIdentity) {
    let Some(path) = path(config) else { return };
    let token = match &config.introduction {
        BootstrapAuth::Token { token, .. } => Some(&token.id),
        BootstrapAuth::ServiceAccount { .. } | BootstrapAuth::User { .. } => None,
    };
    let loaded = StoredIdentity::load(path).and_then(|stored| {
        let Some(stored) = stored else { return Ok(()) };
        if stored.voucher.as_ref() != token || stored.id.trust_domain != config.trust_domain {
            tracing::info!(path = %path.display(), "the stored identity was issued for another token and is ignored");
            return Ok(());
        }
        identity.restore(stored, config.trust_domain.federation.clone())
    });
    if let Err(error) = loaded {
        tracing::warn!(%error, "cannot use the stored identity; the sidecar needs its token");
    }
}

/// Saves the identity whenever `changed` is notified.
pub(super) async fn save_changes(identity: LiveIdentity, path: PathBuf, changed: Arc<Notify>) {
    let mut failed_before = false;
    loop {
        changed.notified().await;
        let identity = identity.clone();
        let path = path.clone();
        // fsync may block for long, and this thread also serves requests.
        let saved: Result<Result<(), IdentityError>, _> =
            tokio::task::spawn_blocking(move || identity.save(&path)).await;
        if let Ok(Err(error)) = saved
            && !std::mem::replace(&mut failed_before, true)
        {
            tracing::warn!(%error, "cannot save the identity: after a restart the sidecar needs a valid token; set `state_dir`");
        }
    }
}

/// The minimum time until a renewal, so that short-lived certificates are not renewed in a loop.
pub const RENEWAL_MIN: Duration = Duration::from_secs(1);

/// Returns how long a certificate is still valid. Returns zero if it is not valid yet, so that it is replaced at once:
/// the issuing gateway's clock was ahead, and may have been corrected.
pub fn remaining_validity((not_before, not_after): (SystemTime, SystemTime), now: SystemTime) -> Duration {
    not_after.duration_since(now).ok().filter(|_| not_before <= now).unwrap_or_default()
}

/// Returns the time until a certificate that is valid for `remaining` is renewed: two thirds of `remaining`, minus up
/// to 10% of jitter, so that sidecars that started together do not renew together. The last third covers gateway
/// outages.
pub fn renew_after(remaining: Duration, random: u64) -> Duration {
    let permille = 667 - u32::try_from(random % 67).unwrap_or(0);
    (remaining / 1000 * permille).max(RENEWAL_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn not_yet_valid_certificate_has_zero_remaining_validity() {
        let at = |hours: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(3_600 * hours);
        let left = [0, 30, 53, 60].map(|now| remaining_validity((at(30), at(54)), at(now)).as_secs() / 3_600);
        assert_eq!(left, [0, 24, 1, 0]);
    }

    #[test]
    fn renewal_is_due_at_two_thirds_of_validity_minus_jitter() {
        let hour = Duration::from_secs(3600);
        assert_eq!(renew_after(hour, 0).as_secs(), 2401);
        for random in (0..200).chain([u64::MAX]) {
            let after = renew_after(hour, random);
            assert!((hour.mul_f32(0.6)..hour.mul_f32(0.668)).contains(&after), "{random}: {after:?}");
        }
    }

    #[test]
    fn expired_certificate_is_renewed_after_a_minimum_delay() {
        assert_eq!(renew_after(Duration::ZERO, 5), RENEWAL_MIN);
        assert!(renew_after(Duration::MAX, 5) < Duration::MAX);
    }
}
