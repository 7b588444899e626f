//! Puts a kernel's source into a function template like the one that MLX generates.

use super::buffer::{Buffer, Parameter, metal_type};
use crate::runtime::kernel::{Launch, METAL_ATTRIBUTES, METAL_HEADER, Source};

/// The attributes that the emulator has, with their types.
const ATTRIBUTES: [(&str, &str); 11] = [
    ("thread_position_in_grid", "uint3"),
    ("thread_position_in_threadgroup", "uint3"),
    ("threadgroup_position_in_grid", "uint3"),
    ("threads_per_grid", "uint3"),
    ("threads_per_threadgroup", "uint3"),
    ("threadgroups_per_grid", "uint3"),
    ("thread_index_in_threadgroup", "uint"),
    ("thread_index_in_simdgroup", "uint"),
    ("simdgroup_index_in_threadgroup", "uint"),
    ("simdgroups_per_threadgroup", "uint"),
    ("threads_per_simdgroup", "uint"),
];
/// The declaration in the header's macro, and the same in C++.
const SHARED_FLOATS: (&str, &str) =
    ("threadgroup float name[count]", "auto& name = shim::shared_as<float[count]>(#name, __COUNTER__)");

/// The C++ of one instance. Lengths and strides are not part of it, so many launches share it.
pub(super) fn to_cpp(source: Source, launch: &Launch<'_>, buffers: &[Buffer]) -> String {
    let [template, instance] = template_lists(launch);
    let (mut parameters, mut arguments): (Vec<String>, Vec<String>) =
        buffers.iter().enumerate().map(bind).unzip();
    for (name, kind) in attributes(source) {
        parameters.push(format!("{kind} {name}"));
        arguments.push(format!("shim::attribute(arguments.{name})"));
    }
    let [parameters, arguments] = [parameters, arguments].map(|list| list.join(", "));
    let macros = METAL_HEADER.replace(SHARED_FLOATS.0, SHARED_FLOATS.1);
    let lines: Vec<String> = source.body.lines().enumerate().map(rewrite_line).collect();
    let (name, header, body) = (source.name.to_str().unwrap(), source.header, lines.join("\n"));
    format!(
        "#include \"metal_shim.h\"\n{macros}\n\
         #line 1 \"header\"\n{header}\
         template <{template}> void {name}({parameters}) {{\n\
         #line 1 \"body\"\n{body}\n}}\n\
         void shim::run_thread(const Thread& arguments) {{ ::{name}<{instance}>({arguments}); }}\n"
    )
}

/// The template's parameters, and its arguments in this launch.
fn template_lists(launch: &Launch<'_>) -> [String; 2] {
    let mut template = vec!["typename T".to_owned()];
    let mut instance = vec![metal_type(launch.dtype).0.to_owned()];
    for (name, value) in launch.constants {
        template.push(format!("int {}", name.to_str().unwrap()));
        instance.push(value.to_string());
    }
    [template, instance].map(|list| list.join(", "))
}

/// The attributes that MLX gives a source, with their types.
pub(super) fn attributes(source: Source) -> impl Iterator<Item = (&'static str, &'static str)> {
    let body = source.body;
    ATTRIBUTES.into_iter().filter(move |(name, _)| body.contains(*name) || METAL_ATTRIBUTES.contains(*name))
}

/// A buffer's parameter, and its argument.
fn bind((index, buffer): (usize, &Buffer)) -> (String, String) {
    let (name, item) = (&buffer.name, metal_type(buffer.dtype).0);
    let pointer = format!("({item}*)arguments.buffers[{index}]");
    match buffer.parameter {
        Parameter::Pointer => (format!("const {item}* {name}"), pointer),
        Parameter::ConstantPointer => {
            (format!("shim::ConstantPointer<{item}> {name}"), format!("{{{pointer}}}"))
        }
        Parameter::Reference => (format!("const {item}& {name}"), format!("*{pointer}")),
        Parameter::Output => (format!("{item}* {name}"), pointer),
    }
}

/// Turns `threadgroup TYPE a[N], b[M];` into references to shared memory, which no macro can.
fn rewrite_line((number, line): (usize, &str)) -> String {
    let Some(declaration) = line.trim_start().strip_prefix("threadgroup ") else {
        return line.to_owned();
    };
    let first = declaration.split(['[', '=', ';']).next().unwrap_or_default();
    if first.contains(['*', '&']) {
        return line.to_owned();
    }
    // Anything else would silently become private to each thread.
    let arrays = declaration.split_once("];").filter(|(arrays, _)| !arrays.contains(';'));
    let Some((arrays, rest)) = arrays else {
        return "#error declare threadgroup memory as arrays, in one line".to_owned();
    };
    let mut rewritten = format!("struct Shared{number} {{ {arrays}]; }};");
    for array in arrays.split("],") {
        let before_size = array.split('[').next().unwrap_or_default();
        let name = before_size.split_whitespace().last().unwrap_or_default();
        rewritten.push_str(&format!(
            " auto& {name} = shim::shared_as<decltype(Shared{number}::{name})>(\"{name}\", __COUNTER__);"
        ));
    }
    rewritten + rest
}
