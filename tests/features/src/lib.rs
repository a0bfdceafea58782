//! A crate without code, whose manifest enables the features that the tests add to the programs' libraries.
//!
//! Cargo recompiles a library and all its dependents for each set of features. This crate is a default member of the
//! workspace, so `cargo run` uses the same features as the tests. No crate depends on it, so `cargo install` and builds
//! with `-p` (packages, benchmarks) leave these features out.
//!
//! A feature belongs here only if it changes nothing until a test calls the code that it adds.
