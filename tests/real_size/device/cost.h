// Counts and modelled time of one evaluation. Each launch takes the longer of its arithmetic and its memory traffic,
// with the tiles of MLX's products and the rounds of its sorts. Views are free, and so are MLX's implicit copies but
// for those of partial updates.
#pragma once

#include <cmath>
#include <optional>
#include <string_view>
#include <unordered_map>
#include <unordered_set>

#include "chip.h"
#include "dense_product.h"
#include "fused.h"
#include "sort_cost.h"

namespace mlx::core {

class Cost {
 public:
  long launches = 0;
  // Rows of all quantised products with a single matrix, which grow in proportion to the tokens.
  long product_rows = 0;
  // Most rows of one such product: the tokens of a chunk.
  long chunk_rows = 0;
  // Most pairs of token and expert in one product.
  long expert_rows = 0;
  // Values of all sorts and partitions, and the part of `seconds` that they take.
  long sorted_values = 0;
  double sort_seconds = 0;
  // Arithmetic that dense products need, and that of their whole tiles.
  double dense_flops = 0;
  double tiled_flops = 0;
  // Values written in rows of the width NULL_METAL_COUNTED_WIDTH, but for those of quantised products.
  long counted_values = 0;
  // Bytes of the arrays that are copied because they are partly updated while something else reads them.
  long copied_bytes = 0;
  // Memory traffic of all launches but sorts and those copies.
  double moved_bytes = 0;
  double seconds = 0;

  // Takes each node after its inputs.
  void add(const array& node) {
    const std::string_view name = node.primitive().name();
    const std::vector<array>& inputs = node.inputs();
    for (const array& input : inputs) readers_[input.id()]++;
    if (name == "SliceUpdate") updated_.emplace_back(inputs[0].id(), inputs[0].nbytes());
    if (is_view(name)) {
      if (!inputs.empty()) view_bytes_[node.id()] = std::min<double>(stored_bytes(inputs[0]), node.nbytes());
      return;
    }
    if (const std::optional<int> axis = sorted_axis(node.primitive())) return add_sort(inputs[0], *axis);

    if (node.ndim() > 0 && node.shape(-1) == counted_width() && name != "QuantizedMatmul") counted_values += node.size();
    const Work work = name == "GatherQMM" ? experts(node) : Work{flops(name, node), traffic(name, node)};
    const long count = name == "Concatenate" ? inputs.size() : 1;
    launches += count;
    moved_bytes += work.bytes;
    seconds += std::max(work.flops / chip().flops_per_s, work.bytes / chip().bytes_per_s) + count * LAUNCH_S;
  }

  // Takes the end of the graph. MLX updates an array in place only if nothing else holds it, and a reader holds it until
  // its launch has ended.
  void add_copies() {
    for (const auto& [id, bytes] : updated_) {
      if (readers_[id] == 1) continue;
      copied_bytes += bytes;
      launches++;
      seconds += 2.0 * bytes / chip().bytes_per_s + LAUNCH_S;
    }
  }

 private:
  struct Work {
    double flops;
    double bytes;
  };

  static constexpr double LAUNCH_S = 1.6e-6;
  // From this many rows on, a quantised product is computed in whole tiles.
  static constexpr double MIN_TILED_ROWS = 13;
  static constexpr double PRODUCT_TILE_ROWS = 32;
  // Arithmetic of a row below that, in rows of a tile. Fitted to the times of 2 to 33 rows on an M3 Max (mlx#3863).
  static constexpr double UNTILED_ROW_FACTOR = 2.6;

  // Bytes behind each view; a broadcast has fewer than its shape says.
  std::unordered_map<std::uintptr_t, double> view_bytes_;
  std::unordered_map<std::uintptr_t, int> readers_;
  // Ids and bytes of the arrays that are partly updated.
  std::vector<std::pair<std::uintptr_t, size_t>> updated_;

  static bool is_view(std::string_view name) {
    static const std::unordered_set<std::string_view> views{
        "AsStrided", "Broadcast", "Contiguous", "Copy",    "Depends",      "ExpandDims", "Flatten",   "Load",
        "Reshape",   "Slice",     "Split",      "Squeeze", "StopGradient", "Transpose",  "Unflatten", "View"};
    return views.contains(name);
  }

