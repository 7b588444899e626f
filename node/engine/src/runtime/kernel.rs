//! Kernels of our own, from one source for Metal and CUDA. MLX compiles them when they first run.
#![expect(unsafe_code, reason = "calls into mlx-c, which mlx-rs does not expose")]

#[cfg(test)]
pub(crate) mod emulator;

use std::ffi::{CStr, CString};
use std::fmt::Debug;
use std::rc::Rc;

use mlx_rs::error::Exception;
use mlx_rs::{Array, Dtype, Stream};
use mlx_sys as sys;

use crate::runtime::backend::Backend;

/// What a source may use beyond plain C++.
const METAL_HEADER: &str = "
#define GRID_INDEX(axis) int(thread_position_in_grid.axis)
#define LANE_SUM(x) simd_sum(x)
#define LANE_XOR(x, mask) simd_shuffle_xor(x, ushort(mask))
#define SHARED_FLOATS(name, count) threadgroup float name[count]
#define BARRIER() threadgroup_barrier(mem_flags::mem_threadgroup)
#define UNROLL _Pragma(\"clang loop unroll(full)\")
#define EXP(x) metal::precise::exp(x)
#define LOG1P(x) log1p(x)
#define RSQRT(x) metal::precise::rsqrt(x)
";
const CUDA_HEADER: &str = "
#define GRID_INDEX(axis) int(blockIdx.axis * blockDim.axis + threadIdx.axis)
#define LANE_SUM(x) lane_sum(x)
#define LANE_XOR(x, mask) __shfl_xor_sync(0xffffffffu, x, mask)
#define SHARED_FLOATS(name, count) __shared__ float name[count]
#define BARRIER() __syncthreads()
#define UNROLL _Pragma(\"unroll\")
#define EXP(x) expf(x)
#define LOG1P(x) log1pf(x)
#define RSQRT(x) rsqrtf(x)
__device__ inline float lane_sum(float x) {
  for (int distance = 16; distance > 0; distance /= 2) x += __shfl_xor_sync(0xffffffffu, x, distance);
  return x;
}
";
/// MLX gives a Metal kernel only the attributes that its body names.
const METAL_ATTRIBUTES: &str = "// thread_position_in_grid\n";

/// A kernel's body, and the names of its arrays.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Source {
    pub(crate) name: &'static CStr,
    pub(crate) inputs: &'static [&'static CStr],
    pub(crate) outputs: &'static [&'static CStr],
    /// Functions and constants before the kernel. Like all beyond the macros above, they tie a source to Metal.
    pub(crate) header: &'static str,
    /// MLX adds a parameter for each of Metal's attributes that it names, and for each `INPUT_shape` (`int`) and
    /// `INPUT_strides` (`int64_t`, in elements).
    pub(crate) body: &'static str,
    /// Whether the body follows its inputs' strides. Otherwise MLX copies strided inputs inside each launch.
    pub(crate) is_strided: bool,
}

/// The arguments of one call.
#[derive(Debug)]
pub(crate) struct Launch<'a> {
    /// Arrays of any types. An array of fewer than 8 numbers is in Metal's `constant` space, and a scalar is a
    /// reference.
    pub(crate) inputs: &'a [&'a Array],
    pub(crate) outputs: &'a [(&'a [i32], Dtype)],
    /// The type `T` of the source.
    pub(crate) dtype: Dtype,
    /// Each new value compiles the kernel again, so lengths are not among them.
    pub(crate) constants: &'a [(&'a CStr, i32)],
    /// Threads in all; a multiple of `group` in each dimension.
    pub(crate) grid: [i32; 3],
    pub(crate) group: [i32; 3],
}

