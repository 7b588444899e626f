//! The invariants of the workspace as ordinary tests, from `cargo metadata` and the sources.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test")]

mod circles;
mod comments;
mod limits;
mod manual;
mod privileges;
mod renames;
mod settings;
mod state_paths;
mod zsh;

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use pomona_tests::root;
use serde_json::Value;

fn metadata() -> &'static Value {
    static METADATA: LazyLock<Value> = LazyLock::new(|| {
        let output = Command::new("cargo")
            .args(["metadata", "--format-version", "1", "--locked"])
            .args(["--filter-platform=x86_64-unknown-linux-gnu", "--filter-platform=aarch64-apple-darwin"])
            .current_dir(root())
            .output()
            .expect("cargo");
        serde_json::from_slice(&output.stdout).expect("metadata")
    });
    &METADATA
}

/// Direct dependencies of every crate of ours, tests and build scripts left out.
fn direct() -> BTreeMap<String, BTreeSet<String>> {
    let metadata = metadata();
    let members: BTreeSet<&str> =
        metadata["workspace_members"].as_array().unwrap().iter().map(|id| id.as_str().unwrap()).collect();
    let packages = metadata["packages"].as_array().unwrap();
    packages
        .iter()
        .filter(|package| members.contains(package["id"].as_str().unwrap()))
        .map(|package| {
            let normal = package["dependencies"].as_array().unwrap().iter().filter(|d| d["kind"].is_null());
            let names = normal.map(|d| d["name"].as_str().unwrap().to_owned()).collect();
            (package["name"].as_str().unwrap().to_owned(), names)
        })
        .collect()
}

/// Everything a crate of ours links, on Linux or on a Mac.
fn transitive(name: &str) -> BTreeSet<String> {
    let metadata = metadata();
    let packages: BTreeMap<&str, &str> = metadata["packages"]
        .as_array()
        .unwrap()
        .iter()
        .map(|package| (package["id"].as_str().unwrap(), package["name"].as_str().unwrap()))
        .collect();
    let nodes: BTreeMap<&str, &Value> = metadata["resolve"]["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|node| (node["id"].as_str().unwrap(), node))
        .collect();
    let start = packages.iter().find(|(_, n)| **n == name).map(|(id, _)| *id).expect("a member");
    let (mut seen, mut todo) = (BTreeSet::new(), vec![start]);
    while let Some(id) = todo.pop() {
        if !seen.insert(id) {
            continue;
        }
        for dependency in nodes[id]["deps"].as_array().unwrap() {
            let normal =
                dependency["dep_kinds"].as_array().unwrap().iter().any(|kind| kind["kind"].is_null());
            if normal {
                todo.push(dependency["pkg"].as_str().unwrap());
            }
        }
    }
    seen.into_iter().map(|id| packages[id].to_owned()).collect()
}

fn sources() -> Vec<PathBuf> {
    tracked(&["*.rs"])
}

fn tracked(patterns: &[&str]) -> Vec<PathBuf> {
    let output =
        Command::new("git").arg("ls-files").args(patterns).current_dir(root()).output().expect("git");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).lines().map(|line| root().join(line)).collect()
}

fn is_test(path: &Path) -> bool {
    let inside = path.strip_prefix(root()).unwrap();
    inside.components().any(|part| part.as_os_str() == "tests")
}

#[test]
fn pure_crates_link_no_runtime_socket_mlx_or_randomness() {
    for name in [
        "pomona-common",
        "pomona-wire",
        "pomona-decide",
        "pomona-node-decide",
        "pomona-sched",
        "pomona-cluster-config",
        "pomona-store",
        "pomona-text",
        "pomona-ledger",
        "pomona-report",
        "pomona-keys",
        "pomona-routing",
        "pomona-batch",
        "pomona-image",
    ] {
        let linked = transitive(name);
        for banned in ["tokio", "quinn", "rustls", "axum", "hyper", "mlx-rs", "openraft", "ureq"] {
            assert!(!linked.contains(banned), "{name} links {banned}");
        }
    }
    for name in [
        "pomona-common",
        "pomona-decide",
        "pomona-node-decide",
        "pomona-sched",
        "pomona-keys",
        "pomona-routing",
        "pomona-batch",
        "pomona-image",
    ] {
        let linked = transitive(name);
        for banned in ["rand", "getrandom", "fastrand"] {
            assert!(!linked.contains(banned), "{name} links {banned}");
        }
    }
}

