//! Tracing settings.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::PerSide;

/// The sampling rate that selects all requests, in millionths.
pub const SHARE_MAX: u32 = 1_000_000;
/// Maximum number of tags that `Telemetry` objects add to one span.
pub const TAGS_MAX: usize = 32;

/// The tracing settings of a data plane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tracing {
    /// The collector.
    pub collector: Arc<Collector>,
    /// The sampling rate for traces that begin here, in millionths.
    pub sample: PerSide<u32>,
    /// Whether spans are reported.
    pub reports: PerSide<bool>,
    /// Additional span attributes.
    pub tags: PerSide<Arc<[Tag]>>,
}

/// An OpenTelemetry collector.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Collector {
    /// Its name or address: a service of the federation, or anything else.
    pub host: String,
    /// Its port.
    pub port: u16,
    /// Whether OTLP is sent over gRPC rather than HTTP.
    pub is_grpc: bool,
}

/// An attribute that an object adds to spans.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tag {
    /// Its name.
    pub name: String,
    /// The request header that provides the value.
    pub header: Option<String>,
    /// The value, if there is no such header.
    pub value: String,
}

/// The tracing overrides of a `Telemetry` object. `None` leaves a setting unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpanRules {
    /// The share of traces that are sampled, in millionths.
    pub sample: Option<u32>,
    /// Whether spans are reported.
    pub reports: Option<bool>,
    /// Additional span attributes.
    pub tags: Option<Arc<[Tag]>>,
}

impl Tracing {
    /// Creates the default settings for a collector and a sampling rate.
    #[must_use]
    pub fn new(collector: Collector, sample: u32) -> Self {
        Self {
            collector: Arc::new(collector),
            sample: PerSide::both(sample),
            reports: PerSide::both(true),
            tags: PerSide::both(Arc::from([])),
        }
    }

    /// Applies the overrides of one object.
    pub(super) fn follow(&mut self, rules: &PerSide<SpanRules>) {
        let sides = [
            (&rules.client, &mut self.sample.client, &mut self.reports.client, &mut self.tags.client),
            (&rules.server, &mut self.sample.server, &mut self.reports.server, &mut self.tags.server),
        ];
        for (rules, sample, reports, tags) in sides {
            *sample = rules.sample.unwrap_or(*sample);
            *reports = rules.reports.unwrap_or(*reports);
            if let Some(more) = &rules.tags {
                *tags = more.clone();
            }
        }
    }
}
