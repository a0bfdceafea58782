//! Writes the series of workload pairs, without the metrics and labels that the telemetry settings remove.
//!
//! Both formats need all series of a metric together, so each metric takes one pass over the pairs.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt::{self, Write};
use std::hash::{BuildHasher, RandomState};
use std::ops::AddAssign;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::SystemTime;

use isthmus_model::rules::telemetry::{DURATION_BOUNDS, MetricRule, TelemetrySettings};

use super::TextFormat;
use super::labels::{Label, pair_labels, write_label};
use crate::metrics::Metrics;
use crate::observe::flow::NONE;
use crate::observe::pairs::{CallProtocol, Distribution, Exemplar, LENGTH_BOUNDS, Pair, PairKey, ReporterSide};

/// The source of a metric's values in a pair. An index selects the direction: from the client, or to it.
#[derive(Clone, Copy)]
enum PairValue {
    Requests,
    Durations,
    Lengths(usize),
    Opened,
    TcpBytes(usize),
    Closed,
}

/// One of Istio's standard metrics.
struct PairMetric {
    name: &'static str,
    help: &'static str,
    value: PairValue,
}

static METRICS: [PairMetric; 8] = [
    PairMetric { name: "istio_requests", help: "Finished requests", value: PairValue::Requests },
    PairMetric {
        name: "istio_request_duration_milliseconds",
        help: "Time from a request to the last byte of its response",
        value: PairValue::Durations,
    },
    PairMetric { name: "istio_request_bytes", help: "Lengths of the bodies of requests", value: PairValue::Lengths(0) },
    PairMetric {
        name: "istio_response_bytes",
        help: "Lengths of the bodies of responses",
        value: PairValue::Lengths(1),
    },
    PairMetric { name: "istio_tcp_connections_opened", help: "Connections that began", value: PairValue::Opened },
    PairMetric { name: "istio_tcp_received_bytes", help: "Bytes that clients sent", value: PairValue::TcpBytes(0) },
    PairMetric { name: "istio_tcp_sent_bytes", help: "Bytes that clients got", value: PairValue::TcpBytes(1) },
    PairMetric { name: "istio_tcp_connections_closed", help: "Connections that ended", value: PairValue::Closed },
];

impl PairMetric {
    fn is_of_connections(&self) -> bool {
        matches!(self.value, PairValue::Opened | PairValue::TcpBytes(_) | PairValue::Closed)
    }

    /// Returns the metric's metadata in OpenMetrics.
    fn metadata(&self) -> String {
        let Self { name, help, value } = self;
        let kind = if matches!(value, PairValue::Durations | PairValue::Lengths(_)) { "histogram" } else { "counter" };
        format!("# HELP {name} {help}\n# TYPE {name} {kind}\n")
    }
}

/// The text of all pairs that existed when a scrape began, in parts of one pair and metric.
pub(super) struct PairSeries {
    format: TextFormat,
    settings: Arc<TelemetrySettings>,
    pairs: Vec<Weak<Pair>>,
    remaining_metrics: std::slice::Iter<'static, PairMetric>,
    pass: Option<MetricPass>,
}

impl PairSeries {
    pub(super) fn new(metrics: &Metrics, format: TextFormat) -> Self {
        Self {
            format,
            settings: metrics.telemetry.settings(),
            pairs: metrics.pairs.current().iter().map(Arc::downgrade).collect(),
            remaining_metrics: METRICS.iter(),
            pass: None,
        }
    }
}

impl Iterator for PairSeries {
    type Item = Result<String, fmt::Error>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(pass) = self.pass.as_mut().filter(|pass| !pass.remaining.is_empty()) {
                return Some(pass.write_next_group(self.format));
            }
            let metric = self.remaining_metrics.next()?;
            self.pass = Some(MetricPass::new(metric, self.settings.clone(), &self.pairs));
        }
    }
}

