//! `isthmus setup --undo`.

use std::fs;
use std::path::{Path, PathBuf};

use isthmus_config::machine::SIDECARS;

use super::{
    DIRECTORY, DROP_IN, SetupPlan, UNITS, execute_or_print, gateway, is_marked, redirection, resolver, sidecar,
};
use crate::{CliError, GATEWAY_DATA, notify};

/// The parent of the sidecars' state directories.
const SIDECAR_DATA: &str = "/var/lib/isthmus-sidecar";

#[derive(Debug, clap::Args)]
#[group(id = "UndoArgs")]
pub(super) struct Args {
    /// Stop the gateway and the sidecars, and remove the files that `isthmus setup` wrote. Manifests stay
    #[arg(long)]
    pub(super) undo: bool,
    /// With --undo: remove the gateway's data and the sidecars' identities, too
    #[arg(long, requires = "undo")]
    data: bool,
    /// With --undo: show what would be done, and change nothing
    #[arg(long, requires = "undo")]
    dry_run: bool,
}

pub(super) fn run(args: &Args) -> Result<(), CliError> {
    let plan = plan_undo(Path::new(DIRECTORY), Path::new(UNITS), args.data);
    if plan.is_empty() {
        notify("nothing was set up here");
        return Ok(());
    }
    if execute_or_print(&plan, args.dry_run)? && !args.data {
        notify(format_args!("data below {GATEWAY_DATA} and {SIDECAR_DATA} stay: --data removes them, too"));
    }
    Ok(())
}

fn plan_undo(directory: &Path, units: &Path, removes_data: bool) -> SetupPlan {
    let mut plan = SetupPlan::default();
    // Restore DNS first, because no gateway answers after the next steps.
    resolver::plan_dns_restore(&mut plan);
    let sidecars = directory.join(SIDECARS);
    let config = directory.join(gateway::CONFIG);
    let names = marked(&sidecars).filter_map(|file| Some(file.strip_suffix(".yaml")?.to_owned()));
    let mut names: Vec<String> = names.collect();
    names.sort();
    for name in &names {
        plan_unit_stop(&mut plan, units, &sidecar::unit(name));
        remove(&mut plan, ["yaml", "token"].map(|kind| sidecars.join(format!("{name}.{kind}"))));
        if removes_data {
            remove(&mut plan, [Path::new(SIDECAR_DATA).join(name)]);
        }
    }
    if is_marked(&config) {
        plan_unit_stop(&mut plan, units, gateway::UNIT);
        remove(&mut plan, [config.clone(), directory.join(gateway::TOKEN)]);
    }
    let rules = [redirection::SIDECAR_UNIT, redirection::GATEWAY_UNIT].into_iter();
    rules.filter(|unit| units.join(unit).exists()).for_each(|unit| plan.try_to_run(["systemctl", "stop", unit]));
    let own_units: Vec<PathBuf> = marked(units).map(|file| units.join(file)).collect();
    if !own_units.is_empty() || !plan.is_empty() {
        remove(&mut plan, own_units);
        plan.run(["systemctl", "daemon-reload"]);
    }
    // A gateway that `setup` did not configure keeps its data.
    if removes_data && (is_marked(&config) || !config.exists()) {
        remove(&mut plan, [GATEWAY_DATA.into()]);
    }
    plan
}

/// Stops a unit, which may be gone with its package, and removes the additions of `setup`. The operator's additions
/// stay.
fn plan_unit_stop(plan: &mut SetupPlan, units: &Path, unit: &str) {
    plan.try_to_run(["systemctl", "disable", "--now", unit]);
    let directory = units.join(format!("{unit}.d"));
    remove(plan, [directory.join(DROP_IN)]);
    plan.remove_empty(directory);
}

/// Removes the paths that exist.
fn remove(plan: &mut SetupPlan, paths: impl IntoIterator<Item = PathBuf>) {
    paths.into_iter().filter(|path| path.exists()).for_each(|path| plan.remove(path));
}

/// The names of files in a directory that `isthmus setup` has written.
fn marked(directory: &Path) -> impl Iterator<Item = String> {
    let files = fs::read_dir(directory).into_iter().flatten().filter_map(Result::ok);
    files.filter(|file| is_marked(&file.path())).filter_map(|file| file.file_name().into_string().ok())
}

#[cfg(test)]
mod tests {
    use super::super::MARK;
    use super::*;

    #[test]
    fn undo_removes_only_files_written_by_setup() {
        let root = tempfile::tempdir().expect("a directory");
        let directory = root.path().join("isthmus");
        let units = root.path().join("units");
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().expect("it has one")).expect("made");
            fs::write(path, text).expect("written");
        };
        write("isthmus/gateway.yaml", "federation: acme.mesh\n");
        write("units/other.service", "[Service]\n");
        assert!(plan_undo(&directory, &units, false).is_empty(), "the operator's own");
        write("isthmus/sidecars/reviews.yaml", MARK);
        write("isthmus/sidecars/reviews.token", "isthmus1.a");
        write("units/isthmus-sidecar@.service", MARK);
        write("units/isthmus-sidecar@reviews.service.d/setup.conf", MARK);
        let text = plan_undo(&directory, &units, false).to_string();
        for expected in [
            "disable --now isthmus-sidecar@reviews",
            "reviews.token",
            "reviews.service.d/setup.conf",
            "units/isthmus-sidecar@.service\n",
        ] {
            assert!(text.contains(expected), "{expected}: {text}");
        }
        assert!(!text.contains("gateway.yaml") && !text.contains("other.service"), "{text}");
    }
}
