//! Gets the user's credential: from a plug-in such as `aws eks get-token`, an OIDC provider, or a file.

use std::io::{self, IsTerminal};
use std::process::Stdio;

use anyhow::{Context, anyhow, ensure};
use data_encoding::BASE64;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::config::{AuthInfo, ExecConfig, ExecInteractiveMode};
use serde::Deserialize;
use serde_json::json;
use tokio::process::Command;

use crate::oidc;

/// A plug-in's output (`client.authentication.k8s.io`).
#[derive(Deserialize)]
struct ExecCredential {
    status: ExecStatus,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ExecStatus {
    expiration_timestamp: Option<Time>,
    token: Option<String>,
    client_certificate_data: Option<String>,
    client_key_data: Option<String>,
}

/// Whether logging in again can yield a new credential.
pub(crate) fn is_renewable(user: &AuthInfo) -> bool {
    user.exec.is_some() || user.auth_provider.is_some() || user.token_file.is_some()
}

/// Logs the user `name` in, and writes the credential into `user`. Returns its expiry, if that is known.
pub(crate) async fn resolve(name: &str, user: &mut AuthInfo) -> anyhow::Result<Option<Timestamp>> {
    let plugin = user.exec.take();
    if user.auth_provider.take_if(|provider| provider.name == "oidc").is_some() {
        let (token, expires_at) = oidc::id_token(name).await.context("cannot refresh the OIDC token; log in again")?;
        user.token = Some(token.into());
        return Ok(Some(expires_at));
    }
    // Use the token file's content directly in two cases: `kube` reloads the file, but refuses a trailing line break;
    // and `kube` prefers `token` where kubectl prefers the file.
    let in_file = user.token_file.as_ref().and_then(|file| std::fs::read_to_string(file).ok());
    if let Some(token) = in_file.filter(|token| token.trim() != token || user.token.is_some()) {
        user.token = Some(token.trim().into());
    }
    let has_credential = user.token.is_some()
        || user.token_file.is_some()
        || user.client_key.is_some()
        || user.client_key_data.is_some();
    let Some(plugin) = plugin.filter(|_| !has_credential) else { return Ok(None) };
    let status = run(&plugin).await?;
    let given = |field: Option<String>| field.filter(|text| !text.is_empty());
    user.token = given(status.token).map(Into::into);
    if let (Some(certificate), Some(key)) = (given(status.client_certificate_data), given(status.client_key_data)) {
        user.client_certificate_data = Some(BASE64.encode(certificate.as_bytes()));
        user.client_key_data = Some(BASE64.encode(key.as_bytes()).into());
    }
    Ok(status.expiration_timestamp.map(|time| time.0))
}

/// Runs a plug-in. Its messages, such as the address of a login page, go to standard error.
async fn run(plugin: &ExecConfig) -> anyhow::Result<ExecStatus> {
    let program = plugin.command.as_deref().context("the kubeconfig's `exec` has no `command`")?;
    // Give the plug-in standard input only if it is a terminal. A pipe carries this command's own input, such as
    // manifests.
    let is_interactive = plugin.interactive_mode != Some(ExecInteractiveMode::Never) && io::stdin().is_terminal();
    let spec = json!({ "interactive": is_interactive, "cluster": plugin.cluster });
    let request = json!({ "apiVersion": plugin.api_version, "kind": "ExecCredential", "spec": spec });
    let child = Command::new(program)
        .args(plugin.args.iter().flatten())
        .envs(plugin.env.iter().flatten().filter_map(|variable| variable.get("name").zip(variable.get("value"))))
        .env("KUBERNETES_EXEC_INFO", request.to_string())
        .stdin(if is_interactive { Stdio::inherit() } else { Stdio::null() })
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn();
    let hint = plugin.install_hint.as_deref().unwrap_or("install it, or add its directory to PATH");
    let child = child.map_err(|error| anyhow!("cannot run the login plug-in {program}: {error}; {hint}"))?;
    let output = child.wait_with_output().await?;
    ensure!(output.status.success(), "the login plug-in {program} failed ({}); log in again", output.status);
    // Discard the parser's error, which would quote the secret.
    let credential = serde_saphyr::from_slice::<ExecCredential>(&output.stdout).ok();
    let credential = credential
        .with_context(|| format!("the login plug-in {program} printed no ExecCredential; check its `args`"))?;
    Ok(credential.status)
}
