//! A gateway's files on disk, and how a restart is distinguished from a first start.
//!
//! `node.json` is written last when a gateway founds or joins. With it, the directory belongs to a member; without it,
//! the founding or join resumes where it stopped, with the same key.

mod replace;

use std::io::Write;
use std::path::{Path, PathBuf};

use data_encoding::{BASE64, DecodeError};
use isthmus_model::name::{ClusterName, FederationDomain, Label};
use isthmus_model::registry::node::NodeId;
use isthmus_model::value::blob::Blob;
use isthmus_model::value::digest::Digest;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::raft::lineage::BootstrapTrust;

/// A gateway's data directory.
#[derive(Clone, Debug)]
pub struct DataDir {
    path: PathBuf,
}

/// The owner of a data directory: `node.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFile {
    /// The layout of the directory.
    pub format: u32,
    /// The federation.
    pub federation: FederationDomain,
    /// The cluster.
    pub cluster: ClusterName,
    /// The gateway's name.
    pub gateway: Label,
    /// Its id among the replicas.
    pub node: NodeId,
    /// The federated roots that it last knew, DER in base64.
    roots: Vec<String>,
    /// The id of the registry file that belongs to this gateway, once there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub registry: Option<Digest>,
    /// The lineage of its registry, in hexadecimal; empty while that was never restored.
    #[serde(default)]
    pub lineage: Blob,
    /// The lineages of registries that an operator made it discard. It never rejoins them: entries that it had
    /// acknowledged there and then forgot could be lost.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub discarded: Vec<Blob>,
    /// Whether the directory was rolled back, and lacks registry entries that the gateway had acknowledged. It has to
    /// join again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rolled_back: bool,
    /// The reason why the gateway may use relays by default; `None` if its cluster is direct only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub indirect_paths: Option<IndirectPaths>,
    /// The federation metadata that the gateway needs while it has no registry.
    #[serde(default)]
    pub origin: BootstrapTrust,
    /// The key digests of roots that are newer than those in the local registry, kept until the registry catches up.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub successors: Vec<Digest>,
    /// The key digest of the root that replaces the expired ones, from an operator. It is kept until the root is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned_root: Option<Digest>,
}

/// The reason why indirect paths are enabled by default: the gateway may use relays, and its sidecars may connect
/// through it. Such paths can bypass existing firewall rules, so an upgrade never enables them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IndirectPaths {
    /// The federation was founded by a version that supports indirect paths.
    NewFederation,
    /// The cluster joined with a version that supports indirect paths.
    NewCluster,
}

/// The layout that this version writes.
const FORMAT: u32 = 2;

/// An error in using the data directory.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// A file system operation failed.
    #[error("{path}: {source}; check that the data directory exists and is writable")]
    Io {
        /// The file's path.
        path: String,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The directory belongs to another user, as the root of a Kubernetes volume does.
    #[error(
        "{0} belongs to another user, so that its keys cannot be protected there; use a directory within it as data_dir, \
         for example {0}/gateway"
    )]
    NotOwned(String),
    /// `node.json` is damaged.
    #[error("{path} is damaged: {reason}; restore it, or empty the directory and join again with a new token")]
    Damaged {
        /// The file's path.
        path: String,
        /// A description of the damage.
        reason: String,
    },
    /// The directory belongs to another gateway.
    #[error("{path} belongs to gateway {found}, the configuration is for {expected}: use the matching data directory")]
    Foreign {
        /// The directory's path.
        path: String,
        /// The gateway that owns the directory.
        found: String,
        /// The gateway that the configuration names.
        expected: String,
    },
}

impl DataDir {
    /// Opens `path`, creating it if necessary, and restricts it to its owner.
    ///
    /// # Errors
    /// [`DataDirError::Io`] or [`DataDirError::NotOwned`].
    pub fn open(path: &Path) -> Result<Self, DataDirError> {
        let io = |source| DataDirError::Io { path: path.display().to_string(), source };
        std::fs::create_dir_all(path).map_err(io)?;
        restrict_permissions(path).map_err(|source| match source.kind() {
            std::io::ErrorKind::PermissionDenied => DataDirError::NotOwned(path.display().to_string()),
            _ => io(source),
        })?;
        Ok(Self { path: path.to_owned() })
    }

