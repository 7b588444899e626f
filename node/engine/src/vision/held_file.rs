//! A safetensors file that stays open, so that MLX reads the same bytes after it was renamed, replaced or deleted.
#![expect(unsafe_code, reason = "a reader for mlx-c; each function states its contract")]

use std::collections::HashMap;
use std::ffi::{CStr, c_char, c_int, c_void};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use mlx_rs::{Array, Stream};

use crate::models::loader::LoadError;

#[derive(Debug, Clone)]
pub(super) struct HeldFile {
    file: Arc<File>,
    /// For messages only.
    name: String,
    stamp: Stamp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Stamp {
    bytes: u64,
    modified: SystemTime,
}

impl Stamp {
    fn of(file: &File) -> io::Result<Self> {
        let meta = file.metadata()?;
        Ok(Self { bytes: meta.len(), modified: meta.modified()? })
    }
}

impl HeldFile {
    pub(super) fn open(path: &Path) -> Result<Self, LoadError> {
        let unreadable = |_| LoadError::File(path.display().to_string());
        let file = File::open(path).map_err(unreadable)?;
        Ok(Self {
            stamp: Stamp::of(&file).map_err(unreadable)?,
            file: Arc::new(file),
            name: path.file_name().unwrap_or_default().display().to_string(),
        })
    }

    /// Fails once another program has written into the file, which an open descriptor does not prevent.
    pub(super) fn check_unchanged(&self) -> Result<(), LoadError> {
        match Stamp::of(&self.file) {
            Ok(stamp) if stamp == self.stamp => Ok(()),
            Ok(_) => Err(LoadError::Changed(self.name.clone())),
            Err(_) => Err(LoadError::File(self.name.clone())),
        }
    }

    /// Reads the header. MLX reads each tensor when it is evaluated.
    pub(super) fn tensors(&self) -> Result<HashMap<String, Array>, LoadError> {
        self.check_unchanged()?;
        let stream = Stream::thread_local_or_cpu();
        let reader = Box::new(Reader {
            file: self.file.clone(),
            bytes: self.stamp.bytes,
            position: AtomicU64::new(0),
        });
        // SAFETY: MLX owns the box from here on, and calls `free` once, after the last array that reads from it is
        // gone. Each handle is freed once, after its last use.
        let tensors = unsafe {
            let reader = mlx_sys::mlx_io_reader_new(Box::into_raw(reader).cast(), VTABLE);
            let mut arrays = mlx_sys::mlx_map_string_to_array_new();
            let mut metadata = mlx_sys::mlx_map_string_to_string_new();
            let status =
                mlx_sys::mlx_load_safetensors_reader(&mut arrays, &mut metadata, reader, stream.as_ptr());
            let tensors = (status == 0).then(|| entries(arrays));
            mlx_sys::mlx_map_string_to_string_free(metadata);
            mlx_sys::mlx_map_string_to_array_free(arrays);
            mlx_sys::mlx_io_reader_free(reader);
            tensors
        };
        tensors.ok_or_else(|| LoadError::File(self.name.clone()))
    }
}

/// # Safety
/// `map` is a live handle.
unsafe fn entries(map: mlx_sys::mlx_map_string_to_array) -> HashMap<String, Array> {
    let mut entries = HashMap::new();
    // SAFETY: the map outlives its iterator and its keys, and `Array` owns each new handle.
    unsafe {
        let iterator = mlx_sys::mlx_map_string_to_array_iterator_new(map);
        loop {
            let (mut key, mut value) = (std::ptr::null(), mlx_sys::mlx_array_new());
            let status = mlx_sys::mlx_map_string_to_array_iterator_next(&mut key, &mut value, iterator);
            let array = Array::from_ptr(value);
            if status != 0 {
                break;
            }
            entries.insert(CStr::from_ptr(key).to_string_lossy().into_owned(), array);
        }
        mlx_sys::mlx_map_string_to_array_iterator_free(iterator);
    }
    entries
}

/// MLX reads the header in sequence, and tensors by offset from several threads.
struct Reader {
    file: Arc<File>,
    bytes: u64,
    position: AtomicU64,
}

/// MLX passes each function the pointer to a live [`Reader`], and a buffer of `length` bytes.
const VTABLE: mlx_sys::mlx_io_vtable = mlx_sys::mlx_io_vtable {
    is_open: Some(is_open),
    good: Some(is_open),
    tell: Some(tell),
    seek: Some(seek),
    read: Some(read),
    read_at_offset: Some(read_at),
    write: None,
    label: Some(label),
    free: Some(free),
};

extern "C" fn is_open(_: *mut c_void) -> bool {
    true
}

extern "C" fn label(_: *mut c_void) -> *const c_char {
    c"a file of the vision tower".as_ptr()
}

unsafe extern "C" fn tell(reader: *mut c_void) -> usize {
    // SAFETY: see `VTABLE`.
    let reader = unsafe { &*reader.cast::<Reader>() };
    reader.position.load(Ordering::Relaxed) as usize
}

unsafe extern "C" fn seek(reader: *mut c_void, offset: i64, whence: c_int) -> c_int {
    // SAFETY: see `VTABLE`.
    let reader = unsafe { &*reader.cast::<Reader>() };
    let origin = match whence {
        libc::SEEK_CUR => reader.position.load(Ordering::Relaxed),
        libc::SEEK_END => reader.bytes,
        _ => 0,
    };
    let Some(position) = origin.checked_add_signed(offset) else {
        return -1;
    };
    reader.position.store(position, Ordering::Relaxed);
    0
}

unsafe extern "C" fn read(reader: *mut c_void, buffer: *mut c_char, length: usize) -> usize {
    // SAFETY: see `VTABLE`.
    unsafe {
        let position = &(*reader.cast::<Reader>()).position;
        let offset = position.fetch_add(length as u64, Ordering::Relaxed);
        read_at(reader, buffer, length, offset as usize)
    }
}

unsafe extern "C" fn read_at(
    reader: *mut c_void,
    buffer: *mut c_char,
    length: usize,
    offset: usize,
) -> usize {
    // The buffer of an empty tensor is null.
    if length == 0 {
        return 0;
    }
    // SAFETY: see `VTABLE`. The buffer is only written to.
    let (reader, buffer) =
        unsafe { (&*reader.cast::<Reader>(), std::slice::from_raw_parts_mut(buffer.cast::<u8>(), length)) };
    let read = reader.file.read_exact_at(buffer, offset as u64);
    read.map_or(0, |()| length)
}

unsafe extern "C" fn free(reader: *mut c_void) {
    // SAFETY: the pointer came from `Box::into_raw`, and this is MLX's last use of it.
    drop(unsafe { Box::from_raw(reader.cast::<Reader>()) });
}
