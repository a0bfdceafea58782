//! The list of commands in `isthmus --help`, grouped by task. clap has headings only for options.

use clap::Command;
use isthmus_settings::help::with_template;

/// The headings and their commands. The first three groups cover daily work, and fit on a screen of 24 lines.
const GROUPS: [(&str, &[&str]); 7] = [
    ("Get started", &["demo", "install", "setup", "token", "sample", "check"]),
    ("See", &["status", "problem", "explain", "top", "dashboard", "event"]),
    ("Steer", &["cluster", "service"]),
    ("Debug", &["graph", "tap", "sidecar", "access-log", "diagnose"]),
    ("Trust", &["credential", "export-rule", "ca", "csr", "init", "audit"]),
    ("Recover", &["registry", "backup"]),
    ("Run", &["gateway", "proxy", "config", "inject", "migrate", "uninstall", "sample-app", "completion", "man"]),
];

/// Lays out the help of the top-level command. Names in [`GROUPS`] that this build lacks are skipped.
pub(crate) fn with_groups(command: Command) -> Command {
    let header = command.get_styles().get_header();
    let literal = command.get_styles().get_literal();
    let width = GROUPS.iter().flat_map(|(_, names)| *names).map(|name| name.len()).max().unwrap_or_default();
    let line = |name: &&str| {
        let about = command.find_subcommand(name)?.get_about()?;
        Some(format!("  {literal}{name:width$}{literal:#}  {about}\n"))
    };
    let groups = GROUPS.map(|(heading, names)| {
        format!("{header}{heading}:{header:#}\n{}\n", names.iter().filter_map(line).collect::<String>())
    });
    let options = format!("{header}Options:{header:#}\n{{options}}");
    let template = ["{about-with-newline}\n{usage-heading} {usage}\n\n", &groups.concat(), &options, "{after-help}"];
    with_template(command, &template.concat())
}