    /// The directory itself.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The registry's file.
    #[must_use]
    pub fn registry_path(&self) -> PathBuf {
        self.path.join("registry.redb")
    }

    /// The path of the registry's backup during a recovery, encrypted to the gateway's own key.
    #[must_use]
    pub fn recovery_path(&self) -> PathBuf {
        self.path.join("recovery.backup")
    }

    /// The gateway's keys and certificates.
    #[must_use]
    pub fn identity_path(&self) -> PathBuf {
        self.path.join("identity")
    }

    /// The path of the keys that await their certificates, after which they move to
    /// [`identity_path`](Self::identity_path). They are stored so that a retried join, founding or renewal uses the
    /// same keys.
    #[must_use]
    pub fn next_identity(&self) -> PathBuf {
        self.path.join("identity.next")
    }

    /// The gateway's key and certificate under the previous root.
    #[must_use]
    pub fn former_identity(&self) -> PathBuf {
        self.path.join("former.pem")
    }

    /// The private key that unseals secrets sent to this gateway.
    #[must_use]
    pub fn sealing_key(&self) -> PathBuf {
        self.path.join("sealing.key")
    }

    /// The command that founds the federation, stored until it is committed.
    #[must_use]
    pub fn founding_path(&self) -> PathBuf {
        self.path.join("founding.json")
    }

