//! Values that say nothing about a mesh: bytes, digests, points in time, and maps.

pub mod blob;
pub mod digest;
pub mod map;
pub mod time;
