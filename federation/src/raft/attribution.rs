//! Decides whether the registry may record the person behind a command.
//!
//! A gateway without protocol 7 cannot read a registry that has such a record. While one may have to, the command is
//! written without its attribution, which is then only in the log of the gateway that took the command.

use std::time::Duration;

use isthmus_model::registry::Registry;
use isthmus_model::registry::command::{Command, RegistryEntry};
use isthmus_model::registry::node::NodeId;
use isthmus_model::registry::token::Grant;
use isthmus_model::value::time::UnixMillis;

use super::protocol::{ATTRIBUTIONS, PeerProtocols};

/// The time for which a fenced gateway counts, because its fence may be lifted. The fence of a retired cluster stays
/// for ever, and must not keep names out of the audit log.
const FENCE_GRACE_PERIOD: Duration = Duration::from_secs(7 * 24 * 3600);

/// Whether every gateway can read attributions, as far as gateway `own` knows.
pub(crate) fn is_readable_by_all(registry: &Registry, own: NodeId, versions: &PeerProtocols, now: UnixMillis) -> bool {
    let can_read = |id: &NodeId| *id == own || versions.version_of(*id) >= ATTRIBUTIONS;
    let members = registry.clusters();
    let departures = registry.departed().iter().filter(|(cluster, _)| !members.contains(cluster));
    let recent = departures.filter(|(_, departure)| now.since(departure.at) < FENCE_GRACE_PERIOD);
    let fenced = recent.flat_map(|(_, departure)| departure.nodes.keys());
    registry.needs_protocol_7() || registry.nodes().keys().chain(fenced).all(can_read)
}

/// Whether the leader `own` may write `entry` with its attribution.
pub(super) fn may_write(registry: &Registry, entry: &RegistryEntry, own: NodeId, versions: &PeerProtocols) -> bool {
    if registry.needs_protocol_7() {
        return true;
    }
    if !is_readable_by_all(registry, own, versions, entry.at) || is_plain_first_invitation(registry, entry) {
        return false;
    }
    let mut after = registry.clone();
    // Lifting a fence brings gateways back, whose versions count too.
    let plain = RegistryEntry { attribution: None, ..entry.clone() };
    if after.apply(&plain).is_err() || !is_readable_by_all(&after, own, versions, entry.at) {
        return false;
    }
    // An entry that leaves no record would make the Raft log unreadable, and the registry would not show that.
    after.audit() != registry.audit()
}

/// Whether `entry` invites gateways into a federation of one cluster, without a reason. Such a federation has not met
/// the version of any other cluster, and its first token must not lock out the one that it invites.
fn is_plain_first_invitation(registry: &Registry, entry: &RegistryEntry) -> bool {
    let invites = matches!(entry.command, Command::MintToken { grant: Grant::Join(_), .. });
    let has_reason = entry.attribution.as_ref().is_some_and(|signed| signed.by.reason.is_some());
    invites && !has_reason && registry.clusters().len() == 1
}

#[cfg(test)]
mod tests {
    use isthmus_model::fixture::{self, FOUNDER, ROOT};
    use isthmus_model::name::ClusterName;
    use isthmus_model::registry::attribution::{Attribution, SignedAttribution};
    use isthmus_model::registry::token::TokenId;
    use isthmus_model::value::blob::Blob;
    use isthmus_model::value::digest::Digest;

    use super::*;

    fn west() -> ClusterName {
        "us-west".parse().expect("valid")
    }

    fn plain(command: Command) -> RegistryEntry {
        RegistryEntry::new("us-east".parse().expect("valid"), UnixMillis(1), command)
    }

    fn attributed(command: Command, reason: Option<&str>) -> RegistryEntry {
        let by = Attribution { reason: reason.map(str::to_owned), ..Attribution::default() };
        RegistryEntry {
            attribution: Some(Box::new(SignedAttribution { by, signature: Blob::default() })),
            ..plain(command)
        }
    }

