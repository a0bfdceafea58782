//! The plan as text.

use std::fmt::{self, Formatter};

use super::inventory::{ControlPlane, DEFAULT_REVISION};
use super::plan::{Findings, MigrationPlan, NamespacePlan};
use super::workload::DataPlaneKind;
use crate::table::printable;

impl fmt::Display for MigrationPlan {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        writeln!(f, "Cluster {}", printable(&self.context))?;
        for ControlPlane { mesh, namespace, revision, version } in &self.control_planes {
            let revision = if revision == DEFAULT_REVISION { String::new() } else { format!(", revision {revision}") };
            writeln!(f, "  {mesh} {} in {namespace}{revision}", printable(version))?;
        }
        if self.control_planes.is_empty() {
            writeln!(f, "  no control plane of Istio or Linkerd runs in it")?;
        }
        write!(f, "{}", self.cluster)?;
        self.namespaces.iter().try_for_each(|namespace| write!(f, "\n{namespace}"))?;
        writeln!(f, "\nNext:")?;
        self.next.iter().try_for_each(|line| writeln!(f, "  {}", printable(line)))
    }
}

impl fmt::Display for NamespacePlan {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self.order {
            Some(order) => writeln!(f, "{order}. Namespace {}", self.name)?,
            None => writeln!(f, "Namespace {}: no pod to move", self.name)?,
        }
        if !self.workloads.is_empty() {
            writeln!(f, "  Workloads:")?;
        }
        for (name, pods) in &self.workloads {
            let pods: Vec<String> = pods.iter().map(|(plane, count)| format!("{count} {plane}")).collect();
            writeln!(f, "    {}: {}", printable(name), pods.join(", "))?;
        }
        write!(f, "{}", self.findings)
    }
}

impl fmt::Display for Findings {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if !self.unchanged.is_empty() {
            writeln!(f, "  Works unchanged:")?;
        }
        self.unchanged.iter().try_for_each(|object| writeln!(f, "    {}", printable(object)))?;
        for (title, findings) in [("Works differently", &self.different), ("Replace", &self.replace)] {
            if !findings.is_empty() {
                writeln!(f, "  {title}:")?;
            }
            for finding in findings {
                writeln!(f, "    {}", printable(&finding.object))?;
                finding.reasons.iter().try_for_each(|reason| writeln!(f, "      {}", printable(reason)))?;
            }
        }
        Ok(())
    }
}

impl fmt::Display for DataPlaneKind {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Istio => "with Istio's sidecar",
            Self::Ambient => "in Istio's ambient mode",
            Self::Linkerd => "with Linkerd's sidecar",
            Self::Isthmus => "moved",
            Self::PartOfMesh => "of the other mesh itself",
            Self::None => "without a sidecar",
        })
    }
}
