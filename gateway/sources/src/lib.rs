//! The source of a cluster's own services: a directory of Kubernetes manifests, watched for changes.
//!
//! The path of a change, which is also the order in which to read the modules:
//!
//! 1. `watch`: the shell. inotify signals a change; [`Source`] publishes the result.
//! 2. `scan`, using `walk`: lists the files, finds the changed ones and reads them, all within limits.
//! 3. `document`: parses one file into objects with line numbers, each document separately.
//! 4. `object`: validates a Service, EndpointSlice or ServiceExport.
//! 5. `index`: decides which objects are in effect, given the current and previous contents of every file.
//! 6. `catalog`: joins the objects into the [`LocalCatalog`](isthmus_model::catalog::LocalCatalog).
//!
//! Steps 3 to 6 are pure. Another source of the same objects starts at step 4.
//!
//! # Input
//!
//! Every `.yaml`, `.yml` and `.json` file under the directory is read, with any number of YAML documents, including
//! `kind: List`: `v1` Service, `discovery.k8s.io/v1` EndpointSlice, and `multicluster.x-k8s.io` ServiceExport
//! (`v1alpha1` and `v1beta1`); for routes, ingress and egress, `gateway.networking.k8s.io` HTTPRoute and
//! `networking.istio.io` ServiceEntry. [`Kind`] has the full list. Other built-in Kubernetes kinds (Deployment,
//! Namespace, ...) are silently ignored, so that a directory of an application's manifests can be used as it is; an
//! unknown kind is reported. Annotations on an EndpointSlice supply the properties of its pods:
//!
//! | annotation | meaning |
//! | --- | --- |
//! | `isthmus.dev/sidecar-port: "15006"` | the endpoints have a sidecar, whose inbound listener is on this port; absent: no sidecar |
//! | `isthmus.dev/service-account: reviews` | the service account that the endpoints run as; absent: `default` |
//!
//! # Invalid input
//!
//! Invalid input becomes a [`Problem`] with file, line and reason, and the object keeps its last valid state. An object
//! is withdrawn only if it is cleanly absent: its file was deleted, or its document was removed from an otherwise
//! readable file.
//!
//! Deliberately unsupported: selectors and pods (the author of the files also writes the EndpointSlices), FQDN
//! endpoints, and ports that are not TCP.

mod catalog;
mod check;
mod document;
mod index;
pub mod jwks;
mod kube;
mod manifests;
mod object;
mod problem;
mod scan;
mod source;
mod walk;
mod watch;

pub use catalog::WITHOUT_GRANT;
pub use check::{Checked, Reference, Target, check};
pub use kube::{
    Detached, GATEWAY_NAMESPACE, HOSTNAME_CONFLICT, IMPORT_NAME_LABEL, IMPORT_NAMESPACE_LABEL, INGRESS,
    INVALID_PARAMETERS, SIDECAR_LABEL, detached, of_istio,
};
pub use object::SHARE_LOST;
pub use object::{Kind, ObjectKey, SERVICE_ACCOUNT_ANNOTATION, SIDECAR_PORT_ANNOTATION};
pub use object::{OPAQUE_PORTS, OWN_LISTENERS_MAX, OwnListeners, ReadOptions};
pub use problem::{PROBLEMS_MAX, Problem, Severity};
pub use source::{Source, SourceError, SourceState};
