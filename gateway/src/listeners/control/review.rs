//! Verifies service account tokens with the TokenReview API of Kubernetes.

use std::net::IpAddr;
use std::time::Duration;

use isthmus_model::name::TrustDomain;
use isthmus_model::name::spiffe::WorkloadName;
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec};
use k8s_openapi::api::core::v1::Pod;
use kube::api::{ListParams, PostParams};
use kube::{Api, Client};
use tokio::time::timeout;
use tonic::Status;

/// The timeout of each of the two API requests. The sidecar waits 5 seconds in total.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// Longer tokens are refused without a request to the API server. Real tokens have about 1 KiB.
const TOKEN_BYTES_MAX: usize = 16 << 10;
const ACCOUNT_PREFIX: &str = "system:serviceaccount:";
/// The key under which a review names the pod that a token is bound to.
const POD_NAME: &str = "authentication.kubernetes.io/pod-name";

/// A client for TokenReviews at this cluster's API server.
#[derive(Clone)]
pub struct Reviewer {
    client: Client,
    reviews: Api<TokenReview>,
    audience: String,
}

impl Reviewer {
    /// Creates a reviewer that accepts tokens with the audience of `domain`.
    #[must_use]
    pub fn new(client: Client, domain: &TrustDomain) -> Self {
        Self { reviews: Api::all(client.clone()), client, audience: token_audience(domain) }
    }

    /// Returns the token's workload. The token must belong to the pod at `address`, so that a stolen one does not work
    /// elsewhere. Fails with `Unavailable` if the API server does not answer.
    pub(super) async fn review_token(&self, token: &str, address: IpAddr) -> Result<WorkloadName, Status> {
        if token.len() > TOKEN_BYTES_MAX {
            return Err(Status::invalid_argument("the service account's token is too long"));
        }
        let spec = TokenReviewSpec { token: Some(token.to_owned()), audiences: Some(vec![self.audience.clone()]) };
        let review = TokenReview { spec, ..TokenReview::default() };
        let params = PostParams::default();
        let answer = match timeout(ANSWER_WITHIN, self.reviews.create(&params, &review)).await {
            Ok(Ok(answer)) => answer.status.unwrap_or_default(),
            Ok(Err(kube::Error::Api(status))) if status.is_forbidden() => {
                return Err(Status::failed_precondition(format!(
                    "the gateway may not review tokens: {}",
                    status.message
                )));
            }
            _ => return Err(Status::unavailable("the Kubernetes API does not answer whether the token is valid")),
        };
        let is_for_us = answer.audiences.unwrap_or_default().contains(&self.audience);
        if answer.authenticated != Some(true) || !is_for_us {
            let reason = answer.error.unwrap_or_else(|| format!("it is not for the audience {}", self.audience));
            return Err(Status::unauthenticated(format!("the service account's token is refused: {reason}")));
        }
        let user = answer.user.unwrap_or_default();
        let username = user.username.unwrap_or_default();
        let account = username.strip_prefix(ACCOUNT_PREFIX).and_then(|name| name.replacen(':', "/", 1).parse().ok());
        let account: WorkloadName =
            account.ok_or_else(|| Status::permission_denied(format!("{username:?} is not a service account")))?;
        let pod = user.extra.as_ref().and_then(|extra| extra.get(POD_NAME)?.first());
        let pod = pod.ok_or_else(|| Status::permission_denied("the service account's token is not bound to a pod"))?;
        self.check_address(account.namespace.as_str(), pod, address).await?;
        Ok(account)
    }

    /// Refuses an address that is not the pod's. Accepts any if the API server knows none yet, as for a new pod.
    async fn check_address(&self, namespace: &str, pod: &str, address: IpAddr) -> Result<(), Status> {
        let pods: Api<Pod> = Api::namespaced(self.client.clone(), namespace);
        let named = ListParams::default().fields(&format!("metadata.name={pod}"));
        let Ok(Ok(found)) = timeout(ANSWER_WITHIN, pods.list(&named)).await else {
            return Err(Status::unavailable("the Kubernetes API does not answer where the token's pod is"));
        };
        let status = found.items.into_iter().find_map(|pod| pod.status);
        let known = status.and_then(|status| status.pod_ips).unwrap_or_default();
        let known: Vec<IpAddr> = known.iter().filter_map(|known| known.ip.parse().ok()).collect();
        if known.is_empty() || known.contains(&address) {
            return Ok(());
        }
        Err(Status::permission_denied(format!(
            "the service account's token is of pod {namespace}/{pod}, not of {address}"
        )))
    }
}

/// Returns the audience of tokens for a cluster's sidecars. Other services refuse tokens with this audience.
#[must_use]
pub fn token_audience(domain: &TrustDomain) -> String {
    format!("spiffe://{domain}")
}
