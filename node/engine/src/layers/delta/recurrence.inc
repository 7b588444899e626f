// The gated delta rule, token after token, in the C++ that Metal and CUDA share.
// A threadgroup keeps GROUP_DIMS rows of one head's state in registers; ROW_LANES lanes share each row.
// It takes tokens in tiles: its SIMD groups each prepare some of them for all, and then each scans the tile.
constexpr int TILE = 8;
constexpr int SIMD_DIMS = 32 / ROW_LANES;
constexpr int GROUP_DIMS = SIMD_GROUPS * SIMD_DIMS;
constexpr int PER_LANE = KEY_DIM / ROW_LANES;
constexpr int CHANNELS = 2 * KEY_HEADS * KEY_DIM + HEADS * VALUE_DIM;
const int lane = GRID_INDEX(x);
const int simd_index = GRID_INDEX(y) % SIMD_GROUPS;
const int first_dim = GRID_INDEX(y) / SIMD_GROUPS * GROUP_DIMS;
const int local_dim = simd_index * SIMD_DIMS + lane / ROW_LANES;
const int row = GRID_INDEX(z) / HEADS;
const int head = GRID_INDEX(z) % HEADS;
const int len = mixed_shape[1];
const int query_at = head / (HEADS / KEY_HEADS) * KEY_DIM;
const int key_at = query_at + KEY_HEADS * KEY_DIM;
const int value_at = 2 * KEY_HEADS * KEY_DIM + head * VALUE_DIM + first_dim;
const long state_at = ((long(row) * HEADS + head) * VALUE_DIM + first_dim + local_dim) * KEY_DIM;
// A row's lanes take turns in runs of four columns, so that their loads are wide and adjacent.
#define COLUMN(i) (((i) / 4 * ROW_LANES + lane % ROW_LANES) * 4 + (i) % 4)

SHARED_FLOATS(queries, TILE * KEY_DIM);
SHARED_FLOATS(keys, TILE * KEY_DIM);
SHARED_FLOATS(values, TILE * GROUP_DIMS);
SHARED_FLOATS(query_scales, TILE);
SHARED_FLOATS(key_scales, TILE);
SHARED_FLOATS(betas, TILE);
SHARED_FLOATS(decay_factors, TILE);

float state[PER_LANE];
UNROLL for (int i = 0; i < PER_LANE; i++) {
  state[i] = before[state_at + COLUMN(i)];
}
for (int done = 0; done < len; done += TILE) {
  const long first_token = long(row) * len + done;
  const int count = len - done < TILE ? len - done : TILE;

  for (int t = simd_index; t < count; t += SIMD_GROUPS) {
    const long token = first_token + t;
    float query_square = 0.0f;
    float key_square = 0.0f;
    UNROLL for (int i = 0; i < KEY_DIM / 32; i++) {
      const int column = 32 * i + lane;
      const float query = float(mixed[CHANNELS * token + query_at + column]);
      const float key = float(mixed[CHANNELS * token + key_at + column]);
      queries[t * KEY_DIM + column] = query;
      keys[t * KEY_DIM + column] = key;
      query_square += query * query;
      key_square += key * key;
    }
    query_square = LANE_SUM(query_square);
    key_square = LANE_SUM(key_square);
    if (lane < GROUP_DIMS) {
      values[t * GROUP_DIMS + lane] = float(mixed[CHANNELS * token + value_at + lane]);
    }
    if (lane == 0) {
      const float raw = float(rates[2 * HEADS * token + HEADS + head]) + decay_bias[head];
      decay_factors[t] = EXP(decay[head] * (raw > 20.0f ? raw : LOG1P(EXP(raw))));
      betas[t] = 1.0f / (1.0f + EXP(-float(rates[2 * HEADS * token + head])));
      query_scales[t] = RSQRT((query_square + 1e-6f) * float(KEY_DIM));
      key_scales[t] = RSQRT(key_square + 1e-6f);
    }
  }
  BARRIER();  // The tile is prepared.

  for (int t = 0; t < count; t++) {
    const float decay_factor = decay_factors[t];
    const float key_scale = key_scales[t];
    float key[PER_LANE];
    float predicted = 0.0f;
    UNROLL for (int i = 0; i < PER_LANE; i++) {
      key[i] = keys[t * KEY_DIM + COLUMN(i)];
      state[i] *= decay_factor;
      predicted += state[i] * key[i];
    }
    UNROLL for (int distance = 1; distance < ROW_LANES; distance *= 2) {
      predicted += LANE_XOR(predicted, distance);
    }
    const float change = (values[t * GROUP_DIMS + local_dim] - predicted * key_scale) * betas[t] * key_scale;
    float recalled = 0.0f;
    UNROLL for (int i = 0; i < PER_LANE; i++) {
      state[i] += change * key[i];
      recalled += state[i] * queries[t * KEY_DIM + COLUMN(i)];
    }
    UNROLL for (int distance = 1; distance < ROW_LANES; distance *= 2) {
      recalled += LANE_XOR(recalled, distance);
    }
    if (lane % ROW_LANES == 0) {
      const long output_at = ((first_token + t) * HEADS + head) * VALUE_DIM + first_dim + local_dim;
      output[output_at] = T(recalled * query_scales[t]);
    }
  }
  BARRIER();  // The tile may be overwritten.
}
UNROLL for (int i = 0; i < PER_LANE; i++) {
  after[state_at + COLUMN(i)] = state[i];
}
#undef COLUMN
