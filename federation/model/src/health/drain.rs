//! Draining a cluster: its gateways advertise fewer and fewer instances, then none, and then its exports are withdrawn.
//! Calls in flight finish where they are.

use std::time::Duration;

use crate::value::time::UnixMillis;

/// The time until other clusters stop sending new requests.
pub const RAMP: Duration = Duration::from_secs(20);
/// The time for which exports remain after the ramp, so that every peer learns that there is no capacity.
pub const LINGER: Duration = Duration::from_secs(3);

/// Returns how many of the `ready` instances to advertise during a drain that began at `since`.
#[must_use]
pub fn advertised_instances(ready: u32, since: UnixMillis, now: UnixMillis) -> u32 {
    let left = RAMP.saturating_sub(now.since(since)).as_millis();
    let advertised = (u128::from(ready) * left).div_ceil(RAMP.as_millis());
    u32::try_from(advertised).unwrap_or(ready)
}

/// Whether a drain that began at `since` is complete, so that the cluster's exports are to be withdrawn.
#[must_use]
pub fn is_over(since: UnixMillis, now: UnixMillis) -> bool {
    now.since(since) >= RAMP + LINGER
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advertised_instances_ramp_down_to_zero_before_drain_ends() {
        let at = |millis: u64| advertised_instances(10, UnixMillis(1_000), UnixMillis(1_000 + millis));
        assert_eq!((at(0), at(1), at(10_000), at(19_999), at(20_000), at(90_000)), (10, 10, 5, 1, 0, 0));
        assert_eq!(advertised_instances(10, UnixMillis(1_000), UnixMillis(0)), 10, "a clock that runs behind");
        let over = |millis: u64| is_over(UnixMillis(1_000), UnixMillis(1_000 + millis));
        assert!(!over(20_000) && over(23_000));
    }
}
