//! Keeps a pull from replacing a model that can chat by one that cannot.

use std::path::Path;

use pomona_common::{ModelRecord, hex};
use pomona_store::ModelFolder;
use pomona_text::{ChatCheck, TemplateError};
use sha2::{Digest, Sha256};

use super::PullError;

/// Why the model in a folder fails at chats, if it has a template that does. A base model has none.
pub fn broken_template(folder: &Path) -> Option<String> {
    let check = check_chats(&ModelFolder::open(folder).ok()?)?;
    check.fault().filter(|error| !matches!(error, TemplateError::Missing)).map(ToString::to_string)
}

/// Refuses a pulled version that fails at a conversation which the earlier one renders. That is the `served` one, or
/// else the one in the `stored` folder.
pub(super) fn check_update(
    pulled: &ModelRecord,
    staging: &Path,
    served: Option<&ModelRecord>,
    stored: &Path,
) -> Result<(), PullError> {
    let Some(new) = check_chats(&ModelFolder::open(staging)?) else {
        return Ok(());
    };

    let error = match (served.map(|served| &served.digests.template), ModelFolder::open(stored)) {
        (Some(template), _) if *template == pulled.digests.template => None,
        (_, Ok(old)) => check_chats(&old).and_then(|old| new.regression_from(&old)),
        // Only other machines have the served version, so its digest is all that is known.
        (Some(template), Err(_)) => {
            new.error_of_every_chat().filter(|_| *template != hex::encode(Sha256::digest("")))
        }
        (None, Err(_)) => None,
    };

    match error {
        Some(error) => Err(PullError::Template { model: pulled.name.clone(), error: error.clone() }),
        None => Ok(()),
    }
}

/// `None` for an encoder.
fn check_chats(folder: &ModelFolder) -> Option<ChatCheck> {
    if folder.encoder.is_some() {
        return None;
    }
    Some(ChatCheck::of(&folder.text().ok()?))
}
