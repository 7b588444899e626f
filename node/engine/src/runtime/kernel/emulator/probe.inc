// For each of two groups: y = scale * x w + bias, with x of 8 by 16, and w of 16 by 16 bytes.
threadgroup float4 weights[64];
threadgroup float products[8 * 16], maxima[2];
const int group = threadgroup_position_in_grid.x, index = thread_index_in_threadgroup;
const int simd = simdgroup_index_in_threadgroup, lane = thread_index_in_simdgroup;

weights[index] = unpack(w[index]);
threadgroup_barrier(mem_flags::mem_threadgroup);  // unpacked

simdgroup_matrix<T, 8, 8> narrow[2];
simdgroup_float8x8 left, right, sum = make_filled_simdgroup_matrix<float, 8, 8>(0.0f);
for (int k = 0; k < x_shape[x_ndim - 1] / 8; k++) {
  simdgroup_load(narrow[k], x + group * x_strides[0] + 8 * k, x_strides[1]);
  for (int e = 0; e < 2; e++) left.thread_elements()[e] = float(narrow[k].thread_elements()[e]);
  simdgroup_load(right, (threadgroup float*)weights, 16, ulong2(8 * simd, 8 * k));
  simdgroup_multiply_accumulate(sum, left, right, sum);
}
simdgroup_store(sum, products + 8 * simd, 16);
threadgroup_barrier(mem_flags::mem_threadgroup);  // multiplied

float highest = -INFINITY;
for (int i = index; i < 8 * 16; i += 64) {
  const float result = scale * products[i] + bias[group];
  y[group * 8 * 16 + i] = T(result);
  highest = max(highest, result);
}
highest = simd_max(highest);
if (lane == 0) maxima[simd] = highest;
threadgroup_barrier(mem_flags::mem_threadgroup);  // compared
if (index == 0) largest[group] = max(maxima[0], maxima[1]);
