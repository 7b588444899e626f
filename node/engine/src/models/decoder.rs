//! Decoders out of the shared blocks, by the configuration of a model.

pub mod images;
pub(crate) mod mtp;
mod stage;
mod streams;

use std::collections::BTreeSet;
use std::ops::Range;

use mlx_rs::error::Exception;
use mlx_rs::fast::rms_norm;
use mlx_rs::ops::tanh;
use mlx_rs::{Array, Dtype};
use pomona_common::vision::is_image_id;
use pomona_sched::KvSlot;
use pomona_store::DecoderConfig;

use crate::blocks::activation::{gated, relu2};
use crate::blocks::linear::Joined;
use crate::blocks::streams::{StreamGates, first_streams};
use crate::blocks::{Embedding, Experts, Linear, Rope};
use crate::kv::KvSlabs;
use crate::kv::state_write::StateInputs;
use crate::layers::conv::{ShortConv, past_after};
use crate::layers::delta::GatedDelta;
use crate::layers::latent_attention::LatentAttention;
use crate::layers::linear_attention::LinearAttention;
use crate::layers::ngrams::Ngrams;
use crate::layers::self_attention::SelfAttention;
use crate::layers::states::States;
use crate::pass::{Feed, Pass, Pieces, Span, Window};
use crate::runtime::backend::Backend;
use crate::runtime::timeline;
pub(crate) use mtp::MtpHead;

/// Layers after which a CPU starts to compute. A GPU gets its pass as a whole: more starts cost more than they gain.
const LAYERS_PER_EVAL: usize = 4;

/// Weights of a model, ready to run.
#[derive(Debug)]
pub struct Decoder {
    pub(crate) config: DecoderConfig,
    pub(crate) backend: Backend,
    pub(crate) embedding: Embedding,
    pub(crate) layers: Vec<Layer>,
    pub(crate) norm: Array,
    /// Joins several residual streams after that norm.
    pub(crate) last_gates: Option<Box<StreamGates>>,
    /// `None` when the embedding serves as head.
    pub(crate) head: Option<Linear>,
    /// A reranker's vector whose product with a last hidden state is the logit of `yes` less that of `no`.
    pub(crate) yes_no_direction: Option<Vec<f32>>,
    /// Rope of most layers, and that of sliding-window layers where they have their own.
    pub(crate) ropes: Vec<Rope>,
    pub(crate) per_layer_embeddings: Option<PerLayerEmbeddings>,
    pub(crate) mtp_head: Option<Box<MtpHead>>,
}

#[derive(Debug)]
pub(crate) struct Layer {
    pub(crate) input_norm: Array,
    pub(crate) mixer: Mixer,
    /// Norm before the MLP.
    pub(crate) mlp_norm: Array,
    pub(crate) mlp: Mlp,
    /// Norms after attention and after the MLP, if any.
    pub(crate) output_norms: Option<[Array; 2]>,
    /// How it uses its per-layer embeddings.
    pub(crate) per_layer_input: Option<PerLayerInput>,
    /// Factor of all that it gives.
    pub(crate) scalar: Option<Array>,
    /// Gates of the mixer and of the MLP, in a model with several residual streams.
    pub(crate) gates: Option<Box<[StreamGates; 2]>>,
    pub(crate) ngrams: Option<Box<Ngrams>>,
}

/// Adds per-layer embeddings to a layer (Gemma 3n and 4).
#[derive(Debug)]
pub(crate) struct PerLayerInput {
    pub(crate) gate: Linear,
    pub(crate) projection: Linear,
    pub(crate) norm: Array,
}

/// Per-layer embeddings of tokens, looked up and computed from their embeddings.
#[derive(Debug)]
pub(crate) struct PerLayerEmbeddings {
    pub(crate) embedding: Embedding,
    pub(crate) projection: Linear,
    pub(crate) norm: Array,
}

