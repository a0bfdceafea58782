//! Backups: an image of the registry, sealed to a recipient whose key the operator keeps elsewhere.
//!
//! An image is one committed state, so it is consistent and needs no quorum. If the root key is sealed to the voters,
//! one of them makes the backup and seals that key to the recipient separately, under a keeper id reserved for the
//! recipient: the root key is secret from other gateways, while the rest of the image is not. The whole image is then
//! sealed again, because it names every service and address of the federation.
//!
//! [`crate::member::restore::restore`] starts a gateway from an image.

mod file;

use std::io::{self, BufReader, Read, Write};

pub use file::write_file;
use isthmus_identity::{ArchiveReader, ArchiveWriter, IdentityError, OpeningKey, Recipient, RootAuthority};
use isthmus_model::name::{ClusterName, FederationDomain, Label};
use isthmus_model::registry::node::NodeId;
use isthmus_model::registry::trust::{Custody, Envelope, Envelopes, Root};
use isthmus_model::registry::{Federation, Registry};
use isthmus_model::value::digest::Digest;
use isthmus_model::value::time::UnixMillis;
use serde::{Deserialize, Serialize};

use crate::raft::codec::{self, NotUnderstood};

/// The image's layout. Raised when an older version would misread it.
const FORMAT: u32 = 1;
/// The recipient's id among the keepers of a root key. Gateways are numbered from 1.
const RECIPIENT: NodeId = 0;
/// The largest backup, in bytes: several times the size of 200 clusters with 1,000 services each. A gateway holds it in
/// memory while sending it.
pub const BACKUP_LEN_MAX: usize = 256 << 20;

/// The registry at one moment.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BackupImage {
    format: u32,
    /// The time of the backup, by the clock of the gateway that made it.
    pub taken_at: UnixMillis,
    /// The cluster of that gateway.
    pub cluster: ClusterName,
    /// The name of that gateway.
    pub gateway: Label,
    /// The time since which the gateway had no quorum; `None` if it had one.
    pub stale_since: Option<UnixMillis>,
    /// The committed state.
    pub registry: Registry,
    /// The key of each root that is kept in the registry, sealed to the recipient.
    root_keys: Vec<(Digest, Envelope)>,
}

/// An error in creating a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The registry is still empty.
    #[error("this gateway has not received the registry yet: see `isthmus status` for the registry")]
    NotFounded,
    /// This gateway cannot unseal the root key, and a federation restored without it could admit no gateway.
    #[error("this gateway does not keep the root's key, which a backup needs: ask one that does: {}", keepers.join(", "))]
    NotKeeper {
        /// The gateways that keep the key, as `cluster/gateway`.
        keepers: Vec<String>,
    },
    /// The root's key could not be sealed.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The backup exceeds [`BACKUP_LEN_MAX`].
    #[error("the registry is too large for a backup: {BACKUP_LEN_MAX} bytes at most")]
    TooLarge,
    /// The image could not be written.
    #[error("the backup could not be written: {0}")]
    Write(io::Error),
}

/// The gateway that makes a backup.
pub struct Author<'a> {
    /// Its cluster.
    pub cluster: &'a ClusterName,
    /// Its name.
    pub gateway: &'a Label,
    /// Its node id.
    pub node: NodeId,
    /// Its key for unsealing.
    pub opening_key: &'a OpeningKey,
    /// The time since which it has had no quorum.
    pub stale_since: Option<UnixMillis>,
}

/// Makes a backup of `registry` for `recipient`, and returns the file's content.
///
/// # Errors
/// [`BackupError`].
pub fn create(
    registry: &Registry,
    author: &Author<'_>,
    recipient: Recipient,
    now: UnixMillis,
) -> Result<Vec<u8>, BackupError> {
    let federation = registry.federation().ok_or(BackupError::NotFounded)?;
    let sealed = federation.trust.roots().iter().filter(|root| matches!(root.custody, Custody::Sealed { .. }));
    let root_keys = sealed.map(|root| seal_root(registry, federation, root, author, recipient));
    let image = BackupImage {
        format: FORMAT,
        taken_at: now,
        cluster: author.cluster.clone(),
        gateway: author.gateway.clone(),
        stale_since: author.stale_since,
        registry: registry.clone(),
        root_keys: root_keys.collect::<Result<_, BackupError>>()?,
    };
    let mut writer = ArchiveWriter::new(Bounded(Vec::new()), recipient)?;
    serde_json::to_writer(&mut writer, &image).map_err(|error| write_error(error.into()))?;
    Ok(writer.finish().map_err(write_error)?.0)
}

