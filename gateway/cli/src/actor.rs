//! Tells the gateway who runs this command, and why, for the audit trail.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use http::HeaderValue;
use isthmus_api::{ActorClaim, ClaimedUser};
use isthmus_model::registry::attribution::UserKind;
use isthmus_model::registry::departure::WHY_LEN_MAX;
use k8s_openapi::api::authentication::v1::SelfSubjectReview;
use kube::Api;
use kube::api::PostParams;
use tokio::sync::Mutex;

/// The value of `--reason`. It holds for all requests of the process, whichever gateways they go to.
pub(crate) static REASON: OnceLock<String> = OnceLock::new();

/// The timeout for asking Kubernetes for the user's name. A fence must not wait long for a name.
const REVIEW_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) fn parse_reason(text: &str) -> Result<String, String> {
    if text.len() > WHY_LEN_MAX {
        return Err(format!("it has {} bytes, and the limit is {WHY_LEN_MAX}", text.len()));
    }
    Ok(text.to_owned())
}

/// Returns the value of [`isthmus_api::ACTOR_HEADER`], for a gateway in a Kubernetes `context` or on this machine.
pub(crate) async fn header(context: Option<&str>) -> Option<HeaderValue> {
    let user = match context {
        Some(context) => kubernetes_user(context).await.map(|name| ClaimedUser { kind: UserKind::Kubernetes, name }),
        // Only root and the gateway's user may open the socket, so people come through sudo.
        None => std::env::var("SUDO_USER").ok().map(|name| ClaimedUser { kind: UserKind::Unix, name }),
    };
    encode(&ActorClaim { user, reason: REASON.get().cloned() })
}

fn encode(claim: &ActorClaim) -> Option<HeaderValue> {
    HeaderValue::from_bytes(claim.to_header().as_bytes()).ok()
}

/// Returns the user's name in the cluster of `context`. The API server's answer is cached for the process.
async fn kubernetes_user(context: &str) -> Option<String> {
    static NAMES: Mutex<BTreeMap<String, Option<String>>> = Mutex::const_new(BTreeMap::new());
    let mut names = NAMES.lock().await;
    if let Some(known) = names.get(context) {
        return known.clone();
    }
    let name = tokio::time::timeout(REVIEW_TIMEOUT, review_self(context)).await.ok().flatten();
    names.insert(context.to_owned(), name.clone());
    name
}

/// Asks as `kubectl auth whoami` does, which works for every kind of login and needs no right.
async fn review_self(context: &str) -> Option<String> {
    let reviews: Api<SelfSubjectReview> = Api::all(crate::kube::client(Some(context)).await.ok()?);
    let review = reviews.create(&PostParams::default(), &SelfSubjectReview::default()).await.ok()?;
    review.status?.user_info?.username
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_reason_fits_into_the_actor_header() {
        let claim = ActorClaim { user: None, reason: Some("Störung\r\nhost: x\0\x7f\t\"".to_owned()) };
        let header = encode(&claim).expect("a valid header");
        assert_eq!(serde_json::from_slice::<ActorClaim>(header.as_bytes()).expect("JSON"), claim);
    }
}
