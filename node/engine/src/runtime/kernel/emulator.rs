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
use std::process::Command;
use std::rc::Rc;

use mlx_rs::error::Exception;
use mlx_rs::transforms::eval;
use mlx_rs::{Array, Device};
use tempfile::TempDir;

use super::{Kernel, Launch, Launcher, Source};
use crate::runtime::device::{self, DeviceKind};
pub(crate) use address_spaces::Instance;
use buffer::Buffer;
use compiler::Compiler;

/// With this variable, launches must run on Metal, even if all else computes on the CPU.
const METAL_VARIABLE: &str = "POMONA_TEST_METAL";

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
    runs_on_metal: bool,
    record: RefCell<Record>,
}

#[derive(Debug, Default)]
struct Record {
    launched: Vec<String>,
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

/// Panics if Metal is required and missing, so that no test passes on the CPU instead.
fn detect_metal() -> bool {
    let is_required = std::env::var_os(METAL_VARIABLE).is_some();
    if DeviceKind::detect() != DeviceKind::Metal && !is_required {
        return false;
    }

    let has_device = cfg!(target_os = "macos") && device::gpu_name().is_some();
    assert!(has_device, "{METAL_VARIABLE} is set, but MLX finds no Metal device");
    true
}

impl Emulator {
    pub(crate) fn new() -> Self {
        Self::with(Compiler::new(), detect_metal())
    }

    /// Compiles with clang, whose checks differ from g++'s.
    pub(crate) fn like_a_mac() -> Self {
        Self::with(Compiler::like_a_mac(), false)
    }

    fn with(compiler: Compiler, runs_on_metal: bool) -> Self {
        Self(Rc::new(State {
            compiler,
            folder: tempfile::tempdir().unwrap(),
            runs_on_metal,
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

        let mut record = self.state.record.borrow_mut();
        record.launched.push(self.name());
        record.instances.push(Instance::new(self.source, launch));
        for (line, buffer) in String::from_utf8_lossy(&output.stdout).lines().zip(&buffers) {
            record.loads.insert(buffer.name.clone(), loads_of(line, buffer));
        }
        Ok(())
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
        Ok(outputs)
    }
}

impl Launcher for EmulatedKernel {
    fn apply(&self, launch: &Launch<'_>) -> Result<Vec<Array>, Exception> {
        self.emulate(launch)?;
        if self.state.runs_on_metal { self.run_on_metal(launch) } else { self.emulated_outputs(launch) }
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
