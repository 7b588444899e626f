//! Checks the chat template of a pulled model, and keeps a pull from replacing a model that can chat by one that cannot.

use std::path::Path;

use pomona_common::{ModelName, ModelRecord, hex};
use pomona_store::ModelFolder;
use pomona_text::{ChatCheck, ModelText, TemplateError};
use sha2::{Digest, Sha256};

use super::PullError;

/// What the user of a model should know about its template. A base model has none.
pub fn template_warning(folder: &Path, name: &ModelName) -> Option<String> {
    let model = ModelFolder::open(folder).ok()?;
    Some(match check_chats(&model)?.fault() {
        Some(TemplateError::Missing) => return None,
        Some(fault @ TemplateError::Refused(_)) => format!(
            "chats with {name} will fail, as {fault}: its template needs messages of its own form, so send its \
             prompts to /v1/completions"
        ),
        Some(fault) => format!("chats with {name} will fail, as {fault}: correct it, and pull again"),
        None if ModelText::new(model.text().ok()?).ok()?.has_unreadable_calls() => format!(
            "Pomona does not read the tool calls that the template of {name} teaches, so it asks the model for JSON in \
             <tool_call> tags instead: try that before you give it to an agent"
        ),
        None => return None,
    })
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
