//! Formats timestamps and durations for people.

use std::time::Duration;

use isthmus_model::value::time::UnixMillis;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// The clock difference between machines above which a warning is reported: a wrong clock can get tokens and
/// certificates refused. Certificates tolerate `isthmus_identity::CLOCK_SKEW`, five minutes.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(30);

/// Units of spans, longest first: length in milliseconds, name, and the shortest span that is printed in the unit.
const UNITS: [(u64, &str, u64); 4] = [
    (86_400_000, "d", 2 * 86_400_000),
    (3_600_000, "h", 2 * 3_600_000),
    (60_000, "min", 2 * 60_000),
    (1_000, "s", 1_000),
];

/// A span of milliseconds, to the leading unit: `12 s`, `5 min`.
#[must_use]
pub fn span(millis: u64) -> String {
    let unit = UNITS.iter().find(|(_, _, least)| millis >= *least);
    unit.map_or_else(|| format!("{millis} ms"), |(length, name, _)| format!("{} {name}", millis / length))
}

/// Formats a round-trip time given in microseconds: `0.4 ms`, `82 ms`.
#[must_use]
pub fn round_trip(micros: u64) -> String {
    format!("{:.*} ms", usize::from(micros < 10_000), micros as f64 / 1e3)
}

/// Formats the offset of a clock that is `ahead` milliseconds ahead: `5 min ahead of`, `5 min behind`.
#[must_use]
pub fn apart(ahead: i64) -> String {
    let way = if ahead > 0 { "ahead of" } else { "behind" };
    format!("{} {way}", span(ahead.unsigned_abs()))
}

/// A moment in RFC 3339, UTC, to the second.
#[must_use]
pub fn moment(at: UnixMillis) -> String {
    let date = i64::try_from(at.0 / 1_000).ok().and_then(|seconds| OffsetDateTime::from_unix_timestamp(seconds).ok());
    date.and_then(|date| date.format(&Rfc3339).ok()).unwrap_or_else(|| at.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_timestamps_are_formatted_for_humans() {
        for (millis, text) in [
            (0, "0 ms"),
            (999, "999 ms"),
            (12_400, "12 s"),
            (119_000, "119 s"),
            (300_000, "5 min"),
            (172_800_000, "2 d"),
        ] {
            assert_eq!(span(millis), text);
        }
        assert_eq!([420, 81_700].map(round_trip), ["0.4 ms", "82 ms"]);
        assert_eq!((apart(300_000).as_str(), apart(-300_000).as_str()), ("5 min ahead of", "5 min behind"));
        assert_eq!(moment(UnixMillis(1_700_000_000_999)), "2023-11-14T22:13:20Z");
        assert_eq!(moment(UnixMillis(u64::MAX)), "18446744073709551615 ms since the epoch");
    }
}
