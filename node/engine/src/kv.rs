//! The memory behind `pomona_sched::KvPool`: for every layer of one model a slab of keys and values, `[rows, 2 *
//! kv_heads, capacity, dim]`, or the states of a recurrent layer. Key heads come first, then value heads: with one
//! array a step needs one write a layer, and GPU steps are bound by the number of operations.

use std::collections::BTreeMap;

use mlx_rs::error::Exception;
use mlx_rs::ops::zeros_dtype;
use mlx_rs::transforms::eval;
use mlx_rs::{Array, Dtype};
use pomona_sched::{RowCost, WindowCost};
use pomona_store::DecoderConfig;

use crate::ops;

/// All slabs of one model, by capacity.
#[derive(Debug)]
pub struct KvSlabs {
    layers: Vec<Vec<Part>>,
    slabs: BTreeMap<u32, Vec<Vec<Array>>>,
}

/// An array that a layer has in a slab; its first axis are the rows.
#[derive(Debug, Clone)]
struct Part {
    /// Shape of one row, with 0 for the positions of keys and values, which depend on the slab.
    shape: Vec<i32>,
    dtype: Dtype,
    /// Maximum number of positions that are stored.
    room: u32,
}

impl Part {
    fn keys_and_values(heads: u32, dim: u32, dtype: Dtype, room: Option<u32>) -> Self {
        Self {
            shape: vec![2 * heads as i32, 0, dim as i32],
            dtype,
            room: room.unwrap_or(u32::MAX),
        }
    }

    /// Whether it is a recurrent state: of one size, and of one position.
    fn is_state(&self) -> bool {
        !self.shape.contains(&0)
    }

    /// Shape with these numbers of rows and positions.
    fn shape(&self, rows: u32, positions: u32) -> Vec<i32> {
        let positions = positions.min(self.room) as i32;
        let dim = |dim: &i32| if *dim == 0 { positions } else { *dim };
        [rows as i32]
            .into_iter()
            .chain(self.shape.iter().map(dim))
            .collect()
    }

    /// Beginning and end of a row's first positions in the array.
    fn range(&self, row: u32, positions: u32) -> [Vec<i32>; 2] {
        let mut stop = self.shape(row + 1, positions);
        let mut start = vec![0; stop.len()];
        (start[0], stop[0]) = (row as i32, row as i32 + 1);
        [start, stop]
    }
}

/// A copy of a row: keys and values of its first positions, and states as they were.
#[derive(Debug)]
pub struct SavedKv(Vec<Vec<Array>>);

impl KvSlabs {
    pub fn new(config: &DecoderConfig, dtype: Dtype) -> Self {
        let part = |shape: &[u32], dtype| Part {
            shape: shape.iter().map(|dim| *dim as i32).collect(),
            dtype,
            room: u32::MAX,
        };
        let room = |layer| {
            let windows = config.windows.as_ref().filter(|_| config.has_window(layer));
            windows.map(|windows| windows.room)
        };
        let before = config.short_conv.as_ref().map_or(0, |conv| conv.kernel - 1);
        let layer = |layer: u32| match config.delta.as_ref().filter(|_| config.is_delta(layer)) {
            Some(delta) => vec![
                part(&[delta.kernel - 1, delta.channels()], dtype),
                part(
                    &[delta.value_heads, delta.value_dim, delta.key_dim],
                    Dtype::Float32,
                ),
            ],
            None if config.is_conv(layer) => vec![part(&[before, config.hidden_size], dtype)],
            None => match config.keys_and_values(layer) {
                kept if kept.layer == layer => {
                    vec![Part::keys_and_values(kept.heads, kept.dim, dtype, room(layer))]
                }
                _ => Vec::new(),
            },
        };
        Self {
            layers: (0..config.num_hidden_layers).map(layer).collect(),
            slabs: BTreeMap::new(),
        }
    }

