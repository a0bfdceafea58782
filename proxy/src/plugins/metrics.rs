//! The plug-ins' own metrics, shown beside those of the data plane.

use std::collections::{BTreeMap, HashMap};
use std::fmt::{self, Write};

use isthmus_model::name::NamespacedName;
use isthmus_wire::plugin::{Metric, MetricType};
use parking_lot::Mutex;

/// Upper bounds of histograms: Envoy's.
const BOUNDS: [f64; 19] =
    [0.5, 1.0, 5.0, 10.0, 25.0, 50.0, 100.0, 250.0, 500.0, 1e3, 2.5e3, 5e3, 1e4, 3e4, 6e4, 3e5, 6e5, 1.8e6, 3.6e6];
/// Prefixes reserved for the data plane. A scraper rejects the whole response if a metric occurs twice.
const OWN_PREFIXES: [&str; 2] = ["isthmus_", "istio_"];

/// The metrics of all plug-ins.
#[derive(Debug, Default)]
pub(crate) struct PluginMetrics(Mutex<MetricTable>);

#[derive(Debug, Default)]
struct MetricTable {
    /// By name, and then by plug-in.
    metrics: BTreeMap<String, (MetricType, BTreeMap<NamespacedName, MetricValue>)>,
    /// The metrics' names, by plug-in and the ID that it gave the metric.
    names: HashMap<(NamespacedName, u32), String>,
}

#[derive(Clone, Debug, Default)]
struct MetricValue {
    /// The value of a counter or gauge, or the sum of a histogram.
    total: u64,
    /// The number of records in each bucket. The last one has no bound.
    buckets: [u64; BOUNDS.len() + 1],
}

impl MetricTable {
    /// Removes a plug-in's series if none of its IDs has that name. A new version numbers its metrics anew.
    fn remove_unless_defined(&mut self, plugin: &NamespacedName, name: &str) {
        if self.names.iter().any(|((of, _), known)| of == plugin && known == name) {
            return;
        }
        let Some((_, values)) = self.metrics.get_mut(name) else { return };
        values.remove(plugin);
        if values.is_empty() {
            self.metrics.remove(name);
        }
    }
}

impl PluginMetrics {
    /// Applies a plug-in's update to one of its metrics.
    pub(super) fn take(&self, plugin: &NamespacedName, metric: Metric) {
        let mut known = self.0.lock();
        let MetricTable { metrics, names } = &mut *known;
        let Ok(kind) = MetricType::try_from(metric.r#type) else { return };
        let key = (plugin.clone(), metric.metric);
        if !metric.name.is_empty() {
            let name = valid_name(&metric.name);
            let (defined, values) = metrics.entry(name.clone()).or_insert_with(|| (kind, BTreeMap::new()));
            if *defined == kind {
                values.entry(plugin.clone()).or_default();
                if let Some(former) = names.insert(key, name) {
                    known.remove_unless_defined(plugin, &former);
                }
            } else {
                tracing::warn!(%plugin, name, "another plug-in has a metric of this name and another type: this one is not shown");
            }
            return;
        }
        let value = names.get(&key).and_then(|name| metrics.get_mut(name)?.1.get_mut(plugin));
        match value {
            Some(value) if kind == MetricType::Histogram => value.record(metric.value),
            Some(value) => value.total = metric.value,
            None => {}
        }
    }

    /// Removes the metrics of a plug-in that is gone.
    pub(super) fn forget(&self, plugin: &NamespacedName) {
        let mut known = self.0.lock();
        known.names.retain(|(of, _), _| of != plugin);
        known.names.shrink_to_fit();
        known.metrics.retain(|_, (_, values)| {
            values.remove(plugin);
            !values.is_empty()
        });
    }

    /// Writes the metrics as OpenMetrics. Counters have the type `unknown`, so that they keep the names that plug-ins
    /// gave them.
    pub(crate) fn write(&self, text: &mut String) -> fmt::Result {
        let known = self.0.lock();
        for (name, (kind, values)) in &known.metrics {
            let kind = match kind {
                MetricType::Counter => "unknown",
                MetricType::Gauge => "gauge",
                MetricType::Histogram => "histogram",
            };
            writeln!(text, "# HELP {name} A plug-in's metric.\n# TYPE {name} {kind}")?;
            for (plugin, value) in values {
                if kind == "histogram" {
                    value.write(name, plugin, text)?;
                } else {
                    writeln!(text, "{name}{{plugin=\"{plugin}\"}} {}", value.total)?;
                }
            }
        }
        Ok(())
    }
}

impl MetricValue {
    #[allow(clippy::cast_precision_loss, reason = "bounds are round numbers")]
    fn record(&mut self, recorded: u64) {
        self.total = self.total.saturating_add(recorded);
        let bucket = BOUNDS.iter().position(|bound| recorded as f64 <= *bound).unwrap_or(BOUNDS.len());
        self.buckets[bucket] += 1;
    }

