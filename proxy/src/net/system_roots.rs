//! The certificate authorities that this machine trusts.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustls_native_certs::load_native_certs;
use tokio::time::Instant;
use tokio_rustls::rustls::pki_types::CertificateDer;

/// The age at which they are read again. Packages and mounted ConfigMaps replace them while a process runs.
const READ_EVERY: Duration = Duration::from_secs(60);

/// The certificates of authorities.
pub type Roots = Arc<[CertificateDer<'static>]>;

struct LoadedRoots {
    roots: Roots,
    errors: Vec<String>,
    at: Instant,
}

static CACHED_ROOTS: Mutex<Option<LoadedRoots>> = Mutex::new(None);

/// Returns the authorities: the same allocation as long as they do not change. Only the first call waits for the files.
pub fn system_roots() -> Roots {
    let known = CACHED_ROOTS.lock().as_mut().map(|last| {
        if last.at.elapsed() >= READ_EVERY {
            last.at = Instant::now();
            tokio::task::spawn_blocking(read);
        }
        last.roots.clone()
    });
    known.unwrap_or_else(read)
}

fn read() -> Roots {
    let found = load_native_certs();
    let errors: Vec<String> = found.errors.iter().map(ToString::to_string).collect();
    let mut last = CACHED_ROOTS.lock();
    let last =
        last.get_or_insert_with(|| LoadedRoots { roots: Roots::default(), errors: Vec::new(), at: Instant::now() });
    for error in errors.iter().filter(|error| !last.errors.contains(error)) {
        tracing::warn!(error, "cannot read the certificate authorities of this machine");
    }
    last.errors = errors;
    // The files may be missing for a moment while they are replaced.
    if !found.certs.is_empty() && *last.roots != found.certs[..] {
        last.roots = found.certs.into();
    }
    last.roots.clone()
}
