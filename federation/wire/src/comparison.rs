//! Conversion of the reports in which data planes compare clusters.

use isthmus_decision::comparison::{ComparisonReport, Group, MovedTraffic, REPORTED_GROUPS_MAX, Tally};

use crate::error::WireError;
use crate::field::{self, clamp_to};
use crate::observe::{ClusterResults, Comparison, Move};

/// The maximum number of comparisons in one message. A data plane evaluates any further degraded services from its own
/// results alone.
pub const REPORTS_MAX: usize = 64;
/// The upper bound for each total in a report: above any real value, but low enough that adding totals never reaches
/// infinity.
const SUM_MAX: f64 = 1e12;

/// Encodes reports.
#[must_use]
pub fn encode_reports(reports: &[ComparisonReport]) -> Vec<Comparison> {
    let encode =
        |ComparisonReport { subject: (service, subset, port), results, moved }: &ComparisonReport| Comparison {
            service: service.to_string(),
            subset: subset.as_ref().map(ToString::to_string).unwrap_or_default(),
            port: (*port).into(),
            results: results.iter().map(encode_results).collect(),
            moves: moved.iter().map(encode_move).collect(),
        };
    reports.iter().map(encode).collect()
}

/// Decodes reports.
///
/// # Errors
/// An invalid name or port, or too many entries.
pub fn decode_reports(reports: &[Comparison]) -> Result<Vec<ComparisonReport>, WireError> {
    field::count("comparisons", reports.len(), REPORTS_MAX)?;
    let decode = |Comparison { service, subset, port, results, moves }: &Comparison| {
        field::count("comparison.results", results.len(), REPORTED_GROUPS_MAX)?;
        field::count("comparison.moves", moves.len(), REPORTED_GROUPS_MAX)?;
        let subset = (!subset.is_empty()).then(|| field::name("comparison.subset", subset)).transpose()?;
        Ok(ComparisonReport {
            subject: (field::name("comparison.service", service)?, subset, field::port("comparison.port", *port)?),
            results: results.iter().map(decode_results).collect::<Result<_, _>>()?,
            moved: moves.iter().map(decode_move).collect::<Result<_, _>>()?,
        })
    };
    reports.iter().map(decode).collect()
}

/// Encodes a move.
#[must_use]
pub fn encode_move(MovedTraffic { from, to, share }: &MovedTraffic) -> Move {
    Move { from: Some(encode_results(from)), to: Some(encode_results(to)), share: *share }
}

/// Decodes a move.
///
/// # Errors
/// An invalid name.
pub fn decode_move(Move { from, to, share }: &Move) -> Result<MovedTraffic, WireError> {
    let [from, to] = [from, to].map(|side| decode_results(&side.clone().unwrap_or_default()));
    Ok(MovedTraffic { from: from?, to: to?, share: clamp_to(*share, 1.0) })
}

fn encode_results((group, results): &(Group, Tally)) -> ClusterResults {
    let Tally { calls, failed, late, cost, squares, seconds, refused } = *results;
    let cluster = group.as_ref().map(ToString::to_string).unwrap_or_default();
    ClusterResults { cluster, calls, failed, late, cost, squares, seconds, refused }
}

fn decode_results(record: &ClusterResults) -> Result<(Group, Tally), WireError> {
    let group = (!record.cluster.is_empty()).then(|| field::name("results.cluster", &record.cluster)).transpose()?;
    let [calls, seconds, refused] = [record.calls, record.seconds, record.refused].map(|sum| clamp_to(sum, SUM_MAX));
    let [failed, late, cost] = [record.failed, record.late, record.cost].map(|sum| clamp_to(sum, calls));
    Ok((group, Tally { calls, failed, late, cost, squares: clamp_to(record.squares, cost), seconds, refused }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_round_trips_and_out_of_range_numbers_are_clamped() {
        let results = Tally { calls: 9.0, failed: 2.0, late: 3.0, cost: 4.0, squares: 3.5, seconds: 1.5, refused: 1.0 };
        let from = (None, results);
        let to = ("us-west".parse().ok(), results);
        let subject = ("shop/reviews".parse().expect("valid"), "v1".parse().ok(), 80);
        let reports = [ComparisonReport {
            subject,
            results: vec![to.clone()],
            moved: vec![MovedTraffic { from, to, share: 0.5 }],
        }];
        assert_eq!(decode_reports(&encode_reports(&reports)).expect("valid"), reports);

        let wrong =
            ClusterResults { calls: 2.0, failed: f64::INFINITY, cost: f64::NAN, refused: -1.0, ..Default::default() };
        assert_eq!(decode_results(&wrong).expect("valid").1, Tally { calls: 2.0, failed: 2.0, ..Tally::default() });
    }
}
