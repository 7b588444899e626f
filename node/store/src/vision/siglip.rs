//! SigLIP (Zhai et al., 2023), with the projectors of Gemma 3 and SmolVLM.

use pomona_common::vision::{VisionFamily, VisionSpec};

use super::fields::{Config, IMAGE_SIDES, LAYERS, MERGES, PATCH_SIDES, WIDTHS};
use super::tower::{
    Activation, Attention, LayerConfig, Matrix, Patching, Positions, Step, Storage, TowerConfig, Vector,
};

pub(super) fn gemma3(config: &Config<'_>) -> Result<(VisionSpec, TowerConfig), String> {
    let siglip = Siglip::parse(config, 768, 12, 16)?;
    let tokens = config.model.size("mm_tokens_per_image", 256, WIDTHS)?;
    let cells = tokens.isqrt();
    if cells * cells != tokens || !siglip.patches.is_multiple_of(cells) {
        let expected = format!("the square of a divisor of {}", siglip.patches);
        return Err(config.model.refuse("mm_tokens_per_image", &expected));
    }
    let (merge, hidden) = (siglip.patches / cells, siglip.hidden);
    let projection = "multi_modal_projector.mm_input_projection_weight";
    let projector = vec![
        Step::PoolCell { patches: merge * merge, factor: 1.0 },
        Step::RmsNorm {
            width: hidden,
            weight: Some(Vector::new("multi_modal_projector.mm_soft_emb_norm", "weight", hidden)),
            lacks_one: true,
            eps: siglip.eps,
        },
        Step::Linear {
            weight: Matrix::new(projection, config.decoder.hidden_size, hidden, Storage::Transposed),
            bias: None,
        },
    ];
    let spec = VisionSpec {
        family: VisionFamily::Gemma3 { side: siglip.tile, tokens },
        image_token: config.image_token(262_144)?,
    };
    Ok((spec, siglip.tower(merge, projector, config.decoder.hidden_size)))
}

pub(super) fn smolvlm(config: &Config<'_>) -> Result<(VisionSpec, TowerConfig), String> {
    let siglip = Siglip::parse(config, 1152, 16, 32)?;
    let merge = config.model.size("scale_factor", 2, MERGES)?;
    if !siglip.patches.is_multiple_of(merge) {
        let expected = format!("a divisor of {}", siglip.patches);
        return Err(config.model.refuse("scale_factor", &expected));
    }
    let (patches, output) = (merge * merge, config.decoder.hidden_size);
    let projector = vec![
        Step::JoinCell { patches, is_by_channel: false },
        Step::linear("connector.modality_projection.proj", output, patches * siglip.hidden, false),
    ];
    let spec = VisionSpec {
        family: VisionFamily::SmolVlm {
            tile_side: siglip.tile,
            tile_tokens: (siglip.patches / merge).pow(2),
        },
        image_token: config.image_token(128_257)?,
    };
    Ok((spec, siglip.tower(merge, projector, output)))
}

struct Siglip {
    /// Sides in pixels.
    tile: u32,
    patch: u32,
    /// Whole patches on a tile's side. Pixels beyond them are not seen.
    patches: u32,
    layers: u32,
    hidden: u32,
    inner: u32,
    attention: Attention,
    activation: Activation,
    eps: f32,
}

impl Siglip {
    /// Takes the defaults in which the families differ.
    fn parse(config: &Config<'_>, hidden: u32, heads: u32, patch: u32) -> Result<Self, String> {
        let vision = &config.vision;
        let hidden = vision.size("hidden_size", hidden, WIDTHS)?;
        let patch = vision.size("patch_size", patch, PATCH_SIDES)?;
        let tile = vision.size("image_size", 224, IMAGE_SIDES)?;
        if tile < patch {
            return Err(vision.refuse("image_size", "at least patch_size"));
        }
        Ok(Self {
            tile,
            patch,
            patches: tile / patch,
            layers: vision.size("num_hidden_layers", 12, LAYERS)?,
            hidden,
            inner: vision.size("intermediate_size", 3072, WIDTHS)?,
            attention: vision.attention("num_attention_heads", heads, hidden)?,
            activation: vision.activation("hidden_act", Activation::GeluTanh)?,
            eps: vision.positive("layer_norm_eps", 1e-6)?,
        })
    }

    fn tower(&self, merge: u32, mut projector: Vec<Step>, output_width: u32) -> TowerConfig {
        let (hidden, side) = (self.hidden, self.patches);
        let patching = Patching { tile: Some(self.tile), ..Patching::new(self.patch, merge) };
        let kernel = Storage::Convolution { side: self.patch, frames: None };
        let path = |rest: &str| format!("vision_tower.embeddings.{rest}");
        projector.insert(0, Step::layer_norm("vision_tower.post_layernorm", hidden, self.eps));
        TowerConfig {
            patching,
            embedder: vec![
                Step::stored_linear(&path("patch_embedding"), hidden, patching.width(), true, kernel),
                Step::AddPositions {
                    table: Matrix::new(
                        path("position_embedding.weight"),
                        side * side,
                        hidden,
                        Storage::Plain,
                    ),
                    positions: Positions::Grid { side },
                },
            ],
            rotary: None,
            layers: (0..self.layers).map(|i| self.layer(i)).collect(),
            projector,
            output_width,
        }
    }

    fn layer(&self, i: u32) -> LayerConfig {
        let (hidden, inner) = (self.hidden, self.inner);
        let path = |rest: &str| format!("vision_tower.encoder.layers.{i}.{rest}");
        let square = |name: &str| vec![Step::linear(&path(name), hidden, hidden, true)];
        LayerConfig {
            attention: self.attention,
            norm: Step::layer_norm(&path("layer_norm1"), hidden, self.eps),
            qkv: ["self_attn.q_proj", "self_attn.k_proj", "self_attn.v_proj"].map(square),
            output: square("self_attn.out_proj"),
            mlp: vec![
                Step::layer_norm(&path("layer_norm2"), hidden, self.eps),
                Step::linear(&path("mlp.fc1"), inner, hidden, true),
                Step::Activate(self.activation),
                Step::linear(&path("mlp.fc2"), hidden, inner, true),
            ],
            deepstack: None,
        }
    }
}
