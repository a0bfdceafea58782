//! The kubeconfig's `auth-provider: oidc`: refreshes an ID token, and saves the new tokens.
//!
//! Providers such as Dex accept a refresh token only once. Unless the new refresh token is saved, kubectl would be
//! logged out.

use std::collections::HashMap;
use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use data_encoding::{BASE64, BASE64URL_NOPAD};
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{Request, Uri};
use k8s_openapi::jiff::Timestamp;
use kube::Config;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::{files, proxy, transport};

/// A token counts as expired this long before its end, as in kubectl.
const EXPIRY_MARGIN_SECS: i64 = 10;
/// The timeout of a request to the provider.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The provider's `config` in the kubeconfig.
type OidcConfig = HashMap<String, String>;

/// Returns a valid ID token of `user`, and its expiry. The settings are read anew for each login,
/// because kubectl refreshes them too.
pub(crate) async fn id_token(user: &str) -> anyhow::Result<(String, Timestamp)> {
    let read = || files::find_auth_provider(user).with_context(|| format!("the kubeconfig has no user {user:?}"));
    let _turn = lock_directory_of(&read()?.0).await;
    let (file, settings) = read()?;
    let with_expiry = |token: &String| Some((token.clone(), token_expiry(token)?));
    if let Some(valid) = settings.get("id-token").and_then(with_expiry).filter(|(_, end)| Timestamp::now() < *end) {
        return Ok(valid);
    }
    let cannot_save = || format!("cannot save new tokens in {}", file.display());
    // Check that the file is writable before using the refresh token, because the new token must be saved.
    OpenOptions::new().append(true).open(&file).with_context(cannot_save)?;
    let tokens = refresh_tokens(&settings).await?;
    save_tokens(&file, &settings, &tokens).with_context(cannot_save)?;
    with_expiry(&tokens.id_token).context("the provider's ID token has no `exp`")
}

/// Keeps other commands from spending the same refresh token. The lock is on the directory, because the file is
/// replaced.
async fn lock_directory_of(file: &Path) -> Option<File> {
    let directory = File::open(file.canonicalize().ok()?.parent()?).ok()?;
    tokio::task::spawn_blocking(move || directory.lock().ok().map(|()| directory)).await.ok()?
}

#[derive(Deserialize)]
struct Discovery {
    token_endpoint: String,
}

#[derive(Deserialize)]
struct OidcTokens {
    id_token: String,
    refresh_token: Option<String>,
}

fn token_expiry(token: &str) -> Option<Timestamp> {
    let claims = BASE64URL_NOPAD.decode(token.split('.').nth(1)?.trim_end_matches('=').as_bytes()).ok()?;
    let seconds = serde_json::from_slice::<Value>(&claims).ok()?["exp"].as_f64()?;
    Timestamp::from_second((seconds as i64).saturating_sub(EXPIRY_MARGIN_SECS)).ok()
}

/// Redeems the refresh token (RFC 6749 §6).
async fn refresh_tokens(settings: &OidcConfig) -> anyhow::Result<OidcTokens> {
    let field = |name: &str| settings.get(name).with_context(|| format!("the kubeconfig has no `{name}`"));
    let token = field("refresh-token")?;
    let client = field("client-id")?;
    let discovery = format!("{}/.well-known/openid-configuration", field("idp-issuer-url")?.trim_end_matches('/'));
    let Discovery { token_endpoint } = request_json(settings, Request::get(discovery).body(Vec::new())?).await?;
    let encode = |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
    let client = encode(client);
    let secret = encode(settings.get("client-secret").map_or("", String::as_str));
    let grant = format!("grant_type=refresh_token&refresh_token={}", encode(token));
    let post = || Request::post(&token_endpoint).header(CONTENT_TYPE, "application/x-www-form-urlencoded");
    // Some providers want the client's credentials in the header, and others in the body (RFC 6749 §2.3.1).
    let basic = format!("Basic {}", BASE64.encode(format!("{client}:{secret}").as_bytes()));
    if let Ok(tokens) = request_json(settings, post().header(AUTHORIZATION, basic).body(grant.clone().into())?).await {
        return Ok(tokens);
    }
    let secret = if secret.is_empty() { secret } else { format!("&client_secret={secret}") };
    request_json(settings, post().body(format!("{grant}&client_id={client}{secret}").into())?).await
}