#[test]
fn each_heavy_library_lives_in_one_crate() {
    let direct = direct();
    for (library, home) in [
        ("openraft", vec!["pomona-raft"]),
        ("redb", vec!["pomona-raft"]),
        ("quinn", vec!["pomona-link"]),
        ("rustls", vec!["pomona-link"]),
        ("tokio-rustls", vec!["pomona-link", "pomona-upstream"]),
        ("rcgen", vec!["pomona-link"]),
        ("mdns-sd", vec!["pomona-discovery"]),
        ("bincode", vec!["pomona-wire"]),
        ("rmp-serde", vec!["pomona-wire"]),
        ("mlx-rs", vec!["pomona-engine"]),
        ("mlx-sys", vec!["pomona-engine"]),
        ("tokenizers", vec!["pomona-text"]),
        ("image", vec!["pomona-image"]),
        ("fast_image_resize", vec!["pomona-image"]),
        ("minijinja", vec!["pomona-text"]),
        ("axum", vec!["pomona-admin", "pomona-api", "pomona-coordinator", "pomona-dispatch", "pomona-node"]),
        ("prometheus", vec!["pomona-api"]),
        ("macmon", vec!["pomona-probe"]),
        ("sysinfo", vec!["pomona-probe"]),
        ("rustix", vec!["pomona", "pomona-clocks", "pomona-probe", "pomona-store"]),
    ] {
        let users: Vec<&str> =
            direct.iter().filter(|(_, deps)| deps.contains(library)).map(|(name, _)| name.as_str()).collect();
        let mut home = home;
        home.sort_unstable();
        assert_eq!(users, home, "users of {library}");
    }
}

#[test]
fn crate_dependencies_follow_the_layering() {
    let direct = direct();
    assert!(!direct["pomona-coordinator"].contains("pomona-node"));
    assert!(!direct["pomona-node"].contains("pomona-coordinator"));
    assert!(direct["pomona-common"].iter().all(|name| !name.starts_with("pomona")));
    for name in [
        "pomona-wire",
        "pomona-routing",
        "pomona-sched",
        "pomona-cluster-config",
        "pomona-batch",
        "pomona-image",
    ] {
        let ours: Vec<&String> = direct[name].iter().filter(|dep| dep.starts_with("pomona")).collect();
        assert_eq!(ours, ["pomona-common"], "{name}");
    }
    for name in ["pomona-decide", "pomona-node-decide"] {
        let ours = direct[name].iter().filter(|dep| dep.starts_with("pomona"));
        assert!(ours.eq(["pomona-common", "pomona-routing"]), "{name}");
    }
    // The node links that crate for the types of the admin API, but cannot call it.
    assert!(!direct["pomona-node"].contains("pomona-decide"));
    assert!(!transitive("pomona").contains("mlx-rs"), "only the engine links MLX");
}

#[test]
fn common_crates_depend_only_on_each_other() {
    let is_common = |path: &str| Path::new(path).starts_with(root().join("common"));
    for package in metadata()["packages"].as_array().unwrap() {
        if package["manifest_path"].as_str().is_some_and(is_common) {
            let dependencies = package["dependencies"].as_array().unwrap().iter();
            let mut linked = dependencies.filter(|dependency| dependency["kind"].is_null());
            assert!(
                linked.all(|dependency| dependency["path"].as_str().is_none_or(is_common)),
                "{}",
                package["name"]
            );
        }
    }
}

#[test]
fn unsafe_code_is_forbidden_outside_engine_and_probe() {
    for path in sources() {
        let is_root = path.ends_with("src/lib.rs") || path.ends_with("src/main.rs");
        let text = fs::read_to_string(&path).unwrap();
        // libFuzzer's macro exports C functions.
        let excepted = ["node/engine", "node/probe", "fuzz/libfuzzer"]
            .iter()
            .any(|part| path.starts_with(root().join(part)));
        if is_root && !excepted {
            assert!(text.contains("#![forbid(unsafe_code)]"), "{}", path.display());
        }
    }
}

#[test]
fn files_are_short_and_named_after_one_idea() {
    for path in sources() {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        assert!(
            !["mod.rs", "utils.rs", "util.rs", "helpers.rs", "misc.rs"].contains(&name.as_str()),
            "{}",
            path.display()
        );
        if !is_test(&path) {
            let lines = fs::read_to_string(&path).unwrap().lines().count();
            assert!(lines <= 600, "{} has {lines} lines", path.display());
        }
    }
}

/// A file that `tests/main.rs` does not name would never run.
#[test]
fn each_crate_has_one_integration_program_with_all_its_files() {
    let packages = metadata()["packages"].as_array().unwrap();
    for package in packages.iter().filter(|package| package["source"].is_null()) {
        let folder = Path::new(package["manifest_path"].as_str().unwrap()).with_file_name("tests");
        let files: Vec<_> = sources().into_iter().filter(|path| path.parent() == Some(&folder)).collect();
        let main = fs::read_to_string(folder.join("main.rs")).unwrap_or_default();
        let manifest = fs::read_to_string(folder.with_file_name("Cargo.toml")).unwrap();

        for file in files.iter().filter(|file| files.len() > 1 && !file.ends_with("main.rs")) {
            let name = file.file_stem().unwrap().to_string_lossy();
            let is_named =
                main.contains(&format!("mod {name};")) || manifest.contains(&format!("name = \"{name}\""));
            assert!(is_named, "{} is no module of tests/main.rs", file.display());
        }
    }
}

