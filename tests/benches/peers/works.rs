//! The benchmarks and their targets.

mod catalog;
mod crossing;
mod dns;
mod grpc;
mod hop;
mod memory;
mod observe;
mod pair;
mod plugin;
mod rules;
mod sni;
mod tcp;
mod threads;

use std::io;

use isthmus_tests::bench::Report;

use super::installed::{Program, Programs};
use super::table::Tables;

/// A benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Work {
    /// Requests to another cluster.
    Crossing,
    /// Requests through two sidecars.
    Pair,
    /// Requests through one.
    Hop,
    /// Calls of gRPC through two.
    Grpc,
    /// TCP through two.
    Tcp,
    /// TLS through a gateway.
    Sni,
    /// Queries for addresses.
    Dns,
    /// A sidecar's memory use.
    Memory,
    /// Requests by the size of the catalog.
    Catalog,
    /// Requests with rules and without.
    Rules,
    /// Requests with access logs, with a route and a policy, and without.
    Observe,
    /// Requests with a plug-in and without.
    Plugin,
    /// Requests of many clients, by the number of threads.
    Threads,
}

impl Work {
    pub(crate) const ALL: [Self; 13] = [
        Self::Crossing,
        Self::Pair,
        Self::Hop,
        Self::Grpc,
        Self::Tcp,
        Self::Sni,
        Self::Dns,
        Self::Memory,
        Self::Catalog,
        Self::Rules,
        Self::Observe,
        Self::Plugin,
        Self::Threads,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Crossing => "crossing",
            Self::Pair => "pair",
            Self::Hop => "hop",
            Self::Grpc => "grpc",
            Self::Tcp => "tcp",
            Self::Sni => "sni",
            Self::Dns => "dns",
            Self::Memory => "memory",
            Self::Catalog => "catalog",
            Self::Rules => "rules",
            Self::Observe => "observe",
            Self::Plugin => "plugin",
            Self::Threads => "threads",
        }
    }

    /// Returns the benchmark of that name.
    ///
    /// # Errors
    /// When there is none.
    pub(crate) fn named(name: &str) -> io::Result<Self> {
        let found = Self::ALL.into_iter().find(|work| work.name() == name);
        let all = Self::ALL.map(Self::name).join(", ");
        found.ok_or_else(|| io::Error::other(format!("there is no work {name:?}: {all}")))
    }

    /// Returns the required programs: the backend and the load generator. The compared proxies are checked separately.
    fn needs(self, programs: &Programs) -> Vec<&Program> {
        match self {
            Self::Pair | Self::Hop | Self::Catalog | Self::Plugin => {
                vec![&programs.nginx, &programs.wrk]
            }
            Self::Rules | Self::Observe => vec![&programs.nginx, &programs.valgrind],
            Self::Crossing => vec![&programs.nginx, &programs.h2load],
            Self::Grpc => vec![&programs.nghttpd, &programs.h2load],
            Self::Sni | Self::Memory | Self::Threads => vec![&programs.nginx],
            Self::Dns => vec![&programs.dnsperf],
            Self::Tcp => Vec::new(),
        }
    }

    /// Returns the reason why it cannot run on this machine, if any.
    pub(crate) fn left_out(self, programs: &Programs) -> Option<String> {
        let missing = self.needs(programs).into_iter().filter(|program| program.found().is_none());
        let missing: Vec<&str> = missing.map(|program| program.name).collect();
        (!missing.is_empty()).then(|| format!("{} is left out without {}", self.name(), missing.join(" and ")))
    }

    /// Starts what it needs, measures it, and ends it. `is_brief` skips the largest catalog.
    ///
    /// # Errors
    /// When something does not start, or the load has errors.
    pub(crate) async fn measure(
        self,
        programs: &Programs,
        is_brief: bool,
        tables: &mut Tables,
        report: &mut Report,
    ) -> io::Result<()> {
        match self {
            Self::Crossing => crossing::measure(programs, tables, report).await,
            Self::Pair => pair::measure(programs, tables, report).await,
            Self::Hop => hop::measure(programs, tables, report).await,
            Self::Grpc => grpc::measure(programs, tables, report).await,
            Self::Tcp => tcp::measure(programs, tables, report).await,
            Self::Sni => sni::measure(programs, tables, report).await,
            Self::Dns => dns::measure(programs, is_brief, tables, report).await,
            Self::Memory => memory::measure(programs, report).await,
            Self::Catalog => catalog::measure(programs, tables, report).await,
            Self::Rules => rules::measure(programs, report).await,
            Self::Observe => observe::measure(programs, report).await,
            Self::Plugin => plugin::measure(programs, tables, report).await,
            Self::Threads => threads::measure(programs, tables, report).await,
        }
    }
}