/// One metric's pass over the pairs.
///
/// Series that differ only in removed labels must be merged, because scrapers reject duplicates. Their pairs are
/// therefore in one group, which is written in one step.
struct MetricPass {
    metric: &'static PairMetric,
    settings: Arc<TelemetrySettings>,
    /// The pairs that are not written yet, sorted by the number of their group.
    remaining: Vec<(u64, Weak<Pair>)>,
    has_series: bool,
}

impl MetricPass {
    fn new(metric: &'static PairMetric, settings: Arc<TelemetrySettings>, pairs: &[Weak<Pair>]) -> Self {
        let mut pass = Self { metric, settings, remaining: Vec::new(), has_series: false };
        let mut rules =
            [ReporterSide::Source, ReporterSide::Destination].into_iter().filter_map(|side| pass.rule(side));
        let removes_labels = rules.any(|rule| !rule.removed.is_empty());

        let hasher = RandomState::new();
        for (position, pair) in (0..).zip(pairs.iter().filter_map(Weak::upgrade)) {
            if pass.covers(&pair.key) {
                let group = if removes_labels { hasher.hash_one(pass.labels(&pair.key, [])) } else { position };
                pass.remaining.push((group, Arc::downgrade(&pair)));
            }
        }
        pass.remaining.sort_unstable_by_key(|(group, _)| *group);
        pass
    }

    fn rule(&self, reporter: ReporterSide) -> Option<&MetricRule> {
        let measured = &self.settings.measured;
        let rules = if reporter == ReporterSide::Source { &measured.client } else { &measured.server };
        rules.iter().find(|rule| rule.metric == self.metric.name)
    }

    /// Whether the metric has series for the pair.
    fn covers(&self, key: &PairKey) -> bool {
        let is_disabled = self.rule(key.reporter).is_some_and(|rule| rule.is_disabled == Some(true));
        !is_disabled && (key.protocol == CallProtocol::Tcp) == self.metric.is_of_connections()
    }

    /// Returns the pair's labels and `further` ones as text, except those that are removed.
    fn labels<'a>(&self, key: &'a PairKey, further: impl IntoIterator<Item = Label<'a>>) -> String {
        let rule = self.rule(key.reporter);
        let mut text = String::new();
        for label in pair_labels(key).into_iter().chain(further) {
            if rule.is_none_or(|rule| !rule.removed.contains(label.0)) {
                write_label(&label, &mut text);
            }
        }
        text
    }

    /// Takes the pairs of the next group that still exist.
    fn take_group(&mut self) -> Vec<Arc<Pair>> {
        let next = self.remaining.last().map(|(group, _)| *group);
        let mut pairs = Vec::new();
        while let Some((_, pair)) = self.remaining.pop_if(|(group, _)| Some(*group) == next) {
            pairs.extend(pair.upgrade());
        }
        pairs
    }

    /// Returns the series of the next group. The metric's metadata precedes its first series.
    fn write_next_group(&mut self, format: TextFormat) -> Result<String, fmt::Error> {
        let pairs = self.take_group();
        let name = self.metric.name;
        let mut text = String::new();
        match self.metric.value {
            PairValue::Durations => {
                let has_exemplars = format == TextFormat::OpenMetrics { has_exemplars: true };
                for (labels, mut durations) in self.histograms(&pairs, |pair| pair.lock_counts().milliseconds.clone()) {
                    durations.exemplar.take_if(|_| !has_exemplars);
                    write_histogram(name, &labels, &durations, &DURATION_BOUNDS, &mut text)?;
                }
            }
            PairValue::Lengths(way) => {
                for (labels, lengths) in self.histograms(&pairs, |pair| pair.lock_counts().lengths[way].clone()) {
                    write_histogram(name, &labels, &lengths, &LENGTH_BOUNDS, &mut text)?;
                }
            }
            PairValue::Requests => self.write_counters(&pairs, request_counts, &mut text)?,
            PairValue::Closed => self.write_counters(&pairs, closed_counts, &mut text)?,
            PairValue::Opened => self.write_counters(&pairs, |pair| unflagged(pair.lock_counts().opened), &mut text)?,
            PairValue::TcpBytes(way) => {
                self.write_counters(&pairs, |pair| unflagged(pair.bytes[way].load(Ordering::Relaxed)), &mut text)?;
            }
        }

        if !self.has_series && !text.is_empty() {
            self.has_series = true;
            text.insert_str(0, &format.convert(self.metric.metadata())?);
        }
        Ok(text)
    }

    fn histograms<V: AddAssign>(&self, pairs: &[Arc<Pair>], read: impl Fn(&Pair) -> V) -> BTreeMap<String, V> {
        let mut sums = BTreeMap::new();
        for pair in pairs {
            add_to(&mut sums, self.labels(&pair.key, []), read(pair));
        }
        sums
    }

    fn write_counters(
        &self,
        pairs: &[Arc<Pair>],
        read: impl Fn(&Pair) -> LabelledCounts,
        text: &mut String,
    ) -> fmt::Result {
        let mut sums = BTreeMap::new();
        for pair in pairs {
            for (further, count) in read(pair) {
                add_to(&mut sums, self.labels(&pair.key, further), count);
            }
        }

        for (labels, count) in sums {
            writeln!(text, "{}_total{{{labels}}} {count}", self.metric.name)?;
        }
        Ok(())
    }
}

