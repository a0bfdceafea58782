//! Pulls a program from an image registry, by the OCI distribution protocol. Three formats are in use: an artifact
//! whose layer is the program, and OCI and Docker images, whose last layer is an archive with `plugin.wasm`.

use std::io::Read;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use flate2::read::GzDecoder;
use http::header::{ACCEPT, AUTHORIZATION, WWW_AUTHENTICATE};
use http::{HeaderName, StatusCode};
use isthmus_identity::sha256;
use isthmus_model::value::digest::Digest;
use serde::Deserialize;
use tar::Archive;
use tokio::task::spawn_blocking;

use super::login::Login;
use super::{PROGRAM_LEN_MAX, REDIRECTS_MAX, redirected};
use crate::io::fetch::{FetchError, GetError, Outside};

const MANIFEST_LEN_MAX: usize = 1024 * 1024;
/// The accepted manifest types: image manifests, and lists with one image for each platform.
const MANIFESTS: &str = "application/vnd.oci.image.manifest.v1+json, application/vnd.docker.distribution.manifest.v2+json, \
                         application/vnd.oci.image.index.v1+json, application/vnd.docker.distribution.manifest.list.v2+json";
/// The name of the program in an archive.
const PROGRAM: &str = "plugin.wasm";
/// The default registry, for images that name none.
const DOCKER: &str = "registry-1.docker.io";

#[derive(Deserialize)]
struct Manifest {
    #[serde(default)]
    layers: Vec<ImageLayer>,
    /// The entries of a manifest list.
    #[serde(default)]
    manifests: Vec<ManifestDescriptor>,
}

#[derive(Deserialize)]
struct ManifestDescriptor {
    digest: String,
    #[serde(default)]
    platform: ImagePlatform,
}

#[derive(Default, Deserialize)]
struct ImagePlatform {
    #[serde(default)]
    os: String,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ImageLayer {
    media_type: String,
    digest: String,
}

/// A token response. Registries use either field name, or both.
#[derive(Deserialize)]
struct OciTokenResponse {
    token: Option<String>,
    access_token: Option<String>,
}

/// Splits an image name into its registry, its repository, and its tag or digest.
fn parts(image: &str) -> (String, String, &str) {
    let (name, reference) = match image.split_once('@') {
        Some((name, digest)) => {
            (name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(name, _)| name), digest)
        }
        None => image.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).unwrap_or((image, "latest")),
    };
    match name.split_once('/') {
        Some((host, repository)) if host.contains(['.', ':']) || host == "localhost" => {
            let host = if host == "docker.io" { DOCKER } else { host };
            (host.to_owned(), repository.to_owned(), reference)
        }
        Some(_) => (DOCKER.to_owned(), name.to_owned(), reference),
        None => (DOCKER.to_owned(), format!("library/{name}"), reference),
    }
}

/// A client for an image registry.
struct OciClient<'a> {
    outside: &'a Outside,
    host: &'a str,
    login: Login<'a>,
    /// The value of `Authorization`, once the registry has asked for one.
    authorization: Option<String>,
}

impl OciClient<'_> {
    async fn get(&mut self, address: String, accept: &str, len_max: usize) -> Result<Bytes, FetchError> {
        let origin = address.clone();
        let mut address = address;
        for _ in 0..=REDIRECTS_MAX {
            let mut headers: Vec<(HeaderName, String)> = vec![(ACCEPT, accept.to_owned())];
            // Send the token only to the registry, not to the storage that it redirects to.
            let is_registry = address.split('/').nth(2) == origin.split('/').nth(2);
            headers.extend(self.authorization.clone().filter(|_| is_registry).map(|value| (AUTHORIZATION, value)));
            let response = self.outside.ask(&address, &headers, len_max).await?;
            match response.status() {
                StatusCode::OK => return Ok(response.into_body()),
                StatusCode::UNAUTHORIZED if is_registry && self.authorization.is_none() => {
                    let asked = response.headers().get(WWW_AUTHENTICATE).and_then(|asked| asked.to_str().ok());
                    self.authorization = Some(self.log_in(asked.unwrap_or_default()).await?);
                }
                status if status.is_redirection() => {
                    address = redirected(&address, response.headers().get(http::header::LOCATION))?;
                }
                StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => return Err(self.login.refused(self.host)),
                status => return Err(FetchError::Content(format!("the registry answers {status}"))),
            }
        }
        Err(FetchError::Content("the registry sends on and on".to_owned()))
    }

    /// Fetches the manifest of a tag or digest. Also returns the manifest's SHA-256.
    async fn manifest(&mut self, base: &str, reference: &str) -> Result<(Manifest, Digest), FetchError> {
        let text = self.get(format!("{base}/manifests/{reference}"), MANIFESTS, MANIFEST_LEN_MAX).await?;
        check(reference, &text)?;
        let manifest = serde_json::from_slice(&text);
        let unreadable = |error| FetchError::Content(format!("the image's manifest cannot be read: {error}"));
        Ok((manifest.map_err(unreadable)?, sha256(&text)))
    }

    /// Answers a registry's challenge: with the login, or with a pull token for it. Without a login, the token is
    /// anonymous.
    async fn log_in(&self, asked: &str) -> Result<String, FetchError> {
        let refused = || self.login.refused(self.host);
        let login = self.login.at(self.host);
        if !asked.to_ascii_lowercase().starts_with("bearer ") {
            return login.ok_or_else(refused);
        }
        let field = |name: &str| {
            let (_, rest) = asked.split_once(&format!("{name}=\""))?;
            Some(rest.split_once('"')?.0.to_owned())
        };
        let realm = field("realm").ok_or_else(refused)?;
        let query: Vec<String> =
            ["service", "scope"].iter().filter_map(|name| Some(format!("{name}={}", field(name)?))).collect();
        let address = format!("{realm}?{}", query.join("&"));
        let response =
            self.outside.ask(&address, login.map(|login| (AUTHORIZATION, login)).as_slice(), MANIFEST_LEN_MAX).await?;
        let token: OciTokenResponse = serde_json::from_slice(response.body()).map_err(|_| refused())?;
        token.token.or(token.access_token).map(|token| format!("Bearer {token}")).ok_or_else(refused)
    }
}

