//! Enrollment of a gateway in a pod.
//!
//! The cluster's first gateway founds the federation, or joins with the token or credential in an operator's Secret.
//! Every other gateway creates a Secret of its own, into which a running gateway writes a token ([`super::invite`]). A
//! Secret needs no further port, and anyone who may write Secrets in this namespace controls its gateways anyway.

use std::collections::BTreeMap;
use std::time::Duration;

use isthmus_config::GatewayConfig;
use isthmus_config::kube::{CREDENTIAL_SECRET, JOIN_SECRET, NAMESPACE, TOKEN_KEY, cause, server_time};
use isthmus_federation::data_dir::DataDir;
use isthmus_federation::member::{self, EnrollError, EnrolledGateway};
use isthmus_identity::{BearerToken, RootAuthority};
use isthmus_model::name::Label;
use isthmus_settings::registry::{GatewayAddresses, GatewayName};
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, ObjectMeta, PostParams};
use kube::{Api, Error};
use tokio::time::{Instant, sleep, timeout};

use super::{InPod, LastFailure};
use crate::peering::paths::GatewayConnector;
use crate::peering::paths::advertise::first_address;

/// The label of Secrets with which gateways ask for a token.
pub(super) const REQUEST_LABEL: &str = "isthmus.dev/join-request";

/// How often to look for a token.
pub(super) const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a refused join, because the contacted gateway counts failed attempts.
const REFUSED_RETRY_DELAY: Duration = Duration::from_secs(15);
/// The delay before retrying a credential that is not usable yet. The contacted gateway allows one failed attempt every
/// 6 s.
pub(crate) const CREDENTIAL_RETRY_DELAY: Duration = Duration::from_secs(6);
/// How long a join waits for the load balancer's address. Without an address, the gateway is initially reached through
/// relays.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(5);
/// The lifetime of a token that one gateway creates for another.
pub(super) const TOKEN_TTL: Duration = Duration::from_secs(600);
/// The time after which an unanswered request is recreated: the other gateways had no quorum when they saw it.
pub(super) const TOKEN_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The enrollment methods that a gateway may use.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum EnrollMethods {
    /// Join with a token or a credential, or found a new federation.
    Any,
    TokenOrCredential,
    Token,
}

/// The next step of enrollment.
pub(super) enum EnrollStep {
    /// Create the federation with this root CA, or with a new root if `None`.
    Found(Option<Box<RootAuthority>>),
    /// Join with the token from the named Secret.
    Join(String, BearerToken),
    Wait(String),
}

/// An operator's join token that has failed. GitOps may keep restoring its Secret, so the token is remembered and
/// skipped in favor of other enrollment methods.
struct FailedToken {
    token: BearerToken,
    reason: String,
    /// When to retry the token; `None` after a second, permanent refusal. The first refusal may come from a lagging
    /// replica.
    retry_at: Option<Instant>,
}

impl FailedToken {
    fn should_skip(&self, token: &BearerToken) -> bool {
        self.token == *token && self.retry_at.is_none_or(|again_at| Instant::now() < again_at)
    }
}

impl InPod {
    /// Founds or joins the federation, and retries until it succeeds.
    ///
    /// # Errors
    /// When the data directory cannot be used.
    pub(crate) async fn enroll(
        &self,
        (name, data): (&GatewayName, &DataDir),
        config: &GatewayConfig,
        connector: &GatewayConnector,
        means: EnrollMethods,
    ) -> Result<EnrolledGateway, EnrollError> {
        let mut last = LastFailure::default();
        let mut failed = None::<FailedToken>;
        loop {
            let (reason, pause) = match self.next_step((name, data), config, connector, means, failed.as_ref()).await {
                Ok(EnrollStep::Found(None)) => return member::found_federation(name, data),
                Ok(EnrollStep::Found(Some(root))) => return member::found_under(name, data, || Ok(*root)),
                Ok(EnrollStep::Join(..))
                    if config.east_west.relayed == Some(false) && self.external_addresses.borrow().is_none() =>
                {
                    (
                        "with `east_west.relayed: false`, the join waits for an address of the Service".to_owned(),
                        LOOK_INTERVAL,
                    )
                }
                Ok(EnrollStep::Join(secret, token)) => match self.join((name, data), &token, config, connector).await {
                    Ok(member) => {
                        self.delete(&request_name(&self.pod.name)).await;
                        if secret == JOIN_SECRET {
                            self.delete(&secret).await;
                        }
                        return Ok(member);
                    }
                    Err(error) if secret == CREDENTIAL_SECRET && error.may_succeed_later() => {
                        (format!("the credential is not usable yet: {error}"), CREDENTIAL_RETRY_DELAY)
                    }
                    Err(error) => {
                        let reason = format!("cannot join with the token in Secret {secret}: {error}");
                        if secret == JOIN_SECRET {
                            let is_spent =
                                error.is_token_unusable() && failed.is_some_and(|failed| failed.token == token);
                            let retry_at = (!is_spent).then(|| Instant::now() + REFUSED_RETRY_DELAY);
                            failed = Some(FailedToken { token, reason: reason.clone(), retry_at });
                        }
                        (reason, if secret == JOIN_SECRET { Duration::ZERO } else { REFUSED_RETRY_DELAY })
                    }
                },
                Ok(EnrollStep::Wait(reason)) => (reason, LOOK_INTERVAL),
                Err(StepError::Kube(error)) => {
                    (format!("cannot use the Kubernetes API: {}", cause(error)), LOOK_INTERVAL)
                }
                Err(StepError::Enroll(error)) => return Err(error),
            };
            if last.is_new(&reason) {
                tracing::warn!("{reason}");
            }
            sleep(pause).await;
        }
    }

