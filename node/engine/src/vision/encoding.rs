//! The state of an image between two slices.
//!
//! A tile takes one round over its blocks more than the tower has layers. In each round a block finishes a layer and gets
//! its queries, keys and values for the next. The first round embeds its pixels instead, and the last projects it.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::mem::take;
use std::ops::Range;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::ops::concatenate;
use mlx_rs::transforms::eval;
use pomona_image::Pixels;

use super::attention::Rotation;
use super::layer::Block;
use super::operations::{Operation, apply};
use super::patches::Patches;
use super::{Features, Tower};

/// An image on its way through a [`Tower`].
#[derive(Default)]
pub struct Encoding {
    /// Unfinished tiles; the first is being computed.
    tiles: VecDeque<Pixels>,
    block_cells: u32,
    round: usize,
    /// The first cell of the round's next block.
    cell: u32,
    /// Blocks with their queries, in the order of their turns.
    waiting: VecDeque<(Block, Array)>,
    /// The tile's keys and values for this round, and those of each block for the next.
    keys_and_values: Option<[Array; 2]>,
    next_keys_and_values: [Vec<Array>; 2],
    /// Features of the finished blocks, those of the deep stack by their round.
    rows: Vec<Array>,
    deepstack: BTreeMap<usize, Vec<Array>>,
}

impl fmt::Debug for Encoding {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Encoding")
            .field("tiles", &self.tiles.len())
            .field("round", &self.round)
            .field("cell", &self.cell)
            .finish_non_exhaustive()
    }
}

impl Encoding {
    pub(super) fn new(tiles: Vec<Pixels>, block_cells: u32) -> Self {
        Self { tiles: tiles.into(), block_cells, ..Self::default() }
    }

    pub(super) fn round(&self) -> usize {
        self.round
    }

    pub(super) fn advance(&mut self, tower: &Tower) -> Result<Option<Features>, Exception> {
        let tile = self.tiles.front().ok_or_else(ended)?;
        let cells = tower.patching.cells(tile.size);
        let end = cells.min(self.cell + self.block_cells);
        let block = match self.round {
            0 => embed(tower, tile, self.cell..end)?,
            _ => self.finish_layer(tower)?,
        };
        match tower.layers.get(self.round) {
            Some(layer) => {
                let layer = layer.as_ref().ok_or_else(ended)?;
                let [queries, keys, values] = layer.project(&block, &tower.backend)?;
                eval([&block.x, &queries, &keys, &values])?;
                self.waiting.push_back((block, queries));
                self.next_keys_and_values[0].push(keys);
                self.next_keys_and_values[1].push(values);
            }
            None => self.rows.push(project(tower, &tower.projector, &block)?),
        }
        self.cell = end;
        if end == cells {
            self.end_round(tower)?;
        }
        self.tiles.is_empty().then(|| self.features()).transpose()
    }

    /// Takes the next block through the rest of the layer that the last round began.
    fn finish_layer(&mut self, tower: &Tower) -> Result<Block, Exception> {
        let layer = tower.layers.get(self.round - 1).and_then(Option::as_ref);
        let layer = layer.ok_or_else(ended)?;
        let (mut block, queries) = self.waiting.pop_front().ok_or_else(ended)?;
        let [keys, values] = self.keys_and_values.as_ref().ok_or_else(ended)?;
        block.x = layer.finish(&block, [&queries, keys, values], &tower.backend)?;
        if let Some(projector) = &layer.deepstack {
            let rows = project(tower, projector, &block)?;
            self.deepstack.entry(self.round).or_default().push(rows);
        }
        Ok(block)
    }

    fn end_round(&mut self, tower: &Tower) -> Result<(), Exception> {
        self.cell = 0;
        self.keys_and_values = None;
        if self.round == tower.layers.len() {
            self.round = 0;
            self.tiles.pop_front();
        } else {
            let [keys, values] = take(&mut self.next_keys_and_values);
            self.keys_and_values = Some([join(keys)?, join(values)?]);
            self.round += 1;
        }
        Ok(())
    }

    fn features(&mut self) -> Result<Features, Exception> {
        let deepstack = take(&mut self.deepstack).into_values().map(join);
        Ok(Features { rows: join(take(&mut self.rows))?, deepstack: deepstack.collect::<Result<_, _>>()? })
    }
}

fn embed(tower: &Tower, tile: &Pixels, cells: Range<u32>) -> Result<Block, Exception> {
    let patches = Patches::of_cells(&tower.patching, tile.size, cells);
    let shape = [patches.count(), tower.patching.width() as i32];
    let pixels = Array::from_slice(&patches.pixels(&tower.patching, tile), &shape);
    Ok(Block {
        x: apply(&tower.embedder, &pixels, &patches, &tower.backend)?,
        rotation: tower.rotary.map(|rotary| Rotation::new(rotary, &patches)),
        patches,
    })
}

/// A block's features. They are checked here: in a pass of the decoder, a NaN would cost the model its whole KV cache.
fn project(tower: &Tower, projector: &[Operation], block: &Block) -> Result<Array, Exception> {
    let rows = apply(projector, &block.x, &block.patches, &tower.backend)?.as_dtype(tower.feature_dtype)?;
    let is_finite = rows.is_finite()?.all(None)?;
    eval([&rows, &is_finite])?;
    if is_finite.item_exact::<bool>() {
        Ok(rows)
    } else {
        Err(Exception::custom("the features of an image are not finite"))
    }
}

fn join(blocks: Vec<Array>) -> Result<Array, Exception> {
    let joined = concatenate(&blocks, 0)?;
    joined.eval()?;
    Ok(joined)
}

fn ended() -> Exception {
    Exception::custom("the encoding of an image has ended")
}
