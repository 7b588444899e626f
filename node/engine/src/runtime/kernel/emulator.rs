//! Runs a kernel's Metal source on the CPU, and checks each of its memory accesses (`tests/metal/`).
//!
//! On a Mac, a launch without faults then runs on the GPU too, and the test gets the GPU's outputs.

mod address_spaces;
mod buffer;
mod compiler;
#[cfg(test)]
pub(crate) mod tests;
mod translation;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::rc::Rc;

use mlx_rs::error::Exception;
use mlx_rs::transforms::eval;
use mlx_rs::{Array, Device, Dtype};
use pomona_store::digest;
use tempfile::TempDir;

use super::{Kernel, Launch, Launcher, Source};
use crate::runtime::device::{self, DeviceKind};
pub(crate) use address_spaces::Instance;
use buffer::Buffer;
use compiler::Compiler;

/// With this variable, launches must run on Metal, even if all else computes on the CPU.
const METAL_VARIABLE: &str = "POMONA_TEST_METAL";
/// Names a folder for the Metal source of each launch in bf16, which a hosted Mac can compile but not run.
const SOURCES_VARIABLE: &str = "POMONA_TEST_BF16_SOURCES";

/// Counts of an input's bytes in one launch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Loads {
    /// Bytes loaded by all threads together.
    pub(crate) total: u64,
    /// Bytes loaded at least once.
    pub(crate) distinct: u64,
    /// Most loads of one byte.
    pub(crate) most: u64,
    /// Strides of the array that was passed, which tell a view from a copy.
    pub(crate) strides: Vec<usize>,
}

/// Makes kernels, and records their launches.
#[derive(Debug, Clone)]
pub(crate) struct Emulator(Rc<State>);

#[derive(Debug)]
struct State {
    compiler: Compiler,
    /// Holds the buffers of the current launch.
    folder: TempDir,
    gpu: Option<Gpu>,
    record: RefCell<Record>,
}

#[derive(Debug, Clone, Copy)]
struct Gpu {
    has_bf16: bool,
}

#[derive(Debug, Default)]
struct Record {
    launched: Vec<String>,
    launched_on_metal: Vec<String>,
    instances: Vec<Instance>,
    loads: BTreeMap<String, Loads>,
}

/// A fault that the emulator finds is the launch's error, and begins with its kind: `race`, `out of bounds`, ….
#[derive(Debug)]
struct EmulatedKernel {
    state: Rc<State>,
    source: Source,
}

impl Source {
    /// The same with a planted fault.
    pub(crate) fn replacing(self, old: &str, new: &str) -> Self {
        let count = self.header.matches(old).count() + self.body.matches(old).count();
        assert_eq!(count, 1, "`{old}` must occur once");
        Self {
            header: self.header.replace(old, new).leak(),
            body: self.body.replace(old, new).leak(),
            ..self
        }
    }
}

impl Gpu {
    fn detect() -> Option<Self> {
        let is_required = std::env::var_os(METAL_VARIABLE).is_some();
        if DeviceKind::detect() != DeviceKind::Metal && !is_required {
            return None;
        }
        let name = device::gpu_name().filter(|_| cfg!(target_os = "macos"));
        let name = name.unwrap_or_else(|| panic!("{METAL_VARIABLE} is set, but MLX finds no Metal device"));
        Some(Self { has_bf16: !name.contains("Paravirtual") })
    }

    fn takes(self, launch: &Launch<'_>) -> bool {
        self.has_bf16 || !uses_bf16(launch)
    }
}

fn uses_bf16(launch: &Launch<'_>) -> bool {
    let inputs = launch.inputs.iter().map(|input| input.dtype());
    let outputs = launch.outputs.iter().map(|(_, dtype)| *dtype);
    inputs.chain(outputs).chain([launch.dtype]).any(|dtype| dtype == Dtype::Bfloat16)
}

impl Emulator {
    pub(crate) fn new() -> Self {
        Self::with(Compiler::new(), Gpu::detect())
    }

    /// Compiles with clang, whose checks differ from g++'s.
    pub(crate) fn like_a_mac() -> Self {
        Self::with(Compiler::like_a_mac(), None)
    }

    fn with(compiler: Compiler, gpu: Option<Gpu>) -> Self {
        Self(Rc::new(State {
            compiler,
            folder: tempfile::tempdir().unwrap(),
            gpu,
            record: RefCell::default(),
        }))
    }

    pub(crate) fn kernel(&self, source: Source) -> Rc<dyn Launcher> {
        Rc::new(EmulatedKernel { state: Rc::clone(&self.0), source })
    }

