//! The login at an image registry, from a Secret of the type `kubernetes.io/dockerconfigjson`.

use std::collections::BTreeMap;

use data_encoding::BASE64;
use isthmus_config::kube::NAMESPACE;
use isthmus_model::name::NamespacedName;
use isthmus_model::rules::plugin::PullSecret;
use serde::Deserialize;

use crate::io::fetch::FetchError;

/// The logins that a plug-in's object names.
#[derive(Clone, Copy)]
pub(super) enum Login<'a> {
    None,
    /// The Secret is missing, or the gateway may not read it.
    Missing(&'a NamespacedName),
    Secret(&'a PullSecret),
}

#[derive(Deserialize)]
struct DockerConfig {
    auths: BTreeMap<String, DockerAuth>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct DockerAuth {
    username: String,
    password: String,
    /// Both, as `username:password` in base64.
    auth: String,
}

impl Login<'_> {
    /// Returns the value of `Authorization` for the registry at `host`.
    pub(super) fn at(self, host: &str) -> Option<String> {
        let Self::Secret(PullSecret(text)) = self else { return None };
        let DockerConfig { auths } = serde_json::from_str(text).ok()?;
        let is_docker = |host: &str| host == "docker.io" || host.ends_with(".docker.io");
        // Keys may be URLs, such as `https://index.docker.io/v1/`.
        let (_, DockerAuth { username, password, auth }) = auths.into_iter().find(|(key, _)| {
            let own = key.rsplit("://").next().and_then(|rest| rest.split('/').next()).unwrap_or_default();
            own == host || (is_docker(own) && is_docker(host))
        })?;
        let both = if auth.is_empty() { BASE64.encode(format!("{username}:{password}").as_bytes()) } else { auth };
        Some(format!("Basic {both}"))
    }

    /// Returns the error for a registry at `host` that refuses the gateway.
    pub(super) fn refused(self, host: &str) -> FetchError {
        FetchError::Content(match self {
            Self::None => "the registry wants a login: name a Secret in imagePullSecret".to_owned(),
            Self::Missing(NamespacedName { namespace, name }) => format!(
                "the registry wants a login, and there is no Secret {name} with .dockerconfigjson that the gateways may read. On \
                 Kubernetes, allow it: kubectl -n {namespace} create role isthmus-{name} --verb=get --resource=secrets \
                 --resource-name={name} && kubectl -n {namespace} create rolebinding isthmus-{name} --role=isthmus-{name} \
                 --serviceaccount={NAMESPACE}:isthmus"
            ),
            Self::Secret(_) if self.at(host).is_none() => {
                format!("the Secret of imagePullSecret has no login for {host}")
            }
            Self::Secret(_) => "the registry refuses the login of imagePullSecret".to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pull_secret_is_sent_only_to_its_registry() {
        let text = r#"{"auths": {"https://index.docker.io/v1/": {"auth": "YTpi"}, "ghcr.io": {"username": "c", "password": "d"}}}"#;
        let secret = PullSecret(text.into());
        let logins =
            ["registry-1.docker.io", "ghcr.io", "ghcr.io.example.com"].map(|host| Login::Secret(&secret).at(host));
        assert_eq!(logins, [Some("Basic YTpi".to_owned()), Some("Basic Yzpk".to_owned()), None]);
    }
}
