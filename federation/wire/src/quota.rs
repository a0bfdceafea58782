//! The messages that gateways and sidecars exchange about federation-wide rate limits.

use isthmus_model::rules::quota::{Quota, QuotaShare, Usage};

use crate::control::LimitPart;
use crate::error::WireError;
use crate::field;
use crate::peer::LimitUsage;

/// The most limits that one sidecar reports.
pub const LIMITS_PER_SIDECAR_MAX: usize = 1_000;
/// The most limits that one gateway reports.
pub const LIMITS_PER_GATEWAY_MAX: usize = 10_000;

/// The longest period, in milliseconds: limits are for a day at most.
const PERIOD_MAX: u32 = 24 * 60 * 60 * 1_000;
/// The highest demand, in millionths of a request per second: a hundred million requests a second.
const WANTED_MAX: u64 = 100_000_000 * 1_000_000;

/// Encodes usages, each paired with its limit's id.
#[must_use]
pub fn encode(usages: &[(u64, Usage)]) -> Vec<LimitUsage> {
    let usage = |(limit, usage): &(u64, Usage)| LimitUsage {
        limit: *limit,
        requests: usage.quota.requests,
        period: usage.quota.period,
        index: usage.index,
        used: usage.used,
        wanted: usage.wanted,
    };
    usages.iter().map(usage).collect()
}

/// Decodes usages. Impossibly large counts are clamped, so that sums do not overflow.
///
/// # Errors
/// When there are more than `limit` records, or a period is 0 or longer than a day.
pub fn decode(records: &[LimitUsage], limit: usize) -> Result<Vec<(u64, Usage)>, WireError> {
    field::count("limits", records.len(), limit)?;
    let usage = |record: &LimitUsage| {
        let LimitUsage { limit, requests, period, index, used, wanted } = *record;
        if period == 0 {
            return Err(WireError::Missing { field: "limits.period" });
        }
        if period > PERIOD_MAX.into() {
            return Err(WireError::OutOfRange {
                field: "limits.period",
                value: i64::try_from(period).unwrap_or(i64::MAX),
                limit: PERIOD_MAX.into(),
            });
        }
        let used = used.min(requests.into());
        let wanted = wanted.min(WANTED_MAX);
        Ok((limit, Usage { quota: Quota { requests, period }, index, used, wanted }))
    };
    records.iter().map(usage).collect()
}

/// Encodes shares, each paired with its limit's id.
#[must_use]
pub fn encode_shares(shares: &[(u64, QuotaShare)]) -> Vec<LimitPart> {
    let granted = |(limit, granted): &(u64, QuotaShare)| {
        let QuotaShare { share, index, elsewhere } = *granted;
        LimitPart { limit: *limit, share, index, elsewhere }
    };
    shares.iter().map(granted).collect()
}

/// Decodes shares, each paired with its limit's id.
#[must_use]
pub fn decode_shares(records: &[LimitPart]) -> Vec<(u64, QuotaShare)> {
    let granted = |record: &LimitPart| {
        let LimitPart { limit, share, index, elsewhere } = *record;
        (limit, QuotaShare { share, index, elsewhere })
    };
    records.iter().map(granted).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_round_trips_and_invalid_values_are_clamped_or_rejected() {
        let quota = Quota { requests: 100, period: 1_000 };
        let usage = |used, wanted| Usage { quota, index: 7, used, wanted };
        let read = |sent: &[(u64, Usage)]| decode(&encode(sent), 1).map(|read| read[0].1);
        assert_eq!(read(&[(1, usage(99, 5))]), Ok(usage(99, 5)));
        assert_eq!(read(&[(1, usage(u64::MAX, u64::MAX))]), Ok(usage(100, WANTED_MAX)));
        assert!(read(&[(1, usage(1, 1)), (2, usage(1, 1))]).is_err(), "too many");
        assert!(decode(&[LimitUsage::default()], 1).is_err(), "no period");
        assert!(
            decode(&[LimitUsage { period: u64::from(PERIOD_MAX) + 1, ..LimitUsage::default() }], 1).is_err(),
            "too long"
        );
    }
}