/// Part of a layer that combines tokens.
#[derive(Debug)]
pub(crate) enum Mixer {
    Attention(Box<SelfAttention>),
    Latent(Box<LatentAttention>),
    Delta(Box<GatedDelta>),
    Linear(Box<LinearAttention>),
    Conv(Box<ShortConv>),
    Absent,
}

/// What follows the attention of a layer.
#[derive(Debug)]
pub(crate) enum Mlp {
    Dense {
        gate_up: Joined,
        down: Linear,
    },
    /// With the square of ReLU between its two products.
    Ungated {
        up: Linear,
        down: Linear,
    },
    Experts(Box<Experts>),
    /// Both, each with norms of its own.
    Both {
        gate_up: Joined,
        down: Linear,
        experts: Box<Experts>,
        /// Norms before the experts, after them, and after the dense MLP.
        norms: Box<[Array; 3]>,
    },
    Absent,
}

impl Layer {
    /// All arrays that products read, to evaluate them.
    pub(crate) fn arrays(&self) -> Vec<&Array> {
        let mut arrays = match &self.mixer {
            Mixer::Attention(attention) => attention.arrays(),
            Mixer::Delta(delta) => delta.arrays(),
            Mixer::Latent(latent) => latent.arrays(),
            Mixer::Linear(linear) => linear.arrays(),
            Mixer::Conv(conv) => conv.arrays(),
            Mixer::Absent => Vec::new(),
        };
        match &self.mlp {
            Mlp::Dense { gate_up, down } => arrays.extend([gate_up.arrays(), down.arrays()].concat()),
            Mlp::Ungated { up, down } => arrays.extend([up.arrays(), down.arrays()].concat()),
            Mlp::Absent => {}
            Mlp::Experts(experts) => arrays.extend(experts.arrays()),
            Mlp::Both { gate_up, down, experts, .. } => {
                arrays.extend([gate_up.arrays(), down.arrays(), experts.arrays()].concat())
            }
        }
        if let Some(own) = &self.per_layer_input {
            arrays.extend([own.gate.arrays(), own.projection.arrays()].concat());
        }
        arrays.extend(self.gates.iter().flat_map(|gates| gates.iter()).flat_map(StreamGates::arrays));
        arrays.extend(self.ngrams.iter().flat_map(|ngrams| ngrams.arrays()));
        arrays
    }
}

impl Decoder {
    /// Memory for keys and values of this model, without rows yet.
    pub fn new_slabs(&self) -> KvSlabs {
        KvSlabs::of(&self.config, &self.backend)
    }

    /// Starts a pass over `feeds` of sequences without images, which are ordered by slab and row.
    ///
    /// # Errors
    /// A feed has an image id, or MLX fails.
    pub fn begin(&self, feeds: Vec<Feed>) -> Result<Pass, Exception> {
        let (spans, tokens) = self.padded(&feeds);
        if tokens.iter().copied().any(is_image_id) {
            return Err(Exception::custom("an image without its features"));
        }
        let tokens = Array::from_slice(&tokens, &[tokens.len() as i32]);
        self.begin_with(spans, &tokens)
    }

    /// The spans of `feeds`, and all their tokens with padding.
    fn padded(&self, feeds: &[Feed]) -> (Vec<Span>, Vec<u32>) {
        let spans: Vec<Span> = feeds.iter().map(|feed| feed.span(self.backend.prompt_padding)).collect();
        let mut tokens = Vec::new();
        for (feed, span) in feeds.iter().zip(&spans) {
            tokens.extend_from_slice(&feed.tokens);
            tokens.resize(tokens.len() + (span.padded_len - span.len) as usize, 0);
        }
        (spans, tokens)
    }

    /// As [`Decoder::begin`], with tokens that the device may still be computing: `[tokens]`, in the order of the spans.
    pub(crate) fn begin_with(&self, spans: Vec<Span>, tokens: &Array) -> Result<Pass, Exception> {
        self.begin_from(spans, tokens, self.embed(tokens)?)
    }

