//! The text of `/metrics`, in OpenMetrics or Prometheus' text format.
//!
//! A pair of workloads takes about 30 kB of text, so the pairs are written one by one while the scraper reads. Their
//! series are written here and not by `prometheus-client`, which does not accept exemplars that are stored elsewhere.

mod labels;
mod pair_series;

use std::collections::VecDeque;
use std::fmt::{self, Write};

use bytes::Bytes;
use http::{HeaderMap, header};
use pair_series::PairSeries;
use prometheus_client::encoding::text::encode_registry;
use prometheus_client::registry::Registry;

use super::Metrics;

/// The media type of OpenMetrics.
pub(crate) const OPENMETRICS: &str = "application/openmetrics-text";
/// The last line of OpenMetrics.
const OPENMETRICS_END: &str = "# EOF\n";

/// The format of an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TextFormat {
    /// Prometheus' text format 0.0.4.
    Classic,
    OpenMetrics {
        has_exemplars: bool,
    },
}

impl TextFormat {
    fn accepted_by(asked: &HeaderMap) -> Self {
        let mut accepted = asked.get_all(header::ACCEPT).iter().filter_map(|accept| accept.to_str().ok());
        if accepted.any(|accept| accept.contains(OPENMETRICS)) {
            Self::OpenMetrics { has_exemplars: true }
        } else if asked.contains_key(header::ACCEPT) {
            Self::Classic
        } else {
            // Version 0.1 always served OpenMetrics. Some tools that read it send no `Accept`, and know no exemplars.
            Self::OpenMetrics { has_exemplars: false }
        }
    }

    /// Converts a text from OpenMetrics to this format.
    fn convert(self, text: String) -> Result<String, fmt::Error> {
        if self == Self::Classic { classic(&text) } else { Ok(text) }
    }
}

/// The text of one scrape, as a sequence of parts. It holds no lock, and keeps no pair in its table.
pub struct MetricsText {
    format: TextFormat,
    /// The series of the registry, until they are read.
    own: Option<Bytes>,
    pairs: PairSeries,
    /// The plug-ins' series, until they are read.
    plugins: Option<Bytes>,
    ending: VecDeque<Bytes>,
}

/// Returns the metrics in the format that the scraper accepts.
///
/// # Errors
/// Never for metrics whose names are valid.
pub fn expose(registry: &Registry, metrics: &Metrics, asked: &HeaderMap) -> Result<MetricsText, fmt::Error> {
    let format = TextFormat::accepted_by(asked);
    let mut own = String::new();
    encode_registry(&mut own, registry)?;
    let mut plugins = String::new();
    metrics.plugins.metrics().write(&mut plugins)?;

    let end = (format != TextFormat::Classic).then_some(Bytes::from_static(OPENMETRICS_END.as_bytes()));
    Ok(MetricsText {
        format,
        own: Some(format.convert(own)?.into()),
        pairs: PairSeries::new(metrics, format),
        plugins: Some(format.convert(plugins)?.into()),
        ending: end.into_iter().collect(),
    })
}

impl MetricsText {
    pub(super) fn content_type(&self) -> &'static str {
        match self.format {
            TextFormat::Classic => "text/plain; version=0.0.4; charset=utf-8",
            TextFormat::OpenMetrics { .. } => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }

    /// Continues the text with `parts`, which must end it as its format requires.
    pub(crate) fn ending_with(self, parts: impl IntoIterator<Item = Bytes>) -> Self {
        Self { ending: parts.into_iter().collect(), ..self }
    }
}

impl Iterator for MetricsText {
    type Item = Result<Bytes, fmt::Error>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(own) = self.own.take() {
            return Some(Ok(own));
        }
        if let Some(series) = self.pairs.next() {
            return Some(series.map(Bytes::from));
        }
        self.plugins.take().or_else(|| self.ending.pop_front()).map(Ok)
    }
}

/// Converts OpenMetrics to Prometheus' text format 0.0.4, where a counter's metadata has the suffix `_total` and there
/// are no units.
fn classic(text: &str) -> Result<String, fmt::Error> {
    let mut written = String::with_capacity(text.len());
    let mut help = "";
    for line in text.lines() {
        if let Some(about) = line.strip_prefix("# HELP ") {
            help = about.split_once(' ').map_or("", |(_, help)| help);
        } else if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|about| about.split_once(' ')) {
            let suffix = if kind == "counter" { "_total" } else { "" };
            let kind = if kind == "unknown" { "untyped" } else { kind };
            write!(written, "# HELP {name}{suffix} {help}\n# TYPE {name}{suffix} {kind}\n")?;
        } else if !line.starts_with("# ") {
            writeln!(written, "{line}")?;
        }
    }
    Ok(written)
}

#[cfg(test)]
mod tests;
