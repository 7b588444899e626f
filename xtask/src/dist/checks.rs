//! Static checks of a Mac package, for faults that would otherwise first show when a Mac starts it.
//!
//! Imports from the system's own libraries are not checked: only stubs of those are at hand (`darwin/sdk.rs`).

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use super::PROGRAMS;
use super::layout::{KERNELS, RUN_PATH, library_folder};
use super::macho::MachO;
use crate::mlx::platform::{METAL_BUILDS, MIN_MACOS, MacOs};

/// macOS protects these folders, so nothing of a builder lies in them.
const SYSTEM_FOLDERS: [&str; 2] = ["/usr/lib/", "/System/Library/"];
/// The run path by which a library finds its neighbours.
const OWN_FOLDER: &str = "@loader_path";

#[derive(Debug, Default)]
pub(super) struct Findings {
    pub(super) faults: Vec<String>,
    /// How many were compared, of each kind.
    pub(super) imports: usize,
    pub(super) pages: usize,
}

/// One build of MLX: its folder's name, and its libraries by file name.
struct Bundle {
    name: String,
    libraries: BTreeMap<String, MachO>,
}

pub(super) fn check(libexec: &Path) -> anyhow::Result<Findings> {
    let mut findings = Findings::default();
    let mut bundles = Vec::new();
    for build in METAL_BUILDS {
        let bundle = Bundle::read(libexec, library_folder(build.min_macos))?;
        for (name, library) in &bundle.libraries {
            let name = format!("{}/{name}", bundle.name);
            findings.check_file(&name, library, build.min_macos);
            findings.check_imports(&name, library, &bundle);
        }
        if !libexec.join(&bundle.name).join(KERNELS).is_file() {
            findings.faults.push(format!("{} lacks {KERNELS}", bundle.name));
        }
        bundles.push(bundle);
    }
    for name in PROGRAMS {
        let program = MachO::read(&libexec.join(name))?;
        findings.check_file(name, &program, MIN_MACOS);
        for bundle in &bundles {
            findings.check_imports(name, &program, bundle);
        }
        let needs_run_path = program.libraries.iter().any(|library| bundled(library).is_some());
        if needs_run_path && !program.run_paths.iter().any(|path| path == RUN_PATH) {
            findings.faults.push(format!("{name} lacks the run path {RUN_PATH}"));
        }
    }
    let oldest = library_folder(MIN_MACOS);
    if !fs::read_link(libexec.join("mlx")).is_ok_and(|target| target == Path::new(&oldest)) {
        findings.faults.push(format!("mlx is no relative link to {oldest}"));
    }
    Ok(findings)
}

/// The file name of a library that is found through run paths.
fn bundled(install_name: &str) -> Option<&str> {
    install_name.strip_prefix("@rpath/")
}

impl Bundle {
    fn read(libexec: &Path, name: String) -> anyhow::Result<Self> {
        let mut libraries = BTreeMap::new();
        for entry in fs::read_dir(libexec.join(&name))? {
            let entry = entry?;
            let file = entry.file_name().to_string_lossy().into_owned();
            if file.ends_with(".dylib") {
                libraries.insert(file, MachO::read(&entry.path())?);
            }
        }
        Ok(Self { name, libraries })
    }
}

impl Findings {
    fn check_file(&mut self, name: &str, file: &MachO, oldest_macos: MacOs) {
        let mut fault = |text: String| self.faults.push(format!("{name} {text}"));
        match file.min_macos {
            Some(needed) if needed <= oldest_macos => {}
            Some(needed) => fault(format!("needs macOS {needed}, but is for {oldest_macos}")),
            None => fault("names no minimum macOS".to_owned()),
        }
        for path in &file.run_paths {
            if ![RUN_PATH, OWN_FOLDER].contains(&path.as_str()) {
                fault(format!("has the run path {path}, outside the package"));
            }
        }
        for library in &file.libraries {
            if bundled(library).is_none() && !SYSTEM_FOLDERS.iter().any(|folder| library.starts_with(folder))
            {
                fault(format!("loads {library}, outside the package and the system"));
            }
        }
        match &file.signature {
            None => fault("has no valid signature".to_owned()),
            Some(signature) if signature.wrong_pages > 0 => {
                fault(format!("differs from its signature in {} of its pages", signature.wrong_pages));
            }
            Some(signature) => self.pages += signature.pages,
        }
    }

    fn check_imports(&mut self, name: &str, file: &MachO, bundle: &Bundle) {
        for install_name in &file.libraries {
            let Some(file_name) = bundled(install_name) else {
                continue;
            };
            let path = format!("{}/{file_name}", bundle.name);
            let Some(library) = bundle.libraries.get(file_name) else {
                self.faults.push(format!("{name} loads {path}, which is missing"));
                continue;
            };
            for (symbol, _) in file.imports.iter().filter(|(_, from)| from == install_name) {
                self.imports += 1;
                if !library.exports.contains(symbol) {
                    self.faults.push(format!("{name} imports {symbol}, which {path} lacks"));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
