//! Where packages and Pythons may come from: the worker's folder of packages, an index that the user has named, or, unless
//! Cohort is offline, the public ones.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use api::outside::is_offline;

use super::list::address;

/// Has the same effect as `worker.packages`.
pub(crate) const FOLDER_VARIABLE: &str = "COHORT_PACKAGES";
/// The variable with which uv uses another index in place of PyPI.
pub(super) const UV_INDEX: &str = "UV_DEFAULT_INDEX";
pub(super) const PIP_INDEX: &str = "PIP_INDEX_URL";
pub(super) const DOWNLOADS: &str = "UV_PYTHON_DOWNLOADS";
/// An index without packages. Unlike `--no-index`, it leaves the further indexes that a list names.
const EMPTY: &str = "file:///cohort-is-offline";

static FOLDER: OnceLock<PathBuf> = OnceLock::new();

/// From now on, this process installs from that folder alone.
pub(crate) fn use_package_folder(folder: &Path) {
    FOLDER.get_or_init(|| std::path::absolute(folder).unwrap_or_else(|_| folder.to_owned()));
}

/// The folder that is the only source of packages, if there is one.
pub(crate) fn package_folder() -> Option<PathBuf> {
    FOLDER.get().cloned().or_else(|| std::path::absolute(variable(FOLDER_VARIABLE)?).ok())
}

pub(super) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// The files `name` in the folders with the settings of the user and of the host.
fn settings(name: &str) -> impl Iterator<Item = String> + use<> {
    let own = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")? + "/.config"));
    let folders = own.into_iter().chain(["/etc/xdg".into(), "/etc".into()]);
    Vec::from_iter(folders.map(|folder| format!("{folder}/{name}"))).into_iter()
}

/// The index that uv has been told to use in place of PyPI.
fn of_uv() -> Option<String> {
    let named = variable(UV_INDEX).or_else(|| variable("UV_INDEX_URL"));
    named.or_else(|| uv_config_texts().find_map(|text| in_uv_toml(&text)))
}

/// The contents of uv's configuration files, by precedence.
fn uv_config_texts() -> impl Iterator<Item = String> {
    let near = ["uv.toml", "pyproject.toml"].map(String::from);
    let files = variable("UV_CONFIG_FILE").into_iter().chain(near).chain(settings("uv/uv.toml"));
    files.flat_map(fs::read_to_string)
}

/// Whether uv is in offline mode, in which it uses only its cache.
pub(super) fn is_uv_offline() -> bool {
    if let Some(value) = variable("UV_OFFLINE") {
        return matches!(value.to_lowercase().as_str(), "1" | "true" | "yes" | "on");
    }
    let setting = |text: String| {
        let file = toml::Value::Table(text.parse().ok()?);
        file.get("tool").and_then(|tool| tool.get("uv")).unwrap_or(&file).get("offline")?.as_bool()
    };
    uv_config_texts().find_map(setting).unwrap_or(false)
}

fn in_uv_toml(text: &str) -> Option<String> {
    let file = toml::Value::Table(text.parse().ok()?);
    let uv = file.get("tool").and_then(|tool| tool.get("uv")).unwrap_or(&file);
    let mut indexes = uv.get("index").and_then(toml::Value::as_array).into_iter().flatten();
    let default = indexes.find(|it| it.get("default").and_then(toml::Value::as_bool) == Some(true));
    let url = default.and_then(|index| index.get("url")).or_else(|| uv.get("index-url"));
    Some(url.or_else(|| uv.get("pip")?.get("index-url"))?.as_str()?.to_owned())
}

/// The same for pip.
fn of_pip() -> Option<String> {
    variable(PIP_INDEX).or_else(|| {
        let former = variable("HOME").map(|home| home + "/.pip/pip.conf");
        let files = variable("PIP_CONFIG_FILE").into_iter().chain(settings("pip/pip.conf"));
        let files = files.chain(former).chain(["/etc/pip.conf".into()]);
        files.flat_map(fs::read_to_string).find_map(|text| in_pip_conf(&text))
    })
}

