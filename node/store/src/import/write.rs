//! Writes converted tensors as a safetensors file, piece by piece: one embedding alone can have 5 GB.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use safetensors::tensor::{Metadata, TensorInfo};

use super::mapping::{Mapping, Part};
use crate::StoreError;
use crate::gguf::Gguf;

/// Bytes of the source that are converted at once, unless a matrix whose rows move is larger.
const CHUNK_BYTES: u64 = 4 << 20;

/// The bytes of each part in the file, by name.
type Places = BTreeMap<String, Range<u64>>;

pub(super) fn safetensors(gguf: &Gguf, tensors: &[Mapping<'_>], path: &Path) -> Result<(), StoreError> {
    write_in_chunks(gguf, tensors, path, CHUNK_BYTES)
}

fn write_in_chunks(
    gguf: &Gguf,
    tensors: &[Mapping<'_>],
    path: &Path,
    chunk_bytes: u64,
) -> Result<(), StoreError> {
    let invalid = |problem: String| StoreError::invalid(&gguf.path, problem);
    let (header, places) = header(tensors.iter().flat_map(Mapping::parts).collect()).map_err(invalid)?;
    let file = File::create(path).map_err(StoreError::io(path))?;
    file.write_all_at(&header, 0).map_err(StoreError::io(path))?;
    for tensor in tensors {
        let parts = tensor.parts();
        let mut left: Vec<Range<u64>> = parts.iter().map(|part| places[&part.name].clone()).collect();
        let step = chunk_bytes.next_multiple_of(tensor.unit_bytes());
        for start in (0..tensor.source.bytes).step_by(step as usize) {
            let bytes = gguf.data_in(tensor.source, start..tensor.source.bytes.min(start + step))?;
            for (converted, place) in tensor.convert(bytes).iter().zip(&mut left) {
                file.write_all_at(converted, place.start).map_err(StoreError::io(path))?;
                place.start += converted.len() as u64;
            }
        }
        if left.iter().any(|place| place.start != place.end) {
            return Err(invalid(tensor.misshapen()));
        }
    }
    Ok(())
}

/// Lays the parts out as the safetensors crate does, on which the digests of imported models depend.
fn header(mut parts: Vec<Part>) -> Result<(Vec<u8>, Places), String> {
    parts.sort_by(|a, b| b.dtype.cmp(&a.dtype).then_with(|| a.name.cmp(&b.name)));
    let (mut entries, mut places, mut end) = (Vec::new(), Places::new(), 0_usize);
    for part in parts {
        let start = end;
        end = end.saturating_add(part.bytes());
        if places.insert(part.name.clone(), start as u64..end as u64).is_some() {
            return Err(format!("two of its tensors are both `{}`", part.name));
        }
        let info = TensorInfo { dtype: part.dtype, shape: part.shape, data_offsets: (start, end) };
        entries.push((part.name, info));
    }
    let format = HashMap::from([("format".to_owned(), "mlx".to_owned())]);
    let metadata = Metadata::new(Some(format), entries).map_err(|error| error.to_string())?;
    let mut json = serde_json::to_vec(&metadata).map_err(|error| error.to_string())?;
    json.resize(json.len().next_multiple_of(8), b' ');
    let header = [&(json.len() as u64).to_le_bytes()[..], &json].concat();
    let data_start = header.len() as u64;
    for place in places.values_mut() {
        *place = place.start + data_start..place.end + data_start;
    }
    Ok((header, places))
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::fs;

    use safetensors::SafeTensors;

    use super::*;

    #[test]
    fn chunks_change_no_byte_of_the_crates_own_layout() -> Result<(), Box<dyn std::error::Error>> {
        let files = Path::new(env!("CARGO_MANIFEST_DIR")).join("../engine/tests/gguf");
        let folder = tempfile::tempdir()?;
        let path = folder.path().join("model.safetensors");
        for name in ["qwen3_5_moe_q4.gguf", "gpt_oss_ollama.gguf"] {
            let mut gguf = Gguf::open(&files.join(name))?;
            crate::import::keep_text(&mut gguf);
            let tensors = crate::import::plan(&gguf)?.tensors;
            write_in_chunks(&gguf, &tensors, &path, CHUNK_BYTES)?;
            let whole = fs::read(&path)?;
            write_in_chunks(&gguf, &tensors, &path, 1000)?;
            assert!(fs::read(&path)? == whole, "{name} differs in chunks");
            let format = HashMap::from([("format".to_owned(), "mlx".to_owned())]);
            let by_crate = safetensors::serialize(SafeTensors::deserialize(&whole)?.tensors(), Some(format))?;
            assert!(by_crate == whole, "{name} has another layout");
        }
        Ok(())
    }
}
