use pomona_common::ModelName;
use pomona_store::preflight;

use super::*;

pub(crate) const MANUAL: &str = include_str!("../../../../docs/reference/models.md");

/// The shape of the first model whose name has this part.
pub(crate) fn shape(part: &str) -> Shape {
    let model = BUILT_IN.iter().find(|model| model.name.contains(part));
    model.unwrap().shape().unwrap()
}

fn config(model: &BuiltIn) -> Option<DecoderConfig> {
    let (Layout::Decoder(json) | Layout::Advised(json, ..)) = model.layout else {
        return None;
    };
    let judged = preflight::of_config(json.as_bytes());
    judged.unwrap_or_else(|why| panic!("{}: {why}", model.name)).config
}

#[test]
fn the_manual_has_exactly_the_built_in_list() {
    let lines = MANUAL.lines().skip_while(|line| *line != "| model | for | download |");
    let listed: Vec<_> = lines.skip(2).take_while(|line| line.starts_with('|')).collect();
    let rows = BUILT_IN.each_ref().map(|model| {
        let purposes = model.purposes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        let gb = model.download_bytes as f64 / 1e9;
        let digits = if gb < 1.0 { 2 } else { 1 };
        format!("| `{}` | {purposes} | {gb:.digits$} GB |", model.name)
    });
    assert_eq!(listed, rows);
}

/// A wrong field shows as a size that 4 to 6 bits for each parameter do not explain.
#[test]
fn every_model_passes_the_checks_of_a_pull_and_has_the_size_of_its_shape() {
    for model in &BUILT_IN {
        assert!(model.name.parse::<ModelName>().is_ok(), "{}", model.name);
        let is_decoder = config(model).is_some();
        let shape = model.shape().unwrap();
        let bits = 32.0 * (shape.download_bytes - shape.table_bytes) as f64 / shape.dequantized_bytes as f64;
        assert!(!is_decoder || (4.2..6.0).contains(&bits), "{}: {bits}", model.name);
    }
}

#[test]
fn counted_parameters_match_the_published_ones() {
    for model in &BUILT_IN {
        let Layout::Advised(_, parameters, active) = model.layout else {
            continue;
        };
        let counted = Shape::of_decoder(&config(model).unwrap(), 0);
        let ratio = counted.dequantized_bytes as f64 / (parameters * 4_000_000) as f64;
        assert!((0.98..1.02).contains(&ratio), "{}: {ratio}", model.name);
        // The 3 billion of the mixture include its output layer.
        let ratio = counted.decoding.unwrap().active_parameters as f64 / (active * 1_000_000) as f64;
        assert!((0.78..1.02).contains(&ratio), "{}: {ratio}", model.name);
    }
}

#[test]
fn an_ngram_table_counts_for_the_download_and_not_for_memory() {
    let shape = shape("Qwen4");
    assert_eq!((shape.table_bytes, shape.weight_bytes), (12_800_000_000, 20_600_000_000));
}
