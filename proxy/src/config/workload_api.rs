//! The section `workload_api` of the sidecar's configuration.

use std::fmt;
use std::path::PathBuf;

use isthmus_settings::limits::uid_identifies_one_user;
use isthmus_settings::section::{ConfigSection, number};

use super::introduction::absolute;
use crate::net::unix::AllowedUsers;

/// The most user ids allowed: enough for a workload with privilege separation, which has one per process.
const UIDS_MAX: usize = 64;

/// The SPIFFE Workload API's socket and users. `Display` writes it as a section of the YAML file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkloadApiConfig {
    /// The Unix socket, an absolute path.
    pub socket: PathBuf,
    /// Users that get the certificate and key.
    pub callers: AllowedUsers,
}

pub(super) fn read(section: &mut ConfigSection<'_>) -> Option<WorkloadApiConfig> {
    let socket = section.required("socket", absolute);
    section.refuse_empty_list("uids");
    let uids = section.list("uids", UIDS_MAX, |text| match number(text) {
        Ok(uid) if uid_identifies_one_user(uid) => Ok(uid),
        Ok(_) => Err("it stands for users that the system cannot name: list others"),
        Err(_) => Err("write a numeric user id; `id -u NAME` tells it"),
    });
    let callers =
        uids.map_or(AllowedUsers::Owner, |uids| AllowedUsers::Uids(uids.into_iter().map(|uid| uid.value).collect()));
    Some(WorkloadApiConfig { socket: socket?, callers })
}

impl fmt::Display for WorkloadApiConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "workload_api:")?;
        writeln!(f, "  socket: {:?}", self.socket)?;
        match &self.callers {
            AllowedUsers::Owner => writeln!(f, "  # uids: the sidecar's own user"),
            AllowedUsers::Uids(uids) => {
                writeln!(f, "  uids:")?;
                uids.iter().try_for_each(|uid| writeln!(f, "    - {uid}"))
            }
        }
    }
}
