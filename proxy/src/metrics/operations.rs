//! The metric of requests by route and gRPC method.

use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;

use crate::observe::operations::{Operations, ServiceOperations};
use crate::observe::pairs::ReporterSide;

/// The labels of a series, and its value.
type OperationSample = ([(&'static str, String); 8], u64);

#[derive(Debug)]
pub(super) struct OperationMetrics(pub(super) Arc<Operations>);

impl Collector for OperationMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let services = self.0.current();
        if services.is_empty() {
            return Ok(());
        }
        let help = "Finished requests that match a route or call a gRPC method.";
        let mut family = encoder.encode_descriptor("operation_requests", help, None, MetricType::Counter)?;
        for (labels, count) in services.iter().flat_map(|service| samples(service)) {
            ConstCounter::new(count).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}

/// Returns a service's series. No value needs an escape: each is a checked name or a number.
fn samples(operations: &ServiceOperations) -> Vec<OperationSample> {
    let reporter = if operations.reporter == ReporterSide::Source { "source" } else { "destination" };
    let service = operations.service.name();
    let mut samples = Vec::new();
    operations.for_each_series(|method, series| {
        for (outcome, count) in &series.outcomes.0 {
            let labels = [
                ("reporter", reporter.to_owned()),
                ("service", service.clone()),
                ("cluster", series.cluster.as_ref().map(ToString::to_string).unwrap_or_default()),
                ("route", series.route.as_deref().unwrap_or_default().to_owned()),
                ("grpc_method", method.to_owned()),
                ("response_code", outcome.code.to_string()),
                ("grpc_response_status", outcome.grpc_status.map(|status| status.to_string()).unwrap_or_default()),
                ("response_flags", outcome.flag.to_owned()),
            ];
            samples.push((labels, *count));
        }
    });
    samples
}
