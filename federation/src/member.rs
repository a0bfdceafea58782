//! Membership of a gateway: it founds a federation, joins with a token, restores a backup, or recovers from its own
//! replica. Each path ends with the same [`EnrolledGateway`]: a node id, certified keys, and the roots.
//!
//! `admission` and `custody` are the federation's side of a join: the token is redeemed, and the root signs.
//!
//! `enroll` writes `node.json` last: until then, a restart continues the same join. A credential takes the same path as
//! a token. The registry does not record who is offline, so the leader checks that before it accepts the redemption.
//! `readmission` gives new certificates to a gateway that was offline for long, by its signed request.

mod admission;
pub mod backup;
mod custody;
pub mod data_dir;
mod enroll;
mod found;
mod join;
mod rate_limit;
mod readmission;
mod recover;
mod restore;

pub(crate) use admission::JoinService;
pub(crate) use custody::RootKeyKeeper;
pub use enroll::{EnrollError, EnrolledGateway, load_enrollment};
pub use found::{FOUNDER, ask_root, found_federation, found_signed, found_under, founder_key};
pub use join::{find_peer, join};
pub(crate) use readmission::ReadmissionService;
pub use recover::{Discarded, RecoverError, Remains, discard, read_surviving_state, recover, recover_under};
pub use restore::{RestoreError, Restored, restore};
