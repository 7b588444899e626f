//! Element-wise graphs of several arrays, which a GPU computes in one pass over memory.

use std::cell::RefCell;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::transforms::compile::compile;
use pomona_common::machine::selftest::FastPath;

use crate::runtime::backend::Backend;

type Graph<const INPUTS: usize> = fn([&Array; INPUTS]) -> Result<Array, Exception>;
type Kernel = Box<dyn FnMut(&[Array]) -> Result<Vec<Array>, Exception>>;

/// A graph that is compiled once for all shapes, so it must not read them. MLX's compile cache belongs to the thread,
/// so each graph lives in a `thread_local!`.
pub(crate) struct CompiledGraph<const INPUTS: usize> {
    graph: Graph<INPUTS>,
    kernel: RefCell<Kernel>,
}

impl<const INPUTS: usize> CompiledGraph<INPUTS> {
    pub(crate) fn new(graph: Graph<INPUTS>) -> Self {
        let traced = move |inputs: &[Array]| -> Result<Vec<Array>, Exception> {
            Ok(vec![graph(std::array::from_fn(|nth| &inputs[nth]))?])
        };
        Self { graph, kernel: RefCell::new(Box::new(compile(traced, true))) }
    }

    /// Runs the plain operations where the back end compiles nothing.
    pub(crate) fn apply(&self, inputs: [&Array; INPUTS], backend: &Backend) -> Result<Array, Exception> {
        if !backend.uses(FastPath::CompiledActivations) {
            return (self.graph)(inputs);
        }

        let mut outputs = self.kernel.borrow_mut()(&inputs.map(Array::clone))?;
        outputs.pop().ok_or_else(|| Exception::custom("a compiled graph without a result"))
    }
}
