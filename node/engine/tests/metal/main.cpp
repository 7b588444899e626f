// Runs one launch of the kernel that it is linked with.
//
// usage: PROGRAM GRID GROUP {in|out NAME ITEM_BYTES OFFSET SHAPE STRIDES}...
//
// GRID, GROUP, SHAPE and STRIDES are numbers with commas between; strides count items. OFFSET is the distance of the
// first item from an aligned address. The file NAME has a buffer's items in row-major order.
// Prints `NAME TOTAL DISTINCT MOST` with the loads of each input. The first fault goes to stderr, with exit status 1.
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>

#include "regions.h"

namespace shim {
namespace {
constexpr size_t MAX_AXES = 8;
constexpr int BUFFER_WORDS = 6;
// Only a kernel that never ends reaches it.
constexpr rlim_t MAX_CPU_SECONDS = 600;

struct Numbers { size_t count, at[MAX_AXES]; };

Numbers parse(char* word) {
  Numbers numbers = {};
  for (char* part = strtok(word, ","); part; part = strtok(nullptr, ",")) {
    if (numbers.count == MAX_AXES || *part == '-') fail("bad launch: a negative number, or over %zu axes", MAX_AXES);
    numbers.at[numbers.count++] = strtoul(part, nullptr, 10);
  }
  return numbers;
}

Size parse_size(char* word) {
  const Numbers numbers = parse(word);
  return {unsigned(numbers.at[0]), unsigned(numbers.at[1]), unsigned(numbers.at[2])};
}

struct View {
  Numbers shape, strides;

  size_t items() const {
    size_t product = 1;
    for (size_t axis = 0; axis < shape.count; axis++) product *= shape.at[axis];
    return product;
  }

  // Where the item with this row-major index lies.
  size_t place(size_t index) const {
    size_t sum = 0;
    for (size_t axis = shape.count; axis-- > 0; index /= shape.at[axis]) sum += index % shape.at[axis] * strides.at[axis];
    return sum;
  }

  // Items from its first to its last, with the gaps.
  size_t span() const { return items() ? place(items() - 1) + 1 : 0; }
};

void load_input(Region& region, const View& view) {
  const size_t items = view.items(), item_bytes = region.item_bytes;
  char* const packed = (char*)malloc(items * item_bytes);
  FILE* file = fopen(region.name, "rb");
  if (!file || fread(packed, item_bytes, items, file) != items) fail("cannot read `%s`", region.name);
  fclose(file);
  for (size_t index = 0; index < items; index++) {
    const size_t offset = view.place(index) * item_bytes;
    memcpy(region.data + offset, packed + index * item_bytes, item_bytes);
    for (size_t byte = 0; byte < item_bytes; byte++) region.marks[offset + byte] = 1;
  }
  free(packed);
}

Region& add_buffer(char** words) {
  const Role role = strcmp(words[0], "in") ? OUTPUT : INPUT;
  const size_t item_bytes = atol(words[2]), offset = atol(words[3]);
  const View view = {parse(words[4]), parse(words[5])};
  Region& region = add_region(words[1], role, view.span() * item_bytes, item_bytes, offset);
  if (role == INPUT) load_input(region, view);
  return region;
}

void save_output(const Region& region) {
  for (size_t item = 0; item < region.bytes / region.item_bytes; item++)
    if (region.history[item].write.time == 0) fail("never written: item %zu of `%s`", item, region.name);
  FILE* file = fopen(region.name, "wb");
  if (!file || fwrite(region.data, 1, region.bytes, file) != region.bytes || fclose(file))
    fail("cannot write `%s`", region.name);
}
}  // namespace
}  // namespace shim

int main(int count, char** words) {
  using namespace shim;
  if (count < 3 || (count - 3) % BUFFER_WORDS) fail("bad arguments");
  const unsigned buffer_count = (count - 3) / BUFFER_WORDS;
  if (buffer_count > MAX_BUFFERS) fail("bad launch: %u buffers", buffer_count);
  const rlimit limit = {MAX_CPU_SECONDS, MAX_CPU_SECONDS};
  setrlimit(RLIMIT_CPU, &limit);

  const Region* regions[MAX_BUFFERS];
  void* buffers[MAX_BUFFERS] = {};
  for (unsigned i = 0; i < buffer_count; i++) {
    regions[i] = &add_buffer(words + 3 + i * BUFFER_WORDS);
    buffers[i] = regions[i]->data;
  }
  run_grid(parse_size(words[1]), parse_size(words[2]), buffers, clear_shared);
  for (unsigned i = 0; i < buffer_count; i++) {
    const Region& region = *regions[i];
    if (region.role == OUTPUT) save_output(region);
    else printf("%s %zu %zu %zu\n", region.name, region.loads.total, region.loads.distinct, region.loads.most);
  }
}
