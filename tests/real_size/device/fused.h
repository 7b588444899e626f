// Metal's fused operations, each as one node of the graph. On a CPU, MLX would compose them of plain ones.
#pragma once

#include "attention_rules.h"
#include "interposing.h"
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

array scaled_dot_product_attention(const array& queries, const array& keys, const array& values, float scale,
                                   int window_size, const std::string& mask_mode, std::optional<array> mask,
                                   const std::optional<array>& sinks, bool is_forced, StreamOrDevice stream) {
  const AttentionCall call{
      .heads = queries.shape(0) * queries.shape(1),
      .key_heads = keys.shape(1),
      .heads_per_key = queries.shape(1) / keys.shape(1),
      .tokens = queries.shape(2),
      .keys = keys.shape(2),
      .width = queries.shape(3),
      .value_width = values.shape(3),
      .is_half = queries.dtype() != float32,
      .is_causal = mask_mode == "causal",
      .has_mask_array = mask.has_value(),
      .has_sinks = sinks.has_value(),
      .has_window = window_size > 0,
  };
  if (is_forced && !call.has_kernel()) throw std::invalid_argument("force_fused=True but no fused kernel is available");

  if (!is_forced && !call.is_fused_by_default()) {
    // Metal's fallback is the graph that MLX builds for a CPU.
    static const auto fallback = replaced(&scaled_dot_product_attention);
    return fallback(queries, keys, values, scale, window_size, mask_mode, mask, sinks, false, stream);
  }

  const int visible_keys = call.keys - (call.is_causal ? call.tokens / 2 : 0);
  const double mean_keys = call.has_window && call.is_causal ? std::min(visible_keys, window_size) : visible_keys;
  std::vector<array> inputs{queries, keys, values};
  if (mask) inputs.push_back(*mask);
  const Shape shape{queries.shape(0), queries.shape(1), call.tokens, call.value_width};
  return array(shape, queries.dtype(), std::make_shared<Fused>("Attention", 4.0 * queries.size() * mean_keys), inputs);
}

CustomKernelFunction metal_kernel(const std::string&, const std::vector<std::string>&, const std::vector<std::string>&,
                                  const std::string&, const std::string&, bool, bool, const CompileOptions&) {
  return [](const std::vector<array>& inputs, const std::vector<Shape>& shapes, const std::vector<Dtype>& types,
            auto...) { return array::make_arrays(shapes, types, std::make_shared<Fused>("Kernel"), inputs); };
}

}  // namespace fast
}  // namespace mlx::core
