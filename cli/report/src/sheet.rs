//! The text of a table that a spreadsheet has saved.

use std::borrow::Cow;

use pomona_common::plain_text::{self, Encoding, NotText};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SheetError {
    #[error("this is a workbook or an archive: save the sheet as CSV UTF-8")]
    Workbook,
    #[error(
        "{0}: save the file as CSV UTF-8, or name its encoding with --encoding, such as windows-1252 or macintosh"
    )]
    NotText(NotText),
}

/// Decodes by the byte order mark, and without one as `encoding`.
///
/// # Errors
/// The file is no text in that encoding.
pub fn text<'a>(bytes: &'a [u8], encoding: &'static Encoding) -> Result<Cow<'a, str>, SheetError> {
    // A ZIP archive (.xlsx, .ods, .numbers), or an old .xls.
    if bytes.starts_with(b"PK\x03\x04") || bytes.starts_with(b"\xd0\xcf\x11\xe0") {
        return Err(SheetError::Workbook);
    }
    plain_text::decode(bytes, encoding).map_err(SheetError::NotText)
}
