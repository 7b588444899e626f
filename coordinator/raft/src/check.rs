//! Checks the databases of a backup.

use std::path::Path;
use std::{fs, io, panic};

use redb::Database;

use crate::error::RaftError;
use crate::log_store::LogStore;
use crate::state_machine;
use crate::storage::{LOG_FILE, STATE_FILE};
use crate::tables::DbResult;

/// Reads the whole state and log in `folder`, and leaves both files as they are.
///
/// # Errors
/// A database is missing or damaged.
pub fn check_databases(folder: &Path) -> Result<(), RaftError> {
    // Opening a log writes to it, and would hide that it is a copy.
    let scratch = folder.join("check");
    // redb panics at some kinds of damage.
    let read = panic::catch_unwind(|| read_copies(folder, &scratch));
    let _ = fs::remove_dir_all(&scratch);

    let read = read.unwrap_or_else(|_| Err(io::Error::other("a database is damaged").into()));
    read.map_err(|source| RaftError::cannot_open(folder, source))
}

fn read_copies(folder: &Path, scratch: &Path) -> DbResult<()> {
    fs::create_dir_all(scratch)?;
    let open = |name: &str| -> DbResult<Database> {
        fs::copy(folder.join(name), scratch.join(name))?;
        let mut database = Database::open(scratch.join(name))?;
        database.check_integrity()?;
        Ok(database)
    };

    state_machine::read(&open(STATE_FILE)?)?;
    LogStore::new(open(LOG_FILE)?.into(), None)?.entries_from(0)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_databases_pass_unchanged_and_damaged_ones_fail() {
        let folder = tempfile::tempdir().unwrap();
        let create = |name| Database::create(folder.path().join(name)).unwrap();
        state_machine::replace(&create(STATE_FILE), &state_machine::Applied::default()).unwrap();
        LogStore::new(create(LOG_FILE).into(), None).unwrap();

        for name in [LOG_FILE, STATE_FILE] {
            let file = folder.path().join(name);
            let whole = fs::read(&file).unwrap();
            check_databases(folder.path()).unwrap();
            assert!(fs::read(&file).unwrap() == whole, "{name} has changed");

            let only_header = [&whole[..4096], &vec![0; whole.len() - 4096]].concat();
            for damaged in [&[][..], &vec![0; whole.len()], &whole[..4096], &only_header] {
                fs::write(&file, damaged).unwrap();
                assert!(check_databases(folder.path()).is_err(), "{name} with {} bytes", damaged.len());
            }
            fs::write(&file, whole).unwrap();
        }
    }
}