fn add_to<V: AddAssign>(sums: &mut BTreeMap<String, V>, labels: String, value: V) {
    match sums.entry(labels) {
        Entry::Occupied(sum) => *sum.into_mut() += value,
        Entry::Vacant(new) => drop(new.insert(value)),
    }
}

/// A pair's values of one counter, each with its labels beside the pair's.
type LabelledCounts = Vec<(Vec<Label<'static>>, u64)>;

fn flag_label(flag: &'static str) -> Label<'static> {
    ("response_flags", flag.into())
}

fn unflagged(count: u64) -> LabelledCounts {
    vec![(vec![flag_label(NONE)], count)]
}

fn closed_counts(pair: &Pair) -> LabelledCounts {
    pair.lock_counts().outcomes.0.iter().map(|(outcome, count)| (vec![flag_label(outcome.flag)], *count)).collect()
}

fn request_counts(pair: &Pair) -> LabelledCounts {
    let mut counts = Vec::new();
    for (outcome, count) in &pair.lock_counts().outcomes.0 {
        let mut labels = vec![("response_code", outcome.code.to_string().into()), flag_label(outcome.flag)];
        labels.extend(outcome.grpc_status.map(|status| ("grpc_response_status", status.to_string().into())));
        counts.push((labels, *count));
    }
    counts
}

fn write_histogram<const BOUNDS: usize>(
    metric: &str,
    labels: &str,
    distribution: &Distribution<BOUNDS>,
    bounds: &[f64; BOUNDS],
    text: &mut String,
) -> fmt::Result {
    let Distribution { within, above, sum, exemplar } = distribution;
    let mut exemplar = exemplar.as_ref();
    let mut count = 0;
    let comma = if labels.is_empty() { "" } else { "," };
    for (bound, number) in bounds.iter().chain([&f64::INFINITY]).zip(within.iter().chain([above])) {
        count += number;
        match bound.is_finite() {
            true => write!(text, "{metric}_bucket{{{labels}{comma}le=\"{bound:?}\"}} {count}")?,
            false => write!(text, "{metric}_bucket{{{labels}{comma}le=\"+Inf\"}} {count}")?,
        }
        if let Some(Exemplar { trace, value, at }) = exemplar.take_if(|exemplar| exemplar.value <= *bound) {
            let at = at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs_f64();
            write!(text, " # {{trace_id=\"{trace:032x}\"}} {value} {at:.3}")?;
        }
        text.push('\n');
    }
    write!(text, "{metric}_sum{{{labels}}} {sum:?}\n{metric}_count{{{labels}}} {count}\n")
}
