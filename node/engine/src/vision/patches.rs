//! The patches of a block: their pixels, position embeddings and rotation angles.

use std::ops::Range;

use pomona_common::vision::ImageSize;
use pomona_image::Pixels;
use pomona_store::vision::{Patching, Positions, Rotary, RotaryKind};

/// Consecutive cells of a tile. Cells follow each other row by row, and so do the patches within a cell.
#[derive(Debug)]
pub(super) struct Patches {
    /// Patches on the tile's sides.
    rows: u32,
    columns: u32,
    /// Row and column of each.
    places: Vec<(u32, u32)>,
}

impl Patches {
    pub(super) fn of_cells(patching: &Patching, tile: ImageSize, cells: Range<u32>) -> Self {
        let (merge, (rows, columns)) = (patching.merge, patching.grid(tile));
        let of_cell = |cell: u32| {
            let (top, left) = (cell / columns * merge, cell % columns * merge);
            (0..merge * merge).map(move |patch| (top + patch / merge, left + patch % merge))
        };
        Self { rows: rows * merge, columns: columns * merge, places: cells.flat_map(of_cell).collect() }
    }

    pub(super) fn count(&self) -> i32 {
        self.places.len() as i32
    }

    /// Normalised pixels of each patch, by row, column and channel.
    pub(super) fn pixels(&self, patching: &Patching, tile: &Pixels) -> Vec<f32> {
        let (side, width) = (patching.side as usize, tile.size.width as usize);
        let factors = patching.deviation.map(|deviation| 1.0 / (255.0 * deviation));
        let means = patching.mean.map(|mean| 255.0 * mean);
        let mut numbers = Vec::with_capacity(self.places.len() * patching.width() as usize);
        for &(row, column) in &self.places {
            let (top, left) = (row as usize * side, column as usize * side);
            for y in top..top + side {
                let (line, _) = tile.rgb[3 * (y * width + left)..][..3 * side].as_chunks::<3>();
                for pixel in line {
                    numbers
                        .extend([0, 1, 2].map(|at: usize| (f32::from(pixel[at]) - means[at]) * factors[at]));
                }
            }
        }
        numbers
    }

    /// Rows of the position table with their weights; equally many for each patch.
    pub(super) fn position_taps(&self, positions: Positions) -> (Vec<u32>, Vec<f32>) {
        let mut taps: Vec<(u32, f32)> = Vec::new();
        for &(row, column) in &self.places {
            match positions {
                Positions::Stacked { size } => taps.extend([(column, 1.0), (size + row, 1.0)]),
                Positions::Interleaved => taps.extend([(2 * column, 1.0), (2 * row + 1, 1.0)]),
                Positions::Grid { side } => {
                    let across = neighbours(column, self.columns, side);
                    for (y, share) in neighbours(row, self.rows, side) {
                        taps.extend(across.map(|(x, weight)| (y * side + x, share * weight)));
                    }
                }
            }
        }
        taps.into_iter().unzip()
    }

    /// The angles of each patch's `dim / 2` pairs.
    pub(super) fn angles(&self, rotary: Rotary) -> Vec<f32> {
        let frequencies = |offset: u32| -> Vec<f32> {
            let frequency = |pair: u32| rotary.theta.powf(-((4 * pair + offset) as f32) / rotary.dim as f32);
            (0..rotary.dim / 4).map(frequency).collect()
        };
        let offset = if rotary.kind == RotaryKind::Pixtral { 2 } else { 0 };
        let frequencies = [frequencies(0), frequencies(offset)];
        let mut angles = Vec::new();
        for &(row, column) in &self.places {
            let axes = match rotary.kind {
                RotaryKind::Qwen | RotaryKind::Pixtral => [row, column],
                RotaryKind::Gemma4 => [column, row],
            };
            for (place, frequencies) in axes.into_iter().zip(&frequencies) {
                angles.extend(frequencies.iter().map(|frequency| place as f32 * frequency));
            }
        }
        angles
    }
}

/// The two of `side` points around the place `at` of `len`, with their weights, where both rows span the same line.
fn neighbours(at: u32, len: u32, side: u32) -> [(u32, f32); 2] {
    let (scaled, steps) = (at * (side - 1), (len - 1).max(1));
    let (before, share) = (scaled / steps, (scaled % steps) as f32 / steps as f32);
    [(before, 1.0 - share), ((before + 1).min(side - 1), share)]
}
