//! Chooses the nodes from which a model is copied, or makes the copy wait. The rules spare laptops:
//!
//! | a laptop | rule | except for |
//! |---|---|---|
//! | on battery | receives nothing | its owner's pull, and a last copy |
//! | on battery | sends nothing beyond its LAN | a last copy, its owner's update, and an operator's pull without another source |
//! | always | sends a model to one Mac, from which the others copy | a Mac whose copy has failed, or that would wait for a far one |

use std::fmt;

use pomona_common::NodeId;

/// The sender or the receiver of a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopyEnd {
    pub id: NodeId,
    pub is_laptop: bool,
    /// Whether the node is a laptop on battery.
    pub spares_battery: bool,
    /// Whether the node is beyond the coordinator's LAN.
    pub is_far: bool,
}

/// Why a node is to get a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyCause {
    /// Demand, a job, a number of replicas, or an update that the catalogue has already.
    Automatic,
    /// An operator's pull or pin.
    Pin,
    /// A pull by the receiver's owner.
    OwnPull {
        by_operator: bool,
    },
    /// An update that this node proposes.
    Update {
        by: NodeId,
    },
    LastCopy,
}

/// A copy that a node is to get.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WantedCopy {
    pub receiver: CopyEnd,
    pub cause: CopyCause,
    pub has_begun: bool,
    pub has_failed: bool,
    /// Whether the weights come from the hub, so that a holder sends only their manifest.
    pub is_from_hub: bool,
}

/// Why a copy waits. The wait ends by itself, and is no failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyWait {
    OnBattery,
    SourceOnBattery,
    AfterFirstCopy,
}

impl fmt::Display for CopyWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::OnBattery => "it runs on battery, and takes the copy on mains",
            Self::SourceOnBattery => "only a laptop on battery has it, and sends it on mains",
            Self::AfterFirstCopy => "a laptop sends it to another Mac first, which passes it on",
        })
    }
}

impl WantedCopy {
    /// The holders to copy from. `others` gives the other nodes' copies of the same model.
    ///
    /// # Errors
    /// The copy has to wait.
    pub fn sources(
        &self,
        holders: &[CopyEnd],
        others: impl FnOnce() -> Vec<WantedCopy>,
    ) -> Result<Vec<NodeId>, CopyWait> {
        let sources = self.allowed_sources(holders)?;

        if !self.has_begun
            && self.takes_from_laptop(&sources)
            && others().iter().any(|other| self.follows(other, holders))
        {
            return Err(CopyWait::AfterFirstCopy);
        }
        Ok(sources.iter().map(|source| source.id).collect())
    }

    fn allowed_sources(&self, holders: &[CopyEnd]) -> Result<Vec<CopyEnd>, CopyWait> {
        if self.receiver.spares_battery
            && !matches!(self.cause, CopyCause::OwnPull { .. } | CopyCause::LastCopy)
        {
            return Err(CopyWait::OnBattery);
        }
        if self.is_from_hub || holders.is_empty() {
            return Ok(holders.to_vec());
        }

        let is_on_lan = |holder: &CopyEnd| !holder.is_far && !self.receiver.is_far;
        let (mut sources, mut spared): (Vec<CopyEnd>, Vec<CopyEnd>) =
            holders.iter().partition(|holder| !holder.spares_battery || is_on_lan(holder));
        if sources.is_empty() {
            spared.retain(|holder| self.may_use_battery_of(holder.id));
            return if spared.is_empty() { Err(CopyWait::SourceOnBattery) } else { Ok(spared) };
        }

        // A laptop on the LAN still goes before the uplink, and a failed copy may be due to the other holder's files.
        let has_lan_source = sources.iter().any(is_on_lan);
        let replaces_laptops = |source: &CopyEnd| !source.is_laptop && is_on_lan(source) == has_lan_source;
        if !self.has_failed && sources.iter().any(replaces_laptops) {
            sources.retain(|source| !source.is_laptop);
        }
        Ok(sources)
    }

    fn may_use_battery_of(&self, holder: NodeId) -> bool {
        match self.cause {
            CopyCause::Automatic => false,
            CopyCause::Pin | CopyCause::LastCopy => true,
            CopyCause::OwnPull { by_operator } => by_operator,
            CopyCause::Update { by } => by == holder,
        }
    }

    fn takes_from_laptop(&self, sources: &[CopyEnd]) -> bool {
        !self.is_from_hub && !self.has_failed && sources.iter().any(|source| source.is_laptop)
    }

