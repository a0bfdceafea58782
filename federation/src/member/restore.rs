//! Restarts a federation from a backup, on one gateway.
//!
//! The gateway must be a member in the backup. If it still has the keys on record, it keeps its node id. Otherwise it
//! generates new keys, which the root signs here, and replaces the member of the same name. The registry is written as
//! a snapshot with this gateway as the only voter; the others return as learners. The registry file is installed last;
//! until then the same command resumes where it stopped.
//!
//! The restored registry is a snapshot and not a log entry, because an entry has to fit into one message, and a
//! snapshot is sent in chunks.

use std::time::SystemTime;

use isthmus_identity::{INTERMEDIATE_LIFETIME, IdentityError, OpeningKey, RootAuthority, random_digest};
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::name::{ClusterName, FederationDomain, Label};
use isthmus_model::registry::Registry;
use isthmus_model::registry::node::{NodeId, NodeRecord};
use isthmus_model::registry::outcome::Refusal;
use isthmus_model::registry::restoration::{Restoration, Survivor};
use isthmus_settings::registry::GatewayName;

use super::backup::BackupImage;
use super::data_dir::{DataDir, DataDirError};
use super::enroll::{EnrollError, EnrolledGateway, NewGateway, load_enrollment};
use crate::raft::lineage::BootstrapTrust;
use crate::raft::{lineage, store};
use crate::rpc::peer::{PeerAddress, RaftPeer};

