//! Copies of the databases for a backup: the live files change while they are read.

use std::fs;

use parking_lot::Mutex;
use pomona_admin::backup::{self as api, DatabaseCopies};

use super::{AdminCaller, AdminError, Routes, current, unavailable};

/// The copy for an interrupted command may still be running when the next command asks.
static COPYING: Mutex<()> = Mutex::new(());

pub(super) fn routes() -> Routes {
    Routes::new().add(&api::COPY, copy)
}

async fn copy(admin: AdminCaller, []: [String; 0], (): ()) -> Result<DatabaseCopies, AdminError> {
    let may_be_old = current(&admin).await.is_err();

    let replica = admin.backend.replica.clone();
    let copied = tokio::task::spawn_blocking(move || {
        let _copying = COPYING.lock();
        let folder = replica.folder().join("copy");
        let _ = fs::remove_dir_all(&folder);
        fs::create_dir(&folder).map_err(|error| error.to_string())?;
        replica.copy_to(&folder).map_err(|error| format!("{error:#}"))
    });
    copied.await.map_err(unavailable)?.map_err(|why| {
        unavailable(format!("cannot copy the databases ({why}): check the free space in the state folder"))
    })?;
    Ok(DatabaseCopies { may_be_old })
}