fn seal_root(
    registry: &Registry,
    federation: &Federation,
    root: &Root,
    author: &Author<'_>,
    recipient: Recipient,
) -> Result<(Digest, Envelope), BackupError> {
    if !federation.trust.is_keeper(&root.key, author.node) {
        let keeps = |id: &NodeId| federation.trust.is_keeper(&root.key, *id);
        let keepers = registry.nodes().iter().filter(|(id, _)| keeps(id));
        let keepers = keepers.map(|(_, node)| format!("{}/{}", node.cluster, node.gateway)).collect();
        return Err(BackupError::NotKeeper { keepers });
    }
    let authority = RootAuthority::unseal(&federation.domain, root, author.node, author.opening_key)?;
    Ok((root.key, authority.seal(RECIPIENT, &recipient.0)?))
}

/// A buffer of at most [`BACKUP_LEN_MAX`] bytes.
struct Bounded(Vec<u8>);

impl Write for Bounded {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > BACKUP_LEN_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_error(error: io::Error) -> BackupError {
    match error.kind() {
        io::ErrorKind::FileTooLarge => BackupError::TooLarge,
        _ => BackupError::Write(error),
    }
}

/// An error in reading a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupReadError {
    /// The file cannot be read, was altered, or is sealed to another key.
    #[error("the backup cannot be opened: {0}")]
    Archive(io::Error),
    /// The file decrypts, but is not a backup, or has fields of a later version that a restore would lose.
    #[error("the file is not a backup that this version can read: {0}")]
    Content(NotUnderstood),
    /// Written by a later version.
    #[error("the backup has format {0}, this version reads format {FORMAT}: use the version that wrote it")]
    Format(u32),
    /// The backup contains no federation.
    #[error("the backup holds no federation: use another one")]
    NotFounded,
}

impl BackupImage {
    /// Reads a backup to its end, so the returned image is complete and unaltered.
    ///
    /// # Errors
    /// [`BackupReadError`].
    pub fn read(source: impl Read, identity: &OpeningKey) -> Result<Self, BackupReadError> {
        let mut content = Vec::new();
        let archive = ArchiveReader::new(source, identity).map_err(BackupReadError::Archive)?;
        BufReader::new(archive).read_to_end(&mut content).map_err(BackupReadError::Archive)?;
        let image: Self = codec::read(&content).map_err(BackupReadError::Content)?;
        if image.format != FORMAT {
            return Err(BackupReadError::Format(image.format));
        }
        if image.registry.federation().is_none() {
            return Err(BackupReadError::NotFounded);
        }
        Ok(image)
    }

    /// The federation's domain.
    #[must_use]
    pub fn domain(&self) -> Option<&FederationDomain> {
        self.registry.federation().map(|federation| &federation.domain)
    }

    /// Whether the image contains the key of the federation's current root.
    #[must_use]
    pub fn has_root_key(&self) -> bool {
        let issuer = self.registry.trust().map(|trust| trust.issuer().key);
        self.root_keys.iter().any(|(root, _)| Some(*root) == issuer)
    }

