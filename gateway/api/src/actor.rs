//! The statement of a command about its user.

use isthmus_model::registry::attribution::UserKind;
use serde::{Deserialize, Serialize};

/// The request header with an [`ActorClaim`] as JSON.
pub const ACTOR_HEADER: &str = "isthmus-actor";

/// A command's statement about who runs it, and why. The gateway cannot verify it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActorClaim {
    /// The user, if that is not the Unix user who opens the socket.
    pub user: Option<ClaimedUser>,
    /// The value of `--reason`.
    pub reason: Option<String>,
}

impl ActorClaim {
    /// Returns the value of [`ACTOR_HEADER`].
    #[must_use]
    pub fn to_header(&self) -> String {
        // DEL is the only character that JSON leaves as it is and a header forbids (RFC 9110 §5.5).
        serde_json::json!(self).to_string().replace('\x7f', "\\u007f")
    }
}

/// The user that a command names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimedUser {
    /// The system that knows the name.
    pub kind: UserKind,
    /// The name.
    pub name: String,
}
