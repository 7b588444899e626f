//! Models split into several files by `llama-gguf-split`: `NAME-00001-of-00003.gguf` and so on. Only the first has the
//! model's metadata; all say how many there are.

use super::{Gguf, GgufTensor};
use crate::StoreError;

/// Most files of one model.
const MAX_FILES: u64 = 1024;

impl Gguf {
    /// The whole of a model of which this is one of `count` parts.
    pub(super) fn with_siblings(self, count: u64) -> Result<Self, StoreError> {
        let refuse = |problem: String| StoreError::invalid(&self.path, problem);
        if count > MAX_FILES {
            return Err(refuse(format!("split into {count} files, more than {MAX_FILES}")));
        }
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        let own = self.number("split.no").unwrap_or(0.0) as u64 + 1;
        let numbered = |part: u64| format!("-{part:05}-of-{count:05}.");
        let Some((stem, ending)) = name.split_once(&numbered(own)) else {
            let wanted = numbered(own);
            return Err(refuse(format!(
                "part {own} of {count}: all parts must be in one folder under their original names, this one \
                 as `NAME{wanted}gguf`"
            )));
        };
        let mut whole: Option<Self> = None;
        for part in 1..=count {
            let path = self.path.with_file_name(format!("{stem}{}{ending}", numbered(part)));
            if !path.exists() {
                return Err(refuse(format!(
                    "part {own} of {count}: `{}` is missing beside it",
                    path.file_name().unwrap_or_default().to_string_lossy()
                )));
            }
            let gguf = Self::open_one(&path)?;
            let (no, of) = (gguf.number("split.no"), gguf.number("split.count"));
            if no != Some((part - 1) as f64) || of != Some(count as f64) {
                return Err(StoreError::invalid(&path, format!("not part {part} of {count}")));
            }
            match &mut whole {
                None => whole = Some(gguf),
                Some(whole) => whole.append(gguf)?,
            }
        }
        let whole = whole.ok_or_else(|| refuse("the split count is 0".to_owned()))?;
        let tensors = whole.number("split.tensors.count").unwrap_or(0.0);
        if tensors != whole.tensors.len() as f64 {
            let problem = format!(
                "its parts have {} tensors together, not {tensors}: they are not of one model",
                whole.tensors.len()
            );
            return Err(refuse(problem));
        }
        Ok(whole)
    }

    fn append(&mut self, part: Self) -> Result<(), StoreError> {
        let file = self.files.len();
        for (name, tensor) in part.tensors {
            if self.tensors.contains_key(&name) {
                let problem = format!("tensor `{name}` is in another part too: they are not of one model");
                return Err(StoreError::invalid(&part.path, problem));
            }
            self.tensors.insert(name, GgufTensor { file, ..tensor });
        }
        self.files.push(part.path);
        Ok(())
    }
}
