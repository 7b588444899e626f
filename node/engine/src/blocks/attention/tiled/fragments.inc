// A lane holds two neighbours in a row of an 8x8 matrix. Apple does not document which, but MLX relies on it too.
METAL_FUNC int row_of_lane(int lane) { return ((lane >> 1) & 3) | ((lane >> 2) & 4); }
METAL_FUNC int column_of_lane(int lane) { return ((lane << 1) & 2) | ((lane >> 1) & 4); }

// The lane's part of `a * b + c`.
METAL_FUNC float2 add_product(float2 a, float2 b, float2 c) {
  simdgroup_float8x8 left, right, before, after;
  UNROLL for (int e = 0; e < 2; e++) {
    left.thread_elements()[e] = a[e];
    right.thread_elements()[e] = b[e];
    before.thread_elements()[e] = c[e];
  }
  simdgroup_multiply_accumulate(after, left, right, before);
  return float2(after.thread_elements()[0], after.thread_elements()[1]);
}

// Loads COUNT neighbours, or gives zeros: a slab's room beyond its keys may hold anything.
template <int COUNT, typename Number>
METAL_FUNC void load_run(thread float* to, const device Number* from, bool exists) {
  UNROLL for (int i = 0; i < COUNT; i++) to[i] = 0.0f;
  if (exists) {
    UNROLL for (int i = 0; i < COUNT; i++) to[i] = float(from[i]);
  }
}

// Arrays stay in registers only if their indices are constants. The last tile is optional, which halves the instances.
#define EACH_TILE(t) UNROLL for (int t = 0; t < TILES; t++) if (t + 1 < TILES || tiles == TILES)
