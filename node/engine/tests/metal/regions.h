// Buffers and threadgroup memory, with a check of each load and store (regions.cpp).
#pragma once
#include "threads.h"

namespace shim {
enum Role { INPUT, OUTPUT, SHARED };

// An item's last write and last read, and the last reads by another thread and by another SIMD group than that.
struct History { Access write, read, other_thread_read, other_simd_read; };

// Counts of an input's bytes: all that were loaded, those loaded at least once, and the most loads of one.
struct Loads { size_t total, distinct, most; };

struct Region {
  const char* name;
  Role role;
  size_t bytes, item_bytes;
  char* data = nullptr;
  // Outputs and threadgroup memory have one for each item.
  History* history = nullptr;
  // Inputs have one for each byte: 0 in the gaps of a view, and else one more than its loads.
  uint32_t* marks = nullptr;
  Loads loads = {};
  unsigned declaration = 0;
};

// Its data begins `offset` bytes after an aligned address.
Region& add_region(const char* name, Role role, size_t bytes, size_t item_bytes, size_t offset);

// Makes all threadgroup memory unset again.
void clear_shared();
}  // namespace shim
