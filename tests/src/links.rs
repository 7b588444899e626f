//! Follows the links of the manual, and those that programs print.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use crate::manual;

/// Broken links and pictures of the manual at `root`, and the pages that its index does not lead to.
pub fn problems_of_manual(root: &Path) -> Vec<String> {
    let root = root.canonicalize().expect("a folder");
    let name = |page: &Path| page.strip_prefix(&root).unwrap_or(page).display().to_string();
    let mut problems = Vec::new();
    let mut targets: BTreeMap<PathBuf, Vec<PathBuf>> = BTreeMap::new();
    for page in manual::pages(&root) {
        let mut found = Vec::new();
        for link in links(&fs::read_to_string(&page).expect("a page")) {
            match follow(&page, &link) {
                Ok(target) => found.push(target),
                Err(why) => problems.push(format!("{}: {link}: {why}", name(&page))),
            }
        }
        targets.insert(page, found);
    }
    let mut next = vec![root.join("docs/README.md")];
    while let Some(page) = next.pop() {
        next.extend(targets.remove(&page).unwrap_or_default());
    }
    // The repository's README leads to the manual, and needs no way back.
    targets.remove(&root.join("README.md"));
    problems.extend(targets.keys().map(|page| format!("{}: the index does not lead to it", name(page))));
    problems
}

/// The paths into the manual that a source file names, and that lead nowhere.
pub fn problems_of_source(root: &Path, source: &str) -> Vec<String> {
    let is_in_path = |sign: char| sign.is_ascii_alphanumeric() || "_-./#{}*".contains(sign);
    let words = source.split(|sign| !is_in_path(sign));
    let paths = words.map(|word| word.trim_start_matches("../").trim_end_matches('.'));
    let is_top_page = |path: &str| {
        ["ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", "README.md"]
            .iter()
            .any(|page| path.starts_with(page))
    };
    let paths =
        paths.filter(|path| (path.starts_with("docs/") || is_top_page(path)) && !path.contains(['{', '*']));
    let broken = |path: &str| Some(format!("{path}: {}", follow(&root.join("README.md"), path).err()?));
    paths.filter_map(broken).collect()
}

/// The file that a link on `page` leads to.
fn follow(page: &Path, link: &str) -> Result<PathBuf, &'static str> {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = match file {
        "" => page.to_owned(),
        file => page.with_file_name(file),
    };
    let target = target.canonicalize().map_err(|_| "no such file")?;
    if anchor.is_empty() {
        return Ok(target);
    }
    let text = fs::read_to_string(&target).map_err(|_| "not a page")?;
    if anchors(&text).contains(anchor) { Ok(target) } else { Err("no such heading") }
}

fn without_blocks(page: &str) -> String {
    page.split("```").step_by(2).collect()
}

/// The targets of a page's links and pictures, except those on other hosts.
fn links(page: &str) -> Vec<String> {
    let prose = without_blocks(page);
    let prose: String = prose.lines().flat_map(|line| line.split('`').step_by(2)).collect();
    let mut links = Vec::new();
    for (start, end) in [("](", ')'), (" src=\"", '"'), (" srcset=\"", '"'), (" href=\"", '"')] {
        let targets = prose.split(start).skip(1).filter_map(|rest| rest.split(end).next());
        links.extend(targets.filter(|link| !link.contains("://")).map(str::to_owned));
    }
    links
}

/// The anchors of a page's headings, as GitHub makes them.
fn anchors(page: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for heading in without_blocks(page).lines().filter(|line| line.starts_with('#')) {
        let kept = heading.trim_start_matches('#').trim().chars();
        let kept: String = kept.filter(|sign| sign.is_alphanumeric() || " -_".contains(*sign)).collect();
        let first = kept.replace(' ', "-").to_lowercase();
        let (mut anchor, mut repeats) = (first.clone(), 0);
        while !anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{first}-{repeats}");
        }
    }
    anchors
}
