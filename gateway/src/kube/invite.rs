//! Gives join tokens to the cluster's other gateways when they request one ([`super::enroll`]).
//!
//! Tokens are passed in Secrets, not in responses, so that a gateway needs no second way to authenticate.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use isthmus_config::kube::{NAMESPACE, TOKEN_KEY};
use isthmus_identity::BearerToken;
use isthmus_sources::Pauses;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::PostParams;
use kube::runtime::watcher::{self, Event};
use kube::runtime::{WatchStreamExt, watcher as watch_secrets};
use kube::{Api, Client, ResourceExt};
use tokio::time::{Instant, sleep};

use super::InPod;
use super::enroll::{LOOK_INTERVAL, REQUEST_LABEL, TOKEN_REQUEST_TIMEOUT, TOKEN_TTL, has_token};

/// Creates a join token with the given lifetime, or says why it cannot.
pub type CreateToken = Box<dyn Fn(Duration) -> BoxFuture<'static, Result<BearerToken, String>> + Send + Sync>;

impl InPod {
    /// Answers token requests until the future is dropped.
    pub async fn invite(self, create_token: CreateToken) {
        let secrets: Api<Secret> = Api::namespaced(Client::clone(&self.client), NAMESPACE);
        let config = watcher::Config::default().labels(REQUEST_LABEL);
        let mut events = pin!(watch_secrets(secrets.clone(), config).backoff(Pauses::default()));
        while let Some(event) = events.next().await {
            match event {
                Ok(Event::Apply(secret) | Event::InitApply(secret)) if !has_token(&secret) => {
                    let name = secret.name_any();
                    match answer(&secrets, secret, &create_token).await {
                        Ok(()) => tracing::info!(secret = name, "gave another gateway of this cluster a join token"),
                        // Another gateway answered first, or the requester will ask again.
                        Err(reason) => {
                            tracing::info!(secret = name, reason, "did not answer a request for a join token")
                        }
                    }
                }
                Ok(_) => {}
                Err(error) => tracing::debug!(%error, "cannot watch requests for join tokens"),
            }
        }
    }
}

async fn answer(secrets: &Api<Secret>, secret: Secret, create_token: &CreateToken) -> Result<(), String> {
    // Retry, because right after its own join this gateway has not replicated the registry yet.
    let deadline = Instant::now() + TOKEN_REQUEST_TIMEOUT;
    let token = loop {
        match create_token(TOKEN_TTL).await {
            Ok(token) => break token,
            Err(reason) if Instant::now() > deadline => return Err(reason),
            Err(_) => sleep(LOOK_INTERVAL).await,
        }
    };
    let data = BTreeMap::from([(TOKEN_KEY.to_owned(), ByteString(token.to_string().into_bytes()))]);
    let name = secret.name_any();
    let answered = Secret { data: Some(data), ..secret };
    // The replace fails if the Secret has changed since it was read.
    secrets.replace(&name, &PostParams::default(), &answered).await.map(drop).map_err(|error| error.to_string())
}
