//! Weights of mixtures of experts, in each form that files have them.

use mlx_rs::error::Exception;
use mlx_rs::{Array, Dtype};
use pomona_store::config::{Activation, ExpertsConfig};

use super::{LoadError, Source, check_shape, shape_error};
use crate::blocks::experts::{GateUp, Router, RouterScales, SharedExpert};
use crate::blocks::linear::{Joined, Weight};
use crate::blocks::{Experts, Linear};
use crate::models::decoder::Mlp;

impl Source {
    /// An MLP and experts side by side.
    pub(super) fn both(&mut self, layer: u32, width: u32, config: &ExpertsConfig) -> Result<Mlp, LoadError> {
        let hidden = self.config.hidden_size;
        let path = format!("model.layers.{layer}");
        let (gate_up, down) = self.dense(&format!("{path}.mlp"), width)?;
        let mut experts = self.experts(&path, config)?;
        let scale = Array::from_f32((hidden as f32).powf(-0.5)).as_dtype(self.backend.dtype)?;
        experts.router.scales = Some(RouterScales {
            norm: self.vector(&format!("{path}.router.scale"), hidden)?.multiply(scale)?,
            eps: self.config.rms_norm_eps,
            of_experts: self.vector(&format!("{path}.router.per_expert_scale"), config.count)?,
        });
        let mut norm = |name: &str| self.norm(&format!("{path}.{name}.weight"), hidden);
        Ok(Mlp::Both {
            gate_up,
            down,
            experts: Box::new(experts),
            norms: Box::new([
                norm("pre_feedforward_layernorm_2")?,
                norm("post_feedforward_layernorm_2")?,
                norm("post_feedforward_layernorm_1")?,
            ]),
        })
    }

    pub(super) fn experts(&mut self, path: &str, config: &ExpertsConfig) -> Result<Experts, LoadError> {
        self.transpose_experts(path, config)?;
        self.split_gate_and_up(path)?;
        let hidden = self.config.hidden_size;
        let input = config.latent_width.unwrap_or(hidden);
        Ok(Experts {
            router: self.router(path, config)?,
            gate_up: self.gate_up(path, config.count, [config.width, input])?,
            down: self.of_all(path, "down_proj", config.count, [input, config.width])?,
            latent: match config.latent_width {
                Some(latent) => Some([
                    self.linear(&format!("{path}.fc1_latent_proj"), latent, hidden)?,
                    self.linear(&format!("{path}.fc2_latent_proj"), hidden, latent)?,
                ]),
                None => None,
            },
            activation: self.config.activation,
            shared: match config.shared_width {
                Some(width) => Some(self.shared(path, width)?),
                None => None,
            },
        })
    }

    fn router(&mut self, path: &str, config: &ExpertsConfig) -> Result<Router, LoadError> {
        let is_there = |name: &&str| self.tensors.contains_key(&format!("{path}.{name}.weight"));
        let name = ["router", "router.proj"].into_iter().find(is_there).unwrap_or("gate");
        Ok(Router {
            scores: self.linear(&format!("{path}.{name}"), config.count, self.config.hidden_size)?,
            scales: None,
            softcap: config.router_softcap,
            routing: config.routing,
            choice_bias: match self.tensors.remove(&format!("{path}.gate.e_score_correction_bias")) {
                Some(bias) => {
                    check_shape(path, bias.shape(), &[config.count as i32])?;
                    Some(bias.as_dtype(Dtype::Float32)?)
                }
                None => None,
            },
            excludes_other_groups: config.excludes_other_groups,
            active: config.active as i32,
            is_normalised: config.is_normalised,
        })
    }

    fn gate_up(&mut self, path: &str, count: u32, [width, input]: [u32; 2]) -> Result<GateUp, LoadError> {
        if self.config.activation == Activation::Relu2 {
            return Ok(GateUp::Ungated(self.of_all(path, "up_proj", count, [width, input])?));
        }
        // mlx-vlm saves Laguna's experts joined already.
        if self.tensors.contains_key(&format!("{path}.switch_mlp.gate_up_proj.weight")) {
            return Ok(GateUp::Joined(self.of_all(path, "gate_up_proj", count, [2 * width, input])?));
        }
        let gate = self.of_all(path, "gate_proj", count, [width, input])?;
        let up = self.of_all(path, "up_proj", count, [width, input])?;
        Ok(GateUp::new(gate, up, &self.backend)?)
    }