/// Runs one [`Source`]: on a GPU, or in tests under the emulator.
pub(crate) trait Launcher: Debug {
    fn apply(&self, launch: &Launch<'_>) -> Result<Vec<Array>, Exception>;
}

/// The unchecked kernel for this back end's GPU.
pub(crate) fn open(source: Source, backend: &Backend) -> Result<Rc<dyn Launcher>, Exception> {
    match Kernel::new(source, backend.name == "metal") {
        Some(kernel) => Ok(Rc::new(kernel)),
        None => Err(Exception::custom("MLX refused the kernel")),
    }
}

#[derive(Debug)]
pub(crate) enum Kernel {
    Metal(sys::mlx_fast_metal_kernel),
    Cuda(sys::mlx_fast_cuda_kernel),
}

/// Calls a kernel through one of mlx-c's two equal sets of functions, and gives their status.
macro_rules! launch {
    ($kernel:expr, $launch:expr, $inputs:expr, $outputs:expr, $stream:expr;
     $new:ident, $output:ident, $dtype:ident, $int:ident, $grid:ident, $group:ident, $apply:ident, $free:ident) => {{
        let config = sys::$new();
        let mut status = sys::$dtype(config, c"T".as_ptr(), $launch.dtype.into());
        for (shape, dtype) in $launch.outputs {
            status |= sys::$output(config, shape.as_ptr(), shape.len(), (*dtype).into());
        }
        for (name, value) in $launch.constants {
            status |= sys::$int(config, name.as_ptr(), *value);
        }
        let ([x, y, z], [group_x, group_y, group_z]) = ($launch.grid, $launch.group);
        status |= sys::$grid(config, x, y, z) | sys::$group(config, group_x, group_y, group_z);
        status |= sys::$apply($outputs, $kernel, $inputs, config, $stream);
        sys::$free(config);
        status
    }};
}

impl Kernel {
    /// A kernel for Metal or for CUDA; `None` if MLX has no such back end.
    pub(crate) fn new(source: Source, is_metal: bool) -> Option<Self> {
        let (macros, attributes) =
            if is_metal { (METAL_HEADER, METAL_ATTRIBUTES) } else { (CUDA_HEADER, "") };
        let header = CString::new([macros, source.header].concat()).ok()?;
        let body = CString::new([attributes, source.body].concat()).ok()?;
        let copies = !source.is_strided;
        // SAFETY: all strings end in NUL and are copied; the vectors are freed after their last use.
        unsafe {
            let [inputs, outputs] = [source.inputs, source.outputs].map(|names| {
                let vector = sys::mlx_vector_string_new();
                for name in names {
                    sys::mlx_vector_string_append_value(vector, name.as_ptr());
                }
                vector
            });
            let (name, header, body) = (source.name.as_ptr(), header.as_ptr(), body.as_ptr());
            let kernel = if is_metal {
                let kernel =
                    sys::mlx_fast_metal_kernel_new(name, inputs, outputs, body, header, copies, false);
                (!kernel.ctx.is_null()).then(|| Self::Metal(kernel))
            } else {
                let kernel = sys::mlx_fast_cuda_kernel_new(name, inputs, outputs, body, header, copies, 0);
                (!kernel.ctx.is_null()).then(|| Self::Cuda(kernel))
            };
            sys::mlx_vector_string_free(inputs);
            sys::mlx_vector_string_free(outputs);
            kernel
        }
    }
}

impl Launcher for Kernel {
    fn apply(&self, launch: &Launch<'_>) -> Result<Vec<Array>, Exception> {
        let stream = Stream::thread_local_or_default();
        let stream = stream.as_ref().as_ptr();
        let handles: Vec<sys::mlx_array> = launch.inputs.iter().map(|array| array.as_ptr()).collect();
        // SAFETY: the vectors copy live handles and are freed here; each result is a new handle that `Array` owns.
        unsafe {
            let inputs = sys::mlx_vector_array_new_data(handles.as_ptr(), handles.len());
            let mut outputs = sys::mlx_vector_array_new();
            let status = match *self {
                Self::Metal(kernel) => launch!(kernel, launch, inputs, &raw mut outputs, stream;
                    mlx_fast_metal_kernel_config_new, mlx_fast_metal_kernel_config_add_output_arg,
                    mlx_fast_metal_kernel_config_add_template_arg_dtype, mlx_fast_metal_kernel_config_add_template_arg_int,
                    mlx_fast_metal_kernel_config_set_grid, mlx_fast_metal_kernel_config_set_thread_group,
                    mlx_fast_metal_kernel_apply, mlx_fast_metal_kernel_config_free),
                Self::Cuda(kernel) => launch!(kernel, launch, inputs, &raw mut outputs, stream;
                    mlx_fast_cuda_kernel_config_new, mlx_fast_cuda_kernel_config_add_output_arg,
                    mlx_fast_cuda_kernel_config_add_template_arg_dtype, mlx_fast_cuda_kernel_config_add_template_arg_int,
                    mlx_fast_cuda_kernel_config_set_grid, mlx_fast_cuda_kernel_config_set_thread_group,
                    mlx_fast_cuda_kernel_apply, mlx_fast_cuda_kernel_config_free),
            };
            let take = |index| {
                let mut array = sys::mlx_array_new();
                sys::mlx_vector_array_get(&raw mut array, outputs, index);
                Array::from_ptr(array)
            };
            let arrays = (0..sys::mlx_vector_array_size(outputs)).map(take).collect();
            sys::mlx_vector_array_free(inputs);
            sys::mlx_vector_array_free(outputs);
            match status {
                0 => Ok(arrays),
                _ => Err(Exception::custom("MLX refused a kernel")),
            }
        }
    }
}

impl Drop for Kernel {
    fn drop(&mut self) {
        // SAFETY: the handle has no other owner; arrays keep what they need of it.
        unsafe {
            match *self {
                Self::Metal(kernel) => sys::mlx_fast_metal_kernel_free(kernel),
                Self::Cuda(kernel) => sys::mlx_fast_cuda_kernel_free(kernel),
            }
        }
    }
}
