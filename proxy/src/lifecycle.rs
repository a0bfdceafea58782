//! Ends or moves sessions and connections when an instance leaves its service, or a gateway stops.

mod departure;
pub(crate) mod drain;
pub(crate) mod moves;
