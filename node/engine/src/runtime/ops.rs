//! Operations of MLX that mlx-rs 0.33 does not expose: slices with run-time ranges, and operations on bits.
#![expect(unsafe_code, reason = "calls into mlx-c; each function states its contract")]

use mlx_rs::error::Exception;
use mlx_rs::ops::concatenate;
use mlx_rs::{Array, Stream};

/// Runs an mlx-c operation that writes one array, and turns its status into a `Result`.
pub(crate) fn call(
    op: impl FnOnce(*mut mlx_sys::mlx_array, mlx_sys::mlx_stream) -> i32,
) -> Result<Array, Exception> {
    let stream = Stream::thread_local_or_default();
    // SAFETY: `mlx_array_new` makes an empty handle that the operation fills and `Array` owns.
    let mut result = unsafe { mlx_sys::mlx_array_new() };
    let status = op(&mut result, stream.as_ref().as_ptr());
    // SAFETY: the handle is live and has no other owner, also when the operation failed.
    let array = unsafe { Array::from_ptr(result) };
    if status == 0 {
        Ok(array)
    } else {
        // The message went to the error handler that mlx-rs installed on its first operation.
        Err(Exception::custom("MLX refused an operation"))
    }
}

/// `a[start..stop]` in every dimension, as a view.
pub(crate) fn slice(a: &Array, start: &[i32], stop: &[i32]) -> Result<Array, Exception> {
    assert_eq!((start.len(), stop.len()), (a.ndim(), a.ndim()), "one range a dimension");
    let strides = vec![1; start.len()];
    // SAFETY: the three arrays live until the call returns and have the lengths passed with
    // them; MLX copies them.
    call(|result, stream| unsafe {
        mlx_sys::mlx_slice(
            result,
            a.as_ptr(),
            start.as_ptr(),
            start.len(),
            stop.as_ptr(),
            stop.len(),
            strides.as_ptr(),
            strides.len(),
            stream,
        )
    })
}

/// Views of `a` before and from a position of one axis.
pub(crate) fn split(a: &Array, axis: usize, at: i32) -> Result<[Array; 2], Exception> {
    let origin = vec![0; a.ndim()];
    let (mut start, mut stop) = (origin.clone(), a.shape().to_vec());
    (start[axis], stop[axis]) = (at, at);
    Ok([slice(a, &origin, &stop)?, slice(a, &start, a.shape())?])
}

/// `a` with `a[start..stop]` replaced by `update`; in place when `a` is not shared.
pub(crate) fn slice_update(
    a: &Array,
    update: &Array,
    start: &[i32],
    stop: &[i32],
) -> Result<Array, Exception> {
    assert_eq!((start.len(), stop.len()), (a.ndim(), a.ndim()), "one range a dimension");
    let strides = vec![1; start.len()];
    // SAFETY: as in `slice`.
    call(|result, stream| unsafe {
        mlx_sys::mlx_slice_update(
            result,
            a.as_ptr(),
            update.as_ptr(),
            start.as_ptr(),
            start.len(),
            stop.as_ptr(),
            stop.len(),
            strides.as_ptr(),
            strides.len(),
            stream,
        )
    })
}

/// `a` with `a[i0[n], :, i2[n], :] = updates[n, 0, :, 0, :]` for every `n`; in place when `a` is not shared.
///
/// Shapes: `a` `[R, H, C, D]`, `i0` and `i2` `[N]`, `updates` `[N, 1, H, 1, D]`.
pub(crate) fn scatter_rows(a: &Array, i0: &Array, i2: &Array, updates: &Array) -> Result<Array, Exception> {
    let axes = [0, 2];
    let indices = [i0.as_ptr(), i2.as_ptr()];
    // SAFETY: the vector copies the two live handles and is freed after the call; `axes` lives
    // until the call returns.
    call(|result, stream| unsafe {
        let vector = mlx_sys::mlx_vector_array_new_data(indices.as_ptr(), indices.len());
        let status = mlx_sys::mlx_scatter(
            result,
            a.as_ptr(),
            vector,
            updates.as_ptr(),
            axes.as_ptr(),
            axes.len(),
            stream,
        );
        mlx_sys::mlx_vector_array_free(vector);
        status
    })
}

/// `a` with `a[r, columns[r, n]] += terms[r, n]` for every `r` and `n`. A single row is repeated for all.
pub(crate) fn add_at_columns(a: &Array, columns: &Array, terms: &Array) -> Result<Array, Exception> {
    // SAFETY: all three arrays live until the call returns.
    call(|result, stream| unsafe {
        mlx_sys::mlx_scatter_add_axis(result, a.as_ptr(), columns.as_ptr(), terms.as_ptr(), 1, stream)
    })
}

/// `a`, for operations that may start only when `earlier` is computed.
pub(crate) fn after(a: &Array, earlier: &Array) -> Result<Array, Exception> {
    // SAFETY: the vectors copy live handles and are freed after the calls; one input gives one output.
    call(|result, _| unsafe {
        let inputs = mlx_sys::mlx_vector_array_new_value(a.as_ptr());
        let dependencies = mlx_sys::mlx_vector_array_new_value(earlier.as_ptr());
        let mut outputs = mlx_sys::mlx_vector_array_new();
        let status = match mlx_sys::mlx_depends(&mut outputs, inputs, dependencies) {
            0 => mlx_sys::mlx_vector_array_get(result, outputs, 0),
            failed => failed,
        };
        for vector in [inputs, dependencies, outputs] {
            mlx_sys::mlx_vector_array_free(vector);
        }
        status
    })
}

/// The same if there is such an array.
pub(crate) fn after_any(a: Array, earlier: Option<&Array>) -> Result<Array, Exception> {
    match earlier {
        Some(earlier) => after(&a, earlier),
        None => Ok(a),
    }
}

/// Concatenates arrays; a single one stays as it is.
pub(crate) fn joined(arrays: &[Array], axis: i32) -> Result<Array, Exception> {
    match arrays {
        [one] => Ok(one.clone()),
        many => concatenate(many, axis),
    }
}

pub(crate) fn bitwise_xor(a: &Array, b: &Array) -> Result<Array, Exception> {
    // SAFETY: both arrays live until the call returns.
    call(|result, stream| unsafe { mlx_sys::mlx_bitwise_xor(result, a.as_ptr(), b.as_ptr(), stream) })
}

pub(crate) fn right_shift(a: &Array, bits: &Array) -> Result<Array, Exception> {
    // SAFETY: both arrays live until the call returns.
    call(|result, stream| unsafe { mlx_sys::mlx_right_shift(result, a.as_ptr(), bits.as_ptr(), stream) })
}
