//! Parses and formats Hugging Face model URIs: `hf://ORG/NAME[@REVISION][/FILE.gguf]`.

use std::fmt;

use algorithms::import::HubSource;
use percent_encoding::percent_decode_str;

use crate::error::{CliError, Result};

const SCHEME: &str = "hf://";
const DEFAULT_REVISION: &str = "main";

/// A reference to a model on the hub.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HubUri {
    /// `ORG/NAME`, or just `NAME` for the hub's oldest models.
    pub repository: String,
    /// A branch, a tag or a commit.
    pub revision: String,
    /// A GGUF file.
    pub file: Option<String>,
}

impl HubUri {
    /// Parses an `hf://` URI. Returns `None` if `text` does not have that scheme.
    pub fn parse(text: &str) -> Result<Option<Self>> {
        let Some(rest) = text.strip_prefix(SCHEME) else { return Ok(None) };
        Self::parse_path(rest.trim_end_matches('/')).map(Some).ok_or_else(|| {
            CliError::usage(format!(
                "found `{}`, expected hf://ORG/NAME, optionally followed by @REVISION and /FILE.gguf",
                text.escape_debug()
            ))
        })
    }

    fn parse_path(text: &str) -> Option<Self> {
        let is_file = text.ends_with(".gguf");
        let (repository, revision, file) = match text.split_once('@') {
            Some((repository, rest)) if is_file => {
                // A revision such as `refs/pr/2` has three segments. Any other has one.
                let (revision, file) =
                    split_after_segments(rest, if rest.starts_with("refs/") { 3 } else { 1 })?;
                (repository, revision, Some(file))
            }
            Some((repository, revision)) => (repository, revision, None),
            None => match split_after_segments(text, 2).filter(|_| is_file) {
                Some((repository, file)) => (repository, DEFAULT_REVISION, Some(file)),
                None => (text, DEFAULT_REVISION, None),
            },
        };
        let revision = percent_decode_str(revision).decode_utf8().ok()?.into_owned();

        // Reject `--`, because it stands for the slash in the cache's folder names.
        let is_valid = repository.split('/').count() <= 2
            && !repository.contains("--")
            && [repository, &revision].into_iter().chain(file).all(is_safe_relative_path);
        is_valid.then(|| Self {
            repository: repository.into(),
            revision,
            file: file.map(Into::into),
        })
    }

    /// Returns the base name of the GGUF file or the repository, which the local model is named
    /// after.
    pub fn stem(&self) -> &str {
        let path = self.file.as_ref().map_or(&*self.repository, |it| it.trim_end_matches(".gguf"));
        path.rsplit('/').next().unwrap_or(path)
    }
}

/// Splits `path` after its first `count` segments.
fn split_after_segments(path: &str, count: usize) -> Option<(&str, &str)> {
    let (offset, _) = path.match_indices('/').nth(count - 1)?;
    Some((&path[..offset], &path[offset + 1..]))
}

/// Returns whether `path` stays inside any folder or URL that it is appended to.
pub(super) fn is_safe_relative_path(path: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.+=".contains(c);
    path.split('/').all(|name| !["", ".", ".."].contains(&name) && name.chars().all(is_allowed))
}

pub(super) fn is_commit(text: &str) -> bool {
    text.len() == 40 && text.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
}

impl From<&HubSource> for HubUri {
    fn from(source: &HubSource) -> Self {
        let HubSource { repository, commit: revision, file } = source.clone();
        Self { repository, revision, file }
    }
}

impl fmt::Display for HubUri {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}", self.repository)?;
        if self.revision != DEFAULT_REVISION {
            write!(f, "@{}", self.revision)?;
        }
        self.file.as_ref().map_or(Ok(()), |file| write!(f, "/{file}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_repository_revision_and_file() {
        for (text, expected) in [
            ("a/B-1.5/", ("a/B-1.5", "main", None)),
            ("gpt2@v1", ("gpt2", "v1", None)),
            ("a/b@refs/pr/2", ("a/b", "refs/pr/2", None)),
            ("a/b.gguf", ("a/b.gguf", "main", None)),
            ("a/b/q/c.gguf", ("a/b", "main", Some("q/c.gguf"))),
            ("a/b@x%2Fy/c.gguf", ("a/b", "x/y", Some("c.gguf"))),
            ("a/b@refs/pr/2/c.gguf", ("a/b", "refs/pr/2", Some("c.gguf"))),
        ] {
            let HubUri { repository, revision, file } =
                HubUri::parse_path(text.trim_end_matches('/')).expect(text);
            assert_eq!((&*repository, &*revision, file.as_deref()), expected);
        }

        for text in ["", "a/b/c", "../b", "a/b@", "a/b@%2E%2E", "a/b/../c.gguf", "a/b?x", "a--b"] {
            assert!(HubUri::parse(&format!("hf://{text}")).is_err(), "{text}");
        }
    }
}
