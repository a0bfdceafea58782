//! Copies state between the gateways of one cluster, for a gateway that starts while the origin is down.
//!
//! Without the API server, Kubernetes cannot take a gateway out of its Services. A gateway that runs from its saved
//! catalog therefore gets calls even beside a current sibling, and routes them by a copy of the sibling's catalog.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use isthmus_federation::caller;
use isthmus_federation::protocol::LATEST;
use isthmus_federation::raft::types::PeerAddress;
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::health::Reach;
use isthmus_model::name::ClusterName;
use isthmus_model::registry::node::NodeId;
use isthmus_sources::{FallbackCatalog, SourceState};
use isthmus_wire::peer::sibling_client::SiblingClient;
use isthmus_wire::peer::{Filler, SavedState, sibling_server};
use serde::Serialize;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::discovery::catch_up::CatchUp;
use crate::discovery::token_keys::TokenKeys;

/// The largest copy, in bytes: a kilobyte for each pod of a very large cluster.
const COPY_BYTES_MAX: usize = 128 << 20;
/// The least time between two copies, each of which is complete, and the pause after a failure.
const COPY_INTERVAL: Duration = Duration::from_secs(2);
/// The timeout of a request for keys, which a sibling answers from memory.
const KEYS_WITHIN: Duration = Duration::from_secs(5);
/// The time for copied keys to reach the view, which takes a millisecond on an idle machine.
const KEYS_APPLIED_AFTER: Duration = Duration::from_millis(100);

/// Serves copies to the other gateways of `cluster`.
pub(crate) struct SiblingService {
    pub(crate) cluster: ClusterName,
    pub(crate) source: watch::Receiver<Arc<SourceState>>,
    pub(crate) token_keys: TokenKeys,
    pub(crate) shutdown: CancellationToken,
}

impl SiblingService {
    /// Refuses other clusters: rules never leave their cluster.
    fn admit(&self, request: &Request<Filler>) -> Result<(), Status> {
        if *caller::calling_gateway(request)?.cluster() != self.cluster {
            return Err(Status::permission_denied("only gateways of the same cluster may copy its state"));
        }
        Ok(())
    }
}

async fn encode(state: impl Serialize + Send + 'static) -> Result<SavedState, Status> {
    match spawn_blocking(move || serde_json::to_vec(&state)).await {
        Ok(Ok(json)) => Ok(SavedState { json }),
        _ => Err(Status::internal("cannot encode the copy")),
    }
}

#[tonic::async_trait]
impl sibling_server::Sibling for SiblingService {
    type WatchCatalogStream = BoxStream<'static, Result<SavedState, Status>>;

    async fn get_token_keys(&self, request: Request<Filler>) -> Result<Response<SavedState>, Status> {
        self.admit(&request)?;
        encode(self.token_keys.all()).await.map(Response::new)
    }

    async fn watch_catalog(&self, request: Request<Filler>) -> Result<Response<Self::WatchCatalogStream>, Status> {
        self.admit(&request)?;
        let mut source = self.source.clone();
        source.mark_changed();
        let copies = futures_util::stream::unfold((source, Duration::ZERO), |(mut source, pause)| async move {
            sleep(pause).await;
            source.changed().await.ok()?;
            let copy = source.borrow_and_update().catalog.saved_copy(SystemTime::now().into());
            Some((encode(copy).await, (source, COPY_INTERVAL)))
        });
        Ok(Response::new(copies.take_until(self.shutdown.clone().cancelled_owned()).boxed()))
    }
}

/// Returns a client for a sibling, unless it has a later version: ignoring its new fields could weaken a policy.
fn client_for(catch_up: &CatchUp, sibling: NodeId) -> Option<SiblingClient<Channel>> {
    let known = catch_up.read();
    known.peers.get(&sibling).filter(|peer| peer.protocol <= LATEST)?;
    let address = PeerAddress::from(known.registry.nodes().get(&sibling)?);
    Some(SiblingClient::new(catch_up.replica.dialer().channel(&address)).max_decoding_message_size(COPY_BYTES_MAX))
}

/// Follows the catalog of the freshest sibling, until this gateway has read the API server itself.
pub(crate) async fn copy_catalog(mut catch_up: CatchUp, fallback: FallbackCatalog) {
    while catch_up.read().view.catalog.is_saved() {
        let sibling = catch_up.read().fresher_sibling();
        let Some(client) = sibling.and_then(|sibling| client_for(&catch_up, sibling)) else {
            catch_up.changed().await;
            continue;
        };
        let replaced = async {
            while catch_up.read().fresher_sibling() == sibling {
                catch_up.changed().await;
            }
        };
        tokio::select! {
            () = replaced => {}
            ended = follow_catalog(client, &fallback) => {
                tracing::debug!(?ended, "the stream of a sibling's catalog ended");
                sleep(COPY_INTERVAL).await;
            }
        }
    }
}

async fn follow_catalog(mut client: SiblingClient<Channel>, fallback: &FallbackCatalog) -> anyhow::Result<()> {
    let mut copies = client.watch_catalog(Filler::default()).await?.into_inner();
    tracing::info!("using a sibling's catalog until the Kubernetes API answers");
    while let Some(copy) = copies.message().await? {
        let catalog: LocalCatalog = spawn_blocking(move || serde_json::from_slice(&copy.json)).await??;
        fallback.replace(&catalog);
    }
    Ok(())
}

/// Copies the newer JWT keys of each sibling that comes up. Runs until dropped.
pub(crate) async fn copy_token_keys(mut catch_up: CatchUp, keys: TokenKeys) {
    let mut copied = BTreeSet::new();
    loop {
        let up: BTreeSet<NodeId> = catch_up.read().siblings(Reach::Up).collect();
        let mut failed = BTreeSet::new();
        for sibling in up.difference(&copied) {
            if let Some(client) = client_for(&catch_up, *sibling)
                && let Err(error) = request_keys(client, &keys).await
            {
                tracing::debug!(%error, "cannot copy a sibling's keys of token issuers");
                failed.insert(*sibling);
            }
        }
        catch_up.has_asked_for_keys.fetch_or(!up.is_empty(), Ordering::Relaxed);
        copied = &up - &failed;

        if !failed.is_empty() {
            sleep(COPY_INTERVAL).await;
        } else if catch_up.peers.changed().await.is_err() {
            return;
        }
    }
}

async fn request_keys(mut client: SiblingClient<Channel>, keys: &TokenKeys) -> anyhow::Result<()> {
    let copy = timeout(KEYS_WITHIN, client.get_token_keys(Filler::default())).await??.into_inner();
    if keys.adopt_newer(serde_json::from_slice(&copy.json)?) {
        sleep(KEYS_APPLIED_AFTER).await;
    }
    Ok(())
}