    /// The inputs of the first layer for these tokens.
    fn embed(&self, tokens: &Array) -> Result<Array, Exception> {
        let x = self.embedding.lookup(tokens)?;
        if self.config.norms.has_embedding_norm {
            return rms_norm(x, None, self.config.rms_norm_eps);
        }
        if !self.config.is_gemma {
            return scaled(x, self.config.embedding_scale);
        }
        let mut scale = Array::from_f32((self.config.hidden_size as f32).sqrt());
        if self.config.gemma4.is_none() {
            // Rounded as the third version was trained.
            scale = scale.as_dtype(Dtype::Bfloat16)?;
        }
        x.multiply(scale.as_dtype(x.dtype())?)
    }

    /// Starts a pass from `x`, the inputs of the first layer.
    fn begin_from(&self, spans: Vec<Span>, tokens: &Array, x: Array) -> Result<Pass, Exception> {
        let own = self.per_layer_embeddings.as_ref();
        let own = own.map(|own| self.inputs_of_layers(own, tokens, &x)).transpose()?;
        let window = self
            .config
            .window()
            .map(|window| Window { tokens: window.tokens as i32, room: window.room as i32 });
        let x = match self.config.streams {
            Some(streams) => first_streams(&x, streams.count as i32)?,
            None => x,
        };

        let mut pass = Pass::new(spans, x, &self.ropes, window, &self.backend)?;
        pass.per_layer_embeddings = own;
        pass.token_ids = self.config.ngrams.is_some().then(|| tokens.clone());
        pass.parts_share_keys = self.backend.is_gpu() && !self.backend.fuses_all_heads(&self.config);
        pass.embeddings = self.has_mtp_head().then(|| pass.x.clone());
        pass.scale_queries(self.config.long_scores, &self.backend)?;
        Ok(pass)
    }

    /// Starts the pass of a drafted `token` at `position`. It sees the row's tokens in `stored`, and needs an overlay.
    pub(crate) fn begin_draft(
        &self,
        slot: KvSlot,
        stored: Range<u32>,
        position: u32,
        rope_lag: u32,
        token: &Array,
    ) -> Result<Pass, Exception> {
        let span = Span {
            slot,
            start: stored.end - 1,
            origin: stored.start,
            rope_lag: 0,
            len: 1,
            padded_len: 1,
            wants_logits: true,
        };
        let mut pass = self.begin_with(vec![span], token)?;
        let rotations = self.ropes.iter().map(|rope| rope.rotation(&[position - rope_lag], &self.backend));
        pass.rotations = rotations.collect::<Result<_, _>>()?;
        pass.narrow_windows(position + 1 - stored.end, &self.backend)?;
        Ok(pass)
    }

    /// Computes the per-layer inputs, as `[N, layers, width]`.
    fn inputs_of_layers(
        &self,
        own: &PerLayerEmbeddings,
        tokens: &Array,
        x: &Array,
    ) -> Result<Array, Exception> {
        let width = own.norm.dim(0);
        let number = |number: f32| Array::from_f32(number).as_dtype(x.dtype());
        let shape = [x.dim(0), self.layers.len() as i32, width];
        let looked_up = own.embedding.lookup(tokens)?.multiply(number((width as f32).sqrt())?)?;
        let computed = own.projection.apply(x, &self.backend)?;
        let computed = computed.multiply(number((self.config.hidden_size as f32).powf(-0.5))?)?;
        let computed = rms_norm(computed.reshape(&shape)?, Some(&own.norm), self.config.rms_norm_eps)?;
        computed.add(looked_up.reshape(&shape)?)?.multiply(number(0.5f32.sqrt())?)
    }

