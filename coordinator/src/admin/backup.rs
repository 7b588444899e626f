//! Copies of the databases for a backup: the live files change while they are read.

use std::fs;

use pomona_admin::{Empty, backup as api};

use super::{AdminCaller, AdminError, Routes, unavailable};

pub(super) fn routes() -> Routes {
    Routes::new().add(&api::COPY, copy)
}

async fn copy(admin: AdminCaller, []: [String; 0], (): ()) -> Result<Empty, AdminError> {
    let replica = admin.backend.replica.clone();
    let copied = tokio::task::spawn_blocking(move || {
        let folder = replica.folder().join("copy");
        let _ = fs::remove_dir_all(&folder);
        fs::create_dir(&folder).map_err(|error| error.to_string())?;
        replica.copy_to(&folder).map_err(|error| format!("{error:#}"))
    });
    copied.await.map_err(unavailable)?.map_err(|why| {
        unavailable(format!("cannot copy the databases ({why}): check the free space in the state folder"))
    })?;
    Ok(Empty {})
}
