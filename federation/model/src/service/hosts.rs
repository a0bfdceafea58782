//! Instances that are known by a host name, such as managed databases.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::selection::Labels;
use crate::name::Label;
use crate::name::host::HostName;

/// The most host names of one service. An Aurora cluster has up to 16 instances.
pub const HOSTS_PER_SERVICE_MAX: usize = 16;

/// The host names of a service, and the properties of the instances that they resolve to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceHosts {
    /// The names.
    pub names: BTreeSet<HostName>,
    /// Service port → port on the hosts.
    pub ports: BTreeMap<u16, u16>,
    /// The service account in the instances' identity.
    pub service_account: Label,
    /// The labels by which subsets select the instances.
    pub labels: Labels,
}

impl InstanceHosts {
    /// The Service annotation that lists the names.
    pub const ANNOTATION: &str = "isthmus.dev/instance-hosts";
}
