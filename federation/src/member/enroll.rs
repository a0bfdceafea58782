//! A gateway's membership, and its resumption after a restart.
//!
//! A crash at any point is harmless: keys are on disk before they are sent anywhere, and the registry admits the same
//! key under the same node id however often it asks.

use isthmus_identity::keyring::{self, GatewayCredentials, GatewayKeys};
use isthmus_identity::{IdentityError, OpeningKey};
use isthmus_model::name::host::HostPort;
use isthmus_model::name::{ClusterName, FederationDomain};
use isthmus_model::registry::command::Command;
use isthmus_model::registry::node::{Introduction, NodeCertificates, NodeId};
use isthmus_model::registry::outcome::Refusal;
use isthmus_settings::registry::GatewayName;

use super::data_dir::{DataDir, DataDirError, IndirectPaths, NodeFile};
use crate::raft::lineage::BootstrapTrust;

/// A gateway with its membership.
pub struct EnrolledGateway {
    /// Its names and addresses.
    pub name: GatewayName,
    /// Its id among the replicas.
    pub node: NodeId,
    /// Its certificates and keys.
    pub credentials: GatewayCredentials,
    /// Its key for unsealing.
    pub opening_key: OpeningKey,
    /// The federated roots as of the founding or join, DER.
    pub roots: Vec<Vec<u8>>,
    /// The command that founds the federation. Only the founder has it, and only until it is committed.
    pub founding: Option<Command>,
    /// Its directory.
    pub data: DataDir,
}

/// A new gateway's keys, and the introduction that presents them.
pub(super) struct NewGateway {
    keys: GatewayKeys,
    pub(super) opening_key: OpeningKey,
    pub(super) introduction: Introduction,
}

impl NewGateway {
    /// Loads the keys of an earlier attempt, or generates new ones.
    pub(super) fn load_or_generate(name: &GatewayName, data: &DataDir) -> Result<Self, EnrollError> {
        // A crash between installing the keys and writing `node.json` leaves the admitted keys installed. Move them
        // back for reuse.
        keyring::set_back(&data.identity_path(), &data.next_identity())?;
        let keys = GatewayKeys::load_or_generate(&data.next_identity())?;
        let opening_key = if data.sealing_key().exists() {
            OpeningKey::load(&data.sealing_key())?
        } else {
            let key = OpeningKey::generate()?;
            key.save(&data.sealing_key())?;
            key
        };
        let introduction = Introduction {
            cluster: name.cluster.clone(),
            gateway: name.gateway.clone(),
            locality: name.locality.clone(),
            east_west: name.east_west,
            advertised: name.advertised.clone(),
            sealing_key: opening_key.public(),
            requests: keys.requests()?,
        };
        Ok(Self { keys, opening_key, introduction })
    }

    /// Installs the certificates and becomes a member. `node.json` is written last.
    pub(super) fn into_member(
        self,
        name: &GatewayName,
        data: &DataDir,
        node: NodeId,
        certificates: &NodeCertificates,
        roots: Vec<Vec<u8>>,
        (indirect_paths, origin): (Option<IndirectPaths>, BootstrapTrust),
    ) -> Result<EnrolledGateway, EnrollError> {
        let credentials = self.keys.into_credentials(certificates)?;
        credentials.install(&data.next_identity(), &data.identity_path())?;
        let federation = name.federation.clone();
        let cluster = name.cluster.clone();
        let gateway = name.gateway.clone();
        let mut file = NodeFile::new(federation, cluster, gateway, node, &roots);
        file.indirect_paths = indirect_paths;
        file.origin = origin;
        data.write_node(&file)?;
        let name = name.clone();
        let data = data.clone();
        let opening_key = self.opening_key;
        Ok(EnrolledGateway { name, node, credentials, opening_key, roots, founding: None, data })
    }
}