    async fn next_step(
        &self,
        gateway: (&GatewayName, &DataDir),
        config: &GatewayConfig,
        connector: &GatewayConnector,
        means: EnrollMethods,
        failed: Option<&FailedToken>,
    ) -> Result<EnrollStep, StepError> {
        let mut waiting = "waiting for a token from another gateway of this cluster".to_owned();
        if self.pod.name.as_str().ends_with("-0") {
            if config.found
                && means == EnrollMethods::Any
                && let Some(step) = self.founding_step(gateway, config, connector).await?
            {
                return Ok(step);
            }
            // Use the credential only if no other gateway of this cluster is ready: it replaces the whole cluster, and
            // would be refused.
            let may_replace = means != EnrollMethods::Token && self.ready_siblings.borrow().is_empty();
            for name in [JOIN_SECRET].into_iter().chain(may_replace.then_some(CREDENTIAL_SECRET)) {
                match self.secrets().get_opt(name).await?.map(|secret| with_token(name.to_owned(), &secret)) {
                    Some(EnrollStep::Join(_, token)) if failed.is_some_and(|failed| failed.should_skip(&token)) => {}
                    Some(step) => return Ok(step),
                    None => {}
                }
            }
            waiting += &format!(
                ". If there is none: for a cluster that is to join, put a token into Secret {JOIN_SECRET}, or a credential into \
                 {CREDENTIAL_SECRET}; after the loss of all gateways, see docs/how-to/restore.md"
            );
            waiting.extend(failed.map(|failed| format!(". It {}", failed.reason)));
        }
        let own = request_name(&self.pod.name);
        match self.secrets().get_opt(&own).await? {
            Some(secret) if is_outdated(&secret, server_time(&self.client).await?) => self.delete(&own).await,
            Some(secret) if has_token(&secret) => return Ok(with_token(own, &secret)),
            Some(_) => {}
            None => {
                self.secrets()
                    .create(&PostParams::default(), &token_request_secret(&own, self.owners().await?))
                    .await?;
            }
        }
        Ok(EnrollStep::Wait(waiting))
    }

    async fn join(
        &self,
        (name, data): (&GatewayName, &DataDir),
        token: &BearerToken,
        config: &GatewayConfig,
        connector: &GatewayConnector,
    ) -> Result<EnrolledGateway, EnrollError> {
        let _ = timeout(ADDRESS_TIMEOUT, self.external_addresses.clone().wait_for(Option::is_some)).await;
        let hosts = self.external_addresses.borrow().clone().unwrap_or_default();
        let first = first_address(&hosts, None, connector.allows_loopback).await;
        let GatewayAddresses { east_west, advertised } = GatewayAddresses::new(first, hosts);
        let name = GatewayName { east_west, advertised, ..name.clone() };
        let token = config.join.with_peers(token.clone());
        member::join(&name, data, &token, config.join.timeouts(), &connector.join_connectors()).await
    }

    pub(super) fn secrets(&self) -> Api<Secret> {
        Api::namespaced(self.client.clone(), NAMESPACE)
    }

    async fn delete(&self, secret: &str) {
        if let Err(error) = self.secrets().delete_opt(secret, &DeleteParams::default()).await {
            tracing::warn!(secret, %error, "cannot delete a Secret with a token that is not needed any more");
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum StepError {
    #[error(transparent)]
    Kube(#[from] Error),
    #[error(transparent)]
    Enroll(#[from] EnrollError),
}

/// The Secret with which a gateway asks for a token.
pub(super) fn request_name(gateway: &Label) -> String {
    format!("{JOIN_SECRET}-{gateway}")
}

/// Builds the Secret that requests a token. `owners` lets Kubernetes garbage-collect it, because no gateway answers the
/// request once the cluster has left the federation.
fn token_request_secret(name: &str, owners: Vec<OwnerReference>) -> Secret {
    let labels = Some(BTreeMap::from([(REQUEST_LABEL.to_owned(), "true".to_owned())]));
    let metadata =
        ObjectMeta { name: Some(name.to_owned()), labels, owner_references: Some(owners), ..ObjectMeta::default() };
    Secret { metadata, ..Secret::default() }
}

pub(super) fn has_token(secret: &Secret) -> bool {
    secret.data.as_ref().is_some_and(|data| data.contains_key(TOKEN_KEY))
}

/// Whether a request's token has expired, or the request was not answered in time.
fn is_outdated(secret: &Secret, server_time: Option<Timestamp>) -> bool {
    let now = server_time.unwrap_or_else(Timestamp::now);
    let life = if has_token(secret) { TOKEN_TTL } else { TOKEN_REQUEST_TIMEOUT };
    let age = secret.metadata.creation_timestamp.as_ref().map(|created| now.duration_since(created.0));
    age.and_then(|age| Duration::try_from(age).ok()).is_some_and(|age| age > life)
}

fn with_token(name: String, secret: &Secret) -> EnrollStep {
    let data = secret.data.as_ref().and_then(|data| data.get(TOKEN_KEY));
    let Some(text) = data.and_then(|data| std::str::from_utf8(&data.0).ok()) else {
        return EnrollStep::Wait(format!("Secret {name} has no join token under the key `{TOKEN_KEY}`"));
    };
    match text.trim().parse() {
        Ok(token) => EnrollStep::Join(name, token),
        Err(error) => EnrollStep::Wait(format!("Secret {name}: {error}")),
    }
}
