//! Data channels (a job's named inputs, such as `train`), and how their URIs are resolved.
//!
//! A resolved URI is either `file://` with an absolute path, or an object URI. It is never
//! percent-encoded.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};

use crate::buckets::{is_object_uri, object_path};

/// The channel that holds a job's base model: a folder with the weights and `model.json`.
pub const BASE_CHANNEL: &str = "model";

/// One data channel.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table such as { uri = \"train.csv\" }")]
pub struct Channel {
    /// A file or folder: a path, `file:///path` or `s3://bucket/key`. A relative path in job.toml
    /// starts at the folder of job.toml.
    pub uri: String,
    /// The format, such as `text/csv`. By default, it is inferred from the file name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    /// Whether to read the data while training, even if they would fit in memory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stream: bool,
    /// The channel's share of the samples, relative to the other channels of a mixture.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<f64>,
}

impl Channel {
    /// Creates a channel with default settings.
    pub fn new(uri: String) -> Self {
        Self { uri, content_type: None, stream: false, weight: None }
    }

    /// Returns whether the job asks for streaming. The channels of a mixture are always streamed.
    pub fn is_streamed(&self) -> bool {
        self.stream || self.weight.is_some()
    }
}

/// The most channels in a mixture. Each has its own shuffle window in memory.
const MAX_MIXED_CHANNELS: usize = 64;

/// Returns whether a channel can be part of a training mixture: `train` or `train-NAME`.
pub fn is_training_channel(name: &str) -> bool {
    name == "train" || name.starts_with("train-")
}

/// Checks that either all training channels have a valid weight, or there is no mixture.
pub(crate) fn check_weights(
    channels: &BTreeMap<String, Channel>,
    can_mix: bool,
) -> Result<(), String> {
    let source_count = channels.keys().filter(|name| is_training_channel(name)).count();
    if source_count > MAX_MIXED_CHANNELS {
        return Err(format!(
            "{source_count} training channels, expected at most {MAX_MIXED_CHANNELS}: combine some \
             in one folder"
        ));
    }

    for (name, channel) in channels {
        let is_source = can_mix && is_training_channel(name);
        let problem = match channel.weight {
            None if is_source && source_count > 1 => {
                "is missing: give every training channel of a mixture a weight".to_owned()
            }
            Some(_) if !is_source => {
                "has no effect: only the built-in networks mix data, from the \
                channels `train` and `train-NAME`"
                    .to_owned()
            }
            Some(weight) if !(1e-9..=1e15).contains(&weight) => {
                format!("= {weight:?}: expected a number from 1e-9 to 1e15, such as 0.3")
            }
            _ => continue,
        };
        return Err(format!("channels.{name}.weight {problem}"));
    }
    Ok(())
}

const AZURE_ADVICE: &str = "write `az://container/key`, and set `account` under [store.azure]";
/// Unsupported URI schemes, each with advice for the user.
const UNSUPPORTED_SCHEMES: [(&str, &str); 9] = [
    ("gcs://", "write `gs://bucket/key`"),
    ("abfs://", AZURE_ADVICE),
    ("abfss://", AZURE_ADVICE),
    ("wasbs://", AZURE_ADVICE),
    ("s3a://", "write `s3://bucket/key`"),
    ("s3n://", "write `s3://bucket/key`"),
    ("http://", "download it first, and use the local file path"),
    ("https://", "download it first, and use the local file path"),
    ("hf://", "download it first, for example with `hf download`, and use the path of the folder"),
];

/// Returns the absolute URI. Relative paths are resolved against `folder`.
pub(crate) fn resolve_uri(uri: &str, folder: &Path) -> Result<String, String> {
    if is_object_uri(uri) {
        return Ok(uri.to_owned());
    }

    let path = match uri.strip_prefix("file://") {
        Some(after_scheme) => path_from_file_uri(after_scheme, folder)?,
        None => uri.to_owned(),
    };
    reject_unsupported_path(&path)?;

    let joined_path = folder.join(path);
    let absolute =
        resolve_parent_components(&std::path::absolute(&joined_path).unwrap_or(joined_path));
    match absolute.to_str() {
        Some(absolute) => Ok(format!("file://{absolute}")),
        None => Err("the name of the job file's folder is not valid UTF-8: rename it".into()),
    }
}

/// Resolves the `..` components of an absolute path. A cluster with access roles enabled rejects
/// paths that contain `..`.
fn resolve_parent_components(path: &Path) -> PathBuf {
    let mut normalized = PathBuf::new();
    for part in path.components() {
        if part == Component::ParentDir {
            // After a symlink, `..` leads to the parent of the link's target.
            if normalized.is_symlink() {
                normalized = normalized.canonicalize().unwrap_or(normalized);
            }
            normalized.pop();
        } else {
            normalized.push(part);
        }
    }

    // `components` drops a trailing slash. Pushing an empty component restores it.
    if path.as_os_str().as_encoded_bytes().ends_with(b"/") {
        normalized.push("");
    }
    normalized
}

/// Validates an absolute URI.
pub(crate) fn validate_uri(uri: &str) -> Result<(), String> {
    match uri.strip_prefix("file://") {
        Some(path) if path.starts_with('/') => Ok(()),
        None if is_object_uri(uri) => match object_path(uri).and_then(|it| it.split('/').next()) {
            Some("") | None => Err("the bucket is missing: expected `s3://bucket/key`".into()),
            Some(_) => Ok(()),
        },
        // Anything else is invalid. Prefer an error with specific advice to the generic error.
        _ => reject_unsupported_path(uri)
            .and_then(|()| Err("expected `file:///path` or `s3://bucket/key`".into())),
    }
}

