//! Serves the gateway's clients: sidecars on the control port, other clusters on the east-west port, and clients without
//! a sidecar at the ingress and on virtual addresses. `expiry` knows when the certificates of these ports end.

pub mod control;
pub(crate) mod east_west;
pub mod expiry;
pub mod ingress;
pub mod vips;
