//! Decides whether a Mac on mains is kept from sleeping. Pomona cannot wake a machine that it needs.

use crate::MachineRole;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Duties {
    /// Its node's role; `None` without a node or a cluster.
    pub role: Option<MachineRole>,
    pub is_coordinator: bool,
    /// Other machines have joined its cluster, may join it, or can call its `/v1`.
    pub is_shared: bool,
    /// It loads a model, answers, or runs a batch job.
    pub has_work: bool,
}

impl Duties {
    pub fn keep_awake(self) -> bool {
        let serves = matches!(self.role, Some(MachineRole::Rack | MachineRole::Rented));
        self.has_work || (self.is_shared && (self.is_coordinator || serves))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_work_or_a_shared_server_keeps_a_mac_awake() {
        use MachineRole::{Laptop, Rack, Rented};
        for (role, is_coordinator, when_shared) in [
            (Some(Rack), false, true),
            (Some(Rented), false, true),
            (Some(Rack), true, true),
            (Some(Laptop), true, true),
            (None, true, true),
            (Some(Laptop), false, false),
            (None, false, false),
        ] {
            let alone = Duties { role, is_coordinator, ..Duties::default() };
            assert!(!alone.keep_awake(), "{alone:?}");
            assert!(Duties { has_work: true, ..alone }.keep_awake(), "{alone:?}");
            assert_eq!(Duties { is_shared: true, ..alone }.keep_awake(), when_shared, "{alone:?}");
        }
    }
}