    fn invitation() -> Command {
        Command::MintToken {
            id: TokenId::from_random([1; 8]),
            secret_hash: Digest([1; 32]),
            grant: fixture::join("us-west"),
            expires_at: UnixMillis(u64::MAX),
            gateway: "gw-1".parse().expect("valid"),
            root: Digest([ROOT; 32]),
        }
    }

    fn founded() -> Registry {
        let founder = fixture::introduction("us-east", "gw-1", "r1", 1);
        let mut registry = Registry::default();
        registry.apply(&plain(fixture::found("acme.mesh".parse().expect("valid"), founder))).expect("founded");
        registry
    }

    /// A federation in which us-west is node 2.
    fn joined() -> Registry {
        let newcomer = fixture::introduction("us-west", "gw-1", "r2", 2);
        let id = TokenId::from_random([1; 8]);
        let redemption = Command::RedeemToken { id, secret_hash: Digest([1; 32]), newcomer, from: None };
        let mut registry = founded();
        for command in [invitation(), redemption, fixture::issue(2, 2, ROOT)] {
            registry.apply(&plain(command)).expect("accepted");
        }
        registry
    }

    fn west_speaks(protocol: u32) -> PeerProtocols {
        let versions = PeerProtocols::default();
        versions.record(2, protocol);
        versions
    }

    #[test]
    fn attribution_waits_for_protocol_7_on_all_gateways() {
        let mut registry = joined();
        let drain = attributed(Command::Drain { cluster: west(), draining: true }, Some("maintenance"));
        assert!(!may_write(&registry, &drain, FOUNDER, &PeerProtocols::default()), "an unknown version");
        assert!(!may_write(&registry, &drain, FOUNDER, &west_speaks(6)));
        assert!(may_write(&registry, &drain, FOUNDER, &west_speaks(7)));

        registry.apply(&drain).expect("accepted");
        assert!(may_write(&registry, &drain, FOUNDER, &PeerProtocols::default()), "the format is in use");
    }

    #[test]
    fn attribution_does_not_lock_out_a_cluster_whose_fence_is_lifted() {
        let mut registry = joined();
        registry.apply(&plain(Command::Fence { cluster: west(), why: "lost".to_owned() })).expect("fenced");
        let unfence = attributed(Command::Unfence { cluster: west() }, None);
        assert!(!may_write(&registry, &unfence, FOUNDER, &west_speaks(6)));
        assert!(may_write(&registry, &unfence, FOUNDER, &west_speaks(7)));
    }

    #[test]
    fn attribution_waits_a_week_for_a_fenced_cluster_that_cannot_read_it() {
        let mut registry = joined();
        registry.apply(&plain(Command::Fence { cluster: west(), why: "lost".to_owned() })).expect("fenced");
        let drain = attributed(Command::Drain { cluster: "us-east".parse().expect("valid"), draining: true }, None);
        assert!(!may_write(&registry, &drain, FOUNDER, &west_speaks(6)));
        assert!(may_write(&registry, &drain, FOUNDER, &west_speaks(7)));

        let later = RegistryEntry { at: drain.at.saturating_add(FENCE_GRACE_PERIOD), ..drain };
        assert!(may_write(&registry, &later, FOUNDER, &west_speaks(6)));
    }

    #[test]
    fn attribution_does_not_begin_with_a_command_that_leaves_no_record() {
        for command in [Command::Drain { cluster: west(), draining: false }, Command::Unfence { cluster: west() }] {
            assert!(!may_write(&joined(), &attributed(command, None), FOUNDER, &west_speaks(7)));
        }
    }

    #[test]
    fn attribution_begins_with_the_first_invitation_only_if_that_has_a_reason() {
        let versions = PeerProtocols::default();
        assert!(!may_write(&founded(), &attributed(invitation(), None), FOUNDER, &versions));
        assert!(may_write(&founded(), &attributed(invitation(), Some("a new site")), FOUNDER, &versions));
    }
}
