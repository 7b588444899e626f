//! Says what the cluster keeps of a coordinator that leaves, and what it loses.

use std::collections::BTreeMap;

use pomona_admin::coordinators::Handover;
use pomona_cluster_config::{Config, HttpEndpoint, TlsSource};

const NOW_TLS: &str = "That endpoint serves TLS: rotate the keys for new invitations, or run \
    `pomona listen --http --no-tls` on its machine.";

/// `config` is that of the running coordinator.
pub(super) fn lines(config: &Config, handover: &Handover) -> Vec<String> {
    let tls = config.tls.source_of(HttpEndpoint::Coordinator);
    let mut lines = Vec::new();
    if let Some(url) = &handover.url {
        lines.push(format!("The team now uses {url}, with the same API keys."));
        if tls.is_none() && url.starts_with("https:") {
            lines.push(NOW_TLS.to_owned());
        }
    }
    if let Some(why) = &handover.url_problem {
        lines.push(format!(
            "The team's endpoint closes ({why}): run `pomona listen --http` on another coordinator's machine."
        ));
    }
    if let Some(name) = &handover.operator {
        lines.push(format!("This machine still operates the cluster, as `{name}`."));
    }
    if let Some(why) = &handover.operator_problem {
        lines.push(format!(
            "This machine no longer operates the cluster ({why}): run `pomona operator add NAME --node NODE` on a \
             coordinator's machine."
        ));
    }
    let staying = settings_of_coordinator(config);
    if !staying.is_empty() {
        lines.push(format!(
            "These settings stay on this machine: {}. Set them on the other coordinators with `pomona config set`.",
            staying.join(", ")
        ));
    }
    lines
}

/// The keys that change what a coordinator does, and do not have their defaults.
fn settings_of_coordinator(config: &Config) -> Vec<&'static str> {
    let (default, _) = Config::inspect("", &BTreeMap::<String, String>::new());
    let tls = config.tls.source_of(HttpEndpoint::Coordinator);
    let changed = [
        ("tls.certificate, tls.key", matches!(tls, Some(TlsSource::Files { .. }))),
        ("http.origins", config.origins != default.origins),
        ("http.schema_in_prompt", config.schema_in_prompt != default.schema_in_prompt),
        ("security.approve", config.approve_manually != default.approve_manually),
        ("security.require_keys", config.require_keys != default.require_keys),
        ("security.proxies_need_keys", config.proxies_need_keys != default.proxies_need_keys),
        ("security.metrics_keys", config.metrics_keys != default.metrics_keys),
        ("placement.copy_on_demand", config.copy_on_demand != default.copy_on_demand),
        ("gates.swap.literal", config.literal_swap != default.literal_swap),
        ("coordinator.shared_prefill", config.shared_prefill != default.shared_prefill),
        ("timeouts", config.timeouts != default.timeouts),
        ("cloud", !config.clouds.is_empty()),
    ];
    changed.into_iter().filter_map(|(key, is_set)| is_set.then_some(key)).collect::<Vec<_>>()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn said(file: &str, handover: &Handover) -> String {
        lines(&Config::load(file, &BTreeMap::new()).unwrap(), handover).join("\n")
    }

    #[test]
    fn whatever_is_not_carried_is_named() {
        assert_eq!(said("", &Handover::default()), "");
        let open = "http.coordinator = '0.0.0.0:1'\n";
        let why = Some("no quorum".to_owned());
        assert!(
            said(open, &Handover { url_problem: why.clone(), ..Handover::default() })
                .contains("`pomona listen --http` on")
        );
        assert!(
            said("", &Handover { operator_problem: why, ..Handover::default() })
                .starts_with("This machine no longer operates")
        );
        let secured =
            format!("{open}tls = {{ certificate = '/a', key = '/b' }}\nsecurity.approve = 'manual'");
        let refused =
            Handover { url_problem: Some("mini: the port is taken".to_owned()), ..Handover::default() };
        let text = said(&secured, &refused);
        for part in [
            "(mini: the port is taken): run `pomona listen --http`",
            "tls.certificate, tls.key, security.approve.",
        ] {
            assert!(text.contains(part), "{text}");
        }
    }
}
