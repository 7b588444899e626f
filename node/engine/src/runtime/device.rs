//! What MLX finds to compute on.
#![expect(unsafe_code, reason = "calls into mlx-c, which mlx-rs does not expose")]

use std::ffi::CStr;

use mlx_rs::error::Exception;
use mlx_rs::{Device, Stream};
use pomona_common::machine::device_failure::DeviceFault;

use crate::runtime::emulation::{Emulation, FAULT_VARIABLE};

/// With the value `cpu`, this variable keeps the engine off the GPU. Tests also use [`crate::runtime::emulation::NAME`].
pub const DEVICE_VARIABLE: &str = "POMONA_ENGINE_DEVICE";
/// Values of the variables that the user has not set.
const DEFAULT_VARIABLES: [(&str, &str); 2] = [
    // macOS unwires weights after one or two idle seconds (llama.cpp#17766), unless MLX renews its request this often.
    ("MLX_METAL_RESIDENCY_REFRESH_INTERVAL_MS", "1000"),
    // Relaxes the watchdog of Apple's GPU driver, which ends long launches while a display is on (llama.cpp#20141).
    ("AGX_RELAX_CDM_CTXSTORE_TIMEOUT", "1"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeviceKind {
    Cpu,
    Metal,
    Cuda,
    Emulated(Emulation),
}

impl DeviceKind {
    /// What MLX computes on here. A CUDA build says that it has a GPU also where there is none: such a machine is told to
    /// use its processor.
    pub(crate) fn detect() -> Self {
        let [device, fault] =
            [DEVICE_VARIABLE, FAULT_VARIABLE].map(|name| std::env::var(name).unwrap_or_default());
        let emulation = Emulation::parse(&device, &fault);
        if device == "cpu" || emulation.is_some() {
            Device::set_default(&Device::cpu());
            return emulation.map_or(DeviceKind::Cpu, DeviceKind::Emulated);
        }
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

/// Applies [`DEVICE_VARIABLE`] in a test that computes without a detected back end.
#[cfg(test)]
pub(crate) fn select_for_test() {
    DeviceKind::detect();
}

/// Sets what MLX and the GPU's driver read from the environment at their start.
///
/// # Safety
/// No other thread may be running, since this changes the environment.
#[expect(clippy::disallowed_methods, reason = "see the contract")]
pub unsafe fn set_mlx_variables() {
    // M5 and CUDA would multiply f32 with 10 bits (TF32), with which the chunked delta rule is off by orders of magnitude.
    // SAFETY: the caller's promise.
    unsafe { std::env::set_var("MLX_ENABLE_TF32", "0") };

    for (name, value) in DEFAULT_VARIABLES {
        if std::env::var_os(name).is_none() {
            // SAFETY: the caller's promise.
            unsafe { std::env::set_var(name, value) };
        }
    }
}

/// Waits for the computations that this thread has queued. MLX forgets their errors, so no result may be read afterwards.
pub(crate) fn synchronize() {
    let stream = Stream::thread_local_or_default();
    // SAFETY: the stream is live during the call.
    unsafe { mlx_sys::mlx_synchronize(stream.as_ptr()) };
}

/// Whether the GPU itself reported the error, such as a command buffer that macOS ended. Only a new process helps then.
pub(crate) fn is_device_error(message: &str) -> bool {
    DeviceFault::of(message).is_some()
}

/// An error with its causes, or only MLX's message if the GPU is at fault: an exception displays that escaped, and with
/// a path of the build.
pub(crate) fn describe_error(error: &anyhow::Error) -> String {
    let of_mlx = error.chain().find_map(|cause| cause.downcast_ref::<Exception>()).map(Exception::what);
    of_mlx.filter(|message| is_device_error(message)).map_or_else(|| format!("{error:#}"), str::to_owned)
}

/// Whether an array has its values, without waiting for them.
#[cfg(test)]
pub(crate) fn is_computed(array: &mlx_rs::Array) -> bool {
    let mut is_available = false;
    // SAFETY: the array is live, and the pointer is valid for the write.
    unsafe { mlx_sys::_mlx_array_is_available(&raw mut is_available, array.as_ptr()) };
    is_available
}

/// Address of a computed array's numbers, which its clones share.
#[cfg(test)]
pub(crate) fn data_address(array: &mlx_rs::Array) -> usize {
    // SAFETY: the array is live, and the pointer is not read.
    unsafe { mlx_sys::mlx_array_data_uint8(array.as_ptr()) }.addr()
}

/// Overwrites a part of a computed array in place, as a kernel that writes out of bounds does.
#[cfg(test)]
pub(crate) fn overwrite(array: &mlx_rs::Array, bytes: std::ops::Range<usize>, value: u8) {
    assert!(is_computed(array) && bytes.end <= array.nbytes());
    synchronize();
    // SAFETY: the range lies within the array, which nothing computes with now.
    unsafe {
        let data = mlx_sys::mlx_array_data_uint8(array.as_ptr()).cast_mut();
        data.add(bytes.start).write_bytes(value, bytes.len());
    }
}

/// Release of the operating system's kernel, which changes with Metal's compiler.
pub(crate) fn system_release() -> String {
    // SAFETY: `uname` fills the zeroed struct with strings that end in NUL.
    unsafe {
        let mut names: libc::utsname = std::mem::zeroed();
        libc::uname(&raw mut names);
        CStr::from_ptr(names.release.as_ptr()).to_string_lossy().into_owned()
    }
}

fn gpus() -> i32 {
    let mut count = 0;
    // SAFETY: the pointer is valid for the write; nothing else is touched.
    let status = unsafe { mlx_sys::mlx_device_count(&raw mut count, mlx_sys::mlx_device_type__MLX_GPU) };
    if status == 0 { count } else { 0 }
}

/// Reads a property of the first GPU.
fn gpu_property<T>(read: impl FnOnce(mlx_sys::mlx_device_info) -> Option<T>) -> Option<T> {
    // SAFETY: the device and the information are made and freed here.
    unsafe {
        let device = mlx_sys::mlx_device_new_type(mlx_sys::mlx_device_type__MLX_GPU, 0);
        let mut info = mlx_sys::mlx_device_info_new();
        let status = mlx_sys::mlx_device_info_get(&raw mut info, device);
        let property = (status == 0).then(|| read(info)).flatten();
        mlx_sys::mlx_device_info_free(info);
        mlx_sys::mlx_device_free(device);
        property
    }
}

/// Bytes that the GPU can work with: what Metal recommends, or the memory of a CUDA device. `None` on a CPU.
pub(crate) fn gpu_memory() -> Option<u64> {
    gpu_property(|info| {
        let size = |key: &CStr| {
            let mut bytes = 0usize;
            // SAFETY: the information is live, and the key ends in NUL.
            let status = unsafe { mlx_sys::mlx_device_info_get_size(&raw mut bytes, info, key.as_ptr()) };
            (status == 0 && bytes > 0).then_some(bytes as u64)
        };
        size(c"max_recommended_working_set_size").or_else(|| size(c"total_memory"))
    })
}

pub(crate) fn gpu_name() -> Option<String> {
    // SAFETY: the name belongs to the information, which is live until it is copied.
    gpu_property(|info| unsafe {
        let mut name = std::ptr::null();
        let status = mlx_sys::mlx_device_info_get_string(&raw mut name, info, c"device_name".as_ptr());
        (status == 0 && !name.is_null()).then(|| CStr::from_ptr(name).to_string_lossy().into_owned())
    })
}

/// Version of the MLX library that was loaded.
pub(crate) fn mlx_version() -> Option<String> {
    // SAFETY: the string is made, copied and freed here; it has data once the call succeeded.
    unsafe {
        let mut string = mlx_sys::mlx_string_new();
        let version = (mlx_sys::mlx_version(&raw mut string) == 0).then(|| {
            let text = CStr::from_ptr(mlx_sys::mlx_string_data(string));
            text.to_string_lossy().into_owned()
        });
        mlx_sys::mlx_string_free(string);
        version
    }
}

/// File of the MLX library that was loaded.
pub fn mlx_library() -> Option<String> {
    // SAFETY: the name ends in NUL; `dladdr` fills `place` on success, with a name that lives as long as the library.
    unsafe {
        let version = libc::dlsym(libc::RTLD_DEFAULT, c"_ZN3mlx4core7versionEv".as_ptr());
        let mut place: libc::Dl_info = std::mem::zeroed();
        let is_found =
            !version.is_null() && libc::dladdr(version, &raw mut place) != 0 && !place.dli_fname.is_null();
        is_found.then(|| CStr::from_ptr(place.dli_fname).to_string_lossy().into_owned())
    }
}
