//! A crate without code, whose manifest enables the features that the tests add to the programs' libraries.
//!
//! Cargo compiles a library again for each set of features, and with it every crate above. This crate is a default member
//! of the workspace, so `cargo run` already chooses the tests' set. No crate depends on it: `cargo install`, and `-p` as
//! packages and benchmarks use it, leave these features out.
//!
//! A feature belongs here only if it changes nothing until a test calls the code that it adds.
