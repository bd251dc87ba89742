//! Collects this machine's git credentials for private Python packages. The credentials are sent
//! encrypted with the command, and are visible only during package installation.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use api::Secret;
use api::spec::command::GIT_SECRET_PREFIX;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use regex::Regex;

use crate::error::{ErrorContext, Result};

/// Returns git's credentials for each host named in `requirements` or in the files that it
/// includes. Hosts without stored credentials are skipped.
pub fn collect_credentials(requirements: &Path) -> Result<Vec<(String, Secret)>> {
    let files = worker::read_requirement_files(requirements);
    let files = files.or_usage(requirements.display().to_string())?;

    // `git+https://…` in requirements.txt, `git = "https://…"` in pyproject.toml and uv.lock.
    let url_pattern = Regex::new(r#"git(?:\+|\s*=\s*")(https?://[^/\s"]+/)"#);
    let url_pattern = url_pattern.or_internal("cannot read the requirements")?;
    let matches = files.iter().flat_map(|(_, text)| url_pattern.captures_iter(text));
    let hosts: BTreeSet<&str> =
        matches.map(|captures| captures.extract()).map(|(_, [url])| url).collect();

    Ok(hosts.into_iter().filter_map(stored_credential).collect())
}

fn stored_credential(url: &str) -> Option<(String, Secret)> {
    let mut git = Command::new("git");
    // Use only stored credentials: the user does not expect a prompt here.
    git.args(["credential", "fill"]).env("GIT_TERMINAL_PROMPT", "0").env("GIT_ASKPASS", "true");
    let mut git =
        git.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
    git.stdin.take()?.write_all(format!("url={url}\n\n").as_bytes()).ok()?;

    let output = git.wait_with_output().ok().filter(|output| output.status.success())?;
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    let field = |name: &str| {
        let value = stdout.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
        value.filter(|value| !value.is_empty())
    };

    let encoded_field = |name: &str| Some(utf8_percent_encode(field(name)?, NON_ALPHANUMERIC));
    let protocol = field("protocol")?;
    let host = field("host")?;
    let value = format!(
        "{protocol}://{}:{}@{host}/",
        encoded_field("username")?,
        encoded_field("password")?
    );
    Some((format!("{GIT_SECRET_PREFIX}{url}"), Secret::new(value)))
}
