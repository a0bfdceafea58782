//! The problems of proxies that have run out of local ports.

use std::net::IpAddr;

use isthmus_api::Problem;
use isthmus_proxy::net::ports::{EXHAUSTION_ADVICE, PortsExhausted};

/// Returns the problems of this `gateway` and of the `sidecars` at these addresses.
pub(super) fn port_problems(gateway: Option<PortsExhausted>, sidecars: &[IpAddr]) -> impl Iterator<Item = Problem> {
    let own = gateway.map(|exhausted| Problem::about("this gateway".to_owned(), "error", &exhausted.to_string()));
    let of_sidecars = sidecars.iter().map(|workload| {
        let why = format!("it has no local port left for connections to an address in its log: {EXHAUSTION_ADVICE}");
        Problem::about(format!("sidecar of {workload}"), "error", &why)
    });
    own.into_iter().chain(of_sidecars)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problem_names_the_proxy_and_a_remedy_for_pods() {
        let exhausted = PortsExhausted(([10, 0, 0, 1], 5432).into());
        let problems: Vec<_> = port_problems(Some(exhausted), &[[10, 0, 0, 2].into()]).collect();
        let subjects: Vec<_> = problems.iter().filter_map(|problem| problem.about.as_deref()).collect();
        assert_eq!(subjects, ["this gateway", "sidecar of 10.0.0.2"]);
        assert!(problems[0].reason.contains("10.0.0.1:5432"));
        assert!(problems.iter().all(|problem| problem.reason.contains("securityContext.sysctls")));
        assert_eq!(port_problems(None, &[]).count(), 0);
    }
}
