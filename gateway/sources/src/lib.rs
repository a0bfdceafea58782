//! The sources of a cluster's own services and rules, each watched for changes: a directory of Kubernetes manifests
//! ([`ObjectSource::directory`]), or the Kubernetes API ([`ObjectSource::kubernetes`]).
//!
//! The path of a change in a directory, which is also the order in which to read the modules:
//!
//! 1. `watch`: schedules a scan when inotify signals a change, and publishes the result through [`ObjectSource`].
//! 2. `scan`, using `walk`: lists the files, finds the changed ones and reads them, all within limits.
//! 3. `document`: parses one file into objects with line numbers, each document separately.
//! 4. `object`: validates each object: a Service, EndpointSlice, ServiceExport, route or policy.
//! 5. `index`: decides which objects are in effect, given the current and previous contents of every file.
//! 6. `catalog`: joins the objects into the [`LocalCatalog`](isthmus_model::catalog::LocalCatalog).
//!
//! Steps 3 to 6 are pure. The Kubernetes source, `kube`, shares steps 4 and 6: it watches each kind on the API server,
//! and has its own index. It saves its last catalog, for a gateway that starts while the API server is unreachable.
//!
//! # Input from a directory
//!
//! Every `.yaml`, `.yml` and `.json` file under the directory is read, with any number of YAML documents, including
//! `kind: List`: `v1` Service, `discovery.k8s.io/v1` EndpointSlice, and `multicluster.x-k8s.io` ServiceExport
//! (`v1alpha1` and `v1beta1`); for routes, ingress and egress, `gateway.networking.k8s.io` HTTPRoute and
//! `networking.istio.io` ServiceEntry. [`ObjectKind`] has the full list. Other built-in Kubernetes kinds (Deployment,
//! Namespace, ...) are silently ignored, so that a directory of an application's manifests can be used as it is; an
//! unknown kind is reported. Annotations on an EndpointSlice supply the properties of its pods, which the Kubernetes
//! source reads from the pods themselves:
//!
//! | annotation | meaning |
//! | --- | --- |
//! | `isthmus.dev/sidecar-port: "15006"` | the endpoints have a sidecar, whose inbound listener is on this port; absent: no sidecar |
//! | `isthmus.dev/service-account: reviews` | the service account that the endpoints run as; absent: `default` |
//!
//! # Invalid input in a directory
//!
//! Invalid input becomes a [`Problem`] with file, line and reason, and the object keeps its last valid state. An object
//! is withdrawn only if it is cleanly absent: its file was deleted, or its document was removed from an otherwise
//! readable file. `versions` carries that state over a restart.
//!
//! Deliberately unsupported: finding endpoints by selectors and pods (the author of the files also writes the
//! EndpointSlices), slices of the type FQDN (a Service lists host names in an annotation), and ports that are not TCP.

mod annotations;
mod catalog;
mod check;
mod document;
mod index;
pub mod jwks;
mod kube;
mod manifests;
mod object;
mod problem;
mod saved;
mod scan;
mod shares;
mod source;
mod versions;
mod walk;
mod watch;

pub use check::{Checked, CrossReference, GroupKind, ObjectIdentity, check};
pub use kube::{
    ALIAS_CLUSTER_LABEL, ALIAS_HOST_LABEL, ALIAS_OF_LABEL, CLAIMS_ANNOTATION, CONTROLLER, ClusterSurvey, Detached,
    GATEWAY_NAMESPACE, HOSTNAME_CONFLICT, IMPORT_NAME_LABEL, IMPORT_NAMESPACE_LABEL, INGRESS, INVALID_PARAMETERS,
    ISTIO_ONLY, IngressSharing, MCS_GROUP, MCS_KINDS, PROTOCOL_CONFLICT, Pauses, Remark, SERVES_ANNOTATION,
    SHARED_SERVICE, SIDECAR_LABEL, closed_reason, detached, listener_claims, name_in_istio, of_istio, of_set,
};
pub use object::service::EXTERNAL_NAME_ADVICE;
pub use object::{Aliases, OWN_LISTENERS_MAX, OwnListeners, ReadOptions};
pub use object::{EXCLUDED_PORTS, INCLUDED_PORTS, ISTIO_TLS_LABEL};
pub use object::{ObjectKey, ObjectKind, SERVICE_ACCOUNT_ANNOTATION, SIDECAR_PORT_ANNOTATION};
pub use problem::{PROBLEMS_MAX, Problem, ProblemCause, ProblemSeverity};
pub use saved::FallbackCatalog;
pub use source::{ObjectSource, SourceError, SourceState};
