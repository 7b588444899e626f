use std::assert_matches;
use std::cell::Cell;

use mlx_rs::Dtype;
use mlx_rs::ops::zeros_dtype;
use pomona_store::ModelFolder;

use super::*;
use crate::fixtures::tiny_path;
use crate::models::decoder::Mixer;
use crate::runtime::kernel::Launch;
use crate::runtime::kernel::emulator::Emulator;

/// Launches in one round of the check: one for each group of its steps, and one that takes back drafts.
const LAUNCHES: usize = 8;

/// The first recurrent layer of a tiny Qwen3.5, on a back end that uses kernels.
struct Fixture {
    layer: GatedDelta,
    model: DecoderConfig,
    backend: Backend,
}

impl Fixture {
    fn new(dtype: Dtype) -> Self {
        let backend = Backend { dtype, has_kernels: false, ..Backend::detect() };
        let path = tiny_path("qwen3_5");
        let mut decoder = crate::models::loader::load(&ModelFolder::open(&path).unwrap(), &backend).unwrap();
        let Mixer::Delta(layer) = decoder.layers.remove(0).mixer else {
            panic!("the first layer is recurrent");
        };
        Self { layer: *layer, model: decoder.config, backend: Backend { has_kernels: true, ..backend } }
    }

    fn check(&mut self, kernel: Rc<dyn Launcher>) -> CheckedKernel {
        check::run(&mut self.layer, kernel, &self.model, &self.backend);
        self.layer.kernel().clone()
    }

    fn assert_ready(&mut self, kernel: Rc<dyn Launcher>) {
        let checked = self.check(kernel);
        assert_matches!(checked, CheckedKernel::Ready(_));
    }

    fn assert_wrong(&mut self, kernel: Rc<dyn Launcher>, expected: &str) {
        match self.check(kernel) {
            CheckedKernel::Wrong(reason) => assert!(reason.contains(expected), "{reason}, not {expected}"),
            status => panic!("{status:?}, not {expected}"),
        }
    }

    /// Launches of `spy` while the layer takes back drafts on this back end.
    fn launches(&self, spy: &Spy, backend: &Backend) -> usize {
        let recurrence = &self.layer.recurrence;
        let config = &recurrence.config;
        let zeros = |shape: &[u32]| {
            let shape: Vec<i32> = shape.iter().map(|dim| *dim as i32).collect();
            zeros_dtype(&shape, Dtype::Float32).unwrap()
        };
        let mixed = zeros(&[1, 3, config.channels()]);
        let rates = zeros(&[1, 3, 2 * config.value_heads]);
        let state = zeros(&[1, config.value_heads, config.value_dim, config.key_dim]);
        let before = spy.launches.get();
        recurrence.state_after(2, &mixed, &rates, &state, backend).unwrap();
        spy.launches.get() - before
    }
}

/// Counts the launches of a kernel, and multiplies the new state of one of them.
#[derive(Debug)]
struct Spy {
    kernel: Rc<dyn Launcher>,
    launches: Cell<usize>,
    /// Index of the launch, and the factor.
    fault: Option<(usize, f32)>,
}

impl Spy {
    fn new(emulator: &Emulator, fault: Option<(usize, f32)>) -> Rc<Self> {
        Rc::new(Self { kernel: emulator.kernel(fused::SOURCE), launches: Cell::new(0), fault })
    }
}

impl Launcher for Spy {
    fn apply(&self, launch: &Launch<'_>) -> Result<Vec<Array>, Exception> {
        let index = self.launches.replace(self.launches.get() + 1);
        let mut outputs = self.kernel.apply(launch)?;
        if let Some((_, factor)) = self.fault.filter(|(at, _)| *at == index) {
            outputs[1] = outputs[1].multiply(Array::from_f32(factor))?;
        }
        Ok(outputs)
    }
}

#[test]
fn the_kernel_passes_its_check_and_runs_only_where_the_backend_uses_it() {
    let emulator = Emulator::new();
    let mut in_16_bits = Fixture::new(Dtype::Bfloat16);
    in_16_bits.assert_ready(emulator.kernel(fused::SOURCE));

    let mut fixture = Fixture::new(Dtype::Float32);
    assert_matches!(fixture.layer.kernel(), CheckedKernel::Absent);
    let spy = Spy::new(&emulator, None);
    fixture.assert_ready(spy.clone());
    assert_eq!(spy.launches.get(), check::ROUNDS * LAUNCHES);
    let switched_off = fixture.backend.clone().without([FastPath::DeltaKernel]);
    assert_eq!(fixture.launches(&spy, &switched_off), 0);
    assert_eq!(fixture.launches(&spy, &fixture.backend), 1);
}

#[test]
fn a_wrong_kernel_fails_its_check_and_never_runs_again() {
    let emulator = Emulator::new();
    let mut fixture = Fixture::new(Dtype::Float32);
    for (old, new, reason) in [
        ("head / (HEADS / KEY_HEADS)", "head % KEY_HEADS", "prefill has a relative error"),
        ("token = first_token + t", "token = done + t", "a batch has a relative error"),
        ("long(row) * len + done", "long(row) * len + done + 1", "out of bounds"),
    ] {
        fixture.assert_wrong(emulator.kernel(fused::SOURCE.replacing(old, new)), reason);
    }
    for (launch, factor, reason) in [
        // The launch that takes back drafts.
        (5, f32::NAN, "a batch is not finite"),
        (check::ROUNDS * LAUNCHES - 1, 1.05, "the last state has a relative error of 0.05"),
    ] {
        let spy = Spy::new(&emulator, Some((launch, factor)));
        fixture.assert_wrong(spy.clone(), reason);
        assert_eq!(fixture.launches(&spy, &fixture.backend), 0);
    }

    // Damaged weights prove nothing about the kernel.
    fixture.layer.norm = fixture.layer.norm.multiply(Array::from_f32(f32::NAN)).unwrap();
    let checked = fixture.check(emulator.kernel(fused::SOURCE));
    assert_matches!(checked, CheckedKernel::Absent);
}

#[test]
fn only_heads_that_the_lanes_divide_fit_the_kernel() {
    let fits = |key_dim, value_dim| {
        fused::fits(&DeltaConfig {
            key_heads: 2,
            value_heads: 4,
            key_dim,
            value_dim,
            kernel: 4,
            has_sigmoid_gate: false,
        })
    };
    assert!(fits(128, 128) && fits(96, 24));
    assert!(!fits(48, 16) && !fits(256, 16) && !fits(32, 12));
}
