//! Reports the secrets that clusters still have after they have lost their rights: the root's key, and open tokens.

use isthmus_api::Problem;
use isthmus_model::registry::exposure::KeeperLoss;

use super::GatewaySnapshot;

impl GatewaySnapshot {
    pub(super) fn exposure_problems(&self) -> Vec<Problem> {
        self.former_keeper_problems().chain(self.open_token_problems()).collect()
    }

    fn former_keeper_problems(&self) -> impl Iterator<Item = Problem> {
        self.key_holders.former_keepers(&self.registry).into_iter().map(|(loss, cluster)| {
            // Only a notice for a cluster that is still trusted, so that a planned change fails no `isthmus check`.
            let (severity, state, advice) = match loss {
                KeeperLoss::Fenced => ("warning", "was fenced", "Replace"),
                KeeperLoss::Untrusted => ("warning", "is untrusted", "Replace"),
                KeeperLoss::Orderly => ("notice", "is not a keeper any more", "If you do not trust it, replace"),
            };
            let why = format!(
                "it {state}, but has had the root's key, with which it can pose as any cluster. {advice} the root: {} ca rotate",
                self.administrator_command()
            );
            Problem::about(format!("cluster {cluster}"), severity, &why)
        })
    }

    fn open_token_problems(&self) -> impl Iterator<Item = Problem> {
        let registry = &self.registry;
        registry.users_of_open_tokens(self.now).into_iter().filter_map(|(cluster, id)| {
            let token = registry.token(id).ok()?;
            let state = if registry.is_fenced_since(cluster, token.minted_at) {
                "was fenced"
            } else if registry.is_untrusted(cluster) && token.admits_trusted_clusters() {
                "is untrusted"
            } else {
                return None;
            };
            let why = format!(
                "it {state}, but can join under another name with a token that is still open: {} token delete {id}",
                self.administrator_command()
            );
            Some(Problem::about(format!("cluster {cluster}"), "warning", &why))
        })
    }
}
