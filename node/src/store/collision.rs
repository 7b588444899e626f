//! Keeps models apart on a disk that ignores letter case, as a Mac's does by default. Names are ASCII, so no other
//! spellings share a folder.

use std::fs;
use std::path::Path;

use pomona_common::ModelName;

use super::{fetch_folder, name_of_folder, name_of_partial, partial_folder, unpack_folder};

/// A name that leads to a folder of another model.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{name}` would share a folder with `{other}`, because this disk ignores letter case: use that name or a \
     different one, or run `pomona rm {other}` first"
)]
pub struct NameCollision {
    name: ModelName,
    other: ModelName,
}

/// Whether the store has a folder of exactly this name, even if its model is damaged.
pub fn is_stored(models: &Path, name: &ModelName) -> bool {
    exists_as_spelt(&models.join(name.as_folder()))
}

/// Like [`Path::exists`], but the last component must match in letter case.
pub(crate) fn exists_as_spelt(path: &Path) -> bool {
    path.exists() && !opens_other_spelling(path)
}

/// Whether the disk finds a path only because it ignores letter case.
pub(crate) fn opens_other_spelling(path: &Path) -> bool {
    let entries = || path.parent().map_or_default(entry_names);
    path.symlink_metadata().is_ok() && other_spelling(&entries(), &file_name(path)).is_some()
}

/// Checks that no folder of a name, finished or not, is another model's.
///
/// # Errors
/// One is.
pub fn check_name(models: &Path, name: &ModelName) -> Result<(), NameCollision> {
    let name = name.next_version_of().unwrap_or_else(|| name.clone());
    match colliding_model(models, &name, &entry_names(models), opens_other_spelling) {
        Some(other) => Err(NameCollision { name, other }),
        None => Ok(()),
    }
}

/// `opens` tells whether the disk finds a path that `entries` has only in another spelling.
fn colliding_model(
    models: &Path,
    name: &ModelName,
    entries: &[String],
    opens: impl Fn(&Path) -> bool,
) -> Option<ModelName> {
    let mut folders = [name.clone(), name.next_version()].into_iter().flat_map(|version| {
        [
            models.join(version.as_folder()),
            partial_folder(models, &version),
            fetch_folder(models, &version),
            unpack_folder(models, &version),
        ]
    });
    folders.find_map(|folder| {
        let other = other_spelling(entries, &file_name(&folder)).filter(|_| opens(&folder))?;
        name_of_partial(other).or_else(|| name_of_folder(other))
    })
}

/// The entry that differs from `wanted` only in letter case, unless `wanted` is listed too.
fn other_spelling<'a>(entries: &'a [String], wanted: &str) -> Option<&'a str> {
    let other = entries.iter().find(|entry| entry.eq_ignore_ascii_case(wanted))?;
    entries.iter().all(|entry| entry != wanted).then_some(other.as_str())
}

fn entry_names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.map(|entry| file_name(&entry.path())).collect()
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn other(name: &str, entries: &[&str], ignores_case: bool) -> Option<String> {
        let entries: Vec<_> = entries.iter().map(|entry| (*entry).to_owned()).collect();
        let other = colliding_model(Path::new("models"), &name.parse().unwrap(), &entries, |_| ignores_case);
        other.map(String::from)
    }

    #[test]
    fn every_folder_of_another_spelling_collides_only_where_case_is_ignored() {
        for (name, entry, owner) in [
            ("team/coder", "team--Coder", "team/Coder"),
            ("team/coder", "TEAM--coder", "TEAM/coder"),
            ("m", "M.partial", "M"),
            ("m", "M.fetch.partial", "M"),
            ("m", "M.archive.partial", "M"),
            ("m", "M_next-version.partial", "M"),
            ("m", "M_next-version.partial.fetch.partial", "M"),
            ("m", "m.PARTIAL", "m.PARTIAL"),
            ("m.PARTIAL", "m.partial", "m"),
            ("m_Next-Version", "m_next-version.partial", "m"),
        ] {
            assert_eq!(other(name, &["a", entry], true).as_deref(), Some(owner), "{name}, {entry}");
            assert_eq!(other(name, &["a", entry], false), None, "{name}, {entry}");
        }
    }

    #[test]
    fn own_folders_and_other_models_of_the_same_owner_do_not_collide() {
        let entries =
            ["team--Coder", "team--Coder.partial", "team--Coder_next-version.partial", "TEAM--writer"];
        for name in ["team/Coder", "Team/Coder-2", "team/editor"] {
            assert_eq!(other(name, &entries, true), None, "{name}");
        }
        assert_eq!(other("m", &["M", "m"], true), None, "both are listed, so the disk tells them apart");
    }
}
