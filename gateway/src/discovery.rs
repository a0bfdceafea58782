//! Finds out what the catalog only names: the addresses of host names, the health of endpoints, the keys of token
//! issuers, and the programs of plug-ins. `catch_up` tracks whether a starting gateway has learned enough.

pub(crate) mod catch_up;
pub(crate) mod hosts;
pub(crate) mod plugins;
pub mod probe;
pub(crate) mod token_keys;
