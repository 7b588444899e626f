//! The tower of Qwen3-VL and Qwen 3.5.

use pomona_common::vision::{VisionFamily, VisionSpec};

use super::fields::{Config, LAYERS, MERGES, PATCH_SIDES, WIDTHS};
use super::tower::{
    Activation, LayerConfig, Matrix, Patching, Positions, RotaryKind, Step, Storage, TowerConfig,
};

const EPS: f32 = 1e-6;

pub(super) fn qwen3_5(config: &Config<'_>) -> Result<(VisionSpec, TowerConfig), String> {
    describe(config, 248_056, &[])
}

pub(super) fn qwen3_vl(config: &Config<'_>) -> Result<(VisionSpec, TowerConfig), String> {
    let vision = &config.vision;
    let deepstack = vision.indexes("deepstack_visual_indexes", &[8, 16, 24], depth(config)?)?;
    describe(config, 151_655, &deepstack)
}

fn depth(config: &Config<'_>) -> Result<u32, String> {
    config.vision.size("depth", 27, LAYERS)
}

fn describe(
    config: &Config<'_>,
    image_token: u32,
    deepstack: &[u32],
) -> Result<(VisionSpec, TowerConfig), String> {
    let vision = &config.vision;
    let hidden = vision.size("hidden_size", 1152, WIDTHS)?;
    let inner = vision.size("intermediate_size", 4304, WIDTHS)?;
    let attention = vision.attention("num_heads", 16, hidden)?;
    let activation = vision.activation("hidden_act", Activation::GeluTanh)?;
    let patching = Patching::new(
        vision.size("patch_size", 16, PATCH_SIDES)?,
        vision.size("spatial_merge_size", 2, MERGES)?,
    );
    let (patches, output_width) = (patching.cell_patches(), config.decoder.hidden_size);
    let layer = |i: u32| {
        let path = |rest: &str| format!("vision_tower.blocks.{i}.{rest}");
        let third = |nth| Step::stored_linear(&path("attn.qkv"), hidden, hidden, true, Storage::Third(nth));
        LayerConfig {
            attention,
            norm: Step::layer_norm(&path("norm1"), hidden, EPS),
            qkv: [0, 1, 2].map(|nth| vec![third(nth)]),
            output: vec![Step::linear(&path("attn.proj"), hidden, hidden, true)],
            mlp: vec![
                Step::layer_norm(&path("norm2"), hidden, EPS),
                Step::linear(&path("mlp.linear_fc1"), inner, hidden, true),
                Step::Activate(activation),
                Step::linear(&path("mlp.linear_fc2"), hidden, inner, true),
            ],
            deepstack: deepstack.iter().position(|layer| *layer == i).map(|nth| {
                let path = format!("vision_tower.deepstack_merger_list.{nth}");
                merger(&path, hidden, patches, output_width, true)
            }),
        }
    };
    let tower = TowerConfig {
        patching,
        embedder: embedder(config, &patching, hidden)?,
        rotary: Some(vision.rotary(RotaryKind::Qwen, attention.dim, 10_000.0)?),
        layers: (0..depth(config)?).map(layer).collect(),
        projector: merger("vision_tower.merger", hidden, patches, output_width, false),
        output_width,
    };
    let spec = VisionSpec {
        family: VisionFamily::Qwen { cell: patching.cell_side() },
        image_token: config.image_token(image_token)?,
    };
    Ok((spec, tower))
}

fn embedder(config: &Config<'_>, patching: &Patching, hidden: u32) -> Result<Vec<Step>, String> {
    let vision = &config.vision;
    let kernel = Storage::Convolution {
        side: patching.side,
        frames: Some(vision.size("temporal_patch_size", 2, 1..=16)?),
    };
    let positions = vision.size("num_position_embeddings", 2304, WIDTHS)?;
    Ok(vec![
        Step::stored_linear("vision_tower.patch_embed.proj", hidden, patching.width(), true, kernel),
        Step::AddPositions {
            table: Matrix::new("vision_tower.pos_embed.weight", positions, hidden, Storage::Plain),
            positions: Positions::Grid { side: positions.isqrt() },
        },
    ])
}

fn merger(path: &str, hidden: u32, patches: u32, output: u32, norms_cells: bool) -> Vec<Step> {
    let joined = hidden * patches;
    let norm = |width| Step::layer_norm(&format!("{path}.norm"), width, EPS);
    let join = Step::JoinCell { patches, is_by_channel: false };
    let mut steps = if norms_cells { vec![join, norm(joined)] } else { vec![norm(hidden), join] };
    steps.extend([
        Step::linear(&format!("{path}.linear_fc1"), joined, joined, true),
        Step::Activate(Activation::Gelu),
        Step::linear(&format!("{path}.linear_fc2"), output, joined, true),
    ]);
    steps
}