    /// KV cache cost of a sequence.
    pub fn cost(&self, config: &DecoderConfig) -> RowCost {
        let bytes = |part: &Part| {
            let numbers = part.shape(1, 1).iter().map(|dim| *dim as u64).product::<u64>();
            numbers * if part.dtype == Dtype::Float32 { 4 } else { 2 }
        };
        let parts = || self.layers.iter().flatten();
        let tokens = |in_window: bool| {
            let its = parts().filter(|part| !part.is_state() && (part.room < u32::MAX) == in_window);
            its.map(bytes).sum()
        };
        RowCost {
            token: tokens(false),
            state: parts().filter(|part| part.is_state()).map(bytes).sum(),
            window: config.windows.as_ref().map(|windows| WindowCost {
                token: tokens(true),
                room: windows.room,
                tokens: windows.tokens,
            }),
        }
    }

    /// The arrays of a layer in a slab that the pool made.
    pub fn layer(&mut self, capacity: u32, layer: usize) -> &mut [Array] {
        let slab = self.slabs.get_mut(&capacity);
        slab.and_then(|layers| layers.get_mut(layer))
            .map_or(&mut [], |layer| layer)
    }

    /// Gives a slab this many rows.
    ///
    /// # Errors
    /// MLX cannot allocate.
    pub fn resize(&mut self, capacity: u32, rows: u32) -> Result<(), Exception> {
        if rows == 0 {
            self.slabs.remove(&capacity);
            return Ok(());
        }
        let mut old = self.slabs.remove(&capacity).into_iter().flatten().flatten();
        let mut layers = Vec::with_capacity(self.layers.len());
        for parts in &self.layers {
            let mut layer = Vec::with_capacity(parts.len());
            for part in parts {
                let mut array = zeros_dtype(&part.shape(rows, capacity), part.dtype)?;
                if let Some(old) = old.next() {
                    let kept = part.shape(rows.min(old.dim(0) as u32), capacity);
                    let start = vec![0; kept.len()];
                    // A view would keep the memory of a slab that shrinks.
                    let rows = ops::slice(&old, &start, &kept)?.contiguous()?;
                    array = ops::slice_update(&array, &rows, &start, &kept)?;
                }
                // One by one, so that old and new are never in memory together as a whole.
                array.eval()?;
                layer.push(array);
            }
            layers.push(layer);
        }
        self.slabs.insert(capacity, layers);
        Ok(())
    }

    /// Copies the first `len` positions of a row over another row.
    ///
    /// # Errors
    /// MLX refuses the ranges.
    pub fn copy_row(&mut self, capacity: u32, from: u32, to: u32, len: u32) -> Result<(), Exception> {
        let saved = self.save(capacity, from, len)?;
        self.restore(capacity, to, &saved, len)
    }

    /// A copy of the first `len` positions of a row.
    ///
    /// # Errors
    /// MLX refuses the ranges.
    pub fn save(&mut self, capacity: u32, row: u32, len: u32) -> Result<SavedKv, Exception> {
        let slab = self.slabs.get(&capacity).into_iter().flatten();
        let mut saved = Vec::with_capacity(self.layers.len());
        for (parts, arrays) in self.layers.iter().zip(slab) {
            let copies = parts.iter().zip(arrays).map(|(part, array)| {
                let [start, stop] = part.range(row, len);
                // Gives a copy, or the buffer of a slab that is about as large: then the slab's next update copies.
                ops::slice(array, &start, &stop)?.contiguous()
            });
            saved.push(copies.collect::<Result<Vec<_>, _>>()?);
        }
        eval(saved.iter().flatten())?;
        Ok(SavedKv(saved))
    }

    /// Writes the first `len` saved positions into a row; with a state they are all that were saved.
    ///
    /// # Errors
    /// MLX refuses the ranges.
    pub fn restore(&mut self, capacity: u32, row: u32, saved: &SavedKv, len: u32) -> Result<(), Exception> {
        let saved = saved.0.iter().flatten();
        for ((part, array), saved) in self.parts_of(capacity).zip(saved) {
            let [start, stop] = part.range(row, len);
            let size = part.shape(1, len);
            let saved = ops::slice(saved, &vec![0; size.len()], &size)?;
            *array = ops::slice_update(array, &saved, &start, &stop)?;
        }
        eval(self.arrays_of(capacity))
    }

