//! Decides where packages and interpreters come from: the worker's package folder, an index that
//! the user configured, or the public sources unless Cohort is offline.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use api::offline::is_offline;

use super::list::file_url;

/// Names the folder that is the only package source, like the setting `worker.packages`.
pub(crate) const PACKAGE_FOLDER_VARIABLE: &str = "COHORT_PACKAGES";
/// Sets the index that uv uses instead of PyPI.
pub(super) const UV_INDEX_VARIABLE: &str = "UV_DEFAULT_INDEX";
pub(super) const PIP_INDEX_VARIABLE: &str = "PIP_INDEX_URL";
pub(super) const PYTHON_DOWNLOADS_VARIABLE: &str = "UV_PYTHON_DOWNLOADS";
/// An index without packages. Unlike `--no-index`, it does not disable a requirements file's extra
/// indexes.
const EMPTY_INDEX: &str = "file:///cohort-is-offline";

static PACKAGE_FOLDER: OnceLock<PathBuf> = OnceLock::new();

/// Makes `folder` the only package source for this process.
pub(crate) fn set_package_folder(folder: &Path) {
    PACKAGE_FOLDER
        .get_or_init(|| std::path::absolute(folder).unwrap_or_else(|_| folder.to_owned()));
}

/// Returns the folder that is the only package source, if one is set.
pub(crate) fn package_folder() -> Option<PathBuf> {
    PACKAGE_FOLDER
        .get()
        .cloned()
        .or_else(|| std::path::absolute(non_empty_env(PACKAGE_FOLDER_VARIABLE)?).ok())
}