    /// Takes the pass through its next `layers` layers, which the device starts to compute while
    /// the graph of later ones is still being built; updates the KV slabs.
    ///
    /// # Errors
    /// MLX fails.
    pub fn advance(&self, pass: &mut Pass, kv: &mut KvSlabs, layers: usize) -> Result<(), Exception> {
        let until = (pass.layer + layers).min(self.layers.len());
        while pass.layer < until {
            self.add_layer(pass, kv, None)?;
            if !self.backend.is_gpu() && pass.layer.is_multiple_of(LAYERS_PER_EVAL) {
                timeline::submit([&pass.x])?;
            }
        }
        if until == self.layers.len() { self.update_mtp_head(pass, kv) } else { Ok(()) }
    }

    /// Builds the graph of the next layer, and leaves it to the caller to compute the pass's pieces.
    pub(crate) fn begin_layer(&self, pass: &mut Pass, kv: &mut KvSlabs) -> Result<(), Exception> {
        let mut pieces = Pieces::default();
        self.add_layer(pass, kv, Some(&mut pieces))?;
        pieces.push(&pass.x);
        pass.pieces = pieces;
        Ok(())
    }

    fn add_layer(
        &self,
        pass: &mut Pass,
        kv: &mut KvSlabs,
        pieces: Option<&mut Pieces>,
    ) -> Result<(), Exception> {
        let layer = &self.layers[pass.layer];
        let (mut deferred, mut overlay) = (std::mem::take(&mut pass.deferred), pass.overlay.take());
        let mut states = States::new(kv, pass.layer, &mut deferred, pass.has_drafts);
        (states.overlay, states.pieces) = (overlay.as_mut(), pieces);
        pass.x = self.backend.with_planted_fault(self.apply_layer(layer, pass, &mut states)?)?;
        if let Some(features) = pass.deepstack.get(pass.layer) {
            pass.x = pass.x.add(features)?;
        }
        pass.last_stored = match layer.mixer {
            Mixer::Attention(_) | Mixer::Latent(_) | Mixer::Absent => {
                states.stored.or(pass.last_stored.take())
            }
            Mixer::Delta(_) | Mixer::Linear(_) | Mixer::Conv(_) => Some(pass.x.clone()),
        };
        #[cfg(test)]
        timeline::simulated::note_layer(self.layers.len(), pass.tokens());
        (pass.layer, pass.deferred, pass.overlay) = (pass.layer + 1, deferred, overlay);
        Ok(())
    }

    /// The activations of a pass after one more layer.
    fn apply_layer(&self, layer: &Layer, pass: &Pass, states: &mut States<'_>) -> Result<Array, Exception> {
        if let Some(gates) = &layer.gates {
            return self.apply_to_streams(layer, gates, pass, states);
        }

        let (norms, eps) = (layer.output_norms.as_ref(), self.config.rms_norm_eps);
        let attended = self.mix(layer, || rms_norm(&pass.x, Some(&layer.input_norm), eps), pass, states)?;
        // A piece without work would leave a GPU idle.
        let has_both_halves = attended.is_some() && !matches!(layer.mlp, Mlp::Absent);
        let x = self.add_output(&pass.x, attended, norms.map(|[norm, _]| norm))?;
        if let Some(pieces) = states.pieces.as_mut().filter(|_| has_both_halves) {
            pieces.push(&x);
        }
        let output = self.mlp(layer, &x, || rms_norm(&x, Some(&layer.mlp_norm), eps))?;
        let mut x = self.add_output(&x, output, norms.map(|[_, norm]| norm))?;
        if let (Some(own), Some(inputs)) = (&layer.per_layer_input, &pass.per_layer_embeddings) {
            let input = inputs.take_axis(Array::from_int(states.layer as i32), 1)?;
            let gated =
                gated(&own.gate.apply(&x, &self.backend)?, &input, self.config.activation, &self.backend)?;
            let added = own.projection.apply(&gated, &self.backend)?;
            x = x.add(rms_norm(added, Some(&own.norm), self.config.rms_norm_eps)?)?;
        }
        if let Some(scalar) = &layer.scalar {
            x = x.multiply(scalar)?;
        }
        Ok(x)
    }

