//! Collects this machine's git credentials for private Python packages. They are sent encrypted
//! with the command, and only the package installation can see them.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use api::Secret;
use api::spec::command::GIT_SECRET;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use regex::Regex;

use crate::error::{Context, Result};

/// Returns git's credentials for each host named in `requirements` or in the files that it
/// includes. Hosts without stored credentials are skipped.
pub fn credentials(requirements: &Path) -> Result<Vec<(String, Secret)>> {
    let files = worker::requirements(requirements);
    let files = files.or_usage(requirements.display().to_string())?;

    // `git+https://…` in requirements.txt, `git = "https://…"` in pyproject.toml and uv.lock.
    let address = Regex::new(r#"git(?:\+|\s*=\s*")(https?://[^/\s"]+/)"#);
    let address = address.or_internal("cannot read the requirements")?;
    let found = files.iter().flat_map(|(_, text)| address.captures_iter(text));
    let hosts: BTreeSet<&str> = found.map(|captures| captures.extract()).map(|(_, [url])| url).collect();

    Ok(hosts.into_iter().filter_map(ask).collect())
}

fn ask(address: &str) -> Option<(String, Secret)> {
    let mut git = Command::new("git");
    // Use only stored credentials: the user does not expect a prompt here.
    git.args(["credential", "fill"]).env("GIT_TERMINAL_PROMPT", "0").env("GIT_ASKPASS", "true");
    let mut git =
        git.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
    git.stdin.take()?.write_all(format!("url={address}\n\n").as_bytes()).ok()?;

    let answer = git.wait_with_output().ok().filter(|answer| answer.status.success())?;
    let answer = String::from_utf8_lossy(&answer.stdout).into_owned();
    let field = |name: &str| {
        let value = answer.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
        value.filter(|value| !value.is_empty())
    };

    let encoded = |name: &str| Some(utf8_percent_encode(field(name)?, NON_ALPHANUMERIC));
    let (protocol, host) = (field("protocol")?, field("host")?);
    let value = format!("{protocol}://{}:{}@{host}/", encoded("username")?, encoded("password")?);
    Some((format!("{GIT_SECRET}{address}"), Secret::new(value)))
}
