//! Metal's paths on a CPU, for tests. The engine decides as on a Mac: bf16, queued steps, draws on the device, and Metal's
//! rules for chunks and drafts. Products are summed in f32 and then rounded, as Metal's kernels do.

use std::time::Duration;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use pomona_common::machine::selftest::FastPath;

use crate::runtime::timeline;

/// The value of [`DEVICE_VARIABLE`](crate::runtime::device::DEVICE_VARIABLE), and the reported back end. `:m1` or `:m5` after
/// it selects another chip's rules.
pub const NAME: &str = "metal-on-cpu";
/// Plants a fault in a fast path of the emulation, such as `joined-experts:crash`.
pub const FAULT_VARIABLE: &str = "POMONA_TEST_FAULT";
/// Matrices of more numbers are dequantised at load: a CPU's quantised products are too slow for a real model.
pub(crate) const MAX_QUANTIZED_NUMBERS: usize = 1 << 19;
const DEFAULT_GENERATION: u32 = 4;
/// Time that a slow path adds to a layer.
const DELAY: Duration = Duration::from_millis(50);
/// The same for each token of a large chunk, whose own time would hide [`DELAY`].
const TOKEN_DELAY: Duration = Duration::from_micros(500);
/// The same for a path that stalls or hangs.
const STALL: Duration = Duration::from_secs(10);
const HANG: Duration = Duration::from_mins(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Emulation {
    /// 4 for an M4.
    pub generation: u32,
    pub fault: Option<(FastPath, Fault)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    Wrong,
    Nan,
    Slow,
    Exception,
    Crash,
    /// Steps are slow without the path, so that it wins.
    Fast,
    /// Each layer takes seconds.
    Stall,
    /// A layer outlasts the node's watchdog.
    Hang,
}

impl Default for Emulation {
    fn default() -> Self {
        Self { generation: DEFAULT_GENERATION, fault: None }
    }
}

impl Emulation {
    /// Reads the values of the two variables; `None` if the device is another.
    pub fn parse(device: &str, fault: &str) -> Option<Self> {
        let generation = match device.strip_prefix(NAME)? {
            "" => DEFAULT_GENERATION,
            chip => chip.strip_prefix(":m")?.parse().ok()?,
        };
        let fault = match fault {
            "" => None,
            planted => Some(parse_fault(planted)?),
        };
        Some(Self { generation, fault })
    }
}

fn parse_fault(text: &str) -> Option<(FastPath, Fault)> {
    let (path, fault) = text.split_once(':')?;
    let fault = match fault {
        "wrong" => Fault::Wrong,
        "nan" => Fault::Nan,
        "slow" => Fault::Slow,
        "exception" => Fault::Exception,
        "crash" => Fault::Crash,
        "fast" => Fault::Fast,
        "stall" => Fault::Stall,
        "hang" => Fault::Hang,
        _ => return None,
    };
    Some((path.parse().ok()?, fault))
}

impl Fault {
    /// The output of a layer with this fault.
    pub(crate) fn apply(self, x: Array) -> Result<Array, Exception> {
        let times = |factor: f32| x.multiply(Array::from_f32(factor).as_dtype(x.dtype())?);
        match self {
            Self::Wrong => times(1.5),
            Self::Nan => times(f32::NAN),
            Self::Slow => {
                timeline::sleep(DELAY.max(TOKEN_DELAY * x.dim(0) as u32));
                Ok(x)
            }
            Self::Stall | Self::Hang => {
                timeline::sleep(if self == Self::Stall { STALL } else { HANG });
                Ok(x)
            }
            Self::Fast => Ok(x),
            Self::Exception => Err(Exception::custom("a planted exception")),
            Self::Crash => std::process::abort(),
        }
    }
}
