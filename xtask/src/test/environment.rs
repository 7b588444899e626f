//! Keeps the developer's own settings out of the tests.

use std::process::Command;

use super::DEVICE_VARIABLE;

/// Developers set these to run the tests on other paths of the engine.
const ENGINE_PATHS: [&str; 3] = [DEVICE_VARIABLE, "POMONA_ENGINE_DISABLE", "POMONA_ENGINE_FORCE"];
const UNPREFIXED: [&str; 2] = ["BATCH_WINDOW_MS", "MAX_BATCH_SIZE"];
const PROXY_VARIABLES: [&str; 4] = ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY"];

/// Removes the variables of an installed Pomona. With `POMONA_URL`, the tests' commands would go to a real cluster.
pub(super) fn remove_settings(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        if is_setting(&name.to_string_lossy()) {
            command.env_remove(name);
        }
    }
}

/// For tests that download nothing: a proxy cannot reach their servers on loopback.
pub(super) fn remove_proxies(command: &mut Command) {
    for name in PROXY_VARIABLES {
        command.env_remove(name).env_remove(name.to_lowercase());
    }
}

fn is_setting(name: &str) -> bool {
    let is_for_tests =
        name.starts_with("POMONA_TEST_") || name == "POMONA_WRITE_CORPUS" || ENGINE_PATHS.contains(&name);
    let is_pomonas =
        name.starts_with("POMONA_") || name.starts_with("MLX_BATCH_") || UNPREFIXED.contains(&name);
    is_pomonas && !is_for_tests
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_variable_of_pomona_but_the_engines_paths_is_removed() {
        let all =
            pomona_cluster_config::variable_names().chain(["POMONA_URL", "POMONA_API_KEY", "POMONA_CONFIG"]);

        let kept: Vec<_> = all.filter(|name| !is_setting(name)).collect();

        assert_eq!(kept, ENGINE_PATHS);
        assert!(!is_setting("POMONA_TEST_SEED") && !is_setting("PATH"));
    }
}
