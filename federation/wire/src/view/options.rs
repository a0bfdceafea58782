//! Conversion of a service's options. Both directions name every field of the model, so that a new option does not
//! compile until it is sent.

use std::num::NonZeroU32;
use std::sync::Arc;

use isthmus_model::service::{
    ConcurrencyLimit, EffectiveOptions, LocalOptions, Preference, StandbyConnections, TunnelRules,
};

use crate::control;
use crate::error::WireError;
use crate::field;

/// Returns a message in which only the options are set.
pub(super) fn encode(options: &EffectiveOptions) -> control::Service {
    let EffectiveOptions {
        local,
        has_session_affinity,
        preference,
        has_brownout_failover,
        may_have_standby,
        standby_connections,
    } = options;
    let LocalOptions { fails_over, tunnels, concurrency_limit, has_broken_export_to } = local;
    let TunnelRules { http_only, is_forward_proxy, closes_connections } =
        tunnels.as_deref().cloned().unwrap_or_default();

    control::Service {
        fails_over: *fails_over,
        http_only: http_only.into_iter().map(u32::from).collect(),
        is_forward_proxy,
        closes_connections,
        concurrency_limit: encode_concurrency_limit(*concurrency_limit),
        has_broken_export_to: *has_broken_export_to,
        has_session_affinity: *has_session_affinity,
        preference: encode_preference(*preference).into(),
        has_brownout_failover: *has_brownout_failover,
        may_have_standby: *may_have_standby,
        keeps_standby_connections: standby_connections.map(|fate| fate == StandbyConnections::Keep),
        ..control::Service::default()
    }
}

pub(super) fn decode(record: &control::Service) -> Result<EffectiveOptions, WireError> {
    Ok(EffectiveOptions {
        local: LocalOptions {
            fails_over: record.fails_over,
            tunnels: decode_tunnel_rules(record)?,
            concurrency_limit: decode_concurrency_limit(record.concurrency_limit),
            has_broken_export_to: record.has_broken_export_to,
        },
        has_session_affinity: record.has_session_affinity,
        preference: decode_preference(record.preference),
        has_brownout_failover: record.has_brownout_failover,
        may_have_standby: record.may_have_standby,
        standby_connections: record
            .keeps_standby_connections
            .map(|keeps| if keeps { StandbyConnections::Keep } else { StandbyConnections::End }),
    })
}

fn decode_tunnel_rules(record: &control::Service) -> Result<Option<Arc<TunnelRules>>, WireError> {
    let http_only = record.http_only.iter().map(|port| field::port("services.http_only", *port));
    let rules = TunnelRules {
        http_only: http_only.collect::<Result<_, _>>()?,
        is_forward_proxy: record.is_forward_proxy,
        closes_connections: record.closes_connections,
    };
    Ok((rules != TunnelRules::default()).then(|| Arc::new(rules)))
}

fn encode_concurrency_limit(limit: ConcurrencyLimit) -> Option<u32> {
    match limit {
        ConcurrencyLimit::Adaptive => None,
        ConcurrencyLimit::Off => Some(0),
        ConcurrencyLimit::Fixed(requests) => Some(requests.get()),
    }
}

fn decode_concurrency_limit(requests: Option<u32>) -> ConcurrencyLimit {
    let Some(requests) = requests else { return ConcurrencyLimit::Adaptive };
    // A later release may allow a higher limit, which is no reason to refuse its view.
    NonZeroU32::new(requests.min(ConcurrencyLimit::FIXED_MAX)).map_or(ConcurrencyLimit::Off, ConcurrencyLimit::Fixed)
}

fn encode_preference(preference: Preference) -> control::Preference {
    match preference {
        Preference::None => control::Preference::None,
        Preference::Zone => control::Preference::Zone,
        Preference::Node => control::Preference::Node,
        Preference::OnlyNode => control::Preference::OnlyNode,
    }
}

