//! The last catalog on disk, for a gateway that starts while the API server is unreachable.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use isthmus_model::catalog::LocalCatalog;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{Mutex, watch};
use tokio::task::spawn_blocking;

/// The catalog that is used until the API server has listed all kinds, and its file. Clones share them.
#[derive(Clone, Debug)]
pub struct FallbackCatalog {
    file: Arc<Mutex<Saved>>,
    pub(crate) catalog: watch::Sender<Arc<LocalCatalog>>,
}

impl FallbackCatalog {
    pub(crate) fn load(file: PathBuf) -> Self {
        let saved = Saved::new(file);
        let catalog = watch::Sender::new(saved.load().unwrap_or_default());
        Self { file: Arc::new(Mutex::new(saved)), catalog }
    }

    /// Uses another gateway's fresher catalog instead of the file's.
    pub fn replace(&self, catalog: &LocalCatalog) {
        self.catalog.send_replace(Arc::new(catalog.saved_copy(SystemTime::now().into())));
    }

    /// Saves `catalog` for the next start.
    pub(crate) async fn save(&self, catalog: Arc<LocalCatalog>) {
        let mut file = self.file.clone().lock_owned().await;
        // A failed write is logged where it happens.
        let _ = spawn_blocking(move || file.save(&catalog)).await;
    }
}

/// The file, and the catalog last written to it.
#[derive(Debug)]
struct Saved {
    file: PathBuf,
    written: Option<Arc<LocalCatalog>>,
}

impl Saved {
    fn new(file: PathBuf) -> Self {
        Self { file, written: None }
    }

    fn load(&self) -> Option<Arc<LocalCatalog>> {
        let catalog: LocalCatalog = read_json(&self.file)?;
        // A stored file may lack its time.
        let modified = fs::metadata(&self.file).and_then(|file| file.modified()).unwrap_or(UNIX_EPOCH);
        Some(Arc::new(catalog.saved_copy(modified.into())))
    }

    /// Writes the catalog, unless the file already contains it.
    fn save(&mut self, catalog: &Arc<LocalCatalog>) {
        if self.written.as_ref().is_some_and(|written| Arc::ptr_eq(written, catalog)) {
            return;
        }
        match write_json(&self.file, &catalog.saved_copy(SystemTime::now().into())) {
            Ok(()) => self.written = Some(catalog.clone()),
            Err(error) => tracing::warn!(%error, file = %self.file.display(), "cannot save the catalog"),
        }
    }
}

/// Returns `None` if there is no file, or if this version cannot read it.
pub(crate) fn read_json<T: DeserializeOwned>(file: &Path) -> Option<T> {
    let read = fs::read(file).and_then(|text| serde_json::from_slice(&text).map_err(io::Error::other));
    read.inspect_err(|error| tracing::debug!(%error, file = %file.display(), "starting without a saved file")).ok()
}

/// Writes atomically: a crash leaves either the old file or the new one. Only the owner may read it, because manifests
/// can contain Secrets.
pub(crate) fn write_json(file: &Path, content: &impl Serialize) -> io::Result<()> {
    let draft = file.with_extension("draft");
    let mut written = File::options().write(true).create(true).truncate(true).mode(0o600).open(&draft)?;
    if let Err(error) = written.write_all(&serde_json::to_vec(content)?).and_then(|()| written.sync_all()) {
        // A partial draft would keep the registry's disk full.
        let _ = fs::remove_file(draft);
        return Err(error);
    }
    fs::rename(draft, file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::ReadOptions;
    use crate::{catalog, document};

    const MANIFESTS: &str = "
{apiVersion: v1, kind: Service, metadata: {name: reviews, namespace: shop}, spec: {ports: [{name: http, port: 80}]}}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: a, namespace: shop, labels: {kubernetes.io/service-name: reviews}}
addressType: IPv4
ports: [{name: http, port: 8080}]
endpoints: [{addresses: [10.0.0.1]}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: a, namespace: shop}
spec: {parentRefs: [{group: '', kind: Service, name: reviews}], rules: [{backendRefs: [{name: reviews, port: 80}]}]}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: a, namespace: shop}
spec: {hosts: [api.example.com], ports: [{number: 443, name: tls, protocol: TLS}], resolution: DNS, location: MESH_EXTERNAL}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: a, namespace: shop}
spec: {action: DENY, rules: [{to: [{operation: {paths: [/admin]}}]}]}
";

    #[test]
    fn saved_catalog_round_trips_and_incompatible_file_is_ignored() {
        let reading = document::read("a.yaml", MANIFESTS.as_bytes(), &ReadOptions::default());
        assert_eq!(reading.problems.list, [], "all of it is used");
        let objects = reading.accepted.iter().map(|accepted| (&accepted.key, &*accepted.object));
        let catalog = Arc::new(catalog::build(objects).0);
        assert_eq!([catalog.routes.len(), catalog.outside.len(), catalog.authorizations.len()], [1, 1, 1]);
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("catalog.json");
        assert!(Saved::new(file.clone()).load().is_none());
        Saved::new(file.clone()).save(&catalog);
        let loaded = Saved::new(file.clone()).load().expect("saved");
        assert_eq!(*loaded, catalog.saved_copy(loaded.freshness.frozen_at().expect("a copy")));

        let mut of_earlier_version = serde_json::to_value(&*catalog).expect("JSON");
        of_earlier_version.as_object_mut().expect("an object").remove("freshness");
        fs::write(&file, of_earlier_version.to_string()).expect("written");
        assert!(Saved::new(file.clone()).load().is_some_and(|loaded| loaded.freshness.is_saved()));

        fs::write(&file, "{\"services\": 1}").expect("written");
        assert!(Saved::new(file).load().is_none());
    }
}
