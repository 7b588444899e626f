//! The names of this machine. A Mac takes its host name from DHCP or DNS where they offer one, while Bonjour publishes
//! its `LocalHostName`. Only the latter resolves below `.local`.

use std::sync::LazyLock;

use pomona_common::platform::is_macos;
use sysinfo::System;

use crate::tools;

/// The name of this machine, for people and for its certificate; `node` when it has none.
pub fn host_name() -> String {
    choose(system_name(), bonjour_name())
}

/// A Mac's name below `.local`. `None` on other systems, and if `scutil` fails.
pub fn bonjour_name() -> Option<&'static str> {
    static NAME: LazyLock<Option<String>> = LazyLock::new(|| {
        let printed = is_macos().then(|| tools::output("scutil", &["--get", "LocalHostName"]))??;
        parse(&printed).map(str::to_owned)
    });
    NAME.as_deref()
}

/// The names for the certificate that a coordinator's machine issues to itself. A Mac also keeps its host name, which
/// clients may have stored.
pub fn certified_names(machine: &str) -> Vec<String> {
    let aliases = bonjour_name().into_iter().flat_map(|name| [name.to_owned(), system_name()]);
    std::iter::once(machine.to_owned()).chain(aliases).collect()
}

fn system_name() -> String {
    System::host_name().unwrap_or_else(|_| "node".to_owned())
}

fn parse(printed: &str) -> Option<&str> {
    let is_label = |name: &&str| !name.is_empty() && name.chars().all(|c| c.is_alphanumeric() || c == '-');
    Some(printed.trim()).filter(is_label)
}

/// Keeps a host name that agrees with Bonjour, since existing clusters know the machine by it.
fn choose(system: String, bonjour: Option<&str>) -> String {
    let label = system.split('.').next().unwrap_or_default();
    match bonjour {
        Some(name) if !name.eq_ignore_ascii_case(label) => name.to_owned(),
        _ => system,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bonjours_name_replaces_only_a_host_name_that_differs() {
        for (system, printed, expected) in [
            ("dhcp-20.corp.example", "desk\n", "desk"),
            ("Mac.fritz.box", "Anns-Mac-mini\n", "Anns-Mac-mini"),
            ("Desk.local", "Desk-2\n", "Desk-2"),
            ("Desk.local", "Desk\n", "Desk.local"),
            ("desk.lan", "Desk\n", "desk.lan"),
            ("dhcp-20", "\n", "dhcp-20"),
            ("dhcp-20", "LocalHostName: not set\n", "dhcp-20"),
        ] {
            assert_eq!(choose(system.to_owned(), parse(printed)), expected);
        }
    }
}
