//! External processors, which modify requests and responses in transit: Envoy's `ext_proc`.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::name::ServiceName;

/// Maximum number of processors in one rule.
pub const PROCESSORS_MAX: usize = 8;

/// A service that gets the requests of a rule, and their responses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Processor {
    /// The service.
    pub service: ServiceName,
    /// Its port.
    pub port: u16,
    /// The timeout for each message.
    pub timeout: Duration,
    /// Whether requests continue when the processor does not answer.
    pub fail_open: bool,
    /// The parts of requests that the processor gets.
    pub request: Processed,
    /// The parts of responses that the processor gets.
    pub response: Processed,
}

/// The parts of a message that are sent to a processor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Processed {
    /// Nothing.
    #[default]
    Nothing,
    /// The headers.
    Headers,
    /// The headers, and then the whole body.
    Whole,
}
