//! Queries: requests to the admin API that pass the Kubernetes API server, so that its RBAC decides who may read.
//!
//! A query takes two steps, each a `create` of the kind for its [`ReadScope`]:
//!
//! 1. The command stores a **ticket**, which has the digest of its request. The API server authorizes that, and the
//!    gateways' webhook adds the user's name.
//! 2. The command sends the request itself as a dry run. The webhook reads the ticket from the API server, deletes it,
//!    and puts the answer into the object's status. Neither request nor answer is stored.
//!
//! The ticket is the proof. The API server presents no certificate to a webhook, so any pod could send a review with a
//! user's name in it, but only the API server can store a ticket. An APIService would get a proven name with each
//! request, but while it is unavailable, no namespace can be deleted. Exec, port-forward and the proxy of a Service
//! tell a pod nothing about the user.

use std::fmt;
use std::io::{self, Read, Write};

use data_encoding::BASE64;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use isthmus_model::name::Label;
use isthmus_model::value::digest::Digest;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::{Api, Client};
use serde::{Deserialize, Serialize};

const GROUP: &str = "isthmus.dev";
const VERSION: &str = "v1alpha1";
/// The kinds, each with its plural. They differ only so that RBAC can grant them separately.
const QUERY: (&str, &str) = ("Query", "queries");
const TAP: (&str, &str) = ("Tap", "taps");
const CLUSTER_QUERY: (&str, &str) = ("ClusterQuery", "clusterqueries");

/// The part of the admin API that a reader has the right to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReadScope {
    /// The services, workloads and calls of one namespace.
    Namespace(Label),
    /// The requests that the services of one namespace get, with their paths.
    Tap(Label),
    /// The state of the cluster and its federation.
    Cluster,
}

impl ReadScope {
    /// Returns the scope of an object of `kind` in `namespace`. `None` for other kinds.
    #[must_use]
    pub fn of_object(kind: &str, namespace: Option<Label>) -> Option<Self> {
        let namespaced = namespace.into_iter().flat_map(|name| [Self::Namespace(name.clone()), Self::Tap(name)]);
        namespaced.chain([Self::Cluster]).find(|scope| scope.kind().0 == kind)
    }

    /// The kinds of all scopes.
    #[must_use]
    pub fn resources() -> [ApiResource; 3] {
        [QUERY, TAP, CLUSTER_QUERY].map(resource)
    }

    /// The kind of this scope.
    #[must_use]
    pub fn resource(&self) -> ApiResource {
        resource(self.kind())
    }

    /// The namespace, unless the scope is the whole cluster.
    #[must_use]
    pub fn namespace(&self) -> Option<&Label> {
        match self {
            Self::Namespace(namespace) | Self::Tap(namespace) => Some(namespace),
            Self::Cluster => None,
        }
    }

    /// The API for the objects of this scope.
    #[must_use]
    pub fn api(&self, client: Client) -> Api<DynamicObject> {
        match self.namespace() {
            Some(namespace) => Api::namespaced_with(client, namespace.as_str(), &self.resource()),
            None => Api::all_with(client, &self.resource()),
        }
    }

    fn kind(&self) -> (&'static str, &'static str) {
        match self {
            Self::Namespace(_) => QUERY,
            Self::Tap(_) => TAP,
            Self::Cluster => CLUSTER_QUERY,
        }
    }
}

fn resource((kind, plural): (&str, &str)) -> ApiResource {
    ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(GROUP, VERSION, kind), plural)
}

/// The name of a ticket. There are only 256, which bounds what the readers of a namespace can store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TicketName(pub u8);

impl TicketName {
    /// Parses an object's name.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        let parsed = Self(name.strip_prefix("ticket-")?.parse().ok()?);
        (parsed.to_string() == name).then_some(parsed)
    }
}

impl fmt::Display for TicketName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ticket-{}", self.0)
    }
}

/// The `spec` of a ticket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueryTicket {
    /// The SHA-256 digest of the text of its [`QueryRequest`].
    pub digest: Digest,
    /// The user who created it. The webhook replaces whatever the command wrote.
    #[serde(default)]
    pub user: String,
}

/// A request to the admin API. Its JSON text is `spec.request` of the dry run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueryRequest {
    /// The ticket with this request's digest.
    pub ticket: TicketName,
    /// Random bytes, so that nobody else can guess the request and redeem its ticket.
    pub nonce: Digest,
    /// The HTTP method.
    pub method: String,
    /// The path and query.
    pub path: String,
    /// The body.
    pub body: String,
    /// The user's reason, for the gateway's log.
    pub reason: Option<String>,
}

/// The admin API's response, as `status` of the dry run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueryAnswer {
    /// The HTTP status.
    pub code: u16,
    /// The body, as gzip in base64.
    pub body: String,
}

impl QueryAnswer {
    /// Compresses a response.
    #[must_use]
    pub fn new(code: u16, body: &[u8]) -> Self {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        let compressed = encoder.write_all(body).and_then(|()| encoder.finish());
        Self { code, body: BASE64.encode(&compressed.expect("writing to memory does not fail")) }
    }

    /// Returns the body, or its first `bytes_max` bytes.
    ///
    /// # Errors
    /// When it is not gzip in base64.
    pub fn decompress(&self, bytes_max: usize) -> io::Result<Vec<u8>> {
        let compressed = BASE64.decode(self.body.as_bytes()).map_err(io::Error::other)?;
        let mut body = Vec::new();
        GzDecoder::new(compressed.as_slice()).take(bytes_max as u64).read_to_end(&mut body)?;
        Ok(body)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_ticket_has_exactly_one_name() {
        assert_eq!(TicketName::parse("ticket-255"), Some(TicketName(255)));
        for other in ["ticket-256", "ticket-07", "ticket-+7", "7", ""] {
            assert_eq!(TicketName::parse(other), None, "{other}");
        }
    }

    #[test]
    fn a_namespaced_kind_never_has_the_scope_of_the_cluster() {
        let shop = || "shop".parse::<Label>().expect("valid");
        assert_eq!(ReadScope::of_object("Query", Some(shop())), Some(ReadScope::Namespace(shop())));
        assert_eq!(ReadScope::of_object("Tap", Some(shop())), Some(ReadScope::Tap(shop())));
        assert_eq!(ReadScope::of_object("ClusterQuery", None), Some(ReadScope::Cluster));
        assert_eq!(ReadScope::of_object("Query", None), None);
        assert_eq!(ReadScope::of_object("Pod", Some(shop())), None);
    }
}
