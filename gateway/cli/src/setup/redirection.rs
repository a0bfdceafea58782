//! The units that hold the nftables rules of a gateway or a sidecar.

use std::path::Path;

use super::{MARK, Plan, UNITS, is_ok};

pub(super) const GATEWAY_UNIT: &str = "isthmus-gateway-redirect.service";
pub(super) const SIDECAR_UNIT: &str = "isthmus-sidecar-redirect.service";

/// Whether the kernel accepts an nftables NAT table with these `flags`. Only root can check, so this returns true in
/// another user's dry run.
fn accepts(flags: &str) -> bool {
    let table = format!("table inet isthmus_trial {{ {flags} chain output {{ type nat hook output priority 0; }}; }}");
    !rustix::process::geteuid().is_root() || is_ok("nft", &["--check", &table])
}

/// Whether this machine has nftables.
pub(super) fn is_possible() -> bool {
    accepts("")
}

/// Plans a systemd unit that keeps the nftables rules of `redirect ARGUMENTS` installed while another unit depends on
/// it, even while the dependent unit restarts.
pub(super) fn plan_unit(plan: &mut Plan, unit: &str, redirect: &str, arguments: &str) {
    let service = if accepts("flags owner;") || !is_possible() {
        format!("Type=notify\nExecStart={redirect} {arguments} --hold\nRestart=always\n")
    } else {
        format!("Type=oneshot\nRemainAfterExit=yes\nExecStart={redirect} {arguments}\nExecStop={redirect} --undo\n")
    };
    let text = format!(
        "{MARK}[Unit]\nDescription=Isthmus rules for nftables\nStopWhenUnneeded=yes\nAfter=nftables.service\n\n\
         [Service]\n{service}CapabilityBoundingSet=CAP_NET_ADMIN CAP_DAC_READ_SEARCH\nNoNewPrivileges=yes\nProtectSystem=strict\n"
    );
    let file = Path::new(UNITS).join(unit);
    let has_changed = std::fs::read_to_string(&file).is_ok_and(|before| before != text);
    plan.write(file, text);
    if has_changed {
        plan.run(["systemctl", "daemon-reload"]);
        plan.run(["systemctl", "try-restart", unit]);
    }
}
