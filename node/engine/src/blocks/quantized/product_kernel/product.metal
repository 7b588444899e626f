// y = x W^T for at most 8 * ROW_TILES rows of x, with affine weights of 4 or 8 BITS in groups of GROUP.
//
// A threadgroup computes 32 outputs of all rows, and its SIMD groups take the groups of inputs in turn.
// Each 8x8 product is [outputs, inputs] by [inputs, rows], so a lane's weights and sums share one output's scale:
//   sum += scale * dot(codes, x) + bias * total(x)
// A group is cut into 8 runs, and product j takes input j of each. So a lane reads consecutive words and numbers.
//
// All loops over arrays are unrolled: an array with a variable index would leave the registers.
constexpr int LANES = 32;
constexpr int OUTPUT_TILES = LANES / 8;
constexpr int RUN = GROUP / 8;
constexpr int WORD_CODES = 32 / BITS;
constexpr int GROUP_WORDS = GROUP / WORD_CODES;
constexpr int LANE_WORDS = GROUP_WORDS / 4;
// Not 0 where both runs of a lane share one word.
constexpr int SECOND_RUN_SHIFT = RUN % WORD_CODES * BITS;
constexpr int PADDED_ROWS = 8 * ROW_TILES;

threadgroup float shares[SIMD_GROUPS * PADDED_ROWS * LANES];

const int lane = int(thread_index_in_simdgroup);
const int split = int(simdgroup_index_in_threadgroup);
const int first_output = int(threadgroup_position_in_grid.x) * LANES;
const int rows = x_shape[0];
const int outputs = scales_shape[0];
const int groups = scales_shape[1];
// A lane holds (down, across) and (down, across + 1) of a matrix, as in MLX's steel/gemm/mma.h.
const int down = ((lane >> 1) & 3) | ((lane >> 2) & 4);
const int across = ((lane << 1) & 2) | ((lane >> 1) & 4);

// Past the last output or row, lanes repeat it. Their sums are not stored.
int first_group[OUTPUT_TILES];
int first_input[ROW_TILES][2];
float sums[OUTPUT_TILES][ROW_TILES][2];
UNROLL for (int o = 0; o < OUTPUT_TILES; o++) {
  first_group[o] = min(first_output + 8 * o + down, outputs - 1) * groups;
}
UNROLL for (int r = 0; r < ROW_TILES; r++) {
  UNROLL for (int e = 0; e < 2; e++) {
    first_input[r][e] = min(8 * r + across + e, rows - 1) * groups * GROUP + down * RUN;
    UNROLL for (int o = 0; o < OUTPUT_TILES; o++) sums[o][r][e] = 0.0f;
  }
}
simdgroup_float8x8 zeros = make_filled_simdgroup_matrix<float, 8, 8>(0.0f);
simdgroup_float8x8 ones = make_filled_simdgroup_matrix<float, 8, 8>(1.0f);

for (int group = split; group < groups; group += SIMD_GROUPS) {
  uint words[OUTPUT_TILES][LANE_WORDS];
  simdgroup_float8x8 products[OUTPUT_TILES][ROW_TILES];
  simdgroup_float8x8 run_sums[ROW_TILES];
  UNROLL for (int o = 0; o < OUTPUT_TILES; o++) {
    const auto own = weight + ((first_group[o] + group) * GROUP_WORDS + across / 2 * LANE_WORDS);
    UNROLL for (int i = 0; i < LANE_WORDS; i++) words[o][i] = own[i];
    UNROLL for (int r = 0; r < ROW_TILES; r++) products[o][r] = zeros;
  }
  UNROLL for (int r = 0; r < ROW_TILES; r++) run_sums[r] = zeros;

  UNROLL for (int j = 0; j < RUN; j++) {
    // Codes stay where they are in their words, and the inputs are divided instead. Both are exact in f32.
    const int shift = j % WORD_CODES * BITS;
    const uint mask = ((1u << BITS) - 1u) << shift;
    const float factor = 1.0f / float(1u << shift);
    simdgroup_float8x8 inputs[ROW_TILES];
    UNROLL for (int r = 0; r < ROW_TILES; r++) {
      UNROLL for (int e = 0; e < 2; e++) {
        const auto run = x + (first_input[r][e] + group * GROUP);
        const float number = float(run[j]);
        inputs[r].thread_elements()[e] = number * factor;
        run_sums[r].thread_elements()[e] += number;
      }
    }
    UNROLL for (int o = 0; o < OUTPUT_TILES; o++) {
      simdgroup_float8x8 codes;
      codes.thread_elements()[0] = float(words[o][j / WORD_CODES] & mask);
      codes.thread_elements()[1] = float((words[o][(RUN + j) / WORD_CODES] >> SECOND_RUN_SHIFT) & mask);
      UNROLL for (int r = 0; r < ROW_TILES; r++) {
        simdgroup_multiply_accumulate(products[o][r], codes, inputs[r], products[o][r]);
      }
    }
  }

  // Adds up the 8 runs, so that each lane has total(x) of its two rows.
  simdgroup_float8x8 totals[ROW_TILES];
  UNROLL for (int r = 0; r < ROW_TILES; r++) simdgroup_multiply_accumulate(totals[r], ones, run_sums[r], zeros);
  UNROLL for (int o = 0; o < OUTPUT_TILES; o++) {
    const float scale = float(scales[first_group[o] + group]);
    const float bias = float(biases[first_group[o] + group]);
    UNROLL for (int r = 0; r < ROW_TILES; r++) {
      UNROLL for (int e = 0; e < 2; e++) {
        sums[o][r][e] += scale * products[o][r].thread_elements()[e] + bias * totals[r].thread_elements()[e];
      }
    }
  }
}

UNROLL for (int o = 0; o < OUTPUT_TILES; o++) {
  UNROLL for (int r = 0; r < ROW_TILES; r++) {
    UNROLL for (int e = 0; e < 2; e++) {
      shares[(split * PADDED_ROWS + 8 * r + across + e) * LANES + 8 * o + down] = sums[o][r][e];
    }
  }
}
threadgroup_barrier(mem_flags::mem_threadgroup);

if (first_output + lane < outputs) {
  for (int row = split; row < rows; row += SIMD_GROUPS) {
    float sum = 0.0f;
    UNROLL for (int s = 0; s < SIMD_GROUPS; s++) sum += shares[(s * PADDED_ROWS + row) * LANES + lane];
    y[row * outputs + first_output + lane] = T(sum);
  }
}
