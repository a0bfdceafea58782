//! Lets a root rotation proceed without offline guests, and stores a signed proof of the new root for them.

use std::collections::BTreeSet;

use isthmus_identity::{RootAuthority, succession};
use isthmus_model::registry::command::Command;
use isthmus_model::registry::node::NodeId;
use isthmus_model::registry::trust::{RotationPhase, Succession};
use isthmus_model::value::digest::Digest;

use super::Handle;
use super::context::NodeContext;

impl Handle {
    /// Returns the command that lets the rotation to `root` proceed without the gateways `nodes`.
    #[must_use]
    pub fn skip_guests_command(&self, root: Digest, nodes: BTreeSet<NodeId>) -> Command {
        Command::SkipGuests { root, nodes, succession: sign_new_root(&self.0.context) }
    }
}

/// Signs the new root with the old root's key, which every guest trusts. Falls back to this gateway's key if the root
/// key is unavailable.
fn sign_new_root(context: &NodeContext) -> Option<Succession> {
    let registry = context.committed_registry();
    let federation = &context.name.federation;
    let trust = registry
        .trust()
        .filter(|trust| trust.rotation().is_some_and(|rotation| rotation.phase == RotationPhase::Distribute))?;
    let next = &trust.roots().last()?.certificate.0;
    if let Ok(root) = RootAuthority::unseal(federation, trust.issuer(), context.node, &context.opening_key) {
        return root.sign_succession(next).ok();
    }
    let key = context.identity.key()?;
    let own = registry.nodes().get(&context.node)?.issued.iter().find(|issued| issued.gateway_key == key.digest())?;
    succession::sign(federation, next, &own.certificates.gateway.0, &key).ok()
}
