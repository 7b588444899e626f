//! Reads an adapter's tensors into pairs of one layout. Every tensor is part of a pair, or the adapter is refused.

use std::collections::BTreeMap;
use std::path::Path;

use half::{bf16, f16};

use super::config::AdapterConfig;
use super::{FACTOR_ENDS, MAX_BYTES, MERGE};
use crate::StoreError;
use crate::header::{self, TensorInfo};
use crate::limited::read_limited;

const PEFT_START: &str = "base_model.model.";
const PEFT_ENDS: [&str; 2] = [".lora_A.weight", ".lora_B.weight"];
const EXPERT_MODULES: [&str; 3] = ["experts", "switch_mlp", "switch_glu"];

/// The two matrices of a layer, as bytes of f32.
#[derive(Debug)]
pub(super) struct Factors {
    pub(super) input: usize,
    pub(super) rank: usize,
    pub(super) output: usize,
    /// Has the shape `[input, rank]`.
    pub(super) a: Vec<u8>,
    /// Has the shape `[rank, output]`, and includes the scale.
    pub(super) b: Vec<u8>,
}

pub(super) fn read(path: &Path, config: &AdapterConfig) -> Result<BTreeMap<String, Factors>, StoreError> {
    let invalid = |problem: String| StoreError::invalid(path, problem);
    let tensors = header::read(path)?;
    let pairs = pairs(&tensors, config.is_peft()).map_err(invalid)?;
    let bytes = read_limited(path, MAX_BYTES)?;
    let layers = pairs.into_iter().map(|(layer, pair)| {
        let factors = Factors::of(layer, pair, &bytes, config);
        Ok((layer.to_owned(), factors.map_err(|problem| invalid(format!("`{layer}` {problem}")))?))
    });
    layers.collect()
}

type Pair<'a> = [Option<&'a TensorInfo>; 2];

fn pairs(tensors: &BTreeMap<String, TensorInfo>, is_peft: bool) -> Result<BTreeMap<&str, Pair<'_>>, String> {
    let (start, ends) = if is_peft { (PEFT_START, PEFT_ENDS) } else { ("", FACTOR_ENDS) };
    let mut pairs = BTreeMap::<&str, Pair<'_>>::new();
    for (name, tensor) in tensors {
        if name.split('.').any(|module| EXPERT_MODULES.contains(&module)) {
            return Err(format!(
                "adapters on experts are not applied, as in `{name}`: train only the other layers, or {MERGE}"
            ));
        }
        let own = name.trim_prefix(start);
        let found = ends.iter().enumerate().find_map(|(nth, end)| Some((own.strip_suffix(end)?, nth)));
        let Some((layer, nth)) = found else {
            return Err(format!("tensor `{name}` is not part of a plain LoRA of a linear layer: {MERGE}"));
        };
        if pairs.entry(layer).or_default()[nth].replace(tensor).is_some() {
            return Err(format!("it adapts `{layer}` twice, under two names"));
        }
    }
    if pairs.is_empty() {
        return Err("it has no tensors, so the model would be its base".to_owned());
    }
    Ok(pairs)
}

impl Factors {
    fn of(layer: &str, pair: Pair<'_>, file: &[u8], config: &AdapterConfig) -> Result<Self, String> {
        let [Some(a), Some(b)] = pair else {
            return Err("has only one of its two matrices".to_owned());
        };
        let is_transposed = config.is_peft();
        let shape = |tensor: &TensorInfo| match tensor.shape[..] {
            [rows, columns] if is_transposed => Some([columns as usize, rows as usize]),
            [rows, columns] => Some([rows as usize, columns as usize]),
            _ => None,
        };
        let (input, rank, output) = match (shape(a), shape(b)) {
            (Some([input, rank]), Some([same, output])) if rank == same && rank > 0 => (input, rank, output),
            _ => {
                return Err(format!(
                    "has matrices of {:?} and {:?}, which do not fit each other",
                    a.shape, b.shape
                ));
            }
        };

        let convert = |tensor: &TensorInfo, [rows, columns]: [usize; 2], scale: f64| {
            let numbers = numbers(tensor, file)?;
            let mut bytes = Vec::with_capacity(4 * numbers.len());
            for at in 0..numbers.len() {
                let from = if is_transposed { at % columns * rows + at / columns } else { at };
                let number = (f64::from(numbers[from]) * scale) as f32;
                if !number.is_finite() {
                    return Err("has NaN or infinity, so its training diverged: take an earlier checkpoint"
                        .to_owned());
                }
                bytes.extend(number.to_le_bytes());
            }
            Ok(bytes)
        };
        Ok(Self {
            a: convert(a, [input, rank], 1.0)?,
            b: convert(b, [rank, output], config.scale(layer, rank))?,
            input,
            rank,
            output,
        })
    }
}

fn numbers(tensor: &TensorInfo, file: &[u8]) -> Result<Vec<f32>, String> {
    let bytes = file.get(tensor.offset as usize..(tensor.offset + tensor.bytes) as usize);
    let bytes = bytes.ok_or("changed while it was read: pull again once its training has ended")?;
    Ok(match tensor.dtype.as_str() {
        "F32" => bytes.as_chunks().0.iter().map(|x| f32::from_le_bytes(*x)).collect(),
        "F16" => bytes.as_chunks().0.iter().map(|x| f16::from_le_bytes(*x).to_f32()).collect(),
        "BF16" => bytes.as_chunks().0.iter().map(|x| bf16::from_le_bytes(*x).to_f32()).collect(),
        other => return Err(format!("has numbers of the type {other}, and only F32, F16 and BF16 are read")),
    })
}
