//! The manual has to hold exactly the recipes that `launch`'s own source writes, and the dashboard shows the manual's.

use pomona_admin::tools::{Recipe, Target, Tool};

const MANUAL: &str = include_str!("../../../../docs/guides/clients.md");

#[test]
fn the_manual_has_the_settings_of_launch() {
    let target = Target {
        origin: "http://127.0.0.1:7710".into(),
        model: "my-model".into(),
        context: 64_000,
        has_vision: false,
    };
    let mut missing = Vec::new();
    for tool in Tool::ALL {
        let trust = format!("\nexport {}=~/Downloads/pomona.crt", tool.root_variable());
        assert!(MANUAL.contains(&trust), "clients.md lacks{trust}");
        let Some(Recipe { file, content, command }) = tool.recipe(&target) else {
            continue;
        };
        let language = file.rsplit('.').next().unwrap();
        let text = format!(
            "`{file}`:\n\n```{language}\n{content}\n```\n\nStart it with:\n\n```sh\n{command}\n```\n"
        );

        let (_, section) = MANUAL.split_once(&format!("\n## {}\n", tool.title())).unwrap();
        if !section.split("\n## ").next().unwrap().contains(&text) {
            missing.push(format!("put this under {} in clients.md:\n{text}", tool.title()));
        }
    }
    assert!(missing.is_empty(), "{}", missing.join("\n"));
}
