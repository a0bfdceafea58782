//! Finds and merges the files of the kubeconfig.

use std::collections::HashMap;
use std::env;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use data_encoding::BASE64;
use kube::Config;
use kube::config::Kubeconfig;

use crate::parse::parse;
use crate::proxy;

/// The files that `KUBECONFIG` names, or else the default one.
fn kubeconfig_paths() -> Vec<PathBuf> {
    match env::var_os("KUBECONFIG").filter(|paths| !paths.is_empty()) {
        Some(paths) => env::split_paths(&paths).filter(|path| !path.as_os_str().is_empty()).collect(),
        None => env::home_dir().map(|home| home.join(".kube/config")).into_iter().collect(),
    }
}

/// Reads the files that exist, in order of precedence.
fn read_files() -> impl Iterator<Item = anyhow::Result<(PathBuf, Kubeconfig)>> {
    kubeconfig_paths().into_iter().filter(|path| path.exists()).map(|path| {
        let read = || parse(&std::fs::read(&path)?, path.parent().unwrap_or(&path));
        let file = read().with_context(|| format!("cannot read {}", path.display()))?;
        Ok((path, file))
    })
}

fn read_merged() -> anyhow::Result<Kubeconfig> {
    read_files().try_fold(Kubeconfig::default(), |all, file| Ok(all.merge(file?.1)?))
}

/// Returns the kubeconfig's current context.
#[must_use]
pub fn current_context() -> Option<String> {
    read_merged().ok()?.current_context
}

/// Returns the names of the kubeconfig's contexts.
#[must_use]
pub fn contexts() -> Vec<String> {
    read_merged().into_iter().flat_map(|all| all.contexts).map(|context| context.name).collect()
}

fn is_in_pod() -> bool {
    env::var_os("KUBERNETES_SERVICE_HOST").is_some()
}

/// Whether there is a kubeconfig, or this is a pod.
#[must_use]
pub fn is_configured() -> bool {
    is_in_pod() || kubeconfig_paths().iter().any(|path| path.exists())
}

/// Formats the kubeconfig paths for an error message, and marks missing files.
fn describe_paths() -> String {
    let one = |path: &PathBuf| format!("{}{}", path.display(), if path.exists() { "" } else { " (missing)" });
    kubeconfig_paths().iter().map(one).collect::<Vec<_>>().join(", ")
}

/// Returns the settings of `context`, with the proxy that applies, and its user's name.
/// A pod's own API server is dialed directly.
pub(crate) fn load_config(context: Option<&str>) -> anyhow::Result<(Config, String)> {
    let mut all = read_merged()?;
    let Some(name) = context.map(str::to_owned).or(all.current_context.take()) else {
        ensure!(is_in_pod(), "there is no current context in {}", describe_paths());
        return Ok((Config::incluster().context("cannot use the pod's service account")?, String::new()));
    };
    let context = all.contexts.iter().find(|known| known.name == name).and_then(|known| known.context.as_ref());
    let context = context.with_context(|| format!("there is no context {name:?} in {}", describe_paths()))?;
    let user = context.user.clone().unwrap_or_default();
    let cluster =
        all.clusters.iter_mut().find(|known| known.name == context.cluster).and_then(|known| known.cluster.as_mut());
    // Set a placeholder proxy. Without one, `kube` parses HTTPS_PROXY, and can fail even if the variable does not
    // apply.
    let without_proxy = cluster.filter(|cluster| cluster.proxy_url.is_none());
    let has_own_proxy = without_proxy.map(|cluster| cluster.proxy_url = Some("unused".to_owned())).is_none();
    let mut config = Config::try_from(Kubeconfig { current_context: Some(name), ..all })?;
    // `proxy-url` applies whatever the environment says.
    if !has_own_proxy {
        config.proxy_url = proxy::from_environment(&config.cluster_url)?;
        config.auth_info.exec.iter_mut().flat_map(|plugin| &mut plugin.cluster).for_each(|told| told.proxy_url = None);
    }
    Ok((config, user))
}

/// Returns the file that defines `user`, and the settings of its `auth-provider`.
pub(crate) fn find_auth_provider(user: &str) -> Option<(PathBuf, HashMap<String, String>)> {
    read_files().flatten().find_map(|(path, file)| {
        let user = file.auth_infos.into_iter().find(|known| known.name == user)?;
        Some((path, user.auth_info?.auth_provider?.config))
    })
}

/// Returns the base64-decoded `data` if present, and otherwise the contents of `file`.
pub(crate) fn data_or_file(data: Option<&str>, file: Option<&str>) -> anyhow::Result<Option<Vec<u8>>> {
    let data =
        data.map(|data| BASE64.decode(data.as_bytes()).context("a `-data` field of the kubeconfig is not base64"));
    data.or_else(|| file.map(|file| std::fs::read(file).with_context(|| format!("cannot read {file}")))).transpose()
}
