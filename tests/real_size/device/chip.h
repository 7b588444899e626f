// The simulated chip, from the environment.
#pragma once

#include <cstdio>
#include <cstdlib>
#include <string>

inline const char* required_variable(const char* name) {
  const char* value = getenv(name);
  if (!value) {
    fprintf(stderr, "the simulated Metal device needs %s\n", name);
    exit(EXIT_FAILURE);
  }
  return value;
}

struct Chip {
  std::string name = required_variable("NULL_METAL_CHIP");
  // Speeds that kernels reach, which are below the chip's peaks.
  double flops_per_s = atof(required_variable("NULL_METAL_TFLOPS")) * 1e12;
  double bytes_per_s = atof(required_variable("NULL_METAL_GB_PER_S")) * 1e9;
  // Metal's recommended working set.
  size_t gpu_limit = strtoull(required_variable("NULL_METAL_GPU_BYTES"), nullptr, 10);
  bool has_tensor_units = name.find("M5") != std::string::npos;
  bool has_wide_gemv = name.find("M1") == std::string::npos && name.find("M2") == std::string::npos;
};

inline const Chip& chip() {
  static const Chip chip;
  return chip;
}