    /// Adds the output of a mixer or an MLP to `x`, if the layer has that part.
    fn add_output(&self, x: &Array, output: Option<Array>, norm: Option<&Array>) -> Result<Array, Exception> {
        let output = match (output, norm) {
            (None, _) => return Ok(x.clone()),
            (Some(output), None) => output,
            (Some(output), Some(norm)) => rms_norm(output, Some(norm), self.config.output_norm_eps())?,
        };
        x.add(scaled(output, self.config.residual_scale)?)
    }

    /// As [`Pass::commit`], for a pass with drafts of which only the first `kept` tokens of each feed stay. Keys and
    /// values of the others need no undoing: they are overwritten before a query can see them.
    pub(crate) fn commit_first(
        &self,
        pass: &mut Pass,
        kv: &mut KvSlabs,
        kept: &[u32],
    ) -> Result<(), Exception> {
        if pass.deferred.is_empty() {
            return Ok(());
        }
        for write in &mut pass.deferred {
            let (span, kept) = (pass.spans[write.feed], kept[write.feed]);
            let Some(inputs) = write.inputs.take().filter(|_| kept < span.len) else {
                continue;
            };
            let mixer = self.layers.get(write.layer).map(|layer| &layer.mixer);
            write.state = match (inputs, mixer) {
                (StateInputs::Conv(all), _) => past_after(&all, kept as i32, write.state.dim(1))?,
                (StateInputs::Recurrence { mixed, rates }, Some(Mixer::Delta(delta))) => {
                    let before = write.before(kv, span.slot)?;
                    delta.recurrence.state_after(kept as i32, &mixed, &rates, &before, &self.backend)?
                }
                (StateInputs::Recurrence { mixed, rates }, Some(Mixer::Linear(linear))) => {
                    let before = write.before(kv, span.slot)?;
                    linear.state_after(kept as i32, &mixed, &rates, &before, &self.backend)?
                }
                (StateInputs::Recurrence { .. }, _) => {
                    return Err(Exception::custom("a state without its layer"));
                }
            };
        }

        let layers: BTreeSet<usize> = pass.deferred.iter().map(|write| write.layer).collect();
        pass.commit(kv)?;
        timeline::submit(layers.into_iter().flat_map(|layer| pass.written_in(kv, layer..layer + 1)))
    }

    pub(crate) fn layer_count(&self) -> usize {
        self.layers.len()
    }

    /// Layers that the pass has not been through.
    pub fn layers_left(&self, pass: &Pass) -> usize {
        self.layers.len() - pass.layer
    }

    /// The logits `[wanted, vocab]` in f32 after the last layer, in the order of the feeds that
    /// want them; `None` when none does.
    ///
    /// # Errors
    /// MLX fails.
    pub fn logits(&self, pass: &Pass) -> Result<Option<Array>, Exception> {
        let wanted = pass.wanted_tokens();
        if wanted.is_empty() { Ok(None) } else { self.logits_after(pass, &wanted).map(Some) }
    }

    /// The normalised hidden states `[wanted, hidden]` of these tokens, by their places in the pass.
    pub(crate) fn states_after(&self, pass: &Pass, wanted: &[i32]) -> Result<Array, Exception> {
        let last = if wanted.len() as i32 == pass.x.dim(0) {
            pass.x.clone()
        } else {
            pass.x.take_axis(Array::from_slice(wanted, &[wanted.len() as i32]), 0)?
        };
        match &self.last_gates {
            Some(gates) => Ok(gates.read(&last, &self.norm, &self.backend)?.x),
            None => rms_norm(&last, Some(&self.norm), self.config.rms_norm_eps),
        }
    }