/// Returns the path of a `file://` URI. Escapes such as `%20` are decoded only if the literal path
/// does not exist.
fn path_from_file_uri(after_scheme: &str, folder: &Path) -> Result<String, String> {
    let localhost_path =
        after_scheme.strip_prefix("localhost").filter(|path| path.starts_with('/'));
    let path = localhost_path.unwrap_or(after_scheme);
    let decoded = percent_decode_str(path).decode_utf8();
    let path = match decoded {
        Ok(decoded) if !folder.join(path).exists() => decoded.into_owned(),
        _ => path.to_owned(),
    };

    // `file://data/train.csv` is a relative path here, although the standard says that `data` is a host.
    if let Some((host, subpath)) = path.split_once('/').filter(|(host, _)| !host.is_empty())
        && !matches!(host, "~" | "." | "..")
        && !is_windows_drive(host)
        && !folder.join(host).exists()
    {
        return Err(format!(
            "there is no folder `{host}` next to the job file. If `{host}` is another host, mount its \
             files and write `file:///mount/point/{subpath}`"
        ));
    }
    Ok(path)
}

fn reject_unsupported_path(path: &str) -> Result<(), String> {
    if let Some((_, advice)) =
        UNSUPPORTED_SCHEMES.iter().find(|(scheme, _)| path.starts_with(scheme))
    {
        return Err((*advice).to_owned());
    }
    if path == "~" || path.starts_with("~/") {
        return Err("`~` is not supported: write the full path, such as `/home/you/data`".into());
    }

    let first_component =
        path.trim_start_matches('/').split(['/', '\\']).next().unwrap_or_default();
    if is_windows_drive(first_component) || path.starts_with("\\\\") {
        return Err(
            "this is a Windows path, but training runs on Linux: copy the data to a Linux host, \
             and use that path"
                .into(),
        );
    }

    if path.contains("://") {
        return Err(
            "expected a path, `file:///path` or `s3://bucket/key` (also `gs://`, `az://`)".into()
        );
    }
    Ok(())
}

fn is_windows_drive(part: &str) -> bool {
    matches!(part.as_bytes(), [letter, b':'] if letter.is_ascii_alphabetic())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn escapes_are_decoded_unless_the_path_exists_as_written() {
        let folder = tempfile::tempdir().expect("a folder");
        let root = folder.path().display().to_string();
        fs::create_dir(folder.path().join("Prüfung 1")).expect("made");
        fs::write(folder.path().join("Prüfung 1/train set.csv"), "").expect("written");

        let resolve_in_folder = |uri: &str| resolve_uri(uri, folder.path());
        let expected = Ok(format!("file://{root}/Prüfung 1/train set.csv"));
        for uri in [
            format!("file://{root}/Pr%C3%BCfung%201/train%20set.csv"),
            format!("file://localhost{root}/Pr%C3%BCfung%201/train%20set.csv"),
            "file://Pr%C3%BCfung%201/train%20set.csv".into(),
            "Prüfung 1/train set.csv".into(),
            "Prüfung 1/../Prüfung 1/train set.csv".into(),
            format!("{root}/Prüfung 1/train set.csv"),
        ] {
            assert_eq!(resolve_in_folder(&uri), expected, "{uri}");
        }

        for name in ["100%25.csv", "a%20b.csv", "50%.csv"] {
            fs::write(folder.path().join(name), "").expect("written");
            for uri in [format!("file://{root}/{name}"), name.to_owned()] {
                let resolved_uri = resolve_in_folder(&uri).expect("a path");
                assert_eq!(resolved_uri, format!("file://{root}/{name}"));
                assert_eq!(
                    resolve_uri(&resolved_uri, Path::new("/")),
                    Ok(resolved_uri.clone()),
                    "it stays"
                );
            }
        }
        assert_eq!(resolve_in_folder("a/b/../../c/"), Ok(format!("file://{root}/c/")));

        fs::create_dir(folder.path().join("Prüfung 1/inner")).expect("made");
        std::os::unix::fs::symlink("Prüfung 1/inner", folder.path().join("link")).expect("made");
        assert!(resolve_in_folder("link/../a").expect("a path").ends_with("/Prüfung 1/a"));

        // Escapes are only decoded after `file://`.
        assert_eq!(resolve_in_folder("no%20ne"), Ok(format!("file://{root}/no%20ne")));
        assert_eq!(resolve_in_folder("s3://b/a%20b//c#?"), Ok("s3://b/a%20b//c#?".into()));
    }

    #[test]
    fn unsupported_uri_errors_include_advice() {
        for (uri, advice) in [
            ("abfss://box@account.dfs.core.windows.net/x", "`az://container/key`"),
            ("https://example.org/x.csv", "download it first"),
            ("hf://datasets/x", "hf download"),
            ("s3a://bucket/x", "`s3://bucket/key`"),
            ("ftp://host/x", "expected a path"),
            ("~/x.csv", "full path"),
            ("file://~/x.csv", "full path"),
            ("C:\\data\\x.csv", "Windows"),
            ("file:///C:/data/x.csv", "Windows"),
            ("\\\\nas\\data", "Windows"),
            ("file://nas/data/x.csv", "write `file:///mount/point/data/x.csv`"),
        ] {
            let problem = resolve_uri(uri, Path::new("/nowhere")).expect_err(uri);
            assert!(problem.contains(advice), "{uri}: {problem}");
        }

        assert!(validate_uri("s3:///key").is_err() && validate_uri("x.csv").is_err());
        assert!(validate_uri("gs://bucket/a").is_ok() && validate_uri("az:///a").is_err());
        assert!(validate_uri("s3://bucket").is_ok() && validate_uri("file:///x").is_ok());
    }
}