fn decode_preference(number: i32) -> Preference {
    match control::Preference::try_from(number) {
        // An unknown preference from a later release is safe to ignore.
        Ok(control::Preference::None) | Err(_) => Preference::None,
        Ok(control::Preference::Zone) => Preference::Zone,
        Ok(control::Preference::Node) => Preference::Node,
        Ok(control::Preference::OnlyNode) => Preference::OnlyNode,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use isthmus_model::rules::traffic::TrafficPolicy;
    use isthmus_model::view::{Coverage, Members, Service, View};
    use prost::Message;

    use super::*;
    use crate::view::tests::{asking, service_name, site, start};
    use crate::view::{apply, difference};

    /// One change away from the default for each option.
    const CHANGES: &[fn(&mut EffectiveOptions)] = &[
        |options| options.local.fails_over = true,
        |options| options.local.concurrency_limit = ConcurrencyLimit::Fixed(NonZeroU32::MIN),
        |options| options.local.concurrency_limit = ConcurrencyLimit::Off,
        |options| tunnel_rules(options).http_only = BTreeSet::from([80]),
        |options| tunnel_rules(options).is_forward_proxy = true,
        |options| tunnel_rules(options).closes_connections = true,
        |options| options.local.has_broken_export_to = true,
        |options| options.has_session_affinity = true,
        |options| options.preference = Preference::Node,
        |options| options.has_brownout_failover = false,
        |options| options.may_have_standby = true,
        |options| options.standby_connections = Some(StandbyConnections::End),
        |options| options.standby_connections = Some(StandbyConnections::Keep),
    ];

    fn tunnel_rules(options: &mut EffectiveOptions) -> &mut TunnelRules {
        Arc::make_mut(options.local.tunnels.get_or_insert_default())
    }

    /// Returns a gateway's view with one service, which has `options` and one subset.
    fn gateway_view(options: &EffectiveOptions) -> View {
        let members = Members {
            addresses: BTreeSet::new(),
            elsewhere: Vec::new(),
            traffic: TrafficPolicy::shared_default(),
            confinement: None,
        };
        let subsets = BTreeMap::from([("v1".parse().expect("valid"), members)]);
        let service = Service { options: options.clone(), ..Service::new(service_name(1)) };
        View::empty(site(), Coverage::Complete).with_services([service.with_subsets(&subsets)])
    }

    #[test]
    fn change_of_each_option_reaches_a_sidecar() {
        let defaults = EffectiveOptions::default();
        for change in CHANGES {
            let mut changed = defaults.clone();
            change(&mut changed);

            let mut sent_view = start();
            let mut sidecar_view = start();
            for options in [&defaults, &changed, &defaults] {
                let (next_view, update) = difference(&sent_view, &gateway_view(options), &asking(&[1]));
                assert!(update.is_some(), "no update to or from {changed:?}");
                let bytes = update.unwrap_or_default().encode_to_vec();
                let received = control::Update::decode(&*bytes).expect("own message");
                sidecar_view = apply(&sidecar_view, received).expect("own message");
                sent_view = next_view;

                let service = &sidecar_view.services[&service_name(1)];
                let subset = service.subsets.values().next().expect("one subset");
                assert_eq!(service.options, *options);
                assert_eq!(subset.options, *options);
            }
        }
    }

    #[test]
    fn list_of_changes_covers_every_option() {
        let mut changed = EffectiveOptions::default();
        for change in CHANGES {
            change(&mut changed);
        }

        // Give every option another value than its default, without `..`, so that each needs an entry in `CHANGES`.
        let tunnels = TunnelRules { http_only: BTreeSet::from([80]), is_forward_proxy: true, closes_connections: true };
        let expected = EffectiveOptions {
            local: LocalOptions {
                fails_over: true,
                tunnels: Some(Arc::new(tunnels)),
                concurrency_limit: ConcurrencyLimit::Off,
                has_broken_export_to: true,
            },
            has_session_affinity: true,
            preference: Preference::Node,
            has_brownout_failover: false,
            may_have_standby: true,
            standby_connections: Some(StandbyConnections::Keep),
        };
        assert_eq!(changed, expected);
    }
}
