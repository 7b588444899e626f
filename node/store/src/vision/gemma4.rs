//! Gemma 4's tower, and the embedder without layers that its unified models have.

use pomona_common::vision::{VisionFamily, VisionSpec};

use super::fields::{Config, HEADS, LAYERS, MERGES, PATCH_SIDES, WIDTHS};
use super::tower::{
    Activation, Attention, LayerConfig, Matrix, Patching, Positions, RotaryKind, Step, Storage, TowerConfig,
    Vector,
};

/// The largest budget that the models were trained with.
const MAX_TOKENS: u32 = 1120;
/// PyTorch's default, which the unified embedder keeps.
const LAYER_NORM_EPS: f32 = 1e-5;

pub(super) fn with_layers(config: &Config<'_>) -> Result<(VisionSpec, TowerConfig), String> {
    let vision = &config.vision;
    let (patching, shape) = (patching(config)?, LayerShape::parse(config)?);
    let (hidden, size) = (shape.hidden, vision.size("position_embedding_size", 10_240, WIDTHS)?);
    let table = "vision_tower.patch_embedder.position_embedding_table";
    let embedder = vec![
        Step::linear("vision_tower.patch_embedder.input_proj", hidden, patching.width(), false),
        Step::AddPositions {
            table: Matrix::new(table, 2 * size, hidden, Storage::Split([2, size])),
            positions: Positions::Stacked { size },
        },
    ];
    let mut projector =
        vec![Step::PoolCell { patches: patching.cell_patches(), factor: (hidden as f32).sqrt() }];
    if vision.flag("standardize")? {
        projector.push(Step::Standardize {
            bias: Vector::new("vision_tower", "std_bias", hidden),
            scale: Vector::new("vision_tower", "std_scale", hidden),
        });
    }
    projector.extend(projection(config, hidden)?);
    let layers = 0..vision.size("num_hidden_layers", 16, LAYERS)?;
    let tower = TowerConfig {
        patching,
        embedder,
        rotary: Some(vision.rotary(RotaryKind::Gemma4, shape.attention.dim, 100.0)?),
        layers: layers.map(|i| shape.layer(i)).collect(),
        projector,
        output_width: config.decoder.hidden_size,
    };
    Ok((spec(config, &patching, size / patching.merge)?, tower))
}

pub(super) fn unified(config: &Config<'_>) -> Result<(VisionSpec, TowerConfig), String> {
    let vision = &config.vision;
    let patching =
        Patching { mean: [0.0; 3], deviation: [1.0; 3], ..Patching::new(patching(config)?.cell_side(), 1) };
    let hidden = vision.size("mm_embed_dim", 3840, WIDTHS)?;
    let size = vision.size("mm_posemb_size", 1120, WIDTHS)?;
    let table = "vision_embedder.pos_embedding";
    let tower = TowerConfig {
        patching,
        embedder: vec![
            Step::layer_norm("vision_embedder.patch_ln1", patching.width(), LAYER_NORM_EPS),
            Step::linear("vision_embedder.patch_dense", hidden, patching.width(), true),
            Step::layer_norm("vision_embedder.patch_ln2", hidden, LAYER_NORM_EPS),
            Step::AddPositions {
                table: Matrix::new(table, 2 * size, hidden, Storage::Split([size, 2])),
                positions: Positions::Interleaved,
            },
            Step::layer_norm("vision_embedder.pos_norm", hidden, LAYER_NORM_EPS),
        ],
        rotary: None,
        layers: Vec::new(),
        projector: projection(config, hidden)?,
        output_width: config.decoder.hidden_size,
    };
    Ok((spec(config, &patching, size)?, tower))
}

fn patching(config: &Config<'_>) -> Result<Patching, String> {
    Ok(Patching::new(
        config.vision.size("patch_size", 16, PATCH_SIDES)?,
        config.vision.size("pooling_kernel_size", 3, MERGES)?,
    ))
}

fn eps(config: &Config<'_>) -> Result<f32, String> {
    config.vision.positive("rms_norm_eps", 1e-6)
}

