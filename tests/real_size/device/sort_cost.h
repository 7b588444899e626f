// The work of Metal's merge sort (MLX's backend/metal/sort.cpp), which also serves for partitions. One launch sorts
// blocks of a row, two launches double their length in each round, and a last launch copies the result.
#pragma once

#include <algorithm>
#include <bit>
#include <cstddef>

struct SortCost {
  // A launch searches with reads that depend on each other, so even a single row takes this long for a whole block.
  static constexpr double SEARCH_S = 20e-6;
  // The merges inside a block use threadgroup memory, and count as so many passes.
  static constexpr double BLOCK_PASSES = 4;

  long launches;
  double bytes;
  double search_seconds;

  static constexpr SortCost of(size_t rows, size_t width, size_t value_bytes) {
    const size_t block = value_bytes > 4 ? 1024 : 2048;
    const long rounds = std::bit_width((std::max<size_t>(width, 1) - 1) / block);
    // A pass reads and writes each value and its index.
    const double pass_bytes = 2.0 * rows * width * (value_bytes + 4);
    const double copy_passes = rounds ? 0.5 : 0;

    return {
        .launches = rounds ? 2 + 2 * rounds : 1,
        .bytes = (BLOCK_PASSES + rounds + copy_passes) * pass_bytes,
        .search_seconds = (1 + 2 * rounds) * SEARCH_S * std::min(width, block) / block,
    };
  }
};

// The two constants are fitted to published timings. Their authors name no chip, so the M4 Pro's memory stands in.
namespace published_sorts {

constexpr bool is_near(size_t rows, size_t width, double seconds) {
  const SortCost cost = SortCost::of(rows, width, sizeof(float));
  const double ratio = (cost.bytes / 230e9 + cost.search_seconds) / seconds;
  return 0.8 < ratio && ratio < 1.2;
}

static_assert(is_near(64, 151'936, 8.15e-3), "sglang#34166");
static_assert(is_near(1, 128'256, 0.627e-3 - 0.211e-3), "mlx-lm#1083");
static_assert(SortCost::of(1, 248'320, sizeof(float)).launches == 16);

}  // namespace published_sorts