    /// Opens the keys of the roots that are kept in the registry.
    pub(crate) fn open_roots(&self, identity: &OpeningKey) -> Result<Vec<RootAuthority>, IdentityError> {
        let Some(federation) = self.registry.federation() else { return Ok(Vec::new()) };
        let open = |root: &Root| {
            let (_, envelope) = self.root_keys.iter().find(|(key, _)| *key == root.key)?;
            let custody = Custody::Sealed { envelopes: Envelopes([(RECIPIENT, envelope.clone())].into()) };
            let root = Root { custody, ..root.clone() };
            Some(RootAuthority::unseal(&federation.domain, &root, RECIPIENT, identity))
        };
        federation.trust.roots().iter().filter_map(open).collect()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use isthmus_model::registry::command::RegistryEntry;
    use tempfile::TempDir;

    use super::*;
    use crate::member::data_dir::DataDir;
    use crate::member::enroll::EnrolledGateway;
    use crate::member::found;
    use isthmus_settings::registry::GatewayName;

    pub(crate) fn name() -> GatewayName {
        GatewayName {
            federation: "acme.mesh".parse().expect("valid"),
            cluster: "us-east".parse().expect("valid"),
            gateway: "gw-1".parse().expect("valid"),
            locality: "us-east-1/a".parse().expect("valid"),
            east_west: ([127, 0, 0, 1], 15443).into(),
            control: None,
            advertised: Vec::new(),
        }
    }

    /// A founder and the registry that it founds.
    pub(crate) fn founded(dir: &TempDir) -> (EnrolledGateway, Registry) {
        let data = DataDir::open(dir.path()).expect("opens");
        let member = found::found_federation(&name(), &data).expect("founds");
        let mut registry = Registry::default();
        let command = member.founding.clone().expect("the founding");
        let entry = RegistryEntry::new(name().cluster, UnixMillis(1), command);
        registry.apply(&entry).expect("founded");
        (member, registry)
    }

    pub(crate) fn backup(
        member: &EnrolledGateway,
        registry: &Registry,
        key: &OpeningKey,
    ) -> Result<Vec<u8>, BackupError> {
        let cluster = &member.name.cluster;
        let gateway = &member.name.gateway;
        let author =
            Author { cluster, gateway, node: member.node, opening_key: &member.opening_key, stale_since: None };
        create(registry, &author, Recipient(key.public()), UnixMillis(7))
    }

    #[test]
    fn backup_round_trips_and_only_its_recipient_can_open_the_root_key() {
        let dir = tempfile::tempdir().expect("a directory");
        let (member, registry) = founded(&dir);
        let key = OpeningKey::generate().expect("made");
        let other = OpeningKey::generate().expect("made");
        let sealed = backup(&member, &registry, &key).expect("made");
        let image = BackupImage::read(sealed.as_slice(), &key).expect("read");
        assert_eq!((&image.registry, image.taken_at, image.has_root_key()), (&registry, UnixMillis(7), true));
        let roots = image.open_roots(&key).expect("opens");
        assert_eq!(
            roots.iter().map(RootAuthority::digest).collect::<Vec<_>>(),
            [registry.trust().expect("one").issuer().key]
        );
        assert!(image.open_roots(&other).is_err());
        let refused = BackupImage::read(sealed.as_slice(), &other);
        assert!(matches!(refused, Err(BackupReadError::Archive(_))), "{refused:?}");
        // A truncated file still has complete JSON, so only the check for the archive's end detects it.
        let refused = BackupImage::read(&sealed[..sealed.len() - 1], &key);
        assert!(matches!(refused, Err(BackupReadError::Archive(_))), "{refused:?}");
    }

    #[test]
    fn a_backup_needs_a_keeper_and_a_founded_federation() {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut member, registry) = founded(&dir);
        let key = OpeningKey::generate().expect("made");
        let refused = backup(&member, &Registry::default(), &key);
        assert!(matches!(refused, Err(BackupError::NotFounded)), "{refused:?}");
        member.node = 2;
        let refused = backup(&member, &registry, &key);
        assert!(
            matches!(&refused, Err(BackupError::NotKeeper { keepers }) if *keepers == ["us-east/gw-1"]),
            "{refused:?}"
        );
    }

    #[test]
    fn archive_with_other_content_is_rejected_as_a_backup() {
        let key = OpeningKey::generate().expect("made");
        let mut writer = ArchiveWriter::new(Vec::new(), Recipient(key.public())).expect("begun");
        writer.write_all(b"{}").expect("written");
        let sealed = writer.finish().expect("finished");
        let refused = BackupImage::read(sealed.as_slice(), &key);
        assert!(matches!(refused, Err(BackupReadError::Content(_))), "{refused:?}");
    }
}
