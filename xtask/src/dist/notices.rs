//! The bill of materials (CycloneDX), and the licences of what the programs contain.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::{Build, VERSION};
use crate::commands::{cargo, locked_packages, output, sha256};
use crate::mlx;
use crate::mlx::config::MAC_TARGET;
use crate::mlx::platform::{LINUX_WHEELS, METAL_BUILDS};
use crate::mlx::wheels::{HEADERS, MLX_VERSION};

/// Where Debian has the terms of the bundled libraries.
const LIBRARY_LICENCES: [(&str, &str); 4] = [
    ("OpenBLAS, BLAS, LAPACK", "/usr/share/doc/libopenblas-dev/copyright"),
    ("libgfortran, libquadmath", "/usr/share/doc/libgfortran5/copyright"),
    ("libgfortran", "/usr/share/common-licenses/GPL-3"),
    ("libquadmath", "/usr/share/common-licenses/LGPL-2.1"),
];

/// The users of each licence text.
#[derive(Default)]
struct Licences(BTreeMap<String, BTreeSet<String>>);

impl Licences {
    fn add(&mut self, user: &str, text: String) {
        self.0.entry(text).or_default().insert(user.to_owned());
    }

    /// Adds the licence files of a folder, or else the licence's name.
    fn add_folder(&mut self, user: &str, folder: &Path, name: &str) {
        let files = fs::read_dir(folder).into_iter().flatten().flatten().filter(|file| {
            let name = file.file_name().to_string_lossy().to_uppercase();
            ["LICEN", "COPYING", "NOTICE"].iter().any(|start| name.starts_with(start))
        });
        let texts: Vec<String> = files.filter_map(|file| fs::read_to_string(file.path()).ok()).collect();
        if texts.is_empty() {
            self.add(user, format!("Licensed under {name}.\n"));
        }
        texts.into_iter().for_each(|text| self.add(user, text));
    }

    fn into_text(self) -> String {
        let sections = self.0.into_iter();
        sections
            .map(|(text, users)| format!("==== {} ====\n\n{text}\n", Vec::from_iter(users).join(", ")))
            .collect()
    }
}

pub(super) fn write(build: Build, doc: &Path, libexec: &Path, bundled: &[PathBuf]) -> anyhow::Result<()> {
    let (mut components, mut licences) = (Vec::new(), Licences::default());
    for package in linked_crates(build)? {
        let [name, version, licence, manifest] = ["name", "version", "license", "manifest_path"]
            .map(|field| package[field].as_str().unwrap_or_default());
        licences.add_folder(name, &Path::new(manifest).with_file_name(""), licence);
        components.push(library(name, version, &licence.replace('/', " OR "), &format!("cargo/{name}")));
    }

    components.push(library("mlx", MLX_VERSION, "MIT", "github/ml-explore/mlx"));
    add_mlx(build, &mut licences)?;

    for file in bundled {
        components.push(json!({
            "type": "file", "name": file.strip_prefix(libexec)?,
            "hashes": [{ "alg": "SHA-256", "content": sha256(&fs::read(file)?) }],
        }));
    }
    if build == Build::Linux {
        for (user, path) in LIBRARY_LICENCES {
            match fs::read_to_string(path) {
                Ok(text) => licences.add(user, text),
                Err(error) => eprintln!("warning: the package lacks the licence of {user}: {path}: {error}"),
            }
        }
    }
    let bill = json!({
        "bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1,
        "metadata": { "component": { "type": "application", "name": "pomona", "version": VERSION } },
        "components": components,
    });
    fs::write(doc.join("sbom.cdx.json"), format!("{bill:#}\n"))?;
    Ok(fs::write(doc.join("THIRD-PARTY.txt"), licences.into_text())?)
}

fn add_mlx(build: Build, licences: &mut Licences) -> anyhow::Result<()> {
    let (wheels, package) =
        if build.is_for_mac() { (METAL_BUILDS[0].wheels, "mlx_metal") } else { (LINUX_WHEELS, "mlx_cpu") };
    let terms = wheels.folder().join(format!("{package}-{MLX_VERSION}.dist-info/licenses"));
    licences.add_folder("mlx", &terms, "MIT, copyright Apple Inc");
    if build.is_for_mac() {
        licences.add_folder("metal-cpp", &wheels.folder().join(HEADERS).join("metal_cpp"), "Apache-2.0");
    }
    licences.add_folder("mlx-c", &mlx::mlx_sys_folder()?.join("src/mlx-c"), "MIT");
    Ok(())
}

fn library(name: &str, version: &str, licence: &str, package: &str) -> Value {
    json!({
        "type": "library", "name": name, "version": version,
        "purl": format!("pkg:{package}@{}", version.replace('+', "%2B")),
        "licenses": [{ "expression": licence }],
    })
}

/// Other projects' crates in the two programs, on their platform.
fn linked_crates(build: Build) -> anyhow::Result<Vec<Value>> {
    let arguments = "tree --locked -p pomona -p pomona-engine --edges normal,no-proc-macro --prefix none";
    let mut command = cargo();
    command.args(arguments.split(' '));
    if build.is_for_mac() {
        command.args(["--target", MAC_TARGET]);
    }
    let tree = output("cargo tree", &mut command)?;
    let linked: BTreeSet<_> =
        tree.lines().map(|line| line.trim_end_matches(" (*)").split_once(" v")).collect();
    let mut packages = locked_packages()?;
    packages.retain(|package| linked.contains(&package["name"].as_str().zip(package["version"].as_str())));
    Ok(packages)
}
