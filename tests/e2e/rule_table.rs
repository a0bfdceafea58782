//! Every rule that restricts calls, on every way that a call can take.
//!
//! Each rule has a service for each kind of instance. All calls work at first, and a connection stays open on each way.
//! Then the rules begin, and [`Cell::passes`] says which new calls work, and which open ones go on.

mod calls;
mod stage;

use calls::OpenCall;
use futures_util::future::join_all;
use isthmus_tests::harness::{wait_for_ok, wait_until};
use stage::Stage;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// A `DENY` for all callers.
    Deny,
    /// An `ALLOW` for nobody.
    Allow,
    Strict,
    /// A RequestAuthentication. All requests have an invalid token.
    Jwt,
    /// An `export-to` that leaves out the other cluster.
    ExportTo,
    /// The other cluster's rule for data residency covers the service.
    Residency,
    /// That rule covers only the services whose routes lead to this one.
    ResidencyOfRoute,
    /// The calling cluster becomes untrusted.
    UntrustedCaller,
    /// The serving cluster becomes untrusted.
    UntrustedServer,
    /// The calling cluster is fenced.
    Fence,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Instance {
    Sidecar,
    Bare,
    Host,
}

impl Instance {
    const ALL: [Self; 3] = [Self::Sidecar, Self::Bare, Self::Host];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    OwnCluster,
    OtherCluster,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    Sidecar,
    VirtualAddress,
    ForwardProxy,
    Ingress,
    /// A sidecar's call to another service, whose route leads to this one.
    Route,
    /// The copy of such a call.
    Mirror,
    /// A sidecar's call to the instance's own name, in a second service that no policy targets.
    PodName,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    Http,
    Tcp,
}

#[derive(Clone, Copy, Debug)]
struct Cell {
    rule: Rule,
    instance: Instance,
    origin: Origin,
    way: Way,
    protocol: Protocol,
}

impl Cell {
    fn all(rules: &[Rule]) -> Vec<Self> {
        use Way::{ForwardProxy, Ingress, Mirror, PodName, Route, Sidecar, VirtualAddress};
        let mut cells = Vec::new();
        for &rule in rules {
            for instance in Instance::ALL {
                for origin in [Origin::OwnCluster, Origin::OtherCluster] {
                    for way in [Sidecar, VirtualAddress, ForwardProxy, Ingress, Route, Mirror, PodName] {
                        let cell = |protocol| Self { rule, instance, origin, way, protocol };
                        cells.extend([Protocol::Http, Protocol::Tcp].map(cell).into_iter().filter(Self::exists));
                    }
                }
            }
        }
        cells
    }

    fn exists(&self) -> bool {
        // An untrusted cluster's exports have no global name, in its own cluster either.
        let has_name = self.rule != Rule::UntrustedServer || self.origin == Origin::OtherCluster;
        has_name
            && match self.way {
                Way::Ingress | Way::Mirror => self.protocol == Protocol::Http,
                Way::PodName => self.instance != Instance::Host,
                _ => true,
            }
    }

    /// Whether a new call works under the rule.
    fn passes(&self) -> bool {
        let is_own = self.origin == Origin::OwnCluster;
        match self.rule {
            Rule::Deny => false,
            Rule::Allow => is_own && self.instance == Instance::Bare,
            // Every proxy has a certificate.
            Rule::Strict => true,
            Rule::Jwt => self.protocol == Protocol::Tcp,
            Rule::ResidencyOfRoute => is_own || !matches!(self.way, Way::Route | Way::Mirror),
            Rule::ExportTo | Rule::Residency | Rule::UntrustedCaller | Rule::UntrustedServer | Rule::Fence => is_own,
        }
    }

    /// Whether a call from before the rule goes on. A token is checked only when a request begins.
    fn stays_open(&self) -> bool {
        self.passes() || self.rule == Rule::Jwt
    }
}

async fn walk(rules: &[Rule], is_relayed: bool) {
    let stage = Stage::start(rules, is_relayed).await;
    let (copies, cells): (Vec<_>, Vec<_>) = Cell::all(rules).into_iter().partition(|cell| cell.way == Way::Mirror);

    // Every way works, so that only a rule can be why it does not later.
    let mut open: Vec<(Cell, OpenCall)> = Vec::new();
    for cell in &cells {
        open.push((*cell, wait_for_ok(&format!("{cell:?} to open"), async || stage.open(cell).await).await));
    }
    for cell in &copies {
        wait_until(&format!("a copy for {cell:?}"), async || stage.mirror(cell, "before").await).await;
    }

    stage.begin_rules().await;
    for cell in &cells {
        wait_for_ok(&format!("{cell:?} to follow its rule"), async || {
            let opened = stage.open(cell).await;
            if opened.is_ok() == cell.passes() { Ok(()) } else { Err(opened) }
        })
        .await;
    }
    for cell in &copies {
        stage.mirror(cell, "after").await;
    }
    for (cell, call) in open.iter_mut().filter(|(cell, _)| !cell.stays_open()) {
        wait_until(&format!("{cell:?} to end"), async || !call.is_alive().await).await;
    }

    // All rules have begun by now, so these calls have not just come before theirs.
    for (cell, call) in open.iter_mut().filter(|(cell, _)| cell.stays_open()) {
        assert!(call.is_alive().await, "{cell:?} has ended");
        assert_eq!(stage.open(cell).await.is_ok(), cell.passes(), "{cell:?}");
    }
    for cell in &copies {
        if cell.passes() {
            wait_until(&format!("a copy for {cell:?}"), async || stage.mirror(cell, "after").await).await;
        } else {
            assert!(!stage.has_copy(cell, "after"), "{cell:?} has arrived");
        }
    }
}

/// Rules for whole clusters get a federation each.
async fn walk_all(is_relayed: bool) {
    use Rule::{Allow, Deny, ExportTo, Fence, Jwt, Residency, ResidencyOfRoute, Strict};
    let of_services = [Deny, Allow, Strict, Jwt, ExportTo, Residency, ResidencyOfRoute];
    let stages: [&[Rule]; 4] = [&of_services, &[Rule::UntrustedCaller], &[Rule::UntrustedServer], &[Fence]];
    join_all(stages.map(|rules| Box::pin(walk(rules, is_relayed)))).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, openssl, 12000 open files"]
async fn every_rule_holds_on_every_way() {
    walk_all(false).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a full run, root, openssl, 12000 open files"]
async fn every_rule_holds_on_every_way_through_a_relay() {
    walk_all(true).await;
}