    /// Clears the states that another sequence left in a row. Its keys and values are hidden by masks.
    ///
    /// # Errors
    /// MLX refuses the ranges.
    pub fn clear(&mut self, capacity: u32, row: u32) -> Result<(), Exception> {
        let states = self.parts_of(capacity).filter(|(part, _)| part.is_state());
        for (part, array) in states {
            let [start, stop] = part.range(row, 0);
            let empty = zeros_dtype(&part.shape(1, 0), part.dtype)?;
            *array = ops::slice_update(array, &empty, &start, &stop)?;
        }
        Ok(())
    }

    fn parts_of(&mut self, capacity: u32) -> impl Iterator<Item = (&Part, &mut Array)> {
        let arrays = self.slabs.get_mut(&capacity).into_iter().flatten().flatten();
        self.layers.iter().flatten().zip(arrays)
    }

    /// All arrays of a slab, to evaluate them.
    pub fn arrays_of(&self, capacity: u32) -> impl Iterator<Item = &Array> {
        self.slabs.get(&capacity).into_iter().flatten().flatten()
    }
}

#[cfg(test)]
mod tests {
    use mlx_rs::memory::active_memory;

    use super::*;

    const CAPACITY: u32 = 4096;
    const ROW_BYTES: usize = 2 * 2 * CAPACITY as usize * 64 * 4;

    fn slabs(rows: u32) -> Result<KvSlabs, Exception> {
        let mut kv = KvSlabs {
            layers: vec![vec![Part::keys_and_values(1, 64, Dtype::Float32, None)]; 2],
            slabs: BTreeMap::new(),
        };
        kv.resize(CAPACITY, rows)?;
        Ok(kv)
    }

    #[test]
    fn rings_keep_32k_tokens_of_gemma_4_31b_in_4_gib() {
        let config = br#"{"model_type":"gemma4_text","hidden_size":5376,"num_hidden_layers":60,"intermediate_size":21504,
            "num_attention_heads":32,"num_key_value_heads":16,"head_dim":256,"num_global_key_value_heads":4,"global_head_dim":512,
            "sliding_window":1024,"sliding_window_pattern":6,"attention_k_eq_v":true,"num_kv_shared_layers":0,
            "hidden_size_per_layer_input":0,"rms_norm_eps":1e-6,"vocab_size":262144,"max_position_embeddings":262144}"#;
        let config = DecoderConfig::parse(config).unwrap();
        let cost = KvSlabs::new(&config, Dtype::Bfloat16).cost(&config);
        let without_rings = 32_768 * (cost.token + cost.window.unwrap().token);
        assert_eq!((cost.of(32_768) >> 30, without_rings >> 30), (4, 27));
    }

    #[test]
    fn a_slab_that_shrinks_gives_memory_back() -> Result<(), Exception> {
        let mut kv = slabs(32)?;
        let before = active_memory()?;
        kv.resize(CAPACITY, 1)?;
        let given = before.saturating_sub(active_memory()?);
        // Other tests take some meanwhile.
        assert!(given > 16 * ROW_BYTES, "{given} of {} bytes", 31 * ROW_BYTES);
        Ok(())
    }

    #[test]
    fn what_is_saved_outlives_updates_of_its_row() -> Result<(), Exception> {
        for (rows, len) in [(1, CAPACITY), (1, 5), (4, CAPACITY), (4, 5)] {
            let mut kv = slabs(rows)?;
            let saved = kv.save(CAPACITY, 0, len)?;
            let ones = mlx_rs::ops::ones::<f32>(&[1, 2, 1, 64])?;
            for (_, array) in kv.parts_of(CAPACITY) {
                *array = ops::slice_update(array, &ones, &[0; 4], &[1, 2, 1, 64])?;
                array.eval()?;
            }
            let sum = |array: &Array| Ok::<_, Exception>(array.sum(None)?.item_exact::<f32>());
            assert_eq!(sum(&saved.0[1][0])?, 0.0, "{rows} rows, {len} tokens");
            assert_eq!(sum(&kv.layer(CAPACITY, 1)[0])?, 128.0);
        }
        Ok(())
    }
}
