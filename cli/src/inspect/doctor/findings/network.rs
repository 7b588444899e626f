//! The running Pomona's own check of the local network. This command's probes prove nothing about a service.

use pomona_admin::network_check::NetworkCheck;

use super::{Finding, Level, finding, good};
use crate::host::network_check::THIS_MACHINE;
use crate::inspect::doctor::facts::Facts;

pub(super) fn local_network(facts: &Facts) -> Option<Finding> {
    let what = "local network";
    let check = facts.network.as_ref()?;
    let Some(denial) = check.denial() else {
        // Elsewhere the check sends nothing to other hosts.
        let has_sent = !check.subnets.is_empty() && check.subnets.iter().all(|subnet| subnet.has_sent);
        let is_proof = check.is_macos && has_sent;
        return is_proof.then(|| good(what, "macOS lets the running Pomona send there"));
    };
    let is_broken = is_cut_off(facts) || (facts.is_coordinator && denial.is_total);
    let level = if is_broken { Level::Bad } else { Level::Warning };
    Some(finding(level, what, denial.problem(THIS_MACHINE), denial.remedy()))
}

/// Whether a denial keeps the node from its cluster. It may have another way, such as a VPN.
pub(super) fn is_cut_off(facts: &Facts) -> bool {
    let is_denied = facts.network.as_ref().and_then(NetworkCheck::denial).is_some();
    is_denied && !facts.is_coordinator && matches!(facts.status, Some(Err(_)))
}

#[cfg(test)]
mod tests {
    use pomona_admin::network_check::{Refusal, Subnet, SubnetCheck};
    use pomona_admin::status::Status;

    use super::*;

    #[test]
    fn a_denial_is_broken_unless_another_way_is_left() {
        let one = |is_denied: &bool| SubnetCheck {
            subnet: Subnet { address: [10, 0, 0, 4].into(), prefix_bits: 24 },
            refusal: is_denied.then(|| Refusal { errno: Some(65), error: "No route to host".into() }),
            has_sent: !is_denied,
        };
        for (is_coordinator, is_connected, denied, level) in [
            (false, false, vec![true], Some(Level::Bad)),
            (false, true, vec![true], Some(Level::Warning)),
            (false, false, vec![false], Some(Level::Good)),
            (false, false, vec![], None),
            (true, true, vec![true, true], Some(Level::Bad)),
            (true, true, vec![true, false], Some(Level::Warning)),
        ] {
            let facts = Facts {
                is_coordinator,
                status: Some(is_connected.then(Status::default).ok_or_else(String::new)),
                network: Some(NetworkCheck {
                    pid: 1,
                    is_macos: true,
                    subnets: denied.iter().map(one).collect(),
                }),
                ..Facts::default()
            };
            assert_eq!(local_network(&facts).map(|found| found.level), level, "{facts:?}");
        }
    }

    #[test]
    fn a_probe_that_failed_for_another_reason_proves_nothing() {
        let subnet = Subnet { address: [10, 0, 0, 4].into(), prefix_bits: 24 };
        let subnets = vec![SubnetCheck { subnet, refusal: None, has_sent: false }];
        let network = Some(NetworkCheck { pid: 1, is_macos: true, subnets });
        assert!(local_network(&Facts { network, ..Facts::default() }).is_none());
    }
}
