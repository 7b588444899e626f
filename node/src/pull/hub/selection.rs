//! Selects the files of one model among those of a repository.

use std::collections::BTreeSet;

use pomona_store::text::tokenizer_subfiles;

use crate::pull::gguf_choice::{self, GgufChoice, is_gguf};
use crate::pull::source::HubSource;
use crate::pull::{is_safetensors, stored_name, stray_adapter, tower, wanted};

/// Folders that a refusal lists.
const MAX_LISTED: usize = 10;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Selection<'a> {
    /// The model's folder with its final slash; empty at the top, and for GGUF files.
    pub(super) root: String,
    /// Paths below that folder.
    pub(super) paths: Vec<&'a str>,
}

/// Takes safetensors, unless there are none or the source names GGUF files.
pub(super) fn select<'a>(all: &[&'a str], source: &HubSource) -> Result<Selection<'a>, String> {
    let root = source.folder.as_ref().map_or_default(|folder| format!("{folder}/"));
    let paths: Vec<&str> = all.iter().filter_map(|path| path.strip_prefix(&root)).collect();
    let has_safetensors = paths.iter().any(|path| is_safetensors(path));
    let is_only_gguf = !has_safetensors && paths.iter().any(|path| is_gguf(path));
    let of_folder = source.folder.clone().map(GgufChoice::Path);
    let gguf = gguf_choice::select(all, of_folder.as_ref().or(source.gguf.as_ref()));
    if source.gguf.is_some() || is_only_gguf || of_folder.is_some() && gguf.is_ok() {
        return gguf.map(|paths| Selection { root: String::new(), paths });
    }
    let subfiles = tokenizer_subfiles(|path| paths.contains(&path));
    let has = |name: &&str| paths.contains(name) || subfiles.iter().any(|path| stored_name(path) == *name);
    let missing = ["config.json", "tokenizer.json"].into_iter().find(|name| !has(name));
    if let Some(name) = (!has_safetensors).then_some("model*.safetensors").or(missing) {
        return Err(refusal(all, &paths, source, name));
    }
    let tower = tower::published(|path| paths.contains(&path));
    let is_part = |path: &&str| wanted(path) || tower == Some(*path) || subfiles.contains(path);
    let paths = paths.iter().copied().filter(is_part).collect();
    Ok(Selection { root, paths })
}

fn refusal(all: &[&str], paths: &[&str], source: &HubSource, missing: &str) -> String {
    if !paths.iter().any(|path| is_safetensors(path))
        && paths.iter().any(|path| stray_adapter::is_adapter_file(path))
    {
        return stray_adapter::REFUSAL.to_owned();
    }
    let problem = match &source.folder {
        Some(folder) if paths.is_empty() => format!("it has no folder `{folder}`"),
        Some(folder) => format!("its folder `{folder}` has no {missing}"),
        None => format!("it has no {missing}"),
    };
    let mut models = model_folders(all);
    if models.contains(&"") {
        return format!("{problem}: pull `{}` for the model at its top", source.repository);
    }
    models.truncate(MAX_LISTED);
    if models.is_empty() {
        format!("{problem}: take the model in MLX's format, or as GGUF")
    } else {
        format!("{problem}: pull one of these folders by its URL: {}", models.join(", "))
    }
}

/// The folders with weights and a tokenizer; the top one is empty.
fn model_folders<'a>(all: &[&'a str]) -> Vec<&'a str> {
    let with = |is_named: fn(&str) -> bool| {
        let files = all.iter().map(|path| path.rsplit_once('/').unwrap_or(("", path)));
        let files = files.filter(|(_, name)| is_named(name));
        files.map(|(folder, _)| folder).collect::<BTreeSet<&'a str>>()
    };
    let whole = &with(is_safetensors) & &with(|name| name == "tokenizer.json");
    (&whole & &with(|name| name == "config.json")).into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MODEL: [&str; 3] = ["config.json", "model.safetensors", "tokenizer.json"];

    fn selected(models: &[&str], others: &[&str], link: &str) -> Result<String, String> {
        let models = models.iter().flat_map(|folder| MODEL.map(|file| format!("{folder}{file}")));
        let files: Vec<String> = models.collect();
        let all: Vec<&str> = files.iter().map(String::as_str).chain(others.iter().copied()).collect();
        let source = HubSource::parse(&format!("hf.co/o/m{link}"), "").unwrap();
        select(&all, &source).map(|Selection { root, paths }| format!("{root}{}", paths.join(" ")))
    }

    #[test]
    fn a_link_selects_the_model_of_its_folder() {
        let others = ["Q8/m.gguf", "mlx/8-bit/mmproj.gguf", "mlx/8-bit/README.md"];
        let whole = MODEL.join(" ");
        for (link, expected) in [
            ("", whole.clone()),
            ("/blob/main/README.md", whole.clone()),
            ("/tree/main/mlx/8-bit", format!("mlx/8-bit/{whole}")),
            ("/blob/main/mlx/8-bit/README.md", format!("mlx/8-bit/{whole}")),
            ("/tree/main/Q8", "Q8/m.gguf".to_owned()),
        ] {
            let models = ["", "mlx/8-bit/", "mlx/8-bit-dwq/"];
            assert_eq!(selected(&models, &others, link), Ok(expected), "{link}");
        }
    }

    #[test]
    fn files_of_a_tokenizers_subfolder_stand_in_only_for_missing_ones() {
        let [tokenizer, template] =
            ["tokenizer-compat/tokenizer.json", "tokenizer-compat/chat_template.jinja"];
        let published =
            selected(&[], &["config.json", "model.safetensors", tokenizer, template], "").unwrap();
        assert!(published.contains(tokenizer) && published.contains(template), "{published}");

        let converted = selected(&[""], &[tokenizer, template], "").unwrap();
        assert!(!converted.contains(tokenizer) && converted.contains(template), "{converted}");
    }

    #[test]
    fn a_refusal_names_the_folder_or_the_adapter() {
        let lora = ["adapter_config.json", "adapters.safetensors", "config.json"];
        let cases: [(&[&str], &[&str], &str, &str); 7] = [
            (&[""], &[], "/tree/main/8-bit", "no folder `8-bit`: pull `o/m`"),
            (&[""], &["onnx/model.onnx"], "/blob/main/onnx/model.onnx", "`onnx` has no model*"),
            (&[""], &["a/model.safetensors", "a/config.json"], "/tree/main/a", "`a` has no tokenizer"),
            (&["4-bit/", "8-bit/"], &[], "", "by its URL: 4-bit, 8-bit"),
            (&[], &lora, "", "LoRA adapter"),
            (&[""], &["step-9/adapter_model.safetensors"], "/tree/main/step-9", "LoRA adapter"),
            (&[], &["pytorch_model.bin"], "", "MLX's format"),
        ];
        for (models, others, link, words) in cases {
            let refusal = selected(models, others, link).unwrap_err();
            assert!(refusal.contains(words), "{link}: {refusal}");
        }
    }
}
