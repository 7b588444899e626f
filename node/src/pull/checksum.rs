//! The digests that servers publish for their files.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};

use super::{PullError, io_error};

/// A digest in lower-case hex.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Checksum {
    Sha256(String),
    /// Git's object id, the only digest that the hub has of small files.
    GitBlob(String),
}

impl Checksum {
    /// `None` unless the text is such a digest: the hub masks those of gated models.
    pub(super) fn sha256(text: &str) -> Option<Self> {
        hex(text, 64).map(Self::Sha256)
    }

    pub(super) fn git_blob(text: &str) -> Option<Self> {
        hex(text, 40).map(Self::GitBlob)
    }

    pub(super) fn as_str(&self) -> &str {
        let (Self::Sha256(hex) | Self::GitBlob(hex)) = self;
        hex
    }

    /// Reads the whole file.
    pub(super) fn verify(&self, path: &Path) -> Result<(), PullError> {
        let found = match self {
            Self::Sha256(_) => pomona_store::digest::of_file(path)?,
            Self::GitBlob(_) => git_blob_id(path).map_err(io_error(path))?,
        };
        self.compare(path, &found)
    }

    /// `found` is the file's digest of this kind.
    pub(super) fn compare(&self, path: &Path, found: &str) -> Result<(), PullError> {
        let kind = match self {
            Self::Sha256(_) => "SHA-256",
            Self::GitBlob(_) => "git object id",
        };
        if found == self.as_str() {
            return Ok(());
        }
        Err(PullError::Damaged {
            file: path.file_name().unwrap_or_default().to_string_lossy().into_owned(),
            problem: format!("its {kind} is {found}, expected {}", self.as_str()),
        })
    }
}

pub(super) fn hex(text: &str, digits: usize) -> Option<String> {
    (text.len() == digits && text.bytes().all(|b| b.is_ascii_hexdigit())).then(|| text.to_ascii_lowercase())
}

fn git_blob_id(path: &Path) -> std::io::Result<String> {
    let mut file = File::open(path)?;
    let mut hasher = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    hasher.update(format!("blob {}\0", file.metadata()?.len()).as_bytes());
    let mut buffer = vec![0; 1 << 16];
    loop {
        match file.read(&mut buffer)? {
            0 => {
                return Ok(pomona_common::hex::encode(hasher.finish()));
            }
            n => hasher.update(&buffer[..n]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blob_id_matches_git_hash_object() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let checksum = Checksum::git_blob("ce013625030ba8dba906f756967f9e9ca394464a").unwrap();
        std::fs::write(&file, "hello\n").unwrap();
        checksum.verify(file.path()).unwrap();
        std::fs::write(&file, "hallo\n").unwrap();
        assert!(checksum.verify(file.path()).is_err());
        assert_eq!(Checksum::sha256(&"*".repeat(64)), None);
    }
}