/// `table_cells` is the longest side that has position embeddings; all cells of an image may lie in one row.
fn spec(config: &Config<'_>, patching: &Patching, table_cells: u32) -> Result<VisionSpec, String> {
    let max_tokens = MAX_TOKENS.min(table_cells).min(config.decoder.max_image_tokens());
    let of_tower = config.vision.size("default_output_length", 280, WIDTHS)?;
    let tokens = config.model.size("vision_soft_tokens_per_image", of_tower, WIDTHS)?;
    Ok(VisionSpec {
        family: VisionFamily::Gemma4 {
            cell: patching.cell_side(),
            tokens: tokens.min(max_tokens),
            max_tokens,
        },
        image_token: config.image_token(258_880)?,
    })
}

fn projection(config: &Config<'_>, hidden: u32) -> Result<Vec<Step>, String> {
    let output = config.decoder.hidden_size;
    Ok(vec![
        unweighted_norm(hidden, eps(config)?),
        Step::linear("embed_vision.embedding_projection", output, hidden, false),
    ])
}

fn unweighted_norm(width: u32, eps: f32) -> Step {
    Step::RmsNorm { width, weight: None, lacks_one: false, eps }
}

struct LayerShape {
    hidden: u32,
    inner: u32,
    attention: Attention,
    activation: Activation,
    eps: f32,
    is_clipped: bool,
}

impl LayerShape {
    fn parse(config: &Config<'_>) -> Result<Self, String> {
        let vision = &config.vision;
        let attention = Attention {
            heads: vision.size("num_attention_heads", 12, HEADS)?,
            kv_heads: vision.size("num_key_value_heads", 12, HEADS)?,
            dim: vision.size("head_dim", 64, 4..=1024)?,
            scale: 1.0,
        };
        if !attention.heads.is_multiple_of(attention.kv_heads) {
            return Err(vision.refuse("num_key_value_heads", "a divisor of num_attention_heads"));
        }
        Ok(Self {
            hidden: vision.size("hidden_size", 768, WIDTHS)?,
            inner: vision.size("intermediate_size", 3072, WIDTHS)?,
            attention,
            activation: vision.activation("hidden_activation", Activation::GeluTanh)?,
            eps: eps(config)?,
            is_clipped: vision.flag("use_clipped_linears")?,
        })
    }

    fn layer(&self, i: u32) -> LayerConfig {
        let path = |rest: &str| format!("vision_tower.encoder.layers.{i}.{rest}");
        let norm = |name: &str, width| Step::rms_norm(&path(name), width, self.eps);
        let linear = |name: &str, rows, columns, then: Option<Step>| {
            let mut steps = self.linear(&path(name), rows, columns);
            steps.extend(then);
            steps
        };
        let (hidden, inner, dim) = (self.hidden, self.inner, self.attention.dim);
        let (queries, keys) = (self.attention.heads * dim, self.attention.kv_heads * dim);
        let mut mlp = vec![
            norm("pre_feedforward_layernorm", hidden),
            Step::Gated([
                linear("mlp.gate_proj", inner, hidden, Some(Step::Activate(self.activation))),
                linear("mlp.up_proj", inner, hidden, None),
            ]),
        ];
        let [after_attention, after_mlp] =
            ["post_attention_layernorm", "post_feedforward_layernorm"].map(|name| Some(norm(name, hidden)));
        mlp.extend(linear("mlp.down_proj", hidden, inner, after_mlp));
        LayerConfig {
            attention: self.attention,
            norm: norm("input_layernorm", hidden),
            qkv: [
                linear("self_attn.q_proj", queries, hidden, Some(norm("self_attn.q_norm", dim))),
                linear("self_attn.k_proj", keys, hidden, Some(norm("self_attn.k_norm", dim))),
                linear("self_attn.v_proj", keys, hidden, Some(unweighted_norm(dim, self.eps))),
            ],
            output: linear("self_attn.o_proj", hidden, queries, after_attention),
            mlp,
            deepstack: None,
        }
    }

    fn linear(&self, path: &str, rows: u32, columns: u32) -> Vec<Step> {
        let linear = Step::linear(&format!("{path}.linear"), rows, columns, false);
        let clip = |min: &str, max: &str| Step::Clip {
            min: Vector::new(path, min, 1),
            max: Vector::new(path, max, 1),
        };
        if self.is_clipped {
            vec![clip("input_min", "input_max"), linear, clip("output_min", "output_max")]
        } else {
            vec![linear]
        }
    }
}