    fn write(&self, name: &str, plugin: &NamespacedName, text: &mut String) -> fmt::Result {
        let mut count = 0;
        for (index, bucket) in self.buckets.iter().enumerate() {
            count += bucket;
            let bound = BOUNDS.get(index).map_or_else(|| "+Inf".to_owned(), ToString::to_string);
            writeln!(text, "{name}_bucket{{plugin=\"{plugin}\",le=\"{bound}\"}} {count}")?;
        }
        writeln!(text, "{name}_count{{plugin=\"{plugin}\"}} {count}\n{name}_sum{{plugin=\"{plugin}\"}} {}", self.total)
    }
}

/// Turns a name into a valid Prometheus name without a reserved prefix.
fn valid_name(name: &str) -> String {
    let valid = |character: char| if character.is_ascii_alphanumeric() || character == ':' { character } else { '_' };
    let valid: String = name.chars().map(valid).collect();
    let begins_well = valid.starts_with(|first: char| !first.is_ascii_digit());
    if !begins_well || OWN_PREFIXES.iter().any(|prefix| valid.starts_with(prefix)) {
        return format!("plugin_{valid}");
    }
    valid
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plugin_metrics_are_exposed_under_their_own_names() {
        let metrics = PluginMetrics::default();
        let names = ["shop/a", "shop/b"].map(|name| {
            let (namespace, name) = name.split_once('/').expect("two parts");
            NamespacedName { namespace: namespace.parse().expect("valid"), name: name.to_owned() }
        });
        let metric = |metric, name: &str, kind: MetricType, value| Metric {
            metric,
            name: name.to_owned(),
            r#type: kind.into(),
            value,
        };
        for name in &names {
            metrics.take(name, metric(1, "hello.count", MetricType::Counter, 0));
            metrics.take(name, metric(1, "", MetricType::Counter, 7));
        }
        metrics.take(&names[0], metric(2, "istio_requests_total", MetricType::Histogram, 0));
        metrics.take(&names[0], metric(2, "", MetricType::Histogram, 30));
        metrics.take(&names[0], metric(9, "", MetricType::Counter, 1));
        let mut text = String::new();
        metrics.write(&mut text).expect("text");
        assert!(text.contains("hello_count{plugin=\"shop/a\"} 7\nhello_count{plugin=\"shop/b\"} 7\n"), "{text}");
        assert!(text.contains("plugin_istio_requests_total_bucket{plugin=\"shop/a\",le=\"25\"} 0\n"), "{text}");
        assert!(text.contains("plugin_istio_requests_total_bucket{plugin=\"shop/a\",le=\"50\"} 1\n"), "{text}");
        metrics.forget(&names[0]);
        let mut text = String::new();
        metrics.write(&mut text).expect("text");
        assert_eq!(text.lines().count(), 3);
    }

    #[test]
    fn a_new_version_replaces_the_series_that_it_renames_and_continues_the_others() {
        let metrics = PluginMetrics::default();
        let plugin = NamespacedName { namespace: "shop".parse().expect("valid"), name: "a".to_owned() };
        let take = |metric, name: &str| {
            metrics.take(
                &plugin,
                Metric { metric, name: name.to_owned(), r#type: MetricType::Histogram.into(), value: 1 },
            );
        };
        for version in 1..=10 {
            take(1, "steady");
            take(1, "");
            take(2, &format!("of_version_{version}"));
        }

        let mut text = String::new();
        metrics.write(&mut text).expect("text");
        assert_eq!(text.matches("# TYPE").count(), 2, "{text}");
        assert!(
            text.contains("steady_count{plugin=\"shop/a\"} 10\n") && text.contains("of_version_10_count"),
            "{text}"
        );
    }
}