/// An error in founding, joining or resuming a membership.
#[derive(Debug, thiserror::Error)]
pub enum EnrollError {
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// Keys or certificates cannot be generated, read or stored.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The token is for another federation.
    #[error("the token is for federation {token}, but the configuration says {configured}: check `federation`")]
    WrongFederation {
        /// The federation in the token.
        token: FederationDomain,
        /// The configured federation.
        configured: FederationDomain,
    },
    /// The token is for another cluster. Nothing was sent.
    #[error(
        "the token is for cluster {token}, but the configuration says {configured}: check `cluster`. A gateway cannot join with a workload token; it needs a token from `token create --cluster {configured}`"
    )]
    WrongCluster {
        /// The cluster in the token.
        token: ClusterName,
        /// The configured cluster.
        configured: ClusterName,
    },
    /// The contact's root is not the one that the token names. The secret was not sent.
    #[error(
        "{contact} shows a root that is not the token's: it is not the federation that minted the token, or the token was altered; the secret was not sent"
    )]
    WrongRoot {
        /// The contact's address.
        contact: HostPort,
    },
    /// The contact is a gateway of the federation, but this address does not serve joins.
    #[error("{contact} takes no joins: is this a workload token? Joining takes one of `token create --cluster`")]
    NoJoins {
        /// The contact's address.
        contact: HostPort,
    },
    /// The contact and this gateway are too many versions apart.
    #[error(
        "{contact} does not admit this version: {reason}. A gateway before {} goes to that version first",
        isthmus_model::LAST_RELEASE
    )]
    Version {
        /// The contact's address.
        contact: HostPort,
        /// The contact's message, which says which side to upgrade.
        reason: String,
    },
    /// The registry refused the join.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// No contact answered.
    #[error(
        "no contact of the token answered in time ({last}): check that they are up, reachable from here, and gateways of the token's federation. \
         If connections leave only through an HTTP proxy, set `east_west.proxy`"
    )]
    Unreachable {
        /// The contacts, and the error of the last attempt at each.
        last: String,
    },
    /// `founding.json` contains another kind of command.
    #[error("founding.json in the data directory does not found a federation: restore it, or empty the directory")]
    NotAFounding,
    /// The offline root has not signed yet.
    #[error(
        "founding needs the signature of the offline root: continue with `isthmus init --signed FILE`, or remove {path} to start over"
    )]
    WaitsForRoot {
        /// The file that records the pending request.
        path: String,
    },
    /// Another founding was begun in the directory.
    #[error(
        "a founding with a sealed root was begun in the data directory: start the gateway to finish it, or empty the directory"
    )]
    Begun,
    /// Signed certificates were supplied, but none were requested.
    #[error("nothing was asked of an offline root here: begin with `isthmus init --root offline --root-cert FILE`")]
    NothingAsked,
    /// The signed certificates are not for this gateway's keys.
    #[error(
        "nothing in it is for this gateway's keys: is it the answer to the latest requests, and is the data directory the one that they were made in?"
    )]
    NotForThisGateway,
    /// The contact's reply is invalid.
    #[error("{contact} admitted this gateway with an unusable answer: {reason}")]
    BadAdmission {
        /// The contact's address.
        contact: HostPort,
        /// The defect of the reply.
        reason: String,
    },
}

impl EnrollError {
    /// Whether the token is used, expired, revoked or unknown, so that a retry would be refused too.
    #[must_use]
    pub fn is_token_unusable(&self) -> bool {
        matches!(
            self,
            Self::Refused(Refusal::TokenUsed | Refusal::TokenExpired | Refusal::TokenRevoked | Refusal::TokenUnknown)
        )
    }

    /// Whether a join with a credential may succeed later: once the federation is reachable, the credential is
    /// declared, or the cluster's old gateways stop responding.
    #[must_use]
    pub fn may_succeed_later(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Refused(Refusal::TokenUnknown | Refusal::ClusterAnswers { .. }))
    }
}

/// Resumes the membership that the data directory records, if any.
///
/// # Errors
/// [`EnrollError`] when the directory is damaged or another gateway's.
pub fn load_enrollment(name: &GatewayName, data: &DataDir) -> Result<Option<EnrolledGateway>, EnrollError> {
    let Some(file) = data.read_node()? else { return Ok(None) };
    data.check_owner(&file, &name.federation, &name.cluster, &name.gateway)?;
    let roots = file.roots().map_err(|error| DataDirError::Damaged {
        path: "node.json".to_owned(),
        reason: format!("a root certificate is not valid base64: {error}"),
    })?;
    keyring::recover(&data.next_identity(), &data.identity_path())?;
    Ok(Some(EnrolledGateway {
        name: name.clone(),
        node: file.node,
        credentials: GatewayCredentials::load(&data.identity_path())?,
        opening_key: OpeningKey::load(&data.sealing_key())?,
        roots,
        founding: data.read_json(&data.founding_path())?,
        data: data.clone(),
    }))
}
