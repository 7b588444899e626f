//! Keeps import circles out of every library and program of the workspace, at every level of folders.
//!
//! Sibling modules are compared, each with everything below it. A module and its own children may use each other.

mod source;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use self::source::{Segments, Source};
use crate::metadata;

/// Longest chain of `use` items that is followed. Names are compared without their namespace, so a chain can loop.
const MAX_IMPORT_CHAIN: usize = 8;

/// The siblings that each module imports.
type Graph = BTreeMap<String, BTreeSet<String>>;

/// The modules of one crate, by their path from its root.
#[derive(Default)]
struct Modules(BTreeMap<Segments, Source>);

impl Modules {
    /// Loads a crate from the file of its root. `read` returns a file's text if the file exists.
    fn load(root: &Path, read: &dyn Fn(&Path) -> Option<String>) -> Self {
        let mut modules = Self::default();
        let mut pending = vec![(Segments::new(), root.to_owned())];
        while let Some((module, file)) = pending.pop() {
            // A program in a string may declare modules that have no file.
            let source = Source::parse(&read(&file).unwrap_or_default());
            for child in &source.children {
                let mut path = module.clone();
                path.push(child.clone());
                let file = root.with_file_name(format!("{}.rs", path.join("/")));
                pending.push((path, file));
            }
            modules.0.insert(module, source);
        }
        modules
    }

    /// Follows a path from a module, also through imports and re-exports, and notes each module that it enters.
    /// Returns the module that the path names, if it names one.
    fn follow(
        &self,
        mut module: Segments,
        path: &[String],
        chain: usize,
        entered: &mut Vec<Segments>,
    ) -> Option<Segments> {
        for segment in path {
            let source = &self.0[&module];
            if segment == "crate" {
                module.clear();
            } else if segment == "super" {
                module.pop();
            } else if source.children.contains(segment) {
                module.push(segment.clone());
                entered.push(module.clone());
            } else if chain < MAX_IMPORT_CHAIN {
                module = self.follow(module, source.imports.get(segment)?, chain + 1, entered)?;
            } else {
                return None;
            }
        }
        Some(module)
    }

    fn import_graph(&self) -> Graph {
        let mut graph = Graph::new();
        for (module, source) in &self.0 {
            let mut entered = Vec::new();
            for path in &source.paths {
                self.follow(module.clone(), path, 0, &mut entered);
            }
            for target in entered {
                // The edge lies at the level where the two paths part.
                if let Some(level) = module.iter().zip(&target).position(|(own, other)| own != other) {
                    let importer = module[..=level].join("::");
                    let imported = target[..=level].join("::");
                    graph.entry(imported.clone()).or_default();
                    graph.entry(importer).or_default().insert(imported);
                }
            }
        }
        graph
    }
}

/// Returns one circle as `a -> b -> a`.
fn find_circle(mut graph: Graph) -> Option<String> {
    while let Some((leaf, _)) = graph.iter().find(|(_, imports)| imports.is_empty()) {
        let leaf = leaf.clone();
        graph.remove(&leaf);
        for imports in graph.values_mut() {
            imports.remove(&leaf);
        }
    }
    // Every remaining module imports another one, so any walk runs into a circle.
    let mut walk: Vec<&str> = Vec::new();
    let mut module = graph.keys().next()?.as_str();
    while !walk.contains(&module) {
        walk.push(module);
        module = graph[module].first()?.as_str();
    }
    let start = walk.iter().position(|visited| *visited == module)?;
    Some(format!("{} -> {module}", walk[start..].join(" -> ")))
}

/// The root files of the workspace's libraries and programs.
fn crate_roots() -> Vec<PathBuf> {
    let members = metadata()["workspace_members"].as_array().unwrap();
    let mut roots = Vec::new();
    for package in metadata()["packages"].as_array().unwrap() {
        if !members.contains(&package["id"]) {
            continue;
        }
        for target in package["targets"].as_array().unwrap() {
            if target["kind"][0] == "lib" || target["kind"][0] == "bin" {
                roots.push(PathBuf::from(target["src_path"].as_str().unwrap()));
            }
        }
    }
    roots
}

#[test]
fn modules_have_no_import_cycles() {
    let mut circles = Vec::new();
    let mut crates_with_imports = 0;
    for root in crate_roots() {
        let graph = Modules::load(&root, &|file| fs::read_to_string(file).ok()).import_graph();
        if !graph.is_empty() {
            crates_with_imports += 1;
        }
        circles.extend(find_circle(graph).map(|circle| format!("{}: {circle}", root.display())));
    }
    assert!(crates_with_imports > 20, "only {crates_with_imports} crates have imports");
    assert!(circles.is_empty(), "import circles:\n{}", circles.join("\n"));
}

/// Finds a circle in a crate of these files and texts.
fn circle_in(files: &[(&str, &str)]) -> Option<String> {
    let modules = Modules::load(Path::new("lib.rs"), &|file| {
        let (_, text) = files.iter().find(|(name, _)| Path::new(name) == file)?;
        Some((*text).to_owned())
    });
    find_circle(modules.import_graph())
}

#[test]
fn cycles_are_found_through_groups_and_reexports_but_not_comments_or_tests() {
    for (b, expected) in [
        ("use crate::a::A;", Some("a -> b -> a")),
        ("use crate::{\n    c::{C, D},\n    A,\n};", Some("a -> b -> a")),
        ("#[cfg(test)]\nfn t() {\n}\nfn f(_: crate::A) {}", Some("a -> b -> a")),
        ("use crate::{c::{C, a},};", None),
        ("// See crate::a.", None),
        ("#[cfg(test)]\nmod tests {\n    use x;\n    use crate::A;\n}", None),
    ] {
        let files =
            [("lib.rs", "mod a; mod b; mod c; pub use a::A;"), ("a.rs", "use crate::b::B;"), ("b.rs", b)];
        assert_eq!(circle_in(&files).as_deref(), expected, "{b}");
    }
}

#[test]
fn cycles_are_found_inside_and_between_rooms() {
    let inside = Some("room::a -> room::b -> room::a");
    for (b, expected) in [
        ("use super::a::A;", inside),
        ("use super::Renamed;", inside),
        ("use crate::room::{self};\nfn f() { room::a::f() }", inside),
        ("use crate::other::c;", Some("other -> room -> other")),
        ("use super::Room;", None),
    ] {
        let files = [
            ("lib.rs", "mod other; mod room;"),
            ("other.rs", "mod c;"),
            ("other/c.rs", "use crate::room::a;"),
            ("room.rs", "mod a; mod b; use self::a::A as Renamed; struct Room;"),
            ("room/a.rs", "use super::b::B;"),
            ("room/b.rs", b),
        ];
        assert_eq!(circle_in(&files).as_deref(), expected, "{b}");
    }
}
