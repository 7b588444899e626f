// Metal's fused operations, each as one node of the graph. On a CPU, MLX would compose them of plain ones.
#pragma once

#include <dlfcn.h>

#include <set>

#include "chip.h"
#include "mlx/fast.h"
#include "mlx/primitives.h"

namespace mlx::core {

class Fused : public Primitive {
 public:
  explicit Fused(const char* name, double flops = 0)
      : Primitive(default_stream(Device::cpu)), flops(flops), name_(name) {}

  void eval_cpu(const std::vector<array>&, std::vector<array>&) override {}
  void eval_gpu(const std::vector<array>&, std::vector<array>&) override {}
  const char* name() const override { return name_; }
  std::vector<Shape> output_shapes(const std::vector<array>& inputs) override { return {inputs[0].shape()}; }

  const double flops;

 private:
  const char* name_;
};

namespace fast {

// Most queries of a row that Metal's decode attention takes, and most for one key head.
constexpr int DECODE_TOKENS = 8;
constexpr int DECODE_QUERIES = 32;

static array elementwise(const char* name, const array& x) {
  return array(x.shape(), x.dtype(), std::make_shared<Fused>(name), {x});
}

array rms_norm(const array& x, const std::optional<array>&, float, StreamOrDevice) { return elementwise("RMSNorm", x); }

array layer_norm(const array& x, const std::optional<array>&, const std::optional<array>&, float, StreamOrDevice) {
  return elementwise("LayerNorm", x);
}

array rope(const array& x, int, bool, std::optional<float>, float, int, const std::optional<array>&, StreamOrDevice) {
  return elementwise("RoPE", x);
}

array rope(const array& x, int, bool, std::optional<float>, float, const array&, const std::optional<array>&,
           StreamOrDevice) {
  return elementwise("RoPE", x);
}

// This rule and the next follow MLX's backend/metal/scaled_dot_product_attention.cpp.
static bool has_attention_kernel(const array& queries, const array& keys, const array& values) {
  static const std::set<int> prompt_widths{64, 72, 80, 96, 128, 192, 256};
  static const std::set<int> decode_widths{64, 96, 128, 192, 256};
  const int tokens = queries.shape(2), width = queries.shape(3), value_width = values.shape(3);
  if (tokens > DECODE_TOKENS) return width == value_width && prompt_widths.contains(width);
  if (tokens * (queries.shape(1) / keys.shape(1)) > DECODE_QUERIES) return false;
  return width == value_width ? decode_widths.contains(width) : width == 192 && value_width == 128;
}

static bool prefers_attention_kernel(const array& queries, const array& values, bool is_causal) {
  const int tokens = queries.shape(2), width = queries.shape(3);
  if (tokens <= DECODE_TOKENS) return width != 192 || values.shape(3) == 128;
  return width < 192 || (chip().has_tensor_units && width == 256 && tokens >= 1024 && is_causal);
}

array scaled_dot_product_attention(const array& queries, const array& keys, const array& values, float scale,
                                   const std::string& mask_mode, std::optional<array> mask,
                                   const std::optional<array>& sinks, bool is_forced, StreamOrDevice stream) {
  const bool has_kernel = has_attention_kernel(queries, keys, values), is_causal = mask_mode == "causal";
  if (is_forced && !has_kernel) throw std::invalid_argument("force_fused=True but no fused kernel is available");
  if (!has_kernel || !(is_forced || prefers_attention_kernel(queries, values, is_causal))) {
    // Metal's fallback is the graph that MLX builds for a CPU.
    using Function = decltype(&scaled_dot_product_attention);
    static const Function fallback = [] {
      Dl_info own;
      dladdr(reinterpret_cast<void*>(&scaled_dot_product_attention), &own);
      return reinterpret_cast<Function>(dlsym(RTLD_NEXT, own.dli_sname));
    }();
    return fallback(queries, keys, values, scale, mask_mode, mask, sinks, false, stream);
  }
  const int tokens = queries.shape(2);
  const double mean_keys = keys.shape(2) - (is_causal ? tokens / 2 : 0);
  std::vector<array> inputs{queries, keys, values};
  if (mask) inputs.push_back(*mask);
  const Shape shape{queries.shape(0), queries.shape(1), tokens, values.shape(3)};
  return array(shape, queries.dtype(), std::make_shared<Fused>("Attention", 4.0 * queries.size() * mean_keys), inputs);
}

CustomKernelFunction metal_kernel(const std::string&, const std::vector<std::string>&, const std::vector<std::string>&,
                                  const std::string&, const std::string&, bool, bool, const CompileOptions&) {
  return [](const std::vector<array>& inputs, const std::vector<Shape>& shapes, const std::vector<Dtype>& types,
            auto...) { return array::make_arrays(shapes, types, std::make_shared<Fused>("Kernel"), inputs); };
}

// Throws where Metal refuses the prompt kernel, whose tiles (steel_attention.h) must fit a threadgroup's memory.
// M5's own kernel takes f32 only with TF32, which Pomona switches off.
static void check_threadgroup_memory(const array& attention) {
  constexpr size_t MAX_BYTES = 32768;
  const size_t width = attention.shape(3);
  if (attention.shape(2) <= DECODE_TOKENS || attention.dtype() != float32 || width < 192) return;
  const size_t bytes = sizeof(float) * (32 * (width + 4) + 20 * width);
  throw std::runtime_error("[metal::Device] Unable to load kernel steel_attention_float32: " + std::to_string(bytes) +
                           " bytes of threadgroup memory exceed " + std::to_string(MAX_BYTES));
}

}  // namespace fast
}  // namespace mlx::core
