#include "regions.h"

#include <dlfcn.h>
#include <stdlib.h>
#include <string.h>

namespace shim {
namespace {
constexpr size_t MAX_SHARED_BYTES = 32768, MAX_REGIONS = 96, ALIGNMENT = 256;
// Keeps an overrun from landing in another buffer.
constexpr size_t MARGIN = 1 << 20;

Region regions[MAX_REGIONS];
size_t region_count, shared_bytes;

[[noreturn]] void race(const Region& region, size_t item, const char* what, Access other) {
  fail("race: item %zu of `%s` is %s by thread %u of group %u, with no barrier between", item, region.name, what,
       other.thread % MAX_THREADS, other.thread / MAX_THREADS);
}

void check_order(const Region& region, size_t item, bool is_write) {
  History& past = region.history[item];
  const Access access = schedule.access();
  if (!schedule.sees(past.write, region.role == SHARED ? GROUP : DEVICE))
    race(region, item, is_write ? "also written" : "read here and written", past.write);
  if (is_write) {
    const Access reads[] = {past.read, past.other_thread_read, past.other_simd_read};
    for (Access read : reads)
      if (!schedule.follows(read)) race(region, item, "written here and read", read);
    past.write = access;
    return;
  }
  if (past.write.time == 0) fail("read before any write: item %zu of `%s`", item, region.name);
  if (past.read.thread != access.thread) past.other_thread_read = past.read;
  if (past.read.thread / LANES != access.thread / LANES) past.other_simd_read = past.read;
  past.read = access;
}

void count_load(Region& region, size_t offset, size_t bytes) {
  for (size_t byte = offset; byte < offset + bytes; byte++) {
    const uint32_t loads = region.marks[byte]++;
    if (loads == 0) fail("out of bounds: byte %zu of `%s` lies in a gap of the view", byte, region.name);
    region.loads.distinct += loads == 1;
    if (loads > region.loads.most) region.loads.most = loads;
  }
  region.loads.total += bytes;
}

// Whether it lies in the program itself, as the kernel's constants do. `dladdr` is slow, so the known range is kept.
bool is_constant(const void* address) {
  static uintptr_t first, last;
  const uintptr_t at = uintptr_t(address);
  if (first <= at && at <= last) return true;
  Dl_info found, own;
  if (!dladdr(regions, &own) || !dladdr(address, &found) || found.dli_fbase != own.dli_fbase) return false;
  first = uintptr_t(own.dli_fbase);
  last = at;
  return true;
}

[[gnu::noinline]] void check_region(const void* address, size_t bytes, bool is_write) {
  // Threadgroup memory is added last and used most.
  for (size_t i = region_count; i-- > 0;) {
    Region& region = regions[i];
    const size_t offset = uintptr_t(address) - uintptr_t(region.data);
    if (offset + MARGIN >= region.bytes + 2 * MARGIN) continue;
    if (offset >= region.bytes || offset + bytes > region.bytes)
      fail("out of bounds: byte %td of `%s`, which has %zu", ptrdiff_t(offset), region.name, region.bytes);
    if (region.role == INPUT) {
      if (is_write) fail("write to the input `%s`", region.name);
      return count_load(region, offset, bytes);
    }
    // Sizes of items are powers of two.
    for (size_t item = offset >> __builtin_ctzl(region.item_bytes); item * region.item_bytes < offset + bytes; item++)
      check_order(region, item, is_write);
    return;
  }
  if (is_write || !is_constant(address)) fail("out of bounds: far from all buffers");
}

inline void check(const void* address, size_t bytes, bool is_write) {
  if (!schedule.is_on_stack(address) && schedule.is_in_thread) check_region(address, bytes, is_write);
}
}  // namespace

Region& add_region(const char* name, Role role, size_t bytes, size_t item_bytes, size_t offset) {
  if (region_count == MAX_REGIONS) fail("bad launch: more than %zu buffers and threadgroup arrays", MAX_REGIONS);
  Region& region = regions[region_count++] = {name, role, bytes, item_bytes};
  const size_t allocated = (bytes / ALIGNMENT + 2) * ALIGNMENT + 2 * MARGIN;
  region.data = (char*)aligned_alloc(ALIGNMENT, allocated) + MARGIN + offset % ALIGNMENT;
  if (role == INPUT) region.marks = (uint32_t*)calloc(bytes, sizeof(uint32_t));
  else region.history = (History*)calloc(bytes / item_bytes, sizeof(History));
  return region;
}

void clear_shared() {
  for (Region* region = regions; region < regions + region_count; region++)
    if (region->role == SHARED) memset(region->history, 0, region->bytes / region->item_bytes * sizeof(History));
}

void* shared(const char* name, unsigned declaration, size_t count, size_t item_bytes) {
  for (size_t i = region_count; i-- > 0;)
    if (regions[i].role == SHARED && regions[i].declaration == declaration) return regions[i].data;
  if ((shared_bytes += count * item_bytes) > MAX_SHARED_BYTES)
    fail("too much threadgroup memory: %zu bytes with `%s`", shared_bytes, name);
  Region& region = add_region(name, SHARED, count * item_bytes, item_bytes, 0);
  region.declaration = declaration;
  return region.data;
}

// ---- What the compiler's instrumentation calls

extern "C" {
#define SHIM_HOOKS(bytes)                                                  \
  void __tsan_read##bytes(void* at) { check(at, bytes, false); }           \
  void __tsan_write##bytes(void* at) { check(at, bytes, true); }           \
  void __tsan_unaligned_read##bytes(void* at) { check(at, bytes, false); } \
  void __tsan_unaligned_write##bytes(void* at) { check(at, bytes, true); }
SHIM_HOOKS(1) SHIM_HOOKS(2) SHIM_HOOKS(4) SHIM_HOOKS(8) SHIM_HOOKS(16)
void __tsan_read_range(void* at, size_t bytes) { check(at, bytes, false); }
void __tsan_write_range(void* at, size_t bytes) { check(at, bytes, true); }
void __tsan_init() {}
void __tsan_func_entry(void*) {}
void __tsan_func_exit() {}
void* __tsan_memset(void* to, int value, size_t bytes) {
  check(to, bytes, true);
  return memset(to, value, bytes);
}
void* __tsan_memmove(void* to, const void* from, size_t bytes) {
  check(from, bytes, false);
  check(to, bytes, true);
  return memmove(to, from, bytes);
}
void* __tsan_memcpy(void* to, const void* from, size_t bytes) { return __tsan_memmove(to, from, bytes); }

struct Location { const char* file; unsigned line, column; };
struct Mismatch { Location at; const void* type; unsigned char log_alignment; };
void __ubsan_handle_out_of_bounds_abort(Location* at) {
  fail("out of bounds: an array's index at %s:%u", at->file, at->line);
}
void __ubsan_handle_type_mismatch_v1_abort(Mismatch* mismatch, uintptr_t address) {
  if (address % (uintptr_t(1) << mismatch->log_alignment) == 0) __ubsan_handle_out_of_bounds_abort(&mismatch->at);
  fail("misaligned access at %s:%u", mismatch->at.file, mismatch->at.line);
}
void __ubsan_handle_divrem_overflow_abort(Location* at) { fail("division by zero at %s:%u", at->file, at->line); }
}
}  // namespace shim
