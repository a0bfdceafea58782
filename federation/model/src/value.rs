//! Values that say nothing about a mesh: bytes, digests, points in time, round trips, and maps.

pub mod blob;
pub mod digest;
pub mod map;
pub mod round_trip;
pub mod time;