/// An error in a restore.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// Another federation's backup.
    #[error("the backup is of federation {found}, but the configuration says {configured}: check `federation`")]
    WrongFederation {
        /// The federation in the backup.
        found: FederationDomain,
        /// The configured federation.
        configured: FederationDomain,
    },
    /// The backup does not know this gateway.
    #[error(
        "the backup has no gateway {cluster}/{gateway}: restore on one that it has ({}), check `cluster` and `gateway`",
        members.join(", ")
    )]
    NotMember {
        /// The configuration's cluster.
        cluster: ClusterName,
        /// The configuration's gateway.
        gateway: Label,
        /// The members in the backup, as `cluster/gateway`.
        members: Vec<String>,
    },
    /// There is a registry already.
    #[error(
        "{path} exists: a registry that is there is not replaced. If it is lost for good, stop the gateway and move the file away"
    )]
    RegistryExists {
        /// Its file.
        path: String,
    },
    /// The backup has no root key with which to sign new keys.
    #[error(
        "the root's key is with the operator, not in the backup: restore on a gateway whose data directory still has its identity"
    )]
    NoRootKey,
    /// The data directory or the keys in it are unusable.
    #[error(transparent)]
    Enroll(#[from] EnrollError),
    /// The registry refused the restoration.
    #[error("the backup cannot be restored: {0}")]
    Refused(#[from] Refusal),
    /// The registry's file was not written.
    #[error(transparent)]
    Store(#[from] store::SeedError),
}

impl From<IdentityError> for RestoreError {
    fn from(error: IdentityError) -> Self {
        Self::Enroll(error.into())
    }
}

impl From<DataDirError> for RestoreError {
    fn from(error: DataDirError) -> Self {
        Self::Enroll(error.into())
    }
}

/// The result of a restore.
#[derive(Clone, Debug)]
pub struct Restored {
    /// The gateway's node id in the restored registry.
    pub node: NodeId,
    /// Whether it keeps its existing keys.
    pub kept_identity: bool,
    /// The registry that it starts from.
    pub registry: Registry,
}

/// Prepares the data directory of gateway `name`, from which it starts the federation again.
///
/// # Errors
/// [`RestoreError`], before anything of the registry was written.
pub fn restore(
    image: BackupImage,
    identity: &OpeningKey,
    name: &GatewayName,
    data: &DataDir,
) -> Result<Restored, RestoreError> {
    let now = SystemTime::now();
    let (node, record) = find_gateway(&image, name)?;
    if data.registry_path().exists() {
        return Err(RestoreError::RegistryExists { path: data.registry_path().display().to_string() });
    }
    let roots = image.open_roots(identity)?;
    let present = load_enrollment(name, data)?.filter(|member| is_on_record(member, node, record));
    let taken_at = image.taken_at;
    let drawn = random_digest()?;
    let restoration = |survivor| Restoration { lineage: drawn, survivor, taken_at, at: now.into() };
    let registry = image.registry;
    let (kept_identity, (registry, node)) = match present {
        Some(member) => {
            (true, restore_registry(registry, &restoration(Survivor::Known(node)), &roots, &member.opening_key)?)
        }
        None => {
            let newborn = NewGateway::load_or_generate(name, data)?;
            let issuer = registry.trust().map(|trust| trust.issuer().key);
            let issuer = roots.iter().find(|root| Some(root.digest()) == issuer).ok_or(RestoreError::NoRootKey)?;
            let id = SpiffeId::gateway(name.federation.trust_domain(&name.cluster), name.gateway.clone());
            let introduction = newborn.introduction.clone();
            let certificates = issuer.certify(&introduction.requests, &id, INTERMEDIATE_LIFETIME, now)?;
            let survivor = Survivor::Anew { introduction: Box::new(introduction), certificates: certificates.clone() };
            let restored = restore_registry(registry, &restoration(survivor), &roots, &newborn.opening_key)?;
            newborn.into_member(
                name,
                data,
                restored.1,
                &certificates,
                restored.0.root_certificates(),
                (None, BootstrapTrust::default()),
            )?;
            (false, restored)
        }
    };
    data.forget_founding()?;
    // Record the id before the file exists, so that a gateway started in between reports it missing and does not create
    // an empty one.
    let id = random_digest()?;
    data.update_node(|file| file.with_restored(id, lineage::lineage_mark(&registry)))?;
    let cluster = name.cluster.clone();
    let gateway = name.gateway.clone();
    let address = PeerAddress { cluster, gateway, east_west: name.east_west };
    store::seed_from_registry(&data.registry_path(), id, node, RaftPeer(Some(address)), &registry)?;
    Ok(Restored { node, kept_identity, registry })
}

/// The gateway's record in the backup.
fn find_gateway<'a>(image: &'a BackupImage, name: &GatewayName) -> Result<(NodeId, &'a NodeRecord), RestoreError> {
    let configured = name.federation.clone();
    if let Some(found) = image.domain().filter(|found| **found != configured).cloned() {
        return Err(RestoreError::WrongFederation { found, configured });
    }
    image.registry.member(&name.cluster, &name.gateway).ok_or_else(|| RestoreError::NotMember {
        cluster: name.cluster.clone(),
        gateway: name.gateway.clone(),
        members: image.registry.members().map(|(_, node)| format!("{}/{}", node.cluster, node.gateway)).collect(),
    })
}

/// Whether the keys in the data directory are those that the backup has on record.
fn is_on_record(member: &EnrolledGateway, id: NodeId, node: &NodeRecord) -> bool {
    let key = member.credentials.key().digest();
    let certified = node.issued.iter().any(|issued| issued.gateway_key == key);
    member.node == id && certified && node.sealing_key == member.opening_key.public()
}

/// Returns the restored registry, with every root key that it stores sealed to the survivor.
fn restore_registry(
    registry: Registry,
    restoration: &Restoration,
    roots: &[RootAuthority],
    survivor: &OpeningKey,
) -> Result<(Registry, NodeId), RestoreError> {
    registry.into_restored(restoration, |node, root| {
        let authority = roots.iter().find(|authority| authority.digest() == root.key).ok_or(RestoreError::NoRootKey)?;
        Ok(authority.seal(node, &survivor.public())?)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::backup::tests::{backup, founded, name};

    fn image(member: &EnrolledGateway, registry: &Registry, key: &OpeningKey) -> BackupImage {
        BackupImage::read(backup(member, registry, key).expect("made").as_slice(), key).expect("read")
    }

    fn stored(data: &DataDir) -> Registry {
        let (_, machine) = store::open(&data.registry_path(), &store::Disk::Real).expect("opens");
        Registry::clone(&machine.watch().borrow())
    }

    #[test]
    fn restore_keeps_existing_keys_and_never_overwrites_a_registry() {
        let dir = tempfile::tempdir().expect("a directory");
        let (member, registry) = founded(&dir);
        let key = OpeningKey::generate().expect("made");
        let restored = restore(image(&member, &registry, &key), &key, &name(), &member.data).expect("restored");
        assert_eq!((restored.node, restored.kept_identity), (member.node, true));
        assert_eq!(stored(&member.data), restored.registry);
        assert!(!member.data.founding_path().exists(), "nothing is founded any more");
        let again = restore(image(&member, &registry, &key), &key, &name(), &member.data);
        assert!(matches!(again, Err(RestoreError::RegistryExists { .. })), "{again:?}");
    }

    #[test]
    fn interrupted_restore_resumes_with_the_same_keys() {
        let dir = tempfile::tempdir().expect("a directory");
        let empty = tempfile::tempdir().expect("a directory");
        let (member, registry) = founded(&dir);
        let key = OpeningKey::generate().expect("made");
        let data = DataDir::open(empty.path()).expect("opens");
        let once = restore(image(&member, &registry, &key), &key, &name(), &data).expect("restored");
        assert!(!once.kept_identity && once.node > member.node);
        // As if it had been killed before the last step.
        std::fs::remove_file(data.registry_path()).expect("removed");
        let again = restore(image(&member, &registry, &key), &key, &name(), &data).expect("restored");
        let latest = |restored: &Restored| restored.registry.nodes()[&restored.node].latest().map(|it| it.gateway_key);
        assert_eq!((again.node, latest(&again)), (once.node, latest(&once)));
        assert_ne!(again.registry.lineage(), once.registry.lineage(), "another restored registry");
        // The resumed member can unseal the root key.
        let resumed = load_enrollment(&name(), &data).expect("reads").expect("a member");
        let trust = again.registry.trust().expect("founded");
        assert!(RootAuthority::unseal(&name().federation, trust.issuer(), resumed.node, &resumed.opening_key).is_ok());
    }

    #[test]
    fn restore_refuses_non_members_and_other_federations_before_writing() {
        let dir = tempfile::tempdir().expect("a directory");
        let empty = tempfile::tempdir().expect("a directory");
        let (member, registry) = founded(&dir);
        let key = OpeningKey::generate().expect("made");
        let data = DataDir::open(empty.path()).expect("opens");
        let stranger = GatewayName { cluster: "eu-central".parse().expect("valid"), ..name() };
        let refused = restore(image(&member, &registry, &key), &key, &stranger, &data);
        assert!(matches!(refused, Err(RestoreError::NotMember { .. })), "{refused:?}");
        let elsewhere = GatewayName { federation: "other.mesh".parse().expect("valid"), ..name() };
        let refused = restore(image(&member, &registry, &key), &key, &elsewhere, &data);
        assert!(matches!(refused, Err(RestoreError::WrongFederation { .. })), "{refused:?}");
        assert_eq!(std::fs::read_dir(empty.path()).expect("reads").count(), 0);
    }
}
