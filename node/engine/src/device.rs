//! What MLX finds to compute on.
#![expect(unsafe_code, reason = "calls into mlx-c, which mlx-rs does not expose")]

use mlx_rs::Device;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeviceKind {
    Cpu,
    Metal,
    Cuda,
}

impl DeviceKind {
    /// What MLX computes on here. A CUDA build says that it has a GPU also where there is none: such a machine is told to
    /// use its processor.
    pub(crate) fn detect() -> Self {
        let is_available = |ask: unsafe extern "C" fn(*mut bool) -> i32| {
            let mut is_available = false;
            // SAFETY: the pointer is valid for the write; nothing else is touched.
            let status = unsafe { ask(&raw mut is_available) };
            status == 0 && is_available
        };
        if is_available(mlx_sys::mlx_metal_is_available) {
            return DeviceKind::Metal;
        }
        if is_available(mlx_sys::mlx_cuda_is_available) {
            if gpus() > 0 {
                return DeviceKind::Cuda;
            }
            Device::set_default(&Device::cpu());
        }
        DeviceKind::Cpu
    }
}

/// Makes MLX multiply f32 in full precision. On M5 and CUDA it would keep 10 bits (TF32), with which the chunked delta
/// rule is off by orders of magnitude.
///
/// # Safety
/// No other thread may be running, since this changes the environment.
#[expect(clippy::disallowed_methods, reason = "see the contract")]
pub unsafe fn disable_tf32() {
    // SAFETY: the caller's promise.
    unsafe { std::env::set_var("MLX_ENABLE_TF32", "0") };
}

fn gpus() -> i32 {
    let mut count = 0;
    // SAFETY: the pointer is valid for the write; nothing else is touched.
    let status = unsafe { mlx_sys::mlx_device_count(&raw mut count, mlx_sys::mlx_device_type__MLX_GPU) };
    if status == 0 { count } else { 0 }
}

/// Bytes that the GPU can work with: what Metal recommends, or the memory of a CUDA device. `None` on a CPU.
pub(crate) fn gpu_memory() -> Option<u64> {
    // SAFETY: the device and the information are made, read and freed here; the keys end in NUL.
    unsafe {
        let device = mlx_sys::mlx_device_new_type(mlx_sys::mlx_device_type__MLX_GPU, 0);
        let mut info = mlx_sys::mlx_device_info_new();
        let status = mlx_sys::mlx_device_info_get(&raw mut info, device);
        let size = |key: &std::ffi::CStr| {
            let mut bytes = 0usize;
            let status = mlx_sys::mlx_device_info_get_size(&raw mut bytes, info, key.as_ptr());
            (status == 0 && bytes > 0).then_some(bytes as u64)
        };
        let memory = (status == 0)
            .then(|| size(c"max_recommended_working_set_size").or_else(|| size(c"total_memory")))
            .flatten();
        mlx_sys::mlx_device_info_free(info);
        mlx_sys::mlx_device_free(device);
        memory
    }
}