async fn request_json<T: DeserializeOwned>(settings: &OidcConfig, request: Request<Vec<u8>>) -> anyhow::Result<T> {
    let url = request.uri().clone();
    let (scheme, authority) =
        url.scheme().zip(url.authority()).with_context(|| format!("{url} is not an absolute URL"))?;
    let mut config = Config::new(format!("{scheme}://{authority}").parse::<Uri>()?);
    config.proxy_url = proxy::from_environment(&url)?;
    config.root_cert = ca_certificates(settings)?;
    let client = transport::build_client(&config)?;
    let exchange = async {
        let response = client.send(request.map(Into::into)).await?;
        ensure!(response.status().is_success(), "the OIDC provider answered {}", response.status());
        Ok(serde_json::from_slice(&response.into_body().collect_bytes().await?)?)
    };
    let answer = tokio::time::timeout(REQUEST_TIMEOUT, exchange).await;
    answer.unwrap_or_else(|elapsed| Err(elapsed.into())).with_context(|| format!("the request to {url} failed"))
}

/// Returns the provider's CA certificates, or `None` to use the system's trust store.
fn ca_certificates(settings: &OidcConfig) -> anyhow::Result<Option<Vec<Vec<u8>>>> {
    let [data, file] = ["idp-certificate-authority-data", "idp-certificate-authority"]
        .map(|name| settings.get(name).map(String::as_str));
    let certificates = |pem: Vec<u8>| CertificateDer::pem_slice_iter(&pem).flatten().map(|one| one.to_vec()).collect();
    Ok(files::data_or_file(data, file)?.map(certificates))
}

/// Replaces the tokens in the file's text, which keeps its comments and relative paths.
fn save_tokens(file: &Path, old: &OidcConfig, new: &OidcTokens) -> anyhow::Result<()> {
    let file = file.canonicalize()?;
    let mut text = fs::read_to_string(&file)?;
    for (key, new) in [("id-token", Some(&new.id_token)), ("refresh-token", new.refresh_token.as_ref())] {
        if let Some((old, new)) = old.get(key).zip(new).filter(|(_, new)| !new.is_empty()) {
            text = replace_value(&text, key, old, new);
        }
    }
    let draft = file.with_added_extension(std::process::id().to_string());
    let metadata = file.metadata()?;
    let replace = || {
        let mut written = OpenOptions::new().write(true).create_new(true).mode(metadata.mode()).open(&draft)?;
        fchown(&written, Some(metadata.uid()), Some(metadata.gid()))?;
        written.write_all(text.as_bytes())?;
        written.sync_all()?;
        fs::rename(&draft, &file)
    };
    let Err(error) = replace() else { return Ok(()) };
    let _ = fs::remove_file(&draft);
    // A file that is mounted into a container can only be written in place.
    ensure!(matches!(error.kind(), ErrorKind::ResourceBusy | ErrorKind::PermissionDenied), error);
    Ok(fs::write(&file, text)?)
}

/// Replaces `key: old` in YAML or JSON. The new value is written as a JSON string, so that any text stays one value.
fn replace_value(text: &str, key: &str, old: &str, new: &str) -> String {
    let spellings = [Value::from(old).to_string(), format!("'{old}'"), old.to_owned()];
    let replace = |after_key: &str| {
        let (quote, value) =
            after_key.split_once(':').filter(|(quote, _)| quote.trim_matches(['"', '\'', ' ']).is_empty())?;
        // A long value may be written as a one-line YAML block scalar.
        let value = value.trim_start().trim_start_matches(">-").trim_start_matches("|-").trim_start();
        let rest = spellings.iter().find_map(|old| value.strip_prefix(old))?;
        let is_whole = rest.chars().next().is_none_or(|next| next.is_whitespace() || ",}".contains(next));
        is_whole.then(|| format!("{quote}: {}{rest}", Value::from(new)))
    };
    // Try every occurrence of `key`, because the same text may also occur within a value.
    text.rmatch_indices(key).fold(text.to_owned(), |text, (at, _)| {
        let (before, after) = text.split_at(at + key.len());
        replace(after).map(|after| format!("{before}{after}")).unwrap_or(text)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replace_value_changes_only_the_matching_token_and_escapes_the_new_value() {
        for (before, after) in [
            ("name: a # mine\r\nid-token: a\r\n", "name: a # mine\r\nid-token: NEW\r\n"),
            (r#"{"id-token":"a","b":"a"}"#, r#"{"id-token": NEW,"b":"a"}"#),
            ("[{id-token: 'a'}, {id-token: ab}, {id-token: a}]", "[{id-token: NEW}, {id-token: ab}, {id-token: NEW}]"),
            ("id-token: >-\n  a\nb: c", "id-token: NEW\nb: c"),
        ] {
            assert_eq!(replace_value(before, "id-token", "a", "b\nexec: c"), after.replace("NEW", r#""b\nexec: c""#));
        }
    }
}
