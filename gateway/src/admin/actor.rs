//! The person behind a request to the admin API.
//!
//! A listener that authenticates its clients adds an [`AuthenticatedUser`] to each request, as an extension. Handlers take the
//! [`Actor`], which combines that with what the command says about itself.

use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::request::Parts;
use isthmus_api::{ACTOR_HEADER, ActorClaim, ClaimedUser};
use isthmus_model::registry::attribution::{Attribution, USER_NAME_LEN_MAX, User, UserKind};

use super::failure::AdminError;
use crate::observe::state::AdminState;

/// The user whom a listener has authenticated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthenticatedUser {
    /// The user id in the peer credentials of a Unix socket.
    Unix(u32),
    /// The name of a user whom the Kubernetes API server has authenticated.
    Kubernetes(String),
}

impl AuthenticatedUser {
    async fn to_user(&self) -> User {
        let (kind, name) = match self {
            Self::Kubernetes(name) => (UserKind::Kubernetes, name.clone()),
            Self::Unix(uid) => {
                // Only the local file is read: a directory service that is down must not delay a fence.
                let passwd = tokio::fs::read_to_string("/etc/passwd").await.unwrap_or_default();
                (UserKind::Unix, unix_name(&passwd, *uid))
            }
        };
        User { kind, name: shortened(name), proven: true }
    }
}

fn unix_name(passwd: &str, uid: u32) -> String {
    let uid = uid.to_string();
    let entry = passwd.lines().find(|line| line.split(':').nth(2) == Some(&uid));
    entry.and_then(|line| line.split(':').next()).map_or_else(|| format!("uid {uid}"), str::to_owned)
}

/// Cuts a name to the registry's limit. Users do not choose their names, so a long one must not refuse their commands.
fn shortened(mut name: String) -> String {
    name.truncate(name.floor_char_boundary(USER_NAME_LEN_MAX));
    name
}

/// Extracts who has sent the request, and why.
pub(super) struct Actor(pub(super) Attribution);

impl<S: Sync> FromRequestParts<S> for Actor {
    type Rejection = AdminError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, AdminError> {
        let bad = |why: String| AdminError::new(StatusCode::BAD_REQUEST, format!("header {ACTOR_HEADER}: {why}"));
        let claim = match parts.headers.get(ACTOR_HEADER) {
            Some(json) => serde_json::from_slice(json.as_bytes()).map_err(|error| bad(error.to_string()))?,
            None => ActorClaim::default(),
        };
        let proven = match parts.extensions.get::<AuthenticatedUser>() {
            Some(authenticated) => Some(authenticated.to_user().await),
            None => None,
        };
        let attribution = attribute(proven, claim);
        attribution.check().map_err(|refusal| bad(refusal.to_string()))?;
        Ok(Self(attribution))
    }
}

/// Prefers a claimed name to a proven Unix user, which is mostly an account that people share: root, or that of a pod.
/// A name that the API server has proven is never replaced.
fn attribute(proven: Option<User>, ActorClaim { user: claimed, reason }: ActorClaim) -> Attribution {
    let is_new = |claimed: &ClaimedUser| match &proven {
        Some(proven) => proven.kind == UserKind::Unix && (claimed.kind != proven.kind || claimed.name != proven.name),
        None => true,
    };
    match claimed.filter(|claimed| !claimed.name.is_empty()).filter(is_new) {
        Some(ClaimedUser { kind, name }) => {
            let user = User { kind, name: shortened(name), proven: false };
            Attribution { user: Some(user), claimed_by: proven.map(|proven| proven.name), reason }
        }
        None => Attribution { user: proven, claimed_by: None, reason },
    }
}

/// Extracts the gateway's state for a handler that changes the registry: its proposals name the request's [`Actor`].
pub(super) struct Attributed(pub(super) AdminState);

impl FromRequestParts<AdminState> for Attributed {
    type Rejection = AdminError;

    async fn from_request_parts(parts: &mut Parts, state: &AdminState) -> Result<Self, AdminError> {
        let Actor(by) = Actor::from_request_parts(parts, state).await?;
        Ok(Self(AdminState { proposals: state.proposals.on_behalf_of(by), ..state.clone() }))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    async fn actor(authenticated: AuthenticatedUser, claim: &str) -> Result<Value, AdminError> {
        let request = http::Request::builder().header(ACTOR_HEADER, claim).extension(authenticated).body(());
        let (mut parts, ()) = request.expect("valid").into_parts();
        let Actor(by) = Actor::from_request_parts(&mut parts, &()).await?;
        Ok(json!(by))
    }

    #[tokio::test]
    async fn actor_claim_is_never_proven_and_hides_no_proven_user() {
        let claim = r#"{"user": {"kind": "kubernetes", "name": "oncall", "proven": true}, "reason": "a test"}"#;
        let claimed = json!({"kind": "kubernetes", "name": "oncall", "proven": false});
        let expected = json!({"user": claimed, "claimed_by": "root", "reason": "a test"});
        assert_eq!(actor(AuthenticatedUser::Unix(0), claim).await, Ok(expected));

        let proven = json!({"kind": "kubernetes", "name": "viewer", "proven": true});
        let expected = json!({"user": proven, "reason": "a test"});
        assert_eq!(actor(AuthenticatedUser::Kubernetes("viewer".to_owned()), claim).await, Ok(expected));

        let root = json!({"user": {"kind": "unix", "name": "root", "proven": true}});
        for claim in ["{}", r#"{"user": {"kind": "unix", "name": "root"}}"#] {
            assert_eq!(actor(AuthenticatedUser::Unix(0), claim).await, Ok(root.clone()));
        }
    }

    #[tokio::test]
    async fn actor_with_a_long_name_is_shortened_and_a_bad_claim_is_refused() {
        let long = actor(AuthenticatedUser::Kubernetes("€".repeat(100)), "{}").await.expect("accepted");
        assert_eq!(long["user"]["name"], "€".repeat(85));

        for claim in ["oncall".to_owned(), json!({"reason": "r".repeat(257)}).to_string()] {
            assert_eq!(actor(AuthenticatedUser::Unix(0), &claim).await.expect_err("refused").status, 400);
        }
    }

    #[test]
    fn actor_without_an_entry_in_passwd_is_named_by_its_id() {
        let passwd = "root:x:0:0::/root:/bin/sh\nisthmus:x:998:1337::/:/bin/false\n";
        assert_eq!(unix_name(passwd, 998), "isthmus");
        assert_eq!(unix_name(passwd, 1337), "uid 1337");
    }
}
