//! The person behind a command, as the audit log records it.
//!
//! Only a listener proves a user. A name that a command states is a claim.

use std::fmt;

use imbl::Vector;
use serde::{Deserialize, Serialize};

use super::audit::{self, AuditRecord};
use super::departure::WHY_LEN_MAX;
use super::outcome::Refusal;
use super::{Registry, limit_reached};
use crate::value::blob::Blob;

/// Maximum length of a user's name, in bytes. The longest e-mail address fits (RFC 5321 §4.5.3.1).
pub const USER_NAME_LEN_MAX: usize = 256;

/// The system that knows a user's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UserKind {
    /// The gateway's machine.
    Unix,
    /// The API server of the gateway's cluster.
    Kubernetes,
}

impl fmt::Display for UserKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unix => "Unix",
            Self::Kubernetes => "Kubernetes",
        })
    }
}

/// The user who ran a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The system that knows the name.
    pub kind: UserKind,
    /// The name.
    pub name: String,
    /// Whether the kernel or the API server has told the gateway this name. Otherwise the command has claimed it.
    pub proven: bool,
}

impl fmt::Display for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let evidence = if self.proven { "proven" } else { "claimed" };
        write!(f, "{} ({} user, {evidence})", self.name, self.kind)
    }
}

/// The user behind a command, and the reason for it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attribution {
    /// The user, if the gateway has learned one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<User>,
    /// With a claimed user: the proven Unix user that has made the claim. A false claim cannot hide it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claimed_by: Option<String>,
    /// The user's reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

impl Attribution {
    /// Checks the lengths of the texts.
    ///
    /// # Errors
    /// [`Refusal::LimitReached`].
    pub fn check(&self) -> Result<(), Refusal> {
        let mut names = self.user.iter().map(|user| &user.name).chain(&self.claimed_by);
        if names.any(|name| name.len() > USER_NAME_LEN_MAX) {
            return Err(limit_reached("bytes in a user's name", USER_NAME_LEN_MAX));
        }
        if self.reason.as_ref().is_some_and(|reason| reason.len() > WHY_LEN_MAX) {
            return Err(limit_reached("bytes in a reason", WHY_LEN_MAX));
        }
        Ok(())
    }
}

/// An attribution in a log entry. It has a signature of its own, so that the command's signature stays valid when the
/// leader has to leave the attribution out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedAttribution {
    /// The attribution.
    pub by: Attribution,
    /// The ECDSA signature, made with the key that has signed the command. Empty if the command is not signed.
    pub signature: Blob,
}

impl Registry {
    /// Attributes the records that were added since the audit log was `earlier`.
    pub fn attribute_records_since(&mut self, earlier: &Vector<AuditRecord>, by: &Attribution) {
        let known = audit::count_known(&self.audit, earlier);
        for record in self.audit.iter_mut().skip(known) {
            record.by = Some(by.clone());
            self.has_attributions = true;
        }
    }
}
