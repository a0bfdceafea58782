//! General-purpose value types: backoffs, bytes, digests, timestamps, round-trip times, and maps.

pub mod backoff;
pub mod blob;
pub mod digest;
pub mod freshness;
pub mod map;
pub mod round_trip;
pub mod time;
