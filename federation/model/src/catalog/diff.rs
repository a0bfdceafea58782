//! The commands that make the registry's record of a cluster's exports agree with its catalog.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::LocalCatalog;
use crate::name::ServiceName;
use crate::registry::command::Command;
use crate::registry::exports::{ClusterExports, RegisteredExport};
use crate::value::map::key;

impl LocalCatalog {
    /// The commands that turn `registered`, the registry's record of this cluster's exports, into what the
    /// catalog says now. Empty when they agree. Order: withdrawals, then sets, each by name.
    #[must_use]
    pub fn diff(&self, registered: &ClusterExports) -> Vec<Command> {
        self.diff_services(self.services.keys().chain(registered.keys()).collect(), registered)
    }

    /// Like [`diff`](Self::diff), given an earlier `catalog` and `record` that matched. Only services that changed
    /// since then are compared.
    #[must_use]
    pub fn diff_since(&self, catalog: &Self, record: &ClusterExports, registered: &ClusterExports) -> Vec<Command> {
        let services = catalog.services.diff(&self.services).map(key);
        let traffic = catalog.traffic.diff(&self.traffic).map(key);
        self.diff_services(services.chain(traffic).chain(record.diff(registered).map(key)).collect(), registered)
    }

    fn diff_services(&self, names: BTreeSet<&ServiceName>, registered: &ClusterExports) -> Vec<Command> {
        let mut commands: Vec<Command> =
            names.into_iter().filter_map(|name| self.command_for(name, registered.get(name))).collect();
        commands.sort_by_key(|command| matches!(command, Command::SetExport { .. }));
        commands
    }

    /// The command that makes the record of one service match the catalog, if they differ.
    fn command_for(&self, name: &ServiceName, known: Option<&Arc<RegisteredExport>>) -> Option<Command> {
        let service = name.clone();
        let Some(mut export) = self.export_of(name) else {
            return known.map(|_| Command::WithdrawExport { service });
        };
        match known {
            // Without endpoints, the recorded identities stay valid.
            Some(known) if self.services[name].endpoints.is_empty() => {
                export.identities.clone_from(&known.export.identities);
                export.terminated = known.export.terminated;
            }
            _ => {}
        }
        let agreed = known.is_some_and(|known| known.export == export);
        (!agreed).then_some(Command::SetExport { service, export })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use imbl::OrdMap;
    use proptest::prelude::*;

    use super::*;
    use crate::service::{AppProtocol, Endpoint, Export, LocalService, ServicePort};
    use crate::value::time::UnixMillis;

    fn catalog(exported: bool) -> LocalCatalog {
        let endpoint = Endpoint {
            address: [127, 0, 0, 1].into(),
            ports: BTreeMap::from([(80, 8080)]),
            sidecar_port: Some(15006),
            workload: "shop/reviews".parse().expect("valid"),
            ready: true,
            silent: BTreeSet::new(),
            secondary: false,
            unconfirmed: false,
            istio_ports: BTreeSet::new(),
            place: None,
            labels: None,
        };
        let service = LocalService {
            ports: vec![ServicePort { name: None, port: 80, protocol: AppProtocol::Http }],
            endpoints: Arc::from([endpoint]),
            exported,
            ..LocalService::default()
        };
        let services = OrdMap::from(vec![("shop/reviews".parse().expect("valid"), service)]);
        LocalCatalog { services, ..LocalCatalog::default() }
    }

    fn exports_set_by(commands: &[Command]) -> ClusterExports {
        let exported = |export: &Export| Arc::new(RegisteredExport { export: export.clone(), since: UnixMillis(1) });
        let sets = commands.iter().filter_map(|command| match command {
            Command::SetExport { service, export } => Some((service.clone(), exported(export))),
            _ => None,
        });
        sets.collect()
    }

    #[test]
    fn diff_is_empty_after_its_commands_are_applied() {
        let commands = catalog(true).diff(&ClusterExports::new());
        assert_eq!(commands.len(), 1);
        let agreed = exports_set_by(&commands);
        assert!(catalog(true).diff(&agreed).is_empty());
        assert!(matches!(catalog(false).diff(&agreed)[..], [Command::WithdrawExport { .. }]));
    }

    #[test]
    fn losing_the_last_endpoint_keeps_the_known_identities() {
        let agreed = exports_set_by(&catalog(true).diff(&ClusterExports::new()));
        let mut empty = catalog(true);
        let name = "shop/reviews".parse().expect("valid");
        empty.services.get_mut::<ServiceName>(&name).expect("there").endpoints = Arc::from([]);
        assert!(empty.diff(&agreed).is_empty());
    }

    /// Generates services by number, each as `(is exported, has an instance, port)`.
    fn any_services() -> impl Strategy<Value = BTreeMap<u8, (bool, bool, u16)>> {
        prop::collection::btree_map(0..40_u8, (any::<bool>(), any::<bool>(), 80..82_u16), 0..40)
    }

    fn with_services(mut catalog: LocalCatalog, services: BTreeMap<u8, (bool, bool, u16)>) -> LocalCatalog {
        let some = self::catalog(true).services.values().next().expect("one").clone();
        for (number, (exported, runs, port)) in services {
            let endpoints = if runs { some.endpoints.clone() } else { Arc::from([]) };
            let ports = vec![ServicePort { port, ..some.ports[0].clone() }];
            let name = format!("shop/s{number}").parse().expect("valid");
            catalog.services.insert(name, LocalService { ports, endpoints, exported, ..LocalService::default() });
        }
        catalog
    }

    fn record(mut record: ClusterExports, commands: &[Command]) -> ClusterExports {
        record.extend(exports_set_by(commands));
        for command in commands {
            if let Command::WithdrawExport { service } = command {
                record.remove(service);
            }
        }
        record
    }

    proptest! {
        #[test]
        fn incremental_diff_equals_full_diff(
            before in any_services(),
            now in any_services(),
            others in any_services(),
        ) {
            let before = with_services(LocalCatalog::default(), before);
            let known = record(ClusterExports::new(), &before.diff(&ClusterExports::new()));
            prop_assert!(before.diff(&known).is_empty());
            // Simulate another gateway with different manifests, which has also changed the registry's record.
            let agreed = record(known.clone(), &with_services(before.clone(), others).diff(&known));
            let now = with_services(before.clone(), now);
            let commands = now.diff_since(&before, &known, &agreed);
            prop_assert_eq!(&commands, &now.diff(&agreed));
            prop_assert!(now.diff(&record(agreed, &commands)).is_empty());
        }
    }
}
