//! Clouds as sections of our configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::IpAddr;

use pomona_common::{CloudName, ModelName};

use super::{Cloud, Deployment, Import, PROVIDERS, Place, Pricing, model_of};
use crate::cloud::PARALLEL_MAX;

impl Import<'_> {
    pub(super) fn section(
        &mut self,
        toml: &mut String,
        name: &CloudName,
        (address, key): &Place,
        cloud: Cloud,
        names: &BTreeMap<String, ModelName>,
    ) {
        let begins = toml.len();
        // Writing to a string cannot fail.
        let _ = writeln!(toml, "[cloud.{name}]\nurl = {}", quoted(address));
        if let Some(key) = key {
            let _ = writeln!(toml, "key_env = {}", quoted(key));
        }
        if address.starts_with("http://") && !is_loopback(address) {
            let _ = writeln!(toml, "# prompts and the API key are sent unencrypted\nallow_http = true");
        }
        self.write_limits(toml, name, &cloud);
        let has_models = self.write_models(toml, address, &cloud.deployments, names);
        if !has_models {
            // A cloud without a model is refused.
            let section = toml.split_off(begins);
            for line in section.lines() {
                let _ = writeln!(toml, "# {}", line.trim_start_matches("# "));
            }
        }
        toml.push('\n');
    }

    fn write_limits(&mut self, toml: &mut String, name: &CloudName, cloud: &Cloud) {
        if let Some(parallel) = cloud.parallel {
            let most = PARALLEL_MAX as u64;
            if parallel > most {
                self.changed.push(format!(
                    "cloud:{name}: {parallel} concurrent requests are reduced to the maximum of {most}"
                ));
            }
            let _ = writeln!(toml, "parallel = {}", parallel.clamp(1, most));
        }
        for (setting, value) in [("requests_per_minute", cloud.rpm), ("tokens_per_minute", cloud.tpm)] {
            if let Some(value) = value {
                let _ = writeln!(toml, "{setting} = {}", value.max(1));
            }
        }
    }

    /// Writes a line for each model. Returns whether there is one.
    fn write_models(
        &mut self,
        toml: &mut String,
        address: &str,
        deployments: &[Deployment],
        names: &BTreeMap<String, ModelName>,
    ) -> bool {
        let mut seen = BTreeSet::new();
        for one in deployments {
            let Some(model) = model_of(&one.group, names) else {
                let left = format!(
                    "`{}`: is not a valid model name in the cluster: map it with --model '{}=NAME'",
                    one.group, one.group
                );
                self.left.push(left);
                continue;
            };
            if !seen.insert(model.clone()) {
                self.left.push(format!(
                    "`{}`: duplicate entry at {address}: a cloud lists each model once",
                    one.group
                ));
                continue;
            }
            let prices = match one.pricing {
                Pricing::Known(input, output) => format!(", input = {input}, output = {output}"),
                Pricing::Absent if is_private_network(address) => {
                    self.changed.push(format!(
                        "`{}`: is treated as free, since it is on a private network and the file has no prices",
                        one.group
                    ));
                    ", input = 0, output = 0".to_owned()
                }
                Pricing::Absent | Pricing::Unknown => {
                    self.changed.push(format!(
                        "`{}`: has no prices, so only the ceiling of tokens limits it: add `input` and `output`, for a million tokens, to count money",
                        one.group
                    ));
                    String::new()
                }
            };
            let (model, there) = (quoted(model.as_str()), quoted(&one.upstream_name));
            let _ = writeln!(toml, "models.{model} = {{ name = {there}{prices} }}");
        }
        !seen.is_empty()
    }
}

fn quoted(text: &str) -> String {
    toml::Value::String(text.to_owned()).to_string()
}

fn host(address: &str) -> &str {
    let rest = address.split("://").nth(1).unwrap_or(address);
    match rest.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or(rest),
        None => rest.split(['/', ':']).next().unwrap_or(rest),
    }
}

fn is_loopback(address: &str) -> bool {
    let host = host(address);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// Whether an address is in a private network, where tokens have no price.
fn is_private_network(address: &str) -> bool {
    let name = host(address);
    match name.parse::<IpAddr>() {
        Ok(IpAddr::V4(ip)) => ip.is_loopback() || ip.is_private() || ip.is_link_local(),
        Ok(IpAddr::V6(ip)) => ip.is_loopback() || ip.is_unique_local() || ip.is_unicast_link_local(),
        // As in files of containers that see each other.
        Err(_) => !name.contains('.') || name.ends_with(".local") || name.ends_with(".internal"),
    }
}

/// Name for a cloud: its provider, or the first significant part of its host.
pub(super) fn hint(provider: &str, address: &str) -> String {
    let usual = PROVIDERS.iter().any(|(name, usual, _)| *name == provider && *usual == address);
    if usual {
        return provider.to_owned();
    }
    let mut parts = host(address).split('.').filter(|part| !["api", "www", ""].contains(part));
    parts.next().unwrap_or(provider).to_owned()
}

/// Derives an unused name from the hint; the suffix is never truncated.
pub(super) fn name(hint: &str, suffix: &str, taken: &mut BTreeSet<CloudName>) -> Option<CloudName> {
    let plain: String = hint.to_lowercase();
    let plain: String =
        plain.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }).take(20).collect();
    let plain = plain.trim_matches('-');
    let plain = if plain.is_empty() { "cloud" } else { plain };
    for nth in 1..1000 {
        let text = if nth == 1 { format!("{plain}{suffix}") } else { format!("{plain}{suffix}-{nth}") };
        let name: CloudName = text.parse().ok()?;
        if taken.insert(name.clone()) {
            return Some(name);
        }
    }
    None
}