    /// The loads of the last launch that had an input of this name.
    pub(crate) fn loads(&self, input: &str) -> Loads {
        let loads = self.0.record.borrow().loads.get(input).cloned();
        loads.unwrap_or_else(|| panic!("no launch had an input `{input}`"))
    }

    /// The kernel's name for each launch without a fault.
    pub(crate) fn launched(&self) -> Vec<String> {
        self.0.record.borrow().launched.clone()
    }

    /// The same for those that ran on the GPU too; `None` if launches stay on the CPU.
    pub(crate) fn launched_on_metal(&self) -> Option<Vec<String>> {
        let record = self.0.record.borrow();
        self.0.gpu.map(|_| record.launched_on_metal.clone())
    }

    /// The instance of each launch without a fault.
    pub(crate) fn instances(&self) -> Vec<Instance> {
        self.0.record.borrow().instances.clone()
    }
}

impl EmulatedKernel {
    fn name(&self) -> String {
        self.source.name.to_str().unwrap().to_owned()
    }

    /// Leaves the outputs in the folder.
    fn emulate(&self, launch: &Launch<'_>) -> Result<(), Exception> {
        let folder = self.state.folder.path();
        let buffers = buffer::of_launch(self.source, launch)?;
        let text = translation::to_cpp(self.source, launch, &buffers);
        let mut command = Command::new(self.state.compiler.program(&text)?);
        command.args([buffer::list(&launch.grid), buffer::list(&launch.group)]);
        for buffer in &buffers {
            fs::write(folder.join(&buffer.name), &buffer.bytes).unwrap();
            command.args(buffer.arguments());
        }
        let output = command.current_dir(folder).output().unwrap();
        if !output.status.success() {
            let fault = String::from_utf8_lossy(&output.stderr);
            return Err(Exception::custom(format!("{fault}; {}", output.status)));
        }
        self.export(launch, &buffers);
        let mut record = self.state.record.borrow_mut();
        record.launched.push(self.name());
        record.instances.push(Instance::new(self.source, launch));
        for (line, buffer) in String::from_utf8_lossy(&output.stdout).lines().zip(&buffers) {
            record.loads.insert(buffer.name.clone(), loads_of(line, buffer));
        }
        Ok(())
    }

    fn export(&self, launch: &Launch<'_>, buffers: &[Buffer]) {
        let folder = std::env::var_os(SOURCES_VARIABLE).map(PathBuf::from);
        if let Some(folder) = folder.filter(|_| uses_bf16(launch)) {
            let text = translation::to_metal(self.source, launch, buffers);
            let file = format!("{}-{}.metal", self.name(), digest::of_bytes(text.as_bytes()));
            fs::create_dir_all(&folder).unwrap();
            fs::write(folder.join(file), text).unwrap();
        }
    }

    fn emulated_outputs(&self, launch: &Launch<'_>) -> Result<Vec<Array>, Exception> {
        let mut arrays = Vec::new();
        for (name, (shape, dtype)) in self.source.outputs.iter().zip(launch.outputs) {
            let bytes = fs::read(self.state.folder.path().join(name.to_str().unwrap())).unwrap();
            let bytes = Array::from_slice(&bytes, &[bytes.len() as i32]);
            arrays.push(bytes.view_dtype(*dtype)?.reshape(shape)?);
        }
        Ok(arrays)
    }

    fn run_on_metal(&self, launch: &Launch<'_>) -> Result<Vec<Array>, Exception> {
        let kernel = Kernel::new(self.source, true).expect("a kernel for Metal");
        let outputs = mlx_rs::with_device(Device::gpu(), || kernel.apply(launch))?;
        eval(&outputs)?;
        self.state.record.borrow_mut().launched_on_metal.push(self.name());
        Ok(outputs)
    }
}

impl Launcher for EmulatedKernel {
    fn apply(&self, launch: &Launch<'_>) -> Result<Vec<Array>, Exception> {
        self.emulate(launch)?;
        match self.state.gpu.is_some_and(|gpu| gpu.takes(launch)) {
            true => self.run_on_metal(launch),
            false => self.emulated_outputs(launch),
        }
    }
}

/// Parses a line `NAME TOTAL DISTINCT MOST`.
fn loads_of(line: &str, buffer: &Buffer) -> Loads {
    let words: Vec<&str> = line.split(' ').collect();
    assert_eq!(words[0], buffer.name);
    Loads {
        total: words[1].parse().unwrap(),
        distinct: words[2].parse().unwrap(),
        most: words[3].parse().unwrap(),
        strides: buffer.strides.clone(),
    }
}
