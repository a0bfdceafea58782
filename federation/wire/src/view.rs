//! The part of a view that a sidecar gets, and the messages that keep it current.
//!
//! For each sidecar, the gateway holds the sidecar's current view and its subscriptions ([`Asked`]). [`difference`]
//! computes the next view and the update that leads to it; on the sidecar, [`apply`] builds the same view from that
//! update. Both are pure, so the whole protocol is one property: `apply(from, difference(from, full)) == to`.
//!
//! A view always has the site, the roots, all clusters, and the services with an instance at the sidecar's own address,
//! because requests for those arrive without a subscription. A service stays in a view as long as it exists, and is
//! listed as absent afterwards: there is no way to unsubscribe. A view therefore only grows within a stream. It starts
//! empty with each stream, and a stream that exceeds the bounds here is ended.
//!
//! Authorization policies arrive in the same message as the services at that address, so a workload is never
//! unprotected while it waits for them.
//!
//! Remote backends refer to their cluster by name, and the receiver links them to its own list of clusters. When a
//! gateway goes down, only that list is sent again, not the services.

mod apply;
mod authentication;
mod authorization;
mod decode;
mod destination_limits;
mod difference;
mod direct;
mod encode;
mod export_to;
mod external;
mod options;
mod plugins;
mod processors;
mod residency;
mod routes;
mod scopes;
mod server_tls;
mod steering;
mod traffic;

use std::collections::HashSet;
use std::net::IpAddr;

use isthmus_model::name::ServiceName;
use isthmus_model::name::spiffe::WorkloadName;
use isthmus_model::rules::selector::Selector;
use isthmus_model::view::{PolicyTarget, View};

use crate::control;
use crate::error::WireError;
use crate::field;

pub use apply::apply;
pub use difference::difference;
pub use direct::FORM as DIRECT_POLICIES_FORM;

/// The most subscriptions that a sidecar keeps (the newest), and so the most that it sends at the start of a stream. A
/// workload that calls more services than this is itself a proxy.
pub const QUESTIONS_PER_SIDECAR_MAX: usize = 10_000;
/// The most subscriptions that a gateway serves in one stream: twice the number that a sidecar keeps. A sidecar cannot
/// unsubscribe, so its stream ends at this limit and the next one starts with the subscriptions that it kept. That
/// happens at most once per ten thousand new subscriptions.
pub const QUESTIONS_PER_STREAM_MAX: usize = 2 * QUESTIONS_PER_SIDECAR_MAX;
/// The most services in a view, and likewise absent names: one for each subscription of a stream, and as many again for
/// the services at the sidecar's own address.
pub const SERVICES_PER_VIEW_MAX: usize = 2 * QUESTIONS_PER_STREAM_MAX;
/// ClusterIPs of a service: one for each family of addresses.
pub const CLUSTER_IPS_MAX: usize = 2;
/// The most federated roots, as in a trust bundle. Normally there is one, and two during a rotation.
pub const ROOTS_MAX: usize = 8;
/// The largest root certificate, in bytes of DER. Ours are below 1 KiB, and an operator's RSA-4096 root is below 3 KiB.
pub const ROOT_BYTES_MAX: usize = 8 * 1024;
/// The largest encoded [`control::Update`], for gRPC's decoding limit, whose default of 4 MiB is too small
/// for the first update after a reconnect: ten thousand services of a few KiB.
pub const UPDATE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The most authorization policies for one workload, and likewise JWT policies. Each inbound request may be checked
/// against all of them.
pub const AUTHORIZATIONS_MAX: usize = 1_024;

/// A sidecar's subscriptions, and the facts about it that determine its view.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Asked {
    /// Services by name.
    pub services: HashSet<ServiceName>,
    /// Services by virtual address.
    pub addresses: HashSet<IpAddr>,
    /// The workload's address. Services with an instance there need no subscription.
    pub own_address: Option<IpAddr>,
    /// The workload's address of the other IP family. Services with an instance there need no subscription either.
    pub second_address: Option<IpAddr>,
    /// The workload's name, by which policies may select it.
    pub workload: Option<WorkloadName>,
    /// The latest version of the rule format that the sidecar understands.
    pub rules_form: u32,
    /// Whether the sidecar's own settings let the workload call only the listed external hosts.
    pub external_hosts: bool,
}

impl Asked {
    fn own_addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        self.own_address.into_iter().chain(self.second_address)
    }

    /// Returns a policy target for each of the workload's addresses, because a Service may list only one address.
    fn policy_targets(&self) -> impl Iterator<Item = PolicyTarget<'_>> {
        self.own_addresses().map(|own| PolicyTarget::Workload(self.workload.as_ref(), own))
    }

    /// Translates a policy's `selectors` for the sidecar's view. Returns an empty list if none selects the sidecar's
    /// workload.
    fn sidecar_selectors(&self, full_view: &View, selectors: &[Selector]) -> Vec<Selector> {
        let mut all: Vec<_> =
            self.policy_targets().flat_map(|own| full_view.selectors_for_sidecar(selectors, own)).collect();
        all.dedup();
        all
    }

    /// Adds subscriptions. Returns whether any was new.
    ///
    /// # Errors
    /// When the message is invalid, or [`WireError::TooMany`] beyond [`QUESTIONS_PER_STREAM_MAX`]. Nothing is added,
    /// and the caller should end the stream.
    pub fn add(&mut self, ask: &control::Ask) -> Result<bool, WireError> {
        let limit = QUESTIONS_PER_STREAM_MAX;
        field::count("ask", ask.services.len() + ask.addresses.len(), limit)?;
        let services = ask.services.iter().map(|name| field::name("ask.services", name));
        let services: HashSet<ServiceName> = services.collect::<Result<_, _>>()?;
        let addresses = ask.addresses.iter().map(|address| field::address("ask.addresses", address));
        let addresses: HashSet<IpAddr> = addresses.collect::<Result<_, _>>()?;
        let new = services.difference(&self.services).count() + addresses.difference(&self.addresses).count();
        field::count("ask", self.services.len() + self.addresses.len() + new, limit)?;
        self.services.extend(services);
        self.addresses.extend(addresses);
        Ok(new > 0)
    }
}

#[cfg(test)]
mod tests;
