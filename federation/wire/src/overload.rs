//! Conversion of the reports about overloaded instances.

use isthmus_decision::overload::OverloadReport;

use crate::error::WireError;
use crate::field::{self, clamp_to};
use crate::observe::Overload;

/// The maximum number of reports in one message. Operators do not see further instances.
pub const REPORTS_MAX: usize = 4_096;
/// The upper bound of a rate: above any real value, but low enough that sums stay finite.
const RATE_MAX: f64 = 1e9;

/// Encodes at most [`REPORTS_MAX`] reports.
#[must_use]
pub fn encode(reports: &[OverloadReport]) -> Vec<Overload> {
    let encode = |report: &OverloadReport| Overload {
        service: report.service.to_string(),
        instance: report.instance,
        limit: report.limit,
        admitted_per_sec: report.admitted_per_sec,
        shed_per_sec: report.shed_per_sec,
    };
    reports.iter().take(REPORTS_MAX).map(encode).collect()
}

/// Decodes reports.
///
/// # Errors
/// An invalid name, or too many reports.
pub fn decode(records: &[Overload]) -> Result<Vec<OverloadReport>, WireError> {
    field::count("overloads", records.len(), REPORTS_MAX)?;
    let decode = |record: &Overload| {
        Ok(OverloadReport {
            service: field::name("overload.service", &record.service)?,
            instance: record.instance,
            limit: record.limit,
            admitted_per_sec: clamp_to(record.admitted_per_sec, RATE_MAX),
            shed_per_sec: clamp_to(record.shed_per_sec, RATE_MAX),
        })
    };
    records.iter().map(decode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_round_trips_and_impossible_rates_are_clamped() {
        let service = "shop/reviews".parse().expect("valid");
        let report = OverloadReport { service, instance: 7, limit: 4, admitted_per_sec: 9.5, shed_per_sec: 0.0 };
        let wrong = OverloadReport { shed_per_sec: f64::NAN, ..report.clone() };
        assert_eq!(decode(&encode(&[wrong])).expect("valid"), [report]);
    }
}
