//! A launch's buffers, as MLX passes them to a Metal kernel.

use mlx_rs::error::Exception;
use mlx_rs::{Array, Dtype};

use crate::runtime::device::data_address;
use crate::runtime::kernel::{Launch, Source};

/// MLX passes an input of fewer numbers in the `constant` address space.
const MIN_DEVICE_SIZE: usize = 8;
/// Alignment of Metal's widest vectors of 32-bit numbers.
const VECTOR_BYTES: usize = 16;

/// The form of a buffer's parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Parameter {
    Pointer,
    /// A small input.
    ConstantPointer,
    /// A scalar.
    Reference,
    Output,
}

#[derive(Debug)]
pub(super) struct Buffer {
    pub(super) name: String,
    pub(super) parameter: Parameter,
    pub(super) dtype: Dtype,
    shape: Vec<i32>,
    pub(super) strides: Vec<usize>,
    /// Bytes from an aligned address to its first item.
    offset: usize,
    /// An input's items in row-major order.
    pub(super) bytes: Vec<u8>,
}

impl Buffer {
    fn input(name: String, array: &Array, parameter: Parameter) -> Result<Self, Exception> {
        array.eval()?;
        let bytes = match array.size() {
            0 => Vec::new(),
            _ => {
                let packed = array.contiguous()?.reshape(&[-1])?.view::<u8>()?;
                packed.try_as_slice::<u8>().unwrap().to_vec()
            }
        };
        // On a CPU, MLX's allocations begin after a header, so they are measured against a new one.
        let allocation = Array::from_slice(&[0_u8; VECTOR_BYTES], &[VECTOR_BYTES as i32]);
        let offset = if bytes.is_empty() {
            0
        } else {
            data_address(array).wrapping_sub(data_address(&allocation)) % VECTOR_BYTES
        };
        Ok(Self {
            name,
            parameter,
            dtype: array.dtype(),
            shape: array.shape().to_vec(),
            strides: array.strides().to_vec(),
            offset,
            bytes,
        })
    }

    fn output(name: String, shape: &[i32], dtype: Dtype) -> Self {
        Self {
            name,
            parameter: Parameter::Output,
            dtype,
            shape: shape.to_vec(),
            strides: row_major_strides(shape),
            offset: 0,
            bytes: Vec::new(),
        }
    }

    fn is_row_contiguous(&self) -> bool {
        let expected = row_major_strides(&self.shape);
        (0..self.shape.len()).all(|axis| self.shape[axis] <= 1 || self.strides[axis] == expected[axis])
    }

    /// Its words on the command line of `main.cpp`.
    pub(super) fn arguments(&self) -> [String; 6] {
        let role = match self.parameter {
            Parameter::Output => "out",
            _ => "in",
        };
        [
            role.to_owned(),
            self.name.clone(),
            metal_type(self.dtype).1.to_string(),
            self.offset.to_string(),
            list(&self.shape),
            list(&self.strides),
        ]
    }
}

/// Each input, with its shape, strides and axes where the body names those, and then the outputs.
pub(super) fn of_launch(source: Source, launch: &Launch<'_>) -> Result<Vec<Buffer>, Exception> {
    assert_eq!(source.inputs.len(), launch.inputs.len());
    assert_eq!(source.outputs.len(), launch.outputs.len());
    let mut buffers = Vec::new();
    for (name, array) in source.inputs.iter().zip(launch.inputs) {
        let name = name.to_str().unwrap();
        let parameter = match (array.ndim(), array.size()) {
            (0, _) => Parameter::Reference,
            (_, ..MIN_DEVICE_SIZE) => Parameter::ConstantPointer,
            _ => Parameter::Pointer,
        };
        let input = Buffer::input(name.to_owned(), array, parameter)?;
        if !source.is_strided && !input.is_row_contiguous() {
            let fault = format!("strided input: MLX would copy `{name}` inside the launch");
            return Err(Exception::custom(fault));
        }
        buffers.push(input);
        for (suffix, numbers, parameter) in layout(array) {
            let name = format!("{name}_{suffix}");
            if source.body.contains(&name) {
                buffers.push(Buffer::input(name, &numbers, parameter)?);
            }
        }
    }
    for (name, (shape, dtype)) in source.outputs.iter().zip(launch.outputs) {
        buffers.push(Buffer::output(name.to_str().unwrap().to_owned(), shape, *dtype));
    }
    Ok(buffers)
}

/// What a kernel can ask about an evaluated input; nothing for a scalar.
fn layout(array: &Array) -> Vec<(&'static str, Array, Parameter)> {
    let axes = array.ndim() as i32;
    if axes == 0 {
        return Vec::new();
    }
    let strides: Vec<i64> = array.strides().iter().map(|stride| *stride as i64).collect();
    vec![
        ("shape", Array::from_slice(array.shape(), &[axes]), Parameter::Pointer),
        ("strides", Array::from_slice(&strides, &[axes]), Parameter::Pointer),
        ("ndim", Array::from_int(axes), Parameter::Reference),
    ]
}

fn row_major_strides(shape: &[i32]) -> Vec<usize> {
    let after = |axis: usize| shape[axis + 1..].iter().product::<i32>() as usize;
    (0..shape.len()).map(after).collect()
}

pub(super) fn list<T: ToString>(numbers: &[T]) -> String {
    numbers.iter().map(T::to_string).collect::<Vec<_>>().join(",")
}

/// Name and bytes of a type.
pub(super) fn metal_type(dtype: Dtype) -> (&'static str, usize) {
    match dtype {
        Dtype::Bfloat16 => ("bfloat16_t", 2),
        Dtype::Float16 => ("float16_t", 2),
        Dtype::Float32 => ("float", 4),
        Dtype::Bool => ("bool", 1),
        Dtype::Uint8 => ("uint8_t", 1),
        Dtype::Uint16 => ("uint16_t", 2),
        Dtype::Uint32 => ("uint32_t", 4),
        Dtype::Int32 => ("int32_t", 4),
        Dtype::Int64 => ("int64_t", 8),
        other => panic!("the emulator has no {other:?}"),
    }
}
