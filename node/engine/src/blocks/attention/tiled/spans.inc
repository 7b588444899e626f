// Causal attention over one span of one key head's keys, with a running softmax (Dao et al., "Flash-Decoding", 2023).
// The rows are that head's queries, the token inner. A threadgroup takes TILES or TILES - 1 tiles of 8 rows.
constexpr int ROUND_KEYS = 64;
// Fragments of a value that each of the 8 SIMD groups sums.
constexpr int OWN = DIM / 64;
// The padding spreads a tile's rows over the memory banks.
constexpr int PITCH = ROUND_KEYS + 4;
// Finite, so that a row which sees no key of its span computes no NaN.
constexpr float HIDDEN = -1e30f;
threadgroup float scores[TILES * 8 * PITCH];
threadgroup float shrinks[TILES * 8];

const int lane = int(thread_index_in_simdgroup);
const int simd_index = int(simdgroup_index_in_threadgroup);
const int row = row_of_lane(lane);
const int column = column_of_lane(lane);
const int parts = int(threadgroups_per_grid.x);
const int spans = int(threadgroups_per_grid.y);
const int span = int(threadgroup_position_in_grid.y);
const int head = int(threadgroup_position_in_grid.z);

const int tokens = queries_shape[1];
const int seen = keys_shape[2];
const int rows = queries_shape[0] / keys_shape[1] * tokens;
const int tiles = (rows + 8 * parts - 1) / (8 * parts);
const int first_row = int(threadgroup_position_in_grid.x) * tiles * 8;
const int span_keys = (seen + spans * ROUND_KEYS - 1) / (spans * ROUND_KEYS) * ROUND_KEYS;
const int end = min(seen, (span + 1) * span_keys);

// A dot product may take its terms in any order, so each lane loads neighbours and spreads them over fragments.
const device T* own_queries = queries + head * rows * DIM + column * 4;
const device T* own_keys = keys + head * keys_strides[1] + row * 4;
const int first_dim = (simd_index * 8 + column) * OWN;
const device T* own_values = values + head * values_strides[1] + first_dim;
const int64_t key_stride = keys_strides[2];
const int64_t value_stride = values_strides[2];

// Four lanes share the softmax of one row.
const int softmax_row = simd_index * 8 + lane / 4;
const int last_seen = seen - tokens + (first_row + softmax_row) % tokens;
float highest = HIDDEN;
float total = 0.0f;

float2 summed[TILES][OWN];
UNROLL for (int t = 0; t < TILES; t++) {
  UNROLL for (int f = 0; f < OWN; f++) summed[t][f] = float2(0.0f);
}

for (int first = span * span_keys; first < end; first += ROUND_KEYS) {
  // Each SIMD group scores 8 keys for all rows.
  const int key = first + simd_index * 8 + column;
  float2 products[TILES];
  UNROLL for (int t = 0; t < TILES; t++) products[t] = float2(0.0f);
  for (int d = 0; d < DIM; d += 32) {
    float even[4], odd[4];
    load_run<4>(even, own_keys + key * key_stride + d, key < end);
    load_run<4>(odd, own_keys + (key + 1) * key_stride + d, key + 1 < end);
    EACH_TILE(t) {
      float query[8];
      load_run<8>(query, own_queries + min(first_row + t * 8 + row, rows - 1) * DIM + d, true);
      UNROLL for (int f = 0; f < 4; f++) {
        products[t] = add_product(float2(query[f], query[4 + f]), float2(even[f], odd[f]), products[t]);
      }
    }
  }
  BARRIER();  // The previous round's weights are read.
  EACH_TILE(t) {
    const int at = (t * 8 + row) * PITCH + simd_index * 8 + column;
    UNROLL for (int e = 0; e < 2; e++) scores[at + e] = products[t][e] * scale;
  }
  BARRIER();  // The scores are written.

  // Each SIMD group turns the scores of one tile into weights.
  if (simd_index < tiles) {
    const int at = softmax_row * PITCH + lane % 4;
    const int last = last_seen - first - lane % 4;
    float top = highest;
    UNROLL for (int i = 0; i < ROUND_KEYS; i += 4) {
      if (i <= last) top = max(top, scores[at + i]);
    }
    top = max(top, LANE_XOR(top, 1));
    top = max(top, LANE_XOR(top, 2));
    const float shrink = fast::exp2(highest - top);
    highest = top;
    total *= shrink;
    UNROLL for (int i = 0; i < ROUND_KEYS; i += 4) {
      const float weight = i <= last ? fast::exp2(scores[at + i] - top) : 0.0f;
      scores[at + i] = weight;
      total += weight;
    }
    if (lane % 4 == 0) shrinks[softmax_row] = shrink;
  }
  BARRIER();  // The weights are written.

  // Each SIMD group sums an eighth of each value for all rows.
  EACH_TILE(t) {
    const float shrink = shrinks[t * 8 + row];
    UNROLL for (int f = 0; f < OWN; f++) summed[t][f] *= shrink;
  }
  for (int j = 0; j < ROUND_KEYS; j += 8) {
    float value[2 * OWN];
    load_run<2 * OWN>(value, own_values + (first + j + row) * value_stride, first + j + row < end);
    EACH_TILE(t) {
      const int at = (t * 8 + row) * PITCH + j + column;
      const float2 weights = float2(scores[at], scores[at + 1]);
      UNROLL for (int f = 0; f < OWN; f++) {
        summed[t][f] = add_product(weights, float2(value[2 * f], value[2 * f + 1]), summed[t][f]);
      }
    }
  }
}

total += LANE_XOR(total, 1);
total += LANE_XOR(total, 2);
if (simd_index < tiles && lane % 4 == 0 && first_row + softmax_row < rows) {
  const int at = (head * rows + first_row + softmax_row) * spans + span;
  norms[2 * at] = highest;
  norms[2 * at + 1] = total;
}
EACH_TILE(t) {
  const int its_row = first_row + t * 8 + row;
  if (its_row < rows) {
    const int at = ((head * rows + its_row) * spans + span) * DIM + first_dim;
    UNROLL for (int i = 0; i < 2 * OWN; i++) sums[at + i] = summed[t][i / 2][i % 2];
  }
}