/// Clippy runs for macOS, so it would skip other items that only Linux has.
#[test]
fn code_for_linux_is_linted() {
    for path in sources() {
        let text = fs::read_to_string(&path).unwrap();
        for (line, next) in text.lines().zip(text.lines().skip(1)) {
            let is_hidden = [r#"#[cfg(target_os = "linux")]"#, r#"#[cfg(not(target_os = "macos"))]"#]
                .contains(&line.trim());
            assert!(
                !is_hidden || (next.ends_with(';') && !next.contains("mod ")),
                "{}: write `cfg(any(target_os = \"linux\", clippy))` before `{next}`",
                path.display()
            );
        }
    }
}

#[test]
fn no_todo_markers_remain() {
    for path in sources() {
        let text = fs::read_to_string(&path).unwrap();
        for word in [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("XX", "X"), concat!("todo", "!(")] {
            assert!(!text.contains(word), "{} contains {word}", path.display());
        }
    }
}

#[test]
fn every_variable_that_is_read_is_documented() {
    let pages = ["docs/reference/configuration.md", "docs/development/tests.md"];
    let text = pages.map(|page| fs::read_to_string(root().join(page)).unwrap()).concat();
    for name in pomona_cluster_config::variable_names() {
        assert!(text.contains(&format!("`{name}`")), "{name} is in none of {pages:?}");
    }
}

#[test]
fn every_route_is_documented_with_its_access() {
    let page = fs::read_to_string(root().join("docs/reference/api.md")).unwrap();
    for row in pomona_api::ROUTES {
        // The manual lists these as routes of the admin API.
        if let Some(rest) = row.path.strip_prefix("/page/admin/") {
            let forwarded = pomona_admin::Route::find(row.method, &format!("/admin/v1/{rest}"));
            assert!(forwarded.is_some() && row.open_to == "operator", "{row:?}");
            continue;
        }
        let path = row.path.replace("{*id}", "NAME").replace("{id}", "ID").replace("{class}", "CLASS");
        // Only the dashboard calls its routes.
        let is_private = path.starts_with("/page/");
        assert!(is_private || page.contains(&path), "{path} is not in docs/reference/api.md");
        assert_matches!(row.open_to, "everybody" | "loopback" | "operator", "{path}");
    }
    let open: Vec<&str> =
        pomona_api::ROUTES.iter().filter(|row| row.open_to == "everybody").map(|row| row.path).collect();
    assert_eq!(
        open,
        ["/healthz", "/health", "/", "/page/files/{*id}", "/page/session", "/page/session"],
        "the set that is open everywhere is closed"
    );
}

#[test]
fn the_manual_lists_exactly_the_admin_routes_with_their_access() {
    let page = fs::read_to_string(root().join("docs/reference/admin-api.md")).unwrap();
    let rows = page.lines().filter(|line| line.contains(" /admin/v1/") && line.starts_with("| `"));
    let documented = rows.map(|row| row.split(" | ").take(2).collect::<Vec<_>>().join(" | "));
    let declared = pomona_admin::routes()
        .map(|route| format!("| `{} {}` | {:?}", route.method.as_str(), route.path, route.access));
    let (documented, declared): (BTreeSet<_>, BTreeSet<_>) = (documented.collect(), declared.collect());
    let differing: Vec<_> = documented.symmetric_difference(&declared).collect();
    assert!(differing.is_empty(), "{differing:#?}");
}

/// The CLI's client takes only declared endpoints, and a reply's `json` is for printing.
#[test]
fn commands_use_the_typed_admin_api() {
    for path in sources() {
        if path.starts_with(root().join("cli/src")) {
            let text = fs::read_to_string(&path).unwrap();
            for untyped in ["\"/admin/v1", ".json["] {
                assert!(!text.contains(untyped), "{} contains {untyped}", path.display());
            }
        }
    }
}

#[test]
fn architecture_lists_every_crate() {
    let map = fs::read_to_string(root().join("ARCHITECTURE.md")).expect("ARCHITECTURE.md");
    for name in direct().keys() {
        assert!(map.contains(name.as_str()), "{name} is not in ARCHITECTURE.md");
    }
}

/// A patch that no longer applies would test nothing.
#[test]
fn every_planted_patch_applies() {
    let mut count = 0;
    for entry in std::fs::read_dir(root().join("tests/sim/planted")).unwrap() {
        let patch = entry.unwrap().path();
        let checked =
            Command::new("git").args(["apply", "--check"]).arg(&patch).current_dir(root()).output().unwrap();
        let why = String::from_utf8_lossy(&checked.stderr);
        assert!(checked.status.success(), "{}: {why}", patch.display());
        count += 1;
    }
    assert!(count > 10, "{count}");
}