fn in_pip_conf(text: &str) -> Option<String> {
    let mut pairs = text.lines().filter_map(|line| line.split_once(['=', ':']));
    let (_, url) = pairs.find(|(key, _)| ["index-url", "index_url"].contains(&key.trim()))?;
    Some(url.trim().to_owned()).filter(|url| !url.is_empty())
}

/// The index that takes the place of PyPI for uv or pip.
pub(super) fn named() -> Option<String> {
    of_uv().or_else(of_pip).filter(|url| url != EMPTY)
}

/// Whether uv may download a Python.
pub(super) fn may_fetch_python() -> bool {
    let is_closed = is_offline() || package_folder().is_some();
    let is_refused =
        variable(DOWNLOADS).is_some_and(|it| !matches!(it.as_str(), "auto" | "automatic" | "true"));
    !is_refused && (!is_closed || variable("UV_PYTHON_INSTALL_MIRROR").is_some())
}

/// The variables that keep uv and pip to these sources, also if the user's program starts them.
pub(in crate::exec) fn installer_variables() -> Vec<(&'static str, OsString)> {
    let mut all: Vec<(&str, OsString)> = Vec::new();
    if let Some(folder) = package_folder() {
        all.extend([("PIP_NO_INDEX", "1".into()), (UV_INDEX, EMPTY.into())]);
        all.extend(["PIP_FIND_LINKS", "UV_FIND_LINKS"].map(|name| (name, address(&folder).into())));
    } else if is_offline() {
        // Each of the two also uses an index that was named for the other.
        let (uv, pip) = (of_uv(), of_pip());
        let either = |first: &Option<String>, second: &Option<String>| {
            OsString::from(first.as_deref().or(second.as_deref()).unwrap_or(EMPTY))
        };
        all.push((PIP_INDEX, either(&pip, &uv)));
        all.extend(uv.is_none().then(|| (UV_INDEX, either(&uv, &pip))));
    }
    all.extend((!may_fetch_python()).then(|| (DOWNLOADS, "never".into())));
    all
}

/// Adds to the message of an installer why it may not have found a package.
pub(super) fn explained(problem: impl std::fmt::Display) -> String {
    match package_folder() {
        Some(folder) if !folder.is_dir() => format!(
            "this host has no folder `{}`: copy the packages there, or correct worker.packages or {FOLDER_VARIABLE}",
            folder.display()
        ),
        Some(folder) => format!(
            "{problem} (this worker installs only from `{}`; `cluster packages` adds packages to it)",
            folder.display()
        ),
        None if is_offline() && named().is_none() => format!(
            "{problem} (Cohort is offline, so it does not use PyPI: name an index with {UV_INDEX}, or a folder \
             with worker.packages)"
        ),
        None => problem.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_index_that_replaces_pypi_counts() {
        for (text, expected) in [
            ("index-url = 'http://a'", Some("http://a")),
            ("[pip]\nindex-url = 'http://a'", Some("http://a")),
            ("[[tool.uv.index]]\nurl = 'http://a'\ndefault = true", Some("http://a")),
            ("[[index]]\nurl = 'http://a'", None),
            ("extra-index-url = ['http://a']\n# index-url = 'http://a'", None),
            ("[", None),
        ] {
            assert_eq!(in_uv_toml(text).as_deref(), expected, "{text}");
        }
        for (text, expected) in [
            ("[global]\r\nindex-url = http://a:1/b\r\n", Some("http://a:1/b")),
            ("[install]\nindex_url: http://a", Some("http://a")),
            ("[global]\nextra-index-url = http://a\n; index-url = http://a", None),
        ] {
            assert_eq!(in_pip_conf(text).as_deref(), expected, "{text}");
        }
    }
}
