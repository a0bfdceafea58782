//! The mechanisms that act on a call, and the table of the rules under which each one acts.
//!
//! Where a mechanism depends on the rule, code asks this table, and never the settings from which a [`Balancing`] was
//! resolved. The manual has the same table in `docs/reference/balancing.md`, and a test compares the two.

use isthmus_model::view::{Balancing, InstanceRule};

pub use crate::switches::Mechanism;

impl Mechanism {
    /// Returns the mechanism's row of the table: an `x` for each rule under which it acts.
    ///
    /// The seven columns on the left are the variants of `ClusterRule` in their order, where `s` needs a standby. The
    /// two on the right are calls without a key for affinity, and calls with one.
    #[rustfmt::skip]
    const fn row(self) -> &'static [u8; 10] {
        match self {
            Self::Spill                 => b"xxxxxxx xx",
            Self::Panic                 => b"xx..... xx",
            Self::GradualFailback       => b"xx..... xx",
            Self::Comparison            => b"x..xx.. x.",
            Self::Standby               => b"....sss xx",
            Self::HangReports           => b"....sss xx",
            Self::ConnectEjection       => b"xxxxxxx xx",
            Self::EjectionWithinCluster => b"x...... x.",
            Self::EjectionByShare       => b".xxx..x xx",
            Self::EjectionOfDead        => b"....xx. xx",
            Self::HangProbe             => b"xxxxxxx xx",
            Self::Affinity              => b".xx..xx .x",
            Self::LeastLoad             => b"xxxxxxx x.",
            Self::SlowStart             => b"xxxxxxx x.",
            Self::ErrorWeighting        => b"xxxxxxx x.",
            Self::Retry                 => b"xxxxxxx xx",
            Self::Redelivery            => b"xxxxxxx xx",
            Self::Hedge                 => b"xxxxxxx xx",
            Self::RetryBudget           => b"xxxxxxx xx",
            Self::OverloadLimit         => b"xxxxxxx xx",
            Self::Ranking               => b"xxxxxxx xx",
            Self::Reroute               => b"xxxxxxx x.",
        }
    }

    /// Whether the mechanism acts under the rules of a port. For a call, pass [`InstanceRule::LeastLoad`] if it has no
    /// key.
    #[must_use]
    #[inline]
    pub fn acts(self, balancing: Balancing) -> bool {
        let row = self.row();
        let under_cluster_rule = match row[balancing.clusters as usize] {
            b's' => balancing.has_standby,
            mark => mark == b'x',
        };
        let instance_column = if balancing.instances == InstanceRule::LeastLoad { 8 } else { 9 };
        under_cluster_rule && row[instance_column] == b'x' && self.is_on()
    }
}

#[cfg(test)]
mod tests {
    use isthmus_model::view::ClusterRule;

    use super::*;

    #[test]
    fn manual_has_the_same_table() {
        let manual = include_str!("../../../docs/reference/balancing.md");
        let cell = |mark: &u8| match mark {
            b'x' => " ✓ |",
            b's' => " s |",
            b'.' => "  |",
            _ => "",
        };
        let rows = Mechanism::ALL.iter().map(|mechanism| {
            let cells: String = mechanism.row().iter().map(cell).collect();
            format!("| {} |{cells}\n", mechanism.description())
        });
        let table: String = rows.collect();
        assert!(manual.contains(&format!("|\n{table}\n")), "docs/reference/balancing.md needs these rows:\n{table}");
    }

    #[test]
    fn each_cluster_rule_has_one_way_of_ejecting_for_errors() {
        let ways = [Mechanism::EjectionWithinCluster, Mechanism::EjectionByShare, Mechanism::EjectionOfDead];
        for column in 0..=ClusterRule::EjectingPriorities as usize {
            assert_eq!(ways.iter().filter(|way| way.row()[column] == b'x').count(), 1, "column {column}");
        }
    }
}
