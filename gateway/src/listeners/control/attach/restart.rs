//! Ends a stream that has many subscriptions to deleted services.
//!
//! A sidecar cannot unsubscribe, and each change of the view is checked against all subscriptions, also those to
//! deleted services. On its next stream, the sidecar leaves out the absent ones that are older than a day.

use std::time::Duration;

use isthmus_model::view::Coverage;
use tonic::Status;

/// The absent services and addresses from which a stream is worth a restart.
const ABSENT_MIN: usize = 256;
/// The shortest life of a stream. It limits the restarts of a sidecar that subscribes to all of them again.
const STREAM_AGE_MIN: Duration = Duration::from_secs(2 * 24 * 3600);

/// Fails if the stream is to be restarted. `coverage` is that of the view which the sidecar was last sent.
pub(super) fn check_subscriptions(coverage: &Coverage, stream_age: Duration) -> Result<(), Status> {
    let Coverage::Partial { absent, absent_addresses } = coverage else { return Ok(()) };
    let count = absent.len() + absent_addresses.len();
    if count < ABSENT_MIN || stream_age < STREAM_AGE_MIN {
        return Ok(());
    }
    Err(Status::resource_exhausted(format!("restarting the stream, which has {count} subscriptions without a service")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_old_stream_with_many_absent_services_is_restarted() {
        for (count, age, is_restarted) in [
            (ABSENT_MIN, STREAM_AGE_MIN, true),
            (ABSENT_MIN - 1, 100 * STREAM_AGE_MIN, false),
            (10 * ABSENT_MIN, STREAM_AGE_MIN / 2, false),
        ] {
            let absent = (0..count).map(|number| format!("pr-{number}/web").parse().expect("valid")).collect();
            let coverage = Coverage::Partial { absent, absent_addresses: Default::default() };
            assert_eq!(check_subscriptions(&coverage, age).is_err(), is_restarted, "{count} after {age:?}");
        }
    }
}
