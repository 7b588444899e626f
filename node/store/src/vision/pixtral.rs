//! Pixtral's tower with the projector of Mistral Small 3.

use pomona_common::vision::{VisionFamily, VisionSpec};

use super::fields::{Config, IMAGE_SIDES, LAYERS, MERGES, PATCH_SIDES, WIDTHS};
use super::tower::{Activation, LayerConfig, Patching, RotaryKind, Step, Storage, TowerConfig};

const EPS: f32 = 1e-5;
/// CLIP's statistics.
const MEAN: [f32; 3] = [0.481_454_7, 0.457_827_5, 0.408_210_7];
const DEVIATION: [f32; 3] = [0.268_629_5, 0.261_302_6, 0.275_777_1];

pub(super) fn mistral3(config: &Config<'_>) -> Result<(VisionSpec, TowerConfig), String> {
    let vision = &config.vision;
    let hidden = vision.size("hidden_size", 1024, WIDTHS)?;
    let inner = vision.size("intermediate_size", 4096, WIDTHS)?;
    let attention = vision.attention("num_attention_heads", 16, hidden)?;
    let activation = vision.activation("hidden_act", Activation::Gelu)?;
    let side = vision.size("patch_size", 16, PATCH_SIDES)?;
    let patching = Patching {
        mean: MEAN,
        deviation: DEVIATION,
        ..Patching::new(side, config.model.size("spatial_merge_size", 2, MERGES)?)
    };
    let layer = |i: u32| {
        let path = |rest: &str| format!("vision_tower.transformer.layers.{i}.{rest}");
        let linear = |name: &str, rows, columns| Step::linear(&path(name), rows, columns, false);
        let square = |name: &str| vec![linear(name, hidden, hidden)];
        LayerConfig {
            attention,
            norm: Step::rms_norm(&path("attention_norm"), hidden, EPS),
            qkv: ["attention.q_proj", "attention.k_proj", "attention.v_proj"].map(square),
            output: square("attention.o_proj"),
            mlp: vec![
                Step::rms_norm(&path("ffn_norm"), hidden, EPS),
                Step::Gated([
                    vec![linear("feed_forward.gate_proj", inner, hidden), Step::Activate(activation)],
                    vec![linear("feed_forward.up_proj", inner, hidden)],
                ]),
                linear("feed_forward.down_proj", hidden, inner),
            ],
            deepstack: None,
        }
    };
    let kernel = Storage::Convolution { side, frames: None };
    let layers = 0..vision.size("num_hidden_layers", 24, LAYERS)?;
    let tower = TowerConfig {
        patching,
        embedder: vec![
            Step::stored_linear("vision_tower.patch_conv", hidden, patching.width(), false, kernel),
            Step::rms_norm("vision_tower.ln_pre", hidden, EPS),
        ],
        rotary: Some(vision.rotary(RotaryKind::Pixtral, attention.dim, 10_000.0)?),
        layers: layers.map(layer).collect(),
        projector: projector(config, hidden, patching.cell_patches())?,
        output_width: config.decoder.hidden_size,
    };
    let spec = VisionSpec {
        family: VisionFamily::Pixtral {
            cell: patching.cell_side(),
            longest_side: vision.size("image_size", 1024, IMAGE_SIDES)?,
        },
        image_token: config.image_token(10)?,
    };
    Ok((spec, tower))
}

fn projector(config: &Config<'_>, hidden: u32, patches: u32) -> Result<Vec<Step>, String> {
    let (model, output) = (&config.model, config.decoder.hidden_size);
    let feature_layer = model.get("vision_feature_layer");
    if !feature_layer.is_null() && feature_layer.as_i64() != Some(-1) {
        return Err(model.refuse("vision_feature_layer", "-1"));
    }
    let has_bias = model.flag("multimodal_projector_bias")?;
    let path = |rest: &str| format!("multi_modal_projector.{rest}");
    Ok(vec![
        Step::rms_norm(&path("norm"), hidden, config.decoder.rms_norm_eps),
        Step::JoinCell { patches, is_by_channel: true },
        Step::linear(&path("patch_merger.merging_layer"), hidden, patches * hidden, false),
        Step::linear(&path("linear_1"), output, hidden, has_bias),
        Step::Activate(model.activation("projector_hidden_act", Activation::Gelu)?),
        Step::linear(&path("linear_2"), output, output, has_bias),
    ])
}
