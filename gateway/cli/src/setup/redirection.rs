//! The units that hold the nftables rules of a gateway or a sidecar.

use std::path::Path;

use super::{MARK, SetupPlan, UNITS, is_ok};

pub(super) const GATEWAY_UNIT: &str = "isthmus-gateway-redirect.service";
pub(super) const SIDECAR_UNIT: &str = "isthmus-sidecar-redirect.service";

/// Whether the kernel accepts an nftables NAT table with these `flags`. Only root can check, so this returns true in
/// another user's dry run.
fn supports_table_flags(flags: &str) -> bool {
    let table = format!("table inet isthmus_trial {{ {flags} chain output {{ type nat hook output priority 0; }}; }}");
    !rustix::process::geteuid().is_root() || is_ok("nft", &["--check", &table])
}

/// Whether this machine has nftables.
pub(super) fn has_nftables() -> bool {
    supports_table_flags("")
}

/// Plans a systemd unit that keeps the nftables rules of `redirect ARGUMENTS` installed while another unit depends on
/// it, even while the dependent unit restarts.
pub(super) fn plan_unit(plan: &mut SetupPlan, unit: &str, redirect: &str, arguments: &str) {
    let service = if supports_table_flags("flags owner;") || !has_nftables() {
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