    fn shared(&mut self, path: &str, width: u32) -> Result<SharedExpert, LoadError> {
        let (own, hidden) = (format!("{path}.shared_expert"), self.config.hidden_size);
        let (gate_up, down) = if self.config.activation == Activation::Relu2 {
            let up = self.linear(&format!("{own}.up_proj"), width, hidden)?;
            let down = self.linear(&format!("{own}.down_proj"), hidden, width)?;
            (Joined::new(vec![up], self.backend.dtype)?, down)
        } else {
            self.dense(&own, width)?
        };
        let gate = format!("{path}.shared_expert_gate");
        let share = if self.tensors.contains_key(&format!("{gate}.weight")) {
            Some(self.linear(&gate, 1, hidden)?)
        } else {
            None
        };
        Ok(SharedExpert { gate_up, down, share })
    }

    /// One layer of all experts. Folders that MLX made have them in one tensor, others one by one.
    fn of_all(
        &mut self,
        path: &str,
        name: &str,
        count: u32,
        [out, input]: [u32; 2],
    ) -> Result<Linear, LoadError> {
        let joined =
            ["switch_mlp", "experts", "experts.switch_glu"].map(|part| format!("{path}.{part}.{name}"));
        let is_there = |joined: &&String| self.tensors.contains_key(&format!("{joined}.weight"));
        let Some(joined) = joined.iter().find(is_there) else {
            let one = |expert| self.weight(&format!("{path}.experts.{expert}.{name}"), out, input);
            let all = (0..count).map(one).collect::<Result<Vec<_>, _>>()?;
            let weight = Weight::stack(&all.iter().collect::<Vec<_>>())?.split(count as i32)?;
            return Ok(Linear::new(weight, None));
        };
        for part in ["weight", "scales", "biases"] {
            if let Some(tensor) = self.tensors.get_mut(&format!("{joined}.{part}")) {
                let want = [count as i32, out as i32];
                let columns = match tensor.shape() {
                    [first, second, columns] if [*first, *second] == want => *columns,
                    got => return Err(shape_error(joined, got, &want)),
                };
                *tensor = tensor.reshape(&[want[0] * want[1], columns])?;
            }
        }
        let weight = self.weight(joined, count * out, input)?.split(count as i32)?;
        let bias = match self.tensors.remove(&format!("{joined}.bias")) {
            Some(bias) if bias.shape() == [count as i32, out as i32] => {
                Some(bias.as_dtype(self.backend.dtype)?)
            }
            Some(bias) => return Err(shape_error(joined, bias.shape(), &[count as i32, out as i32])),
            None => None,
        };
        Ok(Linear::new(weight, bias))
    }

    /// Qwen3-VL's makers save each expert as `[input, output]`. No sizes make both shapes fit either order.
    fn transpose_experts(&mut self, path: &str, config: &ExpertsConfig) -> Result<(), Exception> {
        let [count, hidden, width] =
            [config.count, self.config.hidden_size, config.width].map(|size| size as i32);
        let transposed = [
            (format!("{path}.experts.gate_up_proj"), [count, hidden, 2 * width]),
            (format!("{path}.experts.down_proj"), [count, width, hidden]),
        ];
        let is_there = |(name, shape): &(String, [i32; 3])| {
            self.tensors.get(name).is_some_and(|tensor| tensor.shape() == shape)
        };
        // Those of gpt-oss have gate and up in turns.
        if config.have_biases || !transposed.iter().all(is_there) {
            return Ok(());
        }
        for (name, _) in &transposed {
            if let Some(tensor) = self.tensors.get_mut(name) {
                *tensor = tensor.swap_axes(1, 2)?;
            }
        }
        Ok(())
    }

    /// Others than MLX save both first products as one. Gives them the form of MLX: gpt-oss has their rows in turns, and
    /// quantised numbers byte by byte.
    fn split_gate_and_up(&mut self, path: &str) -> Result<(), Exception> {
        let parts = [("", ".weight"), ("_blocks", ".weight"), ("_scales", ".scales"), ("_bias", ".bias")];
        for (part, its) in parts {
            let words = |tensor: Array| match part {
                "_blocks" => tensor.view::<u32>()?.flatten(-2, None),
                _ => Ok(tensor),
            };
            if let Some(down) = self.tensors.remove(&format!("{path}.experts.down_proj{part}")) {
                let name = format!("{path}.experts.down_proj{its}");
                self.tensors.insert(name, words(down)?);
            }
            let Some(both) = self.tensors.remove(&format!("{path}.experts.gate_up_proj{part}")) else {
                continue;
            };
            let both = words(both)?;
            // MLX refuses a tensor without this axis below.
            let height = both.shape().get(1).copied().unwrap_or(0);
            for (nth, name) in [(0, "gate_proj"), (1, "up_proj")] {
                let rows: Vec<i32> = match part {
                    "" => (nth * height / 2..(nth + 1) * height / 2).collect(),
                    _ => (nth..height).step_by(2).collect(),
                };
                let rows = Array::from_slice(&rows, &[rows.len() as i32]);
                let name = format!("{path}.experts.{name}{its}");
                self.tensors.insert(name, both.take_axis(rows, 1)?);
            }
        }
        Ok(())
    }
}