    /// Removes [`founding_path`](Self::founding_path), once the founding is committed or another registry replaces it.
    ///
    /// # Errors
    /// [`DataDirError::Io`].
    pub fn forget_founding(&self) -> Result<(), DataDirError> {
        let path = self.founding_path();
        match std::fs::remove_file(&path) {
            Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
                Err(DataDirError::Io { path: path.display().to_string(), source })
            }
            _ => Ok(()),
        }
    }

    /// The certificate of the offline root whose signature the founding waits for.
    #[must_use]
    pub fn founding_request(&self) -> PathBuf {
        self.path.join("founding.request.json")
    }

    /// The path of the file that lists the gateways to dial while the registry is empty
    /// ([`Registry::seed_contacts`](isthmus_model::registry::Registry::seed_contacts)).
    #[must_use]
    pub fn seeds_path(&self) -> PathBuf {
        self.path.join("seeds.json")
    }

    /// The path of the file with the last known protocol versions of the other gateways.
    pub(crate) fn protocols_path(&self) -> PathBuf {
        self.path.join("protocols.json")
    }

    /// The path of the file with the times of these versions.
    pub(crate) fn protocol_times_path(&self) -> PathBuf {
        self.path.join("protocol-times.json")
    }

    /// The path of the file with the clusters that have had a root's key.
    pub(crate) fn key_holders_path(&self) -> PathBuf {
        self.path.join("key-holders.json")
    }

    /// The path of the file with the history of the configuration's `declare` section.
    pub(crate) fn declaration_path(&self) -> PathBuf {
        self.path.join("declaration.json")
    }

    fn node_file(&self) -> PathBuf {
        self.path.join("node.json")
    }

    /// Reads `node.json`; `None` if the directory has no owner yet.
    ///
    /// # Errors
    /// [`DataDirError`] if the file is unreadable or damaged.
    pub fn read_node(&self) -> Result<Option<NodeFile>, DataDirError> {
        let path = self.node_file();
        let shown = path.display().to_string();
        let Some(node) = self.read_json::<NodeFile>(&path)? else { return Ok(None) };
        let damaged = |reason: String| DataDirError::Damaged { path: shown.clone(), reason };
        if node.format != FORMAT {
            return Err(damaged(format!("format {} is not format {FORMAT}", node.format)));
        }
        node.roots().map_err(|error| damaged(format!("a root certificate is not valid base64: {error}")))?;
        Ok(Some(node))
    }

    /// Whether `node.json` gives no reason for [indirect paths](IndirectPaths), so that only settings turn them on.
    ///
    /// # Errors
    /// As [`read_node`](Self::read_node).
    pub fn is_direct_only(&self) -> Result<bool, DataDirError> {
        Ok(self.read_node()?.is_none_or(|file| file.indirect_paths.is_none()))
    }

    /// Writes `node.json`, which makes `node` the directory's owner.
    ///
    /// # Errors
    /// [`DataDirError::Io`].
    pub fn write_node(&self, node: &NodeFile) -> Result<(), DataDirError> {
        let path = self.node_file();
        self.write_json(&path, node)
    }

    /// Updates `node.json`, if it exists. Updates by a gateway's tasks are serialized.
    ///
    /// # Errors
    /// [`DataDirError`]; nothing is changed then.
    pub fn update_node(&self, change: impl FnOnce(NodeFile) -> NodeFile) -> Result<(), DataDirError> {
        static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
        let _turn = ONE_AT_A_TIME.lock();
        let Some(file) = self.read_node()? else { return Ok(()) };
        let changed = change(file.clone());
        if changed == file { Ok(()) } else { self.write_node(&changed) }
    }

    /// Writes a JSON document atomically, readable by the owner alone.
    ///
    /// # Errors
    /// [`DataDirError::Io`].
    pub fn write_json<T: Serialize>(&self, path: &Path, document: &T) -> Result<(), DataDirError> {
        let unwritable = |source| DataDirError::Io { path: path.display().to_string(), source };
        let text = serde_json::to_vec_pretty(document).map_err(|error| unwritable(error.into()))?;
        self.write_private(path, &text)
    }

    /// Writes a file atomically, readable by the owner alone. A crash leaves either the old or the new content.
    ///
    /// # Errors
    /// [`DataDirError::Io`].
    pub fn write_private(&self, path: &Path, bytes: &[u8]) -> Result<(), DataDirError> {
        let io = |source| DataDirError::Io { path: path.display().to_string(), source };
        let mut draft = path.as_os_str().to_owned();
        draft.push(".new");
        let draft = Path::new(&draft);
        let mut file = create_private_file(draft).map_err(io)?;
        file.write_all(bytes).and_then(|()| file.sync_all()).map_err(io)?;
        std::fs::rename(draft, path).map_err(io)?;
        std::fs::File::open(&self.path).and_then(|dir| dir.sync_all()).map_err(io)
    }

    /// Reads a JSON document; `None` if the file does not exist.
    ///
    /// # Errors
    /// [`DataDirError`] when it cannot be read.
    pub fn read_json<T: DeserializeOwned>(&self, path: &Path) -> Result<Option<T>, DataDirError> {
        let shown = path.display().to_string();
        let text = match std::fs::read(path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(DataDirError::Io { path: shown, source }),
        };
        let damaged = |error: serde_json::Error| DataDirError::Damaged { path: shown, reason: error.to_string() };
        serde_json::from_slice(&text).map(Some).map_err(damaged)
    }

    /// Removes a document, if it is there.
    ///
    /// # Errors
    /// [`DataDirError::Io`].
    pub fn remove(&self, path: &Path) -> Result<(), DataDirError> {
        match std::fs::remove_file(path) {
            Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
                Err(DataDirError::Io { path: path.display().to_string(), source })
            }
            _ => Ok(()),
        }
    }

    /// Checks that the directory belongs to the configured gateway.
    ///
    /// # Errors
    /// [`DataDirError::Foreign`].
    pub fn check_owner(
        &self,
        node: &NodeFile,
        federation: &FederationDomain,
        cluster: &ClusterName,
        gateway: &Label,
    ) -> Result<(), DataDirError> {
        let name = |federation: &FederationDomain, cluster: &ClusterName, gateway: &Label| {
            format!("{gateway} of {cluster} in {federation}")
        };
        let found = name(&node.federation, &node.cluster, &node.gateway);
        let expected = name(federation, cluster, gateway);
        if found == expected {
            return Ok(());
        }
        Err(DataDirError::Foreign { path: self.path.display().to_string(), found, expected })
    }
}

