//! Compares the wire and disk formats with stored fixtures.

mod every;
mod formats;