pub(super) fn non_empty_env(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns the paths of `name` in the user and system config folders.
fn config_paths(name: &str) -> impl Iterator<Item = String> + use<> {
    let user_config_dir =
        non_empty_env("XDG_CONFIG_HOME").or_else(|| Some(non_empty_env("HOME")? + "/.config"));
    let folders = user_config_dir.into_iter().chain(["/etc/xdg".into(), "/etc".into()]);
    Vec::from_iter(folders.map(|folder| format!("{folder}/{name}"))).into_iter()
}

/// Returns the index that uv is configured to use instead of PyPI.
fn uv_index() -> Option<String> {
    let from_env = non_empty_env(UV_INDEX_VARIABLE).or_else(|| non_empty_env("UV_INDEX_URL"));
    from_env.or_else(|| uv_config_texts().find_map(|text| parse_uv_index(&text)))
}

/// Returns the contents of uv's config files, in order of precedence.
fn uv_config_texts() -> impl Iterator<Item = String> {
    let local_files = ["uv.toml", "pyproject.toml"].map(String::from);
    let files = non_empty_env("UV_CONFIG_FILE")
        .into_iter()
        .chain(local_files)
        .chain(config_paths("uv/uv.toml"));
    files.flat_map(fs::read_to_string)
}

/// Returns whether uv is in offline mode, where it uses only its cache.
pub(super) fn is_uv_offline() -> bool {
    if let Some(value) = non_empty_env("UV_OFFLINE") {
        return matches!(value.to_lowercase().as_str(), "1" | "true" | "yes" | "on");
    }

    let offline_setting = |text: String| {
        let file = toml::Value::Table(text.parse().ok()?);
        file.get("tool").and_then(|tool| tool.get("uv")).unwrap_or(&file).get("offline")?.as_bool()
    };
    uv_config_texts().find_map(offline_setting).unwrap_or(false)
}

fn parse_uv_index(text: &str) -> Option<String> {
    let file = toml::Value::Table(text.parse().ok()?);
    let uv = file.get("tool").and_then(|tool| tool.get("uv")).unwrap_or(&file);
    let mut indexes = uv.get("index").and_then(toml::Value::as_array).into_iter().flatten();
    let default_index =
        indexes.find(|it| it.get("default").and_then(toml::Value::as_bool) == Some(true));
    let url = default_index.and_then(|index| index.get("url")).or_else(|| uv.get("index-url"));
    Some(url.or_else(|| uv.get("pip")?.get("index-url"))?.as_str()?.to_owned())
}

/// Returns the index that pip is configured to use instead of PyPI.
fn pip_index() -> Option<String> {
    non_empty_env(PIP_INDEX_VARIABLE).or_else(|| {
        let legacy_config = non_empty_env("HOME").map(|home| home + "/.pip/pip.conf");
        let files =
            non_empty_env("PIP_CONFIG_FILE").into_iter().chain(config_paths("pip/pip.conf"));
        let files = files.chain(legacy_config).chain(["/etc/pip.conf".into()]);
        files.flat_map(fs::read_to_string).find_map(|text| parse_pip_index(&text))
    })
}

fn parse_pip_index(text: &str) -> Option<String> {
    let mut pairs = text.lines().filter_map(|line| line.split_once(['=', ':']));
    let (_, url) = pairs.find(|(key, _)| ["index-url", "index_url"].contains(&key.trim()))?;
    Some(url.trim().to_owned()).filter(|url| !url.is_empty())
}

/// Returns the index that replaces PyPI for uv or pip.
pub(super) fn configured_index() -> Option<String> {
    uv_index().or_else(pip_index).filter(|url| url != EMPTY_INDEX)
}

/// Returns whether uv may download an interpreter.
pub(super) fn may_fetch_python() -> bool {
    let is_restricted = is_offline() || package_folder().is_some();
    let is_disabled = non_empty_env(PYTHON_DOWNLOADS_VARIABLE)
        .is_some_and(|it| !matches!(it.as_str(), "auto" | "automatic" | "true"));
    !is_disabled && (!is_restricted || non_empty_env("UV_PYTHON_INSTALL_MIRROR").is_some())
}

/// Returns the variables that restrict uv and pip to the allowed sources, even when the user's code
/// runs them.
pub(in crate::exec) fn installer_variables() -> Vec<(&'static str, OsString)> {
    let mut variables: Vec<(&str, OsString)> = Vec::new();
    if let Some(folder) = package_folder() {
        variables.extend([("PIP_NO_INDEX", "1".into()), (UV_INDEX_VARIABLE, EMPTY_INDEX.into())]);
        variables.extend(
            ["PIP_FIND_LINKS", "UV_FIND_LINKS"].map(|name| (name, file_url(&folder).into())),
        );
    } else if is_offline() {
        // uv and pip each fall back to the index configured for the other.
        let uv = uv_index();
        let pip = pip_index();
        let first_or_empty = |first: &Option<String>, second: &Option<String>| {
            OsString::from(first.as_deref().or(second.as_deref()).unwrap_or(EMPTY_INDEX))
        };
        variables.push((PIP_INDEX_VARIABLE, first_or_empty(&pip, &uv)));
        variables.extend(uv.is_none().then(|| (UV_INDEX_VARIABLE, first_or_empty(&uv, &pip))));
    }

    variables.extend((!may_fetch_python()).then(|| (PYTHON_DOWNLOADS_VARIABLE, "never".into())));
    variables
}

/// Extends an installer's error with the reason why it may not have found a package.
pub(super) fn add_source_hint(problem: impl std::fmt::Display) -> String {
    match package_folder() {
        Some(folder) if !folder.is_dir() => format!(
            "this host has no folder `{}`: copy the packages there, or correct worker.packages or {PACKAGE_FOLDER_VARIABLE}",
            folder.display()
        ),
        Some(folder) => format!(
            "{problem} (this worker installs only from `{}`; `cluster packages` adds packages to it)",
            folder.display()
        ),
        None if is_offline() && configured_index().is_none() => format!(
            "{problem} (Cohort is offline, so it does not use PyPI: specify an index with \
             {UV_INDEX_VARIABLE}, or a folder with worker.packages)"
        ),
        None => problem.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_default_index_is_parsed() {
        for (text, expected) in [
            ("index-url = 'http://a'", Some("http://a")),
            ("[pip]\nindex-url = 'http://a'", Some("http://a")),
            ("[[tool.uv.index]]\nurl = 'http://a'\ndefault = true", Some("http://a")),
            ("[[index]]\nurl = 'http://a'", None),
            ("extra-index-url = ['http://a']\n# index-url = 'http://a'", None),
            ("[", None),
        ] {
            assert_eq!(parse_uv_index(text).as_deref(), expected, "{text}");
        }

        for (text, expected) in [
            ("[global]\r\nindex-url = http://a:1/b\r\n", Some("http://a:1/b")),
            ("[install]\nindex_url: http://a", Some("http://a")),
            ("[global]\nextra-index-url = http://a\n; index-url = http://a", None),
        ] {
            assert_eq!(parse_pip_index(text).as_deref(), expected, "{text}");
        }
    }
}
