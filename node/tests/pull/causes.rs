//! Everyday sources that hold no usable model. Their refusals name the cause.

use super::folders::write_folder;
use super::*;

const POINTER: &str = "version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 4517489037\n";

fn import(files: &Files, path: &str) -> Result<ModelRecord, String> {
    let (site, folder) = (Site::new(Files::new()), write_folder(files));
    let imported = site.puller().import(&MODEL.parse().unwrap(), &folder.path().join(path), &mut |_| {});
    imported.map_err(|error| format!("{error}: {:?}", std::error::Error::source(&error)))
}

fn of_texts(files: &[(&str, &str)]) -> Files {
    let files = files.iter().map(|(name, text)| ((*name).to_owned(), text.as_bytes().to_vec()));
    files.collect()
}

#[test]
fn an_adapter_is_named_in_a_folder_as_a_file_and_on_the_hub() {
    for weights in ["adapters.safetensors", "adapter_model.safetensors"] {
        let adapter = of_texts(&[("adapter_config.json", "{}"), (weights, "lora weights")]);
        let mut with_config = files();
        with_config.extend(adapter.clone());
        assert!(import(&with_config, "").is_ok(), "a whole model beside it is taken");
        with_config.remove(WEIGHTS);
        for refusal in [
            import(&adapter, "").unwrap_err(),
            import(&adapter, weights).unwrap_err(),
            import(&with_config, "").unwrap_err(),
            Site::new(adapter).refusal(""),
        ] {
            assert!(refusal.contains("LoRA adapter") && refusal.contains("--adapter"), "{refusal}");
        }
    }
}

#[test]
fn a_git_lfs_pointer_is_named_only_if_its_file_is_needed() {
    let mut ggufs = of_texts(&[("config.json", "{}"), ("a.gguf", POINTER), ("b.gguf", POINTER)]);
    for (files, path) in [
        (files_with(WEIGHTS, POINTER), ""),
        (files_with("tokenizer.json", POINTER), ""),
        (ggufs.clone(), ""),
        (ggufs.clone(), "b.gguf"),
    ] {
        let refusal = import(&files, path).unwrap_err();
        assert!(refusal.contains("`git lfs pull`"), "{refusal}");
    }
    ggufs.insert("b.gguf".to_owned(), weights::gguf("llama", 128, 0));
    assert_eq!(import(&ggufs, "").unwrap().context, 128);
    import(&files_with("pytorch_model.bin", POINTER), "").unwrap();
}
