//! The state of an overloaded instance, as operators see it.

use isthmus_model::name::ServiceName;

/// One data plane's report about an instance for which it sheds requests.
#[derive(Clone, Debug, PartialEq)]
pub struct OverloadReport {
    /// The called service.
    pub service: ServiceName,
    /// A hash of the instance's address. Several data planes may report the same instance.
    pub instance: u64,
    /// The number of requests that the instance gets at once.
    pub limit: u32,
    /// The requests per second that the instance gets.
    pub admitted_per_sec: f64,
    /// The requests per second that are refused, or whose callers give up while they wait.
    pub shed_per_sec: f64,
}
