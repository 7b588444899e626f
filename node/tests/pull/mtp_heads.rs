//! A model brings its MTP head along, and does without one.

use pomona_store::manifest::manifest_of;
use pomona_store::{ModelFolder, mtp};

use super::*;

const QWEN: &str = "mlx-community/Qwen3.5-9B-4bit";
const HEAD: &str = "mlx-community/Qwen3.5-9B-MTP-4bit";

fn fixture(folder: &str) -> Files {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("engine/tests").join(folder);
    let mut files = files();
    for name in ["config.json", WEIGHTS] {
        files.insert(name.to_owned(), fs::read(folder.join(name)).unwrap());
    }
    files
}

fn model() -> Files {
    fixture("tiny/qwen3_5")
}

fn head() -> Files {
    fixture("mtp/qwen3_5")
}

fn qwen_site(files: Files) -> Site {
    let site = Site { model: QWEN, ..Site::new(files) };
    route_head(&site, None);
    site
}

/// Redirects both names to the mocks, as the hub does for renamed models.
fn route_head(site: &Site, head: Option<&Hub>) {
    let routes = [(QWEN, Some(&site.hub)), (HEAD, head)]
        .map(|(name, hub)| (name, hub.map(|hub| hub.endpoint.clone())));
    site.hub.intercept(move |request| {
        let (name, endpoint) = routes.iter().find(|(name, _)| request.path.contains(name))?;
        Some(match endpoint {
            Some(endpoint) => {
                let location = format!("location: {endpoint}{}\r\n", request.path.replace(name, MODEL));
                response("307 Temporary Redirect", &location, b"")
            }
            None => response("401 Unauthorized", "", b"{}"),
        })
    });
}

fn stored_folder(site: &Site) -> PathBuf {
    site.models.path().join(QWEN.replace('/', "--"))
}

fn has_head(site: &Site) -> bool {
    let folder = stored_folder(site);
    let has_head = ModelFolder::open(&folder).unwrap().mtp_head_bytes > 0;
    assert_eq!(folder.join(mtp::FILE).exists(), has_head);
    has_head
}

#[test]
fn a_later_pull_adds_the_head_and_keeps_digests_and_file_indices() {
    let (mut site, heads) = (qwen_site(model()), Hub::start(head()));
    let plain = site.pull("").unwrap();
    assert!(!has_head(&site));
    let files = |site: &Site| manifest_of(&stored_folder(site)).unwrap().files;
    let plain_files = files(&site);
    site.hub.take_downloads();
    route_head(&site, Some(&heads));
    for downloads in [1, 0] {
        assert_eq!(site.pull("").unwrap().digests, plain.digests);
        assert!(has_head(&site));
        let of_weights = |hub: &Hub| hub.take_downloads().into_iter().filter(is_for_weights).count();
        assert_eq!((of_weights(&site.hub), of_weights(&heads)), (0, downloads));
    }
    // A relay takes each chunk from any holder, by the index of its file.
    assert!(files(&site).starts_with(&plain_files));
}

#[test]
fn a_later_pull_repairs_the_head_and_keeps_one_that_the_hub_has_lost() {
    let (mut site, heads) = (qwen_site(model()), Hub::start(head()));
    route_head(&site, Some(&heads));
    site.pull("").unwrap();
    fs::write(stored_folder(&site).join(mtp::FILE), "damaged").unwrap();
    site.pull("").unwrap();
    assert!(has_head(&site));

    route_head(&site, None);
    let mut files = model();
    files.insert(TEMPLATE.to_owned(), b"{{ messages }}".to_vec());
    site.hub.state().commits.push(files.clone());
    site.pull("").unwrap();
    assert!(stored_folder(&site).join(TEMPLATE).exists() && has_head(&site));

    *files.get_mut(WEIGHTS).unwrap().last_mut().unwrap() ^= 1;
    site.hub.state().commits.push(files);
    site.pull("").unwrap();
    assert!(!has_head(&site), "other weights got the old head");
}

#[test]
fn a_failed_download_of_the_head_leaves_the_model_and_is_repeated() {
    let (mut site, heads) = (qwen_site(model()), Hub::start(head()));
    route_head(&site, Some(&heads));
    let damaged = response("200 OK", "", &vec![0; head()[WEIGHTS].len()]);
    for answer in [response("403 Forbidden", "", b""), damaged] {
        heads.intercept(move |request| is_for_weights(request).then(|| answer.clone()));
        site.pull("").unwrap();
        assert!(!has_head(&site));
    }
    heads.intercept(|_| None);
    site.pull("").unwrap();
    assert!(has_head(&site));
}

#[test]
fn a_whole_model_under_the_heads_name_is_not_downloaded() {
    let (mut site, heads) = (qwen_site(model()), Hub::start(model()));
    route_head(&site, Some(&heads));
    site.pull("").unwrap();
    assert!(!has_head(&site) && !heads.take_downloads().iter().any(is_for_weights));
}

#[test]
fn a_head_in_the_models_repository_or_folder_is_taken_if_it_is_one() {
    let heads = mtp::PUBLISHED_FILES.map(|path| (path, head(), true));
    for (path, mut source, is_head) in heads.into_iter().chain([(mtp::FILE, model(), false)]) {
        let mut files = model();
        files.insert(path.to_owned(), source.remove(WEIGHTS).unwrap());
        let mut site = qwen_site(files.clone());
        site.pull("").unwrap();
        assert_eq!(has_head(&site), is_head, "{path} of the hub");

        let folder = tempfile::tempdir().unwrap();
        for name in ["config.json", "tokenizer.json", WEIGHTS, path] {
            let file = folder.path().join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, &files[name]).unwrap();
        }
        let site = qwen_site(Files::new());
        let imported = site.puller().import(&QWEN.parse().unwrap(), folder.path(), &mut |_| {});
        imported.unwrap();
        assert_eq!(has_head(&site), is_head, "{path} of a folder");
    }
}

#[test]
fn a_gguf_file_of_the_hub_brings_its_head() {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("engine/tests/gguf/qwen3_5_q4.gguf");
    let mut site = qwen_site(Files::from([
        ("Qwen3.5-9B-Q4_0.gguf".to_owned(), fs::read(fixture).unwrap()),
        ("mtp-Qwen3.5-9B-Q4_0.gguf".to_owned(), b"GGUF".to_vec()),
    ]));
    site.pull("").unwrap();
    assert!(has_head(&site));
}

#[test]
fn a_head_alone_is_refused_with_advice() {
    let refusal = Site::new(head()).refusal("");
    assert!(refusal.contains("only an MTP head: pull its model"), "{refusal}");
}
