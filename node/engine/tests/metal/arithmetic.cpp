// The arithmetic of metal_shim.h that is compiled once, and without checks of its memory accesses.
#include <math.h>
#include <stdint.h>
#include <string.h>

#include "runtime.h"

namespace shim {
void shuffle(void** shuffles) {
  for (unsigned i = 0; i < LANES; i++) {
    const Shuffle& its = *(Shuffle*)shuffles[i];
    if (its.source >= LANES) fail("out of bounds: a shuffle from lane %u", its.source);
    memcpy(its.taken, ((Shuffle*)shuffles[its.source])->given, its.bytes);
  }
}

void expect_same_tile(void** tiles) {
  const Tile& first = *(Tile*)tiles[0];
  for (unsigned i = 1; i < LANES; i++) {
    const Tile& its = *(Tile*)tiles[i];
    if (its.first != first.first || its.stride != first.stride || its.is_transposed != first.is_transposed)
      fail("divergent matrix: lanes 0 and %u name different memory", i);
  }
}

void multiply(void** fragments) {
  float a[8][8], b[8][8], c[8][8];
  for (unsigned i = 0; i < LANES; i++) {
    const Fragments& its = *(Fragments*)fragments[i];
    memcpy(&a[row_of(i)][column_of(i)], its.a, sizeof its.a);
    memcpy(&b[row_of(i)][column_of(i)], its.b, sizeof its.b);
    memcpy(&c[row_of(i)][column_of(i)], its.c, sizeof its.c);
  }
  for (unsigned row = 0; row < 8; row++)
    for (unsigned k = 0; k < 8; k++)
      for (unsigned column = 0; column < 8; column++) c[row][column] += a[row][k] * b[k][column];
  for (unsigned i = 0; i < LANES; i++) {
    Fragments& its = *(Fragments*)fragments[i];
    memcpy(its.c, &c[row_of(i)][column_of(i)], sizeof its.c);
  }
}

// Both formats round to the nearest, and to the even on a tie.
uint16_t to_bfloat(float number) {
  const uint32_t bits = __builtin_bit_cast(uint32_t, number);
  return isnan(number) ? 0x7fc0 : (bits + 0x7fff + (bits >> 16 & 1)) >> 16;
}

uint16_t to_half(float number) {
  if (isnan(number)) return 0x7e00;
  const unsigned sign = signbit(number) ? 0x8000 : 0;
  const float size = fabsf(number);
  if (size >= 65520.0f) return sign | 0x7c00;
  const int exponent = size < 0x1p-14f ? -14 : ilogbf(size);
  // The leading one adds itself to the exponent's bits.
  return sign | (((exponent + 14) << 10) + int(rintf(ldexpf(size, 10 - exponent))));
}

float from_half(uint16_t bits) {
  const int exponent = bits >> 10 & 31, fraction = bits & 1023;
  float size = exponent ? float((1024L + fraction) << exponent) * 0x1p-25f : float(fraction) * 0x1p-24f;
  if (exponent == 31) size = fraction ? NAN : INFINITY;
  return bits & 0x8000 ? -size : size;
}
}  // namespace shim
