//! The problems of machines whose connections are not redirected.

use std::io;

use isthmus_api as api;
use isthmus_config::is_loopback;
use rustix::io::Errno;

use super::GatewaySnapshot;

const REDIRECTION_LOST_MESSAGE: &str = "its machine has lost the redirection's rules, so clients bypass the sidecar and its policies: \
    run `isthmus setup sidecar` there again, or `isthmus-proxy redirect` with --hold";
const VIP_SETUP_ADVICE: &str = "as root and with nftables, run `isthmus setup gateway` again, or see \
    docs/how-to/gateways-on-machines.md#without-systemd";

impl GatewaySnapshot {
    pub(super) fn machine_problems(&self) -> impl Iterator<Item = api::Problem> {
        let bypassed =
            |workload| api::Problem::about(format!("sidecar of {workload}"), "error", REDIRECTION_LOST_MESSAGE);
        let own = self.vip_problem().map(|(severity, what)| {
            api::Problem::about("virtual addresses".to_owned(), severity, &format!("{what}: {VIP_SETUP_ADVICE}"))
        });
        self.lost_redirection.iter().map(bypassed).chain(own)
    }

    fn vip_problem(&self) -> Option<(&'static str, String)> {
        let range = self.config.vip_range?;
        if let Some(port) = self.config.vip_port {
            let what =
                format!("no rules redirect {range} to port {port}, so calls fail or reach this machine's own servers");
            return self.vips.redirect_rules_missing.then_some(("error", what));
        }
        let in_use = io::Error::from(Errno::ADDRINUSE).to_string();
        if let Some((address, _)) = self.vips.unbound.iter().find(|(_, reason)| **reason == in_use) {
            return Some((
                "error",
                format!("calls to {address} reach a server of this machine that has the same port"),
            ));
        }
        // No warning for a loopback range, which is used only for trials on one machine, such as the demo.
        let what = "without `vip_port`, any export can occupy a port of this machine's servers, such as sshd";
        (self.vips.bound > 0 && !is_loopback(range.addr())).then(|| ("warning", what.to_owned()))
    }
}
