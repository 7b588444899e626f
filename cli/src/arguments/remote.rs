//! Arguments that name an endpoint of another machine.

use std::path::PathBuf;

use clap::Args;
use pomona_admin::tools::{ROOT_VARIABLE, URL_VARIABLE};
use ureq::http::Uri;

#[derive(Debug, Args)]
pub(crate) struct Remote {
    /// The team's endpoint, such as `https://desk.local:7711`, for a machine outside the cluster.
    #[arg(long, env = URL_VARIABLE, hide_env_values = true, value_parser = origin)]
    url: Option<String>,
    /// The root certificate to trust at that URL, for this command only.
    #[arg(long, env = ROOT_VARIABLE, hide_env_values = true, value_name = "FILE", requires = "url")]
    pub(crate) cacert: Option<PathBuf>,
}

impl Remote {
    /// An empty URL is none, so `POMONA_URL= pomona list` asks this machine.
    pub(crate) fn url(&self) -> Option<&str> {
        self.url.as_deref().filter(|url| !url.is_empty())
    }
}

/// The URL without a final `/v1`. A proxy's prefix stays.
fn origin(text: &str) -> Result<String, &'static str> {
    if text.is_empty() {
        return Ok(String::new());
    }

    let has_host = |url: Uri| url.host().is_some_and(|host| !host.is_empty());
    let is_http = text.starts_with("http://") || text.starts_with("https://");
    if !is_http || text.contains(['@', '?', '#']) || !text.parse().is_ok_and(has_host) {
        return Err("give a URL such as https://desk.local:7711, without a user or a query");
    }
    let text = text.trim_end_matches('/');
    Ok(text.strip_suffix("/v1").filter(|rest| rest.contains("://")).unwrap_or(text).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_may_end_in_v1() {
        for (text, expected) in [
            ("https://desk.local:7711/v1/", Some("https://desk.local:7711")),
            ("http://[fd00::1]:7711", Some("http://[fd00::1]:7711")),
            ("https://ai.example.com/pomona/v1", Some("https://ai.example.com/pomona")),
            ("http://v1", Some("http://v1")),
            ("desk.local:7711", None),
            ("https://", None),
            ("https://a b", None),
            ("https://jo:secret@desk.local", None),
            ("http://desk.local/#secret=1", None),
        ] {
            assert_eq!(origin(text).ok().as_deref(), expected, "{text}");
        }
    }
}