/// Pulls the program from `image`. Also returns the image's SHA-256.
pub(super) async fn program(image: &str, login: Login<'_>, outside: &Outside) -> Result<(Bytes, Digest), FetchError> {
    let (host, repository, reference) = parts(image);
    let mut registry = OciClient { outside, host: &host, login, authorization: None };
    let base = format!("https://{host}/v2/{repository}");
    let (mut manifest, image) = registry.manifest(&base, reference).await?;
    // Skip build attestations, whose platform is `unknown`.
    if let Some(listed) = manifest.manifests.iter().find(|listed| listed.platform.os != "unknown") {
        manifest = registry.manifest(&base, &listed.digest).await?.0;
    }
    let layer =
        program_layer(&manifest.layers).ok_or_else(|| FetchError::Content("the image has no layer".to_owned()))?;
    let content = registry.get(format!("{base}/blobs/{}", layer.digest), "*/*", PROGRAM_LEN_MAX).await?;
    let layer = layer.clone();
    let unpacking = spawn_blocking(move || {
        check(&layer.digest, &content)?;
        match layer.media_type.as_str() {
            kind if kind.ends_with("gzip") => unpack(GzDecoder::new(&*content)),
            kind if kind.ends_with("tar") => unpack(&*content),
            _ => Ok(content),
        }
    });
    Ok((unpacking.await.map_err(|_| FetchError::Panic)??, image))
}

/// Returns the layer with the program: the WebAssembly layer, which a configuration layer may follow, or else the last.
fn program_layer(layers: &[ImageLayer]) -> Option<&ImageLayer> {
    layers.iter().find(|layer| layer.media_type.contains("wasm")).or(layers.last())
}

/// Verifies content that was requested by its digest. A tag has none to verify.
fn check(reference: &str, content: &[u8]) -> Result<(), FetchError> {
    match reference.strip_prefix("sha256:") {
        Some(expected) if HEXLOWER.encode(&sha256(content).0) != expected => {
            Err(FetchError::Content(format!("the registry sent something else than {reference}")))
        }
        _ => Ok(()),
    }
}

fn unpack(archive: impl Read) -> Result<Bytes, FetchError> {
    // Limit the unpacked size, which can be much larger than the compressed archive.
    let mut archive = Archive::new(archive.take(2 * PROGRAM_LEN_MAX as u64));
    for entry in archive.entries()? {
        let mut entry = entry?;
        if entry.path()?.file_name().is_some_and(|name| name == PROGRAM) {
            if entry.size() > PROGRAM_LEN_MAX as u64 {
                return Err(GetError::Body(PROGRAM_LEN_MAX).into());
            }
            let mut program = Vec::new();
            entry.read_to_end(&mut program)?;
            return Ok(program.into());
        }
    }
    Err(FetchError::Content(format!("the image has no {PROGRAM} in its last layer")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_references_are_parsed_with_docker_defaults() {
        for (image, expected) in [
            ("ghcr.io/acme/auth:1.0", ("ghcr.io", "acme/auth", "1.0")),
            ("localhost:5000/auth", ("localhost:5000", "auth", "latest")),
            ("ghcr.io/acme/auth:1.0@sha256:ab", ("ghcr.io", "acme/auth", "sha256:ab")),
            ("acme/auth", (DOCKER, "acme/auth", "latest")),
            ("auth:2", (DOCKER, "library/auth", "2")),
        ] {
            let (host, repository, reference) = parts(image);
            assert_eq!((&*host, &*repository, reference), expected, "{image}");
        }
    }

    #[test]
    fn wasm_layer_is_selected_by_media_type_or_else_the_last_layer() {
        let layer = |kind: &str| ImageLayer { media_type: kind.to_owned(), digest: String::new() };
        let of_istio =
            ["application/vnd.module.wasm.content.layer.v1+wasm", "application/vnd.module.wasm.config.v1+json"]
                .map(layer);
        assert!(program_layer(&of_istio).is_some_and(|layer| layer.media_type.ends_with("+wasm")));
        let of_docker = ["a", "b"].map(layer);
        assert!(program_layer(&of_docker).is_some_and(|layer| layer.media_type == "b"));
        let token: OciTokenResponse =
            serde_json::from_str(r#"{"token": "a", "access_token": "a", "expires_in": 300}"#).expect("valid");
        assert_eq!(token.token.as_deref(), Some("a"));
    }

    #[test]
    fn wasm_module_is_extracted_from_a_tar_layer() {
        let mut archive = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_size(4);
        archive.append_data(&mut header, "./plugin.wasm", &b"\0asm"[..]).expect("added");
        let archive = archive.into_inner().expect("whole");
        assert_eq!(unpack(&*archive).expect("there"), &b"\0asm"[..]);
        assert!(unpack(&archive[..0]).is_err());
    }
}
