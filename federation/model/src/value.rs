//! General-purpose value types: bytes, digests, timestamps, round-trip times, and maps.

pub mod blob;
pub mod digest;
pub mod freshness;
pub mod map;
pub mod round_trip;
pub mod time;
