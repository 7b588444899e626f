//! Gives a launched kernel to clang as C++ for OpenCL, which checks the address spaces that the emulator erases.

use std::fs;
use std::process::Command;

use super::buffer::metal_type;
use super::compiler::installed_clang;
use super::translation::attributes;
use crate::runtime::kernel::{Launch, METAL_HEADER, Source};

/// Without OpenCL's extensions there is no generic address space, so a pointer without one is private.
const FLAGS: &str = "-fsyntax-only -xclcpp -cl-std=clc++2021 -cl-no-stdinc --target=spir64 \
                     -Xclang -cl-ext=-all,+__opencl_c_int64 -Wno-ignored-attributes";
const SHIM: &str = include_str!("../../../../tests/metal/opencl_shim.h");
/// What a body can ask about an input, and the type that MLX gives it.
const LAYOUT: [(&str, &str); 3] = [("shape", "int*"), ("strides", "int64_t*"), ("ndim", "int&")];

/// A source with the types and constants of one launch.
#[derive(Debug, Clone)]
pub(crate) struct Instance {
    pub(crate) source: Source,
    /// Definitions of `T` and the constants, since OpenCL has no templates of kernels.
    definitions: String,
    /// The type of each input's items, and whether it is a scalar.
    inputs: Vec<(&'static str, bool)>,
    outputs: Vec<&'static str>,
}

impl Instance {
    pub(super) fn new(source: Source, launch: &Launch<'_>) -> Self {
        let mut definitions = format!("typedef {} T;\n", metal_type(launch.dtype).0);
        for (name, value) in launch.constants {
            let name = name.to_str().unwrap();
            definitions.push_str(&format!("enum : int {{ {name} = {value} }};\n"));
        }
        let inputs = launch.inputs.iter();
        let inputs = inputs.map(|input| (metal_type(input.dtype()).0, input.ndim() == 0));
        Self {
            source,
            definitions,
            inputs: inputs.collect(),
            outputs: launch.outputs.iter().map(|(_, dtype)| metal_type(*dtype).0).collect::<Vec<_>>(),
        }
    }

    /// Returns clang's errors. `is_small` tells by name which inputs have so few numbers that they are `constant`.
    pub(crate) fn check(&self, is_small: impl Fn(&str) -> bool) -> Result<(), String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), self.to_opencl(is_small)).unwrap();
        let mut command = Command::new(installed_clang());
        let output = command.args(FLAGS.split_whitespace()).arg(file.path()).output();
        let output = output.unwrap_or_else(|error| panic!("cannot run clang: {error}"));
        if output.status.success() {
            Ok(())
        } else {
            Err(String::from_utf8_lossy(&output.stderr).into_owned())
        }
    }

    /// The signature follows MLX's `write_signature`, in `backend/common/metal_kernel.cpp`.
    fn to_opencl(&self, is_small: impl Fn(&str) -> bool) -> String {
        let (source, definitions) = (self.source, &self.definitions);
        let mut parameters = Vec::new();
        for (name, &(item, is_scalar)) in source.inputs.iter().zip(&self.inputs) {
            let name = name.to_str().unwrap();
            if is_scalar {
                parameters.push(format!("const constant {item}& {name}"));
                continue;
            }
            let space = if is_small(name) { "constant" } else { "device" };
            parameters.push(format!("const {space} {item}* {name}"));
            for (suffix, kind) in LAYOUT {
                let name = format!("{name}_{suffix}");
                if source.body.contains(&name) {
                    parameters.push(format!("const constant {kind} {name}"));
                }
            }
        }
        for (name, item) in source.outputs.iter().zip(&self.outputs) {
            parameters.push(format!("device {item}* {}", name.to_str().unwrap()));
        }
        parameters.extend(attributes(source).map(|(name, kind)| format!("{kind} {name}")));
        let (header, parameters, body) = (source.header, parameters.join(", "), source.body);
        format!(
            "{SHIM}{METAL_HEADER}\n\
             #line 1 \"header\"\n{header}\n\
             {definitions}__kernel void instance({parameters}) {{\n\
             #line 1 \"body\"\n{body}\n}}\n"
        )
    }
}