    /// The logits `[wanted, vocab]` in f32 after these tokens, by their places in the pass.
    pub(crate) fn logits_after(&self, pass: &Pass, wanted: &[i32]) -> Result<Array, Exception> {
        self.logits_of(&self.states_after(pass, wanted)?)
    }

    fn logits_of(&self, normed: &Array) -> Result<Array, Exception> {
        let logits = match &self.head {
            Some(head) => head.apply(normed, &self.backend)?,
            None => self.embedding.as_head(normed, &self.backend)?,
        };
        let logits = scaled(logits.as_dtype(Dtype::Float32)?, self.config.logit_scale)?;
        match self.config.softcap {
            Some(bound) => {
                let bound = Array::from_f32(bound);
                tanh(logits.divide(&bound)?)?.multiply(bound)
            }
            None => Ok(logits),
        }
    }

    /// A whole pass in one go; its end is not yet evaluated.
    ///
    /// # Errors
    /// MLX fails.
    pub fn step(&self, feeds: Vec<Feed>, kv: &mut KvSlabs) -> Result<Option<Array>, Exception> {
        let mut pass = self.begin(feeds)?;
        self.advance(&mut pass, kv, self.layers.len())?;
        pass.commit(kv)?;
        self.logits(&pass)
    }

    /// The output of a layer's mixer, if it has one. `x` gives its normalised input.
    fn mix(
        &self,
        layer: &Layer,
        x: impl Fn() -> Result<Array, Exception>,
        pass: &Pass,
        states: &mut States<'_>,
    ) -> Result<Option<Array>, Exception> {
        let (ropes, backend) = (&self.ropes, &self.backend);
        let output = match &layer.mixer {
            Mixer::Attention(attention) => attention.apply(&x()?, pass, states, ropes, backend),
            Mixer::Latent(latent) => latent.apply(&x()?, pass, states, &ropes[0], backend),
            Mixer::Delta(delta) => delta.apply(&x()?, pass, states, backend),
            Mixer::Linear(linear) => linear.apply(&x()?, pass, states, ropes, backend),
            Mixer::Conv(conv) => conv.apply(&x()?, pass, states, backend),
            Mixer::Absent => return Ok(None),
        };
        output.map(Some)
    }

    /// The output of a layer's MLP, if it has one. `normed` gives `x` after the norm of the MLP.
    fn mlp(
        &self,
        layer: &Layer,
        x: &Array,
        normed: impl Fn() -> Result<Array, Exception>,
    ) -> Result<Option<Array>, Exception> {
        let backend = &self.backend;
        let norm = |x: &Array, norm: &Array| rms_norm(x, Some(norm), self.config.rms_norm_eps);
        let dense = |gate_up: &Joined, down: &Linear| {
            let [gate, up] = gate_up.apply_pair(&normed()?, backend)?;
            down.apply(&gated(&gate, &up, self.config.activation, backend)?, backend)
        };
        let output = match &layer.mlp {
            Mlp::Dense { gate_up, down } => dense(gate_up, down),
            Mlp::Ungated { up, down } => {
                down.apply(&relu2(&up.apply(&normed()?, backend)?, backend)?, backend)
            }
            Mlp::Experts(experts) => {
                let normed = normed()?;
                experts.apply(&normed, &normed, backend)
            }
            Mlp::Both { gate_up, down, experts, norms } => {
                let [before, of_experts, of_dense] = &**norms;
                let routed = experts.apply(&norm(x, before)?, x, backend)?;
                norm(&dense(gate_up, down)?, of_dense)?.add(norm(&routed, of_experts)?)
            }
            Mlp::Absent => return Ok(None),
        };
        output.map(Some)
    }
}

/// Multiplies in the type of `x`. Most families have the factor 1, which costs no operation.
fn scaled(x: Array, factor: f32) -> Result<Array, Exception> {
    if factor == 1.0 {
        return Ok(x);
    }
    x.multiply(Array::from_f32(factor).as_dtype(x.dtype())?)
}
