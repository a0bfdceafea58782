//! The locality of a cluster, and the proximity of two localities.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::name::{Label, NameError};

/// `region/zone`, e.g. `us-east-1/a`. The zone is optional, and two missing zones do not count as the same zone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Locality {
    /// The region: a failure domain with its own power, network and people.
    pub region: Label,
    /// The zone within the region.
    pub zone: Option<Label>,
}

/// The proximity of a destination, nearest first. This is also the failover order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Proximity {
    /// The local cluster, in the client's zone or on its node, whichever the service prefers.
    SamePlace,
    /// The local cluster.
    SameCluster,
    /// Another cluster in the same zone.
    SameZone,
    /// Another zone of the same region.
    SameRegion,
    /// The region that the service's traffic policy prefers for failover.
    NextRegion,
    /// Another region.
    OtherRegion,
}

impl Proximity {
    /// Every level, nearest first.
    pub const ALL: [Self; 6] =
        [Self::SamePlace, Self::SameCluster, Self::SameZone, Self::SameRegion, Self::NextRegion, Self::OtherRegion];
}

impl Locality {
    /// Returns the proximity of another *cluster* at `other`.
    #[must_use]
    pub fn proximity(&self, other: &Self) -> Proximity {
        if self.region != other.region {
            Proximity::OtherRegion
        } else if self.zone.is_some() && self.zone == other.zone {
            Proximity::SameZone
        } else {
            Proximity::SameRegion
        }
    }
}

impl FromStr for Locality {
    type Err = NameError;
    fn from_str(text: &str) -> Result<Self, NameError> {
        match text.split_once('/') {
            Some((region, zone)) => Ok(Self { region: region.parse()?, zone: Some(zone.parse()?) }),
            None => Ok(Self { region: text.parse()?, zone: None }),
        }
    }
}

impl TryFrom<String> for Locality {
    type Error = NameError;
    fn try_from(text: String) -> Result<Self, NameError> {
        text.parse()
    }
}

impl From<Locality> for String {
    fn from(locality: Locality) -> String {
        locality.to_string()
    }
}

impl fmt::Display for Locality {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.zone {
            Some(zone) => write!(f, "{}/{zone}", self.region),
            None => write!(f, "{}", self.region),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_zone_proximity_requires_a_known_zone() {
        let at = |text: &str| text.parse::<Locality>().expect("valid");
        assert_eq!(at("r/a").proximity(&at("r/a")), Proximity::SameZone);
        assert_eq!(at("r/a").proximity(&at("r/b")), Proximity::SameRegion);
        assert_eq!(at("r").proximity(&at("r")), Proximity::SameRegion);
        assert_eq!(at("r/a").proximity(&at("s/a")), Proximity::OtherRegion);
    }
}
