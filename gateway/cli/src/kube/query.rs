//! `--context` for users who may not exec into the gateways' pods: the command's side of a
//! [query](isthmus_config::kube::query).

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use http::StatusCode;
use isthmus_config::kube::query::{QueryAnswer, QueryRequest, QueryTicket, ReadScope, TicketName};
use isthmus_identity::{random_digest, sha256};
use isthmus_model::name::Label;
use kube::api::{DynamicObject, PostParams};
use kube::{Api, Client};
use serde::Deserialize;
use serde_json::json;

use super::{client, to_io_error};
use crate::actor::REASON;

/// How many random names are tried for a ticket. Other commands hold a name for milliseconds.
const TICKET_ATTEMPTS: usize = 8;
/// The prefix of the API server's message for a webhook that it cannot reach, or that lacks the path.
const WEBHOOK_FAILED: &str = "Internal error occurred: failed calling webhook \"query.isthmus.dev\"";

/// A request to the admin API.
pub(crate) struct AdminQuestion<'a> {
    pub(crate) method: &'a str,
    pub(crate) path: &'a str,
    pub(crate) body: &'a str,
}

/// A client's way to ask as a reader. Clones share what RBAC has refused, so that a command which polls does not fill
/// the cluster's audit log with refusals.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadAccess {
    /// The namespace that the command is about. By default, that of the kubeconfig's context.
    pub(crate) namespace: Option<Label>,
    is_exec_refused: Arc<AtomicBool>,
    is_cluster_refused: Arc<AtomicBool>,
}

impl ReadAccess {
    /// Whether the user may not exec into the gateways' pods.
    pub(crate) fn is_needed(&self) -> bool {
        self.is_exec_refused.load(Relaxed)
    }

    pub(crate) fn record_refused_exec(&self) {
        self.is_exec_refused.store(true, Relaxed);
    }

    /// Returns the namespace that the command asks about, once it is known that the user may not read the whole cluster.
    pub(crate) fn readable_namespace(&self, client: &Client) -> Option<String> {
        self.is_cluster_refused.load(Relaxed).then(|| self.namespace_in(client).to_owned())
    }

    fn namespace_in<'a>(&'a self, client: &'a Client) -> &'a str {
        self.namespace.as_ref().map_or_else(|| client.default_namespace(), Label::as_str)
    }

    /// Asks with the widest scope that the user has. The error is `PermissionDenied` if there is none.
    pub(crate) async fn ask(&self, context: &str, question: &AdminQuestion<'_>) -> io::Result<QueryAnswer> {
        let client = client(Some(context)).await.map_err(io::Error::other)?;
        let namespace = self.namespace_in(&client).parse().map_err(io::Error::other)?;
        if question.path == "/v1/tap" {
            return ask_within(client, &ReadScope::Tap(namespace), question).await;
        }
        if !self.is_cluster_refused.load(Relaxed) {
            match ask_within(client.clone(), &ReadScope::Cluster, question).await {
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                    self.is_cluster_refused.store(true, Relaxed);
                }
                answer => return answer,
            }
        }
        ask_within(client, &ReadScope::Namespace(namespace), question).await
    }
}

async fn ask_within(client: Client, scope: &ReadScope, question: &AdminQuestion<'_>) -> io::Result<QueryAnswer> {
    let objects = scope.api(client);
    let request = store_ticket(&objects, scope, question).await?;

    let object = DynamicObject::new("request", &scope.resource()).data(json!({ "spec": { "request": request } }));
    let dry_run = PostParams { dry_run: true, ..PostParams::default() };
    let answered = objects.create(&dry_run, &object).await.map_err(describe)?;
    let unanswered = |_| io::Error::other("the gateways' webhook was not asked; `isthmus upgrade` installs it again");
    QueryAnswer::deserialize(&answered.data["status"]).map_err(unanswered)
}

/// Stores a ticket under a free name, and returns the text of the request that redeems it.
async fn store_ticket(
    objects: &Api<DynamicObject>,
    scope: &ReadScope,
    question: &AdminQuestion<'_>,
) -> io::Result<String> {
    for _ in 0..TICKET_ATTEMPTS {
        let nonce = random_digest().map_err(io::Error::other)?;
        let name = TicketName(nonce.0[0]);
        let request = QueryRequest {
            ticket: name,
            nonce,
            method: question.method.to_owned(),
            path: question.path.to_owned(),
            body: question.body.to_owned(),
            reason: REASON.get().cloned(),
        };
        let request = json!(request).to_string();
        let ticket = QueryTicket { digest: sha256(request.as_bytes()), user: String::new() };
        let object = DynamicObject::new(&name.to_string(), &scope.resource()).data(json!({ "spec": ticket }));
        match objects.create(&PostParams::default(), &object).await {
            Ok(_) => return Ok(request),
            Err(kube::Error::Api(status)) if status.is_already_exists() => {}
            Err(error) => return Err(describe(error)),
        }
    }
    Err(io::Error::new(io::ErrorKind::ResourceBusy, "too many queries wait for an answer"))
}

fn describe(error: kube::Error) -> io::Error {
    let kube::Error::Api(status) = &error else { return to_io_error(error) };
    if let Some(cause) = status.message.strip_prefix(WEBHOOK_FAILED) {
        return io::Error::new(io::ErrorKind::ConnectionRefused, format!("no gateway answers the API server{cause}"));
    }
    // The gateway's own refusal.
    if let Some((_, reason)) = status.message.split_once("denied the request: isthmus: ") {
        let is_busy = status.code == StatusCode::SERVICE_UNAVAILABLE;
        return io::Error::new(if is_busy { io::ErrorKind::ResourceBusy } else { io::ErrorKind::InvalidData }, reason);
    }
    to_io_error(error)
}