    /// Whether another copy takes the model from the laptop first. Every coordinator finds the same order.
    fn follows(&self, other: &WantedCopy, holders: &[CopyEnd]) -> bool {
        let order = |copy: &WantedCopy| {
            (copy.receiver.is_far, !copy.has_begun, copy.receiver.is_laptop, copy.receiver.id)
        };
        order(other) < order(self)
            && other.allowed_sources(holders).is_ok_and(|sources| other.takes_from_laptop(&sources))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mini(id: u128) -> CopyEnd {
        CopyEnd { id: NodeId::from_bits(id), is_laptop: false, spares_battery: false, is_far: false }
    }

    fn laptop(id: u128) -> CopyEnd {
        CopyEnd { is_laptop: true, ..mini(id) }
    }

    fn unplugged(id: u128) -> CopyEnd {
        CopyEnd { spares_battery: true, ..laptop(id) }
    }

    fn far(end: CopyEnd) -> CopyEnd {
        CopyEnd { is_far: true, ..end }
    }

    fn to(receiver: CopyEnd) -> WantedCopy {
        WantedCopy {
            receiver,
            cause: CopyCause::Automatic,
            has_begun: false,
            has_failed: false,
            is_from_hub: false,
        }
    }

    fn nodes(ids: &[u128]) -> Vec<NodeId> {
        ids.iter().copied().map(NodeId::from_bits).collect()
    }

    #[test]
    fn the_cause_decides_whether_a_battery_is_used() {
        let [owner, colleague] = [1, 9].map(|id| CopyCause::Update { by: NodeId::from_bits(id) });
        for (cause, receives, sends) in [
            (CopyCause::Automatic, false, false),
            (CopyCause::Pin, false, true),
            (CopyCause::OwnPull { by_operator: false }, true, false),
            (CopyCause::OwnPull { by_operator: true }, true, true),
            (owner, false, true),
            (colleague, false, false),
            (CopyCause::LastCopy, true, true),
        ] {
            let received = WantedCopy { cause, ..to(unplugged(1)) }.sources(&[mini(2)], Vec::new);
            assert_eq!(
                received,
                if receives { Ok(nodes(&[2])) } else { Err(CopyWait::OnBattery) },
                "{cause:?}"
            );

            let to_mini = WantedCopy { cause, ..to(mini(2)) };
            let sent = to_mini.sources(&[far(unplugged(1))], Vec::new);
            assert_eq!(
                sent,
                if sends { Ok(nodes(&[1])) } else { Err(CopyWait::SourceOnBattery) },
                "{cause:?}"
            );
            assert_eq!(
                to_mini.sources(&[far(unplugged(1)), far(mini(3))], Vec::new),
                Ok(nodes(&[3])),
                "{cause:?}"
            );
        }
    }

    #[test]
    fn a_laptop_on_battery_sends_within_its_lan_and_on_mains_anywhere() {
        assert_eq!(to(mini(2)).sources(&[unplugged(1)], Vec::new), Ok(nodes(&[1])));
        assert_eq!(to(far(mini(2))).sources(&[unplugged(1)], Vec::new), Err(CopyWait::SourceOnBattery));
        assert_eq!(to(far(mini(2))).sources(&[far(laptop(1))], Vec::new), Ok(nodes(&[1])));

        let public = WantedCopy { is_from_hub: true, ..to(far(mini(3))) };
        assert_eq!(public.sources(&[unplugged(1)], || vec![to(mini(2))]), Ok(nodes(&[1])));
    }

    #[test]
    fn a_laptop_sends_a_model_once() {
        let (first, second) = (to(mini(2)), to(mini(3)));
        assert_eq!(first.sources(&[laptop(1)], || vec![second]), Ok(nodes(&[1])));
        assert_eq!(second.sources(&[laptop(1)], || vec![first]), Err(CopyWait::AfterFirstCopy));
        assert_eq!(second.sources(&[laptop(1), mini(2)], Vec::new), Ok(nodes(&[2])));

        let begun = WantedCopy { has_begun: true, ..second };
        assert_eq!(first.sources(&[laptop(1)], || vec![begun]), Err(CopyWait::AfterFirstCopy));
    }

    #[test]
    fn no_copy_waits_for_one_that_is_stuck_or_slow_nor_for_a_minis() {
        let second = to(mini(3));
        for first in [
            WantedCopy { has_failed: true, ..to(mini(2)) },
            WantedCopy { has_begun: true, ..to(unplugged(2)) },
            WantedCopy { has_begun: true, ..to(far(mini(2))) },
        ] {
            assert_eq!(second.sources(&[laptop(1)], || vec![first]), Ok(nodes(&[1])), "{first:?}");
        }
        assert_eq!(second.sources(&[mini(1)], || vec![to(mini(2))]), Ok(nodes(&[1])));
    }

    #[test]
    fn a_laptop_stays_a_source_beside_a_far_or_failing_holder() {
        assert_eq!(to(mini(3)).sources(&[laptop(1), far(mini(2))], Vec::new), Ok(nodes(&[1, 2])));

        let failed = WantedCopy { has_failed: true, ..to(mini(3)) };
        assert_eq!(failed.sources(&[laptop(1), mini(2)], Vec::new), Ok(nodes(&[1, 2])));
    }
}