impl NodeFile {
    /// The record of a gateway that founded or joined.
    #[must_use]
    pub fn new(
        federation: FederationDomain,
        cluster: ClusterName,
        gateway: Label,
        node: NodeId,
        roots: &[Vec<u8>],
    ) -> Self {
        let roots = roots.iter().map(|root| BASE64.encode(root)).collect();
        Self {
            format: FORMAT,
            federation,
            cluster,
            gateway,
            node,
            roots,
            registry: None,
            lineage: Blob::default(),
            discarded: Vec::new(),
            rolled_back: false,
            indirect_paths: None,
            origin: BootstrapTrust::default(),
            successors: Vec::new(),
            pinned_root: None,
        }
    }

    /// Replaces the known roots, which ends the wait for a pinned one.
    #[must_use]
    pub fn with_roots(self, roots: &[Vec<u8>]) -> Self {
        Self { roots: roots.iter().map(|root| BASE64.encode(root)).collect(), pinned_root: None, ..self }
    }

    /// Sets [`Self::pinned_root`].
    #[must_use]
    pub fn with_pinned_root(self, pinned_root: Option<Digest>) -> Self {
        Self { pinned_root, ..self }
    }

    /// Sets [`Self::successors`], the key digests of the newer roots.
    #[must_use]
    pub fn with_successors(self, successors: Vec<Digest>) -> Self {
        Self { successors, ..self }
    }

    /// Records the id of the gateway's registry file.
    #[must_use]
    pub fn with_registry(self, registry: Digest) -> Self {
        Self { registry: Some(registry), ..self }
    }

    /// Records the registry's lineage. An empty lineage is ignored: a registry that is still empty, or lags behind its
    /// last snapshot, reports none.
    #[must_use]
    pub fn with_lineage(self, lineage: Blob) -> Self {
        if lineage.0.is_empty() { self } else { Self { lineage, ..self } }
    }

    /// Records a restored registry and clears the rollback mark, because the gateway has acknowledged nothing in that
    /// registry.
    #[must_use]
    pub fn with_restored(self, registry: Digest, lineage: Blob) -> Self {
        Self { registry: Some(registry), lineage, rolled_back: false, ..self }
    }

    /// Marks the directory as rolled back.
    #[must_use]
    pub fn with_rollback(self) -> Self {
        Self { rolled_back: true, ..self }
    }

    /// Forgets the registry file, and records its lineage as discarded so that the gateway never rejoins it.
    #[must_use]
    pub fn without_registry(mut self) -> Self {
        if self.registry.take().is_some() && !self.discarded.contains(&self.lineage) {
            self.discarded.push(std::mem::take(&mut self.lineage));
        }
        self
    }

    /// The roots, DER.
    ///
    /// # Errors
    /// If a stored root is not valid base64.
    pub fn roots(&self) -> Result<Vec<Vec<u8>>, DecodeError> {
        self.roots.iter().map(|root| BASE64.decode(root.as_bytes())).collect()
    }
}

fn create_private_file(path: &Path) -> std::io::Result<std::fs::File> {
    use std::os::unix::fs::OpenOptionsExt;
    std::fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)
}

fn restrict_permissions(path: &Path) -> std::io::Result<()> {
    use std::os::unix::fs::PermissionsExt;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o700))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node() -> NodeFile {
        let valid = "valid";
        NodeFile::new(
            "acme.mesh".parse().expect(valid),
            "us-east".parse().expect(valid),
            "gw-1".parse().expect(valid),
            7,
            &[vec![1, 2, 3]],
        )
    }

    #[test]
    fn data_directory_has_no_node_until_one_is_written() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let data = DataDir::open(&dir.path().join("data")).expect("opens");
        assert_eq!(data.read_node().expect("reads"), None);
        data.write_node(&node()).expect("writes");
        let read = data.read_node().expect("reads").expect("is there");
        assert_eq!(read, node());
        assert_eq!(read.roots().expect("decodes"), [vec![1, 2, 3]]);
    }

    #[test]
    fn a_damaged_or_foreign_directory_is_refused() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let data = DataDir::open(dir.path()).expect("opens");
        std::fs::write(data.node_file(), b"{\"format\":1").expect("writes");
        assert!(matches!(data.read_node(), Err(DataDirError::Damaged { .. })));
        let other: ClusterName = "us-west".parse().expect("valid");
        let refusal = data.check_owner(&node(), &node().federation, &other, &node().gateway);
        assert!(matches!(refusal, Err(DataDirError::Foreign { .. })));
    }
}
