//! Creates the users and systemd units that the packages provide, on machines without the packages.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::{MARK, SetupPlan, UNITS, is_ok};
use crate::CliError;

/// The users that gateways and sidecars run as. A sidecar must not read a gateway's keys.
pub(super) const GATEWAY_USER: &str = "isthmus";
pub(super) const SIDECAR_USER: &str = "isthmus-sidecar";
/// The group whose members may write below /usr/local, and so become root (Debian Policy §9.1.2).
const STAFF: u32 = 50;

/// A package's program, and its units by name and text.
pub(super) struct Package {
    program: &'static str,
    units: &'static [(&'static str, &'static str)],
}

macro_rules! unit {
    ($name:literal) => {
        ($name, include_str!(concat!("../../../../deploy/packages/", $name)))
    };
}

pub(super) const GATEWAY: Package = Package { program: "isthmus", units: &[unit!("isthmus-gateway.service")] };
pub(super) const SIDECAR: Package = Package { program: "isthmus-proxy", units: &[unit!("isthmus-sidecar@.service")] };
const PLUGINS: Package =
    Package { program: "isthmus-wasm", units: &[unit!("isthmus-wasm.socket"), unit!("isthmus-wasm@.service")] };

impl Package {
    /// Plans the missing users and units, including those for plug-ins if `isthmus-wasm` is installed. Returns the path
    /// of the package's program.
    pub(super) fn plan_installation(&self, plan: &mut SetupPlan) -> Result<PathBuf, CliError> {
        let program = self.find().ok_or_else(|| {
            CliError::Failed(format!("there is no {} beside this program or in /usr/bin: install it", self.program))
        })?;
        for user in [GATEWAY_USER, SIDECAR_USER].into_iter().filter(|user| !is_ok("id", &["-u", user])) {
            plan.run(["useradd", "--system", "--user-group", "--no-create-home", "--shell", "/usr/sbin/nologin", user]);
        }
        self.write_units(plan, &program)?;
        if let Some(plugins) = PLUGINS.find() {
            PLUGINS.write_units(plan, &plugins)?;
        }
        Ok(program)
    }

    fn packaged_program(&self) -> PathBuf {
        Path::new("/usr/bin").join(self.program)
    }

    /// Finds the package's program, beside this executable or in /usr/bin.
    fn find(&self) -> Option<PathBuf> {
        let beside = std::env::current_exe().ok().map(|own| own.with_file_name(self.program));
        beside.into_iter().chain([self.packaged_program()]).find(|path| path.is_file())
    }

    fn write_units(&self, plan: &mut SetupPlan, program: &Path) -> Result<(), CliError> {
        let shown = program.display().to_string();
        let refused =
            |why: String| CliError::Failed(format!("{why}: install it with `sudo install {shown} /usr/local/bin`"));
        if program.starts_with("/root") || program.starts_with("/home") {
            return Err(refused(format!("{shown} is in a home, where services cannot run it")));
        }
        if let Some(place) = open_to_others(program) {
            return Err(refused(format!(
                "others than root can replace {}, and so the program that root runs",
                place.display()
            )));
        }
        for (name, text) in self.units {
            if !["/usr/lib/systemd/system", "/lib/systemd/system"]
                .iter()
                .any(|units| Path::new(units).join(name).exists())
            {
                let text = text.replace(&*self.packaged_program().to_string_lossy(), &shown);
                plan.write(Path::new(UNITS).join(name), format!("{MARK}{text}"));
            }
        }
        Ok(())
    }
}

/// Returns the program or the first of its parent directories that a user other than root could replace.
fn open_to_others(program: &Path) -> Option<PathBuf> {
    let is_open = |path: &Path| {
        let Ok(metadata) = path.metadata() else { return true };
        let by_group = metadata.mode() & 0o020 != 0 && ![0, STAFF].contains(&metadata.gid());
        metadata.uid() != 0 || by_group || metadata.mode() & 0o002 != 0
    };
    // The path as given, and with its links followed.
    let paths = [std::path::absolute(program).ok(), program.canonicalize().ok()];
    let mut places = paths.iter().flatten().flat_map(|path| path.ancestors());
    places.find(|place| is_open(place)).map(Path::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn program_in_a_directory_writable_by_others_is_detected() {
        let directory = tempfile::tempdir().expect("a directory");
        let program = directory.path().join("isthmus");
        std::fs::write(&program, "").expect("written");
        assert!(open_to_others(&program).is_some(), "everybody can write to the directory of temporary files");
        assert_eq!(open_to_others(Path::new("/usr/bin/env")), None);
        assert!(open_to_others(Path::new("/usr/bin/none")).is_some());
    }

    #[test]
    fn the_units_name_the_users_that_are_created() {
        for (package, user) in [(GATEWAY, GATEWAY_USER), (SIDECAR, SIDECAR_USER)] {
            assert!(package.units[0].1.contains(&format!("\nUser={user}\n")), "{user}");
        }
        let socket = format!("SocketUser={GATEWAY_USER}\nSocketGroup={SIDECAR_USER}\n");
        assert!(PLUGINS.units[0].1.contains(&socket));
    }
}
