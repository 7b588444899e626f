// A Metal device that computes nothing, preloaded before MLX on Linux. Models of any size run on it in seconds: no
// weight is read, every result is zeros, and the clock advances by a cost model.
//
// NULL_METAL_LOG names a file that gets a line of JSON for each evaluation, and for each change of the wired limit.
#include <sys/mman.h>

#include <mutex>

#include "chip.h"
#include "clock.h"
#include "cost.h"
#include "faults.h"
#include "fused.h"
#include "interposing.h"
#include "mlx/backend/metal/metal.h"
#include "mlx/memory.h"
#include "mlx/transforms.h"
#include "score_buffers.h"
#include "work_queue.h"

namespace mlx::core {
namespace {

// Time from the end of a computation until the waiting thread goes on.
constexpr double WAIT_S = 2e-4;
constexpr size_t MAX_ARRAY_BYTES = size_t{64} << 30;
constexpr size_t MAX_VECTOR_NUMBERS = 1 << 16;

// MLX starts a shell to look for a compiler, which must not get this library.
[[maybe_unused]] const int NOT_INHERITED = unsetenv("LD_PRELOAD");

struct Gpu {
  // MLX's CPU allocator may call `synchronize`.
  std::recursive_mutex mutex;
  WorkQueue queue;
  ScoreBuffers score_buffers;
  Compiler compiler;
};

// Never destroyed, since threads may still evaluate while the process exits.
Gpu& gpu = *new Gpu;

FILE* log_file() {
  static FILE* const file = [] {
    FILE* opened = fopen(required_variable("NULL_METAL_LOG"), "a");
    setlinebuf(opened);
    return opened;
  }();
  return file;
}

// MLX's CPU allocator keeps a buffer's size before its numbers.
allocator::Buffer buffer_of(void* numbers) { return allocator::Buffer(static_cast<size_t*>(numbers) - 1); }

allocator::Buffer result_of(const array& node) {
  constexpr size_t PADDING = 64;
  static char* const zeros = static_cast<char*>(
      mmap(nullptr, PADDING + MAX_ARRAY_BYTES, PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0));
  static std::vector<float> ones(PADDING + MAX_VECTOR_NUMBERS, 1.0f);
  // The loader refuses a Hadamard rotation whose signs are not 1 or -1.
  const bool may_be_signs = node.ndim() == 1 && node.dtype() == float32 && node.size() <= MAX_VECTOR_NUMBERS &&
                            std::string_view(node.primitive().name()) == "Load";
  return may_be_signs ? buffer_of(ones.data() + PADDING) : buffer_of(zeros + PADDING);
}

struct Computation {
  Cost cost;
  size_t new_score_bytes = 0;
  std::vector<array> results;
};

void compute(const array& node, Computation& computation) {
  // Made at the first launch, when the engine has set the driver's variable.
  static const Watchdog watchdog;
  watchdog.check(node);
  gpu.compiler.check(node);
  if (std::string_view(node.primitive().name()) == "Attention") fast::check_threadgroup_memory(node);
  computation.cost.add(node);
  computation.new_score_bytes += gpu.score_buffers.allocate(node);

  for (array output : node.outputs()) {
    output.set_data(allocator::Data(result_of(node), [](allocator::Buffer) {}));
    output.set_status(array::Status::available);
    computation.results.push_back(output);
  }
}

// Visits the graph depth first, without recursion: a model's graph is thousands of nodes deep.
Computation compute_graph(const std::vector<array>& outputs) {
  Computation computation;
  std::vector<std::pair<array, size_t>> stack;
  for (const array& output : outputs) stack.emplace_back(output, 0);
  while (!stack.empty()) {
    const array node = stack.back().first;
    const size_t next_input = stack.back().second++;
    if (node.status() != array::Status::unscheduled) {
      stack.pop_back();
    } else if (next_input < node.inputs().size()) {
      stack.emplace_back(node.inputs()[next_input], 0);
    } else {
      compute(node, computation);
    }
  }

  computation.cost.add_copies();
  for (array& result : computation.results) result.detach();
  return computation;
}

// Queues a computation, advances the clock by its time, and logs it.
void submit(const Computation& computation, bool waits) {
  const Cost& cost = computation.cost;
  const double seconds = cost.seconds + (waits ? WAIT_S : 0);
  const bool starts_idle = gpu.queue.is_empty();
  gpu.queue.push(seconds);
  advance_clock(seconds);

  fprintf(log_file(),
          "{\"waits\":%s,\"launches\":%ld,\"product_rows\":%ld,\"chunk_rows\":%ld,\"expert_rows\":%ld,"
          "\"sorted_values\":%ld,\"sort_seconds\":%g,\"dense_flops\":%g,\"tiled_flops\":%g,\"counted_values\":%ld,"
          "\"copied_bytes\":%ld,\"moved_bytes\":%.0f,\"seconds\":%g,\"starts_idle\":%s,\"queued_s\":%g,"
          "\"new_score_bytes\":%zu}\n",
          waits ? "true" : "false", cost.launches, cost.product_rows, cost.chunk_rows, cost.expert_rows,
          cost.sorted_values, cost.sort_seconds, cost.dense_flops, cost.tiled_flops, cost.counted_values,
          cost.copied_bytes, cost.moved_bytes, seconds, starts_idle ? "true" : "false", gpu.queue.seconds(),
          computation.new_score_bytes);
}

void evaluate(const std::vector<array>& outputs, bool waits) {
  const std::lock_guard lock(gpu.mutex);
  const Computation computation = compute_graph(outputs);
  if (computation.cost.launches > 0) submit(computation, waits);

  if (!waits) {
    for (const array& result : computation.results) gpu.queue.add_result(result);
  } else if (computation.results.empty()) {
    for (const array& output : outputs) gpu.queue.wait_for(output);
  } else {
    // Even a mere view goes to the end of the queue.
    gpu.queue.wait_for_all();
  }
}

}  // namespace

void eval(std::vector<array> outputs) { evaluate(outputs, true); }

void async_eval(std::vector<array> outputs) { evaluate(outputs, false); }

void array::eval() { evaluate({*this}, true); }

void synchronize(Stream) {
  const std::lock_guard lock(gpu.mutex);
  gpu.queue.wait_for_all();
}

size_t set_cache_limit(size_t bytes) {
  const std::lock_guard lock(gpu.mutex);
  gpu.score_buffers.set_limit(bytes);
  return replaced(&set_cache_limit)(bytes);
}

// Does not call MLX's own, which waits for all work on a CPU, but not on Metal.
void clear_cache() {
  const std::lock_guard lock(gpu.mutex);
  gpu.score_buffers.clear();
}

bool metal::is_available() { return true; }

size_t set_wired_limit(size_t bytes) {
  const char* refresh = getenv("MLX_METAL_RESIDENCY_REFRESH_INTERVAL_MS");
  fprintf(log_file(), "{\"wired_bytes\":%zu,\"residency_refresh_ms\":%ld}\n", bytes, refresh ? atol(refresh) : 0);
  return 0;
}

const std::unordered_map<std::string, std::variant<std::string, size_t>>& device_info(const Device&) {
  static const std::unordered_map<std::string, std::variant<std::string, size_t>> info{
      {"device_name", chip().name}, {"max_recommended_working_set_size", chip().gpu_limit}};
  return info;
}

}  // namespace mlx::core
