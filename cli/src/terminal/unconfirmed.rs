//! Warns of the machines that have not confirmed a withdrawal.

use pomona_admin::withdrawal::Unconfirmed;

use super::tables;

/// `risk` continues "may still", as "admit the key" does.
pub(crate) fn warn_of_unconfirmed(unconfirmed: &Unconfirmed, risk: &str) {
    for (names, cause) in [
        (&unconfirmed.machines, "these machines have not confirmed the change"),
        (&unconfirmed.absent_laptops, "these laptops are away"),
    ] {
        if !names.is_empty() {
            let names = names.join(", ");
            tables::inform(&format!(
                "warning: {cause}, and may still {risk} until they reach the cluster: {names}"
            ));
        }
    }
}
