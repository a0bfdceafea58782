//! The problems with the section `declare`, and with credentials.

use isthmus_api as api;
use isthmus_model::registry::declaration::{Declaration, Right};

use super::GatewaySnapshot;

impl GatewaySnapshot {
    /// Returns the problems with `declare`, if this cluster is an administrator. In other clusters, `declare` has no
    /// effect until a takeover.
    pub(super) fn declaration_problems(&self) -> Vec<api::Problem> {
        let registry = &self.registry;
        let own = &self.config.cluster;
        let Some(declared) = self.config.declare.as_ref().filter(|_| registry.is_administrator(own)) else {
            return Vec::new();
        };
        let reasons = match registry.differs_from((own, &self.config.gateway), &declared.0) {
            Err(refusal) => vec![format!("the registry refuses this declaration: {refusal}")],
            Ok(_) if registry.declaration() != Some(&declared.0) => vec![
                "this declaration is not in force, because the most recently changed declaration wins: give all administrators the same `declare`. To apply this one, change it, or start this gateway once without it"
                    .to_owned(),
            ],
            Ok(_) => self.withheld_rights(&declared.0).chain(self.unusable_credentials(&declared.0)).collect(),
        };
        reasons.iter().map(|reason| api::Problem::about("declare".to_owned(), "warning", reason)).collect()
    }

    fn withheld_rights(&self, declared: &Declaration) -> impl Iterator<Item = String> {
        let lists = [(Right::Keeper, &declared.keepers), (Right::Administrator, &declared.administrators)];
        let named = lists.into_iter().flat_map(|(right, list)| list.iter().flatten().map(move |one| (right, one)));
        named.filter_map(|(right, cluster)| {
            let why = self.registry.withhold_reason(cluster, right)?;
            let (right, command) = match right {
                Right::Keeper => ("a keeper", format!("set-role {cluster} keeper")),
                Right::Administrator => ("an administrator", format!("promote {cluster}")),
            };
            Some(format!("{cluster} is not made {right}, because {why}. If you trust it: `isthmus cluster {command}`"))
        })
    }

    fn unusable_credentials(&self, declared: &Declaration) -> impl Iterator<Item = String> {
        declared.credentials.iter().flatten().filter_map(|credential| {
            let cluster = &credential.cluster;
            let id = &credential.fingerprint.id;
            let token = self.registry.token(id).ok()?;
            let is_trusted = self.registry.trust()?.roots().iter().any(|root| root.key == token.root);
            let why = match token.revoked_at {
                Some(_) => "was revoked",
                None if !is_trusted => "pins a root CA that the federation does not trust",
                None if token.credential() == Some((cluster, credential.role, credential.terms)) => return None,
                None => "has other rights than declared (a credential never gains rights, and loses any that its cluster loses)",
            };
            Some(format!(
                "credential {id} of {cluster} {why}: remove it, or replace it with `isthmus credential create`"
            ))
        })
    }
}