  static std::optional<int> sorted_axis(const Primitive& primitive) {
    const std::string_view name = primitive.name();
    if (name == "Sort") return static_cast<const Sort&>(primitive).state();
    if (name == "ArgSort") return static_cast<const ArgSort&>(primitive).state();
    if (name == "Partition") return static_cast<const Partition&>(primitive).state().second;
    if (name == "ArgPartition") return static_cast<const ArgPartition&>(primitive).state().second;
    return std::nullopt;
  }

  void add_sort(const array& values, int axis) {
    const size_t width = values.shape(axis);
    const SortCost sort = SortCost::of(values.size() / width, width, values.itemsize());
    const double took = sort.bytes / chip().bytes_per_s + sort.search_seconds + sort.launches * LAUNCH_S;

    launches += sort.launches;
    sorted_values += values.size();
    sort_seconds += took;
    seconds += took;
  }

  static int counted_width() {
    static const char* const width = getenv("NULL_METAL_COUNTED_WIDTH");
    return width ? atoi(width) : -1;
  }

  double stored_bytes(const array& x) const {
    const auto view = view_bytes_.find(x.id());
    return view == view_bytes_.end() ? x.nbytes() : view->second;
  }

  double traffic(std::string_view name, const array& node) const {
    if (name == "SliceUpdate" || name.starts_with("Scatter")) return 2.0 * node.inputs().back().nbytes();
    if (name == "Gather" || name == "GatherAxis") return 2.0 * node.nbytes();
    double bytes = node.nbytes();
    for (const array& input : node.inputs()) bytes += stored_bytes(input);
    for (const array& sibling : node.siblings()) bytes += sibling.nbytes();
    return bytes;
  }

  double flops(std::string_view name, const array& node) {
    if (const auto* fused = dynamic_cast<const Fused*>(&node.primitive())) return fused->flops;
    if (name == "Matmul" || name == "AddMM") {
      const DenseProduct product(node);
      dense_flops += product.needed_flops();
      tiled_flops += product.tiled_flops();
      return product.tiled_flops();
    }
    if (name != "QuantizedMatmul") return 0;
    const double rows = node.size() / node.shape(-1);
    if (node.inputs()[1].ndim() == 2) {
      product_rows += rows;
      chunk_rows = std::max<long>(chunk_rows, rows);
    }
    const double untiled = rows == 1 ? rows : rows * UNTILED_ROW_FACTOR;
    const double computed = rows < MIN_TILED_ROWS ? untiled : whole_tiles(rows, PRODUCT_TILE_ROWS);
    return 2 * computed * node.shape(-1) * node.inputs()[0].shape(-1);
  }

  // Each expert has its own tiles of sorted rows (schedule_row_tile), of which the last is half full on average.
  // Routing is uniform.
  Work experts(const array& node) {
    const array &x = node.inputs()[0], &weights = node.inputs()[1], &scales = node.inputs()[2];
    const double rows = node.size() / node.shape(-1), experts = weights.shape(0);
    expert_rows = std::max<long>(expert_rows, rows);
    const double row_flops = 2.0 * node.shape(-1) * x.shape(-1);
    const double expert_bytes = (weights.nbytes() + 2.0 * scales.nbytes()) / experts;
    const bool is_sorted = std::get<5>(static_cast<const GatherQMM&>(node.primitive()).state());
    if (!is_sorted || rows < 4 * experts) return {rows * row_flops, rows * expert_bytes + node.nbytes()};
    const double used_experts = experts * -std::expm1(-rows / experts);
    const double tile_rows = !chip().has_tensor_units ? 16 : rows < 64 * experts ? 32 : 64;
    const double computed_rows = std::max(rows + tile_rows / 2 * used_experts, tile_rows * used_experts);
    return {computed_rows * row_flops, used_experts * expert_bytes + node.nbytes()};
  }
};

}  // namespace mlx::core
