//! The metrics of the memory budget, which are read from its ledger at each scrape.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

use crate::memory;

#[derive(Debug)]
pub(super) struct MemoryMetrics;

impl Collector for MemoryMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let usage = memory::usage();
        for (name, help, value) in [
            ("stream_buffer_bytes", "Bytes that wait in the buffers of streams.", usage.buffered),
            ("stream_buffer_budget_bytes", "The budget for these buffers.", usage.budget()),
            ("streams_blocked", "Streams whose receivers accept no data.", usage.blocked),
        ] {
            ConstGauge::new(value as u64).encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        }

        let help = "Requests and connections that were refused, because the container's memory is nearly used up.";
        let refusals = encoder.encode_descriptor("memory_refusals", help, None, MetricType::Counter)?;
        ConstCounter::new(memory::refusals()).encode(refusals)
    }
}
