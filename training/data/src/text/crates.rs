//! Finds crate sources in Cargo's registry folder, at the exact versions in a `Cargo.lock`. This
//! provides a text corpus that is already on every machine that built the workspace.
//!
//! Nothing is downloaded. Cargo has verified each crate against the lock file's checksum, so the
//! same lock file gives the same text on any machine.

use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::error::DataError;
use crate::files::limits::MAX_DOCUMENT_BYTES;
use crate::files::source::DataSource;

/// The part of a `Cargo.lock` that is read.
#[derive(Deserialize)]
struct LockFile {
    #[serde(default)]
    package: Vec<LockedPackage>,
}

#[derive(Deserialize)]
struct LockedPackage {
    name: String,
    version: String,
    /// `None` for workspace members.
    source: Option<String>,
}

/// Returns the source folders for `names` (`name` or `name@version`), in that order, at the
/// versions in `lock_file`. A crate that is locked at several versions yields all of them, sorted.
///
/// `registry` is Cargo's folder of unpacked crates. It defaults to `registry/src/*` under
/// `$CARGO_HOME` or `~/.cargo`.
///
/// # Errors
/// Fails if a crate is not in the lock file or not unpacked. The error says which command to run.
pub fn find_crate_sources(
    lock_file: &Path,
    registry: Option<&Path>,
    names: &[String],
) -> Result<Vec<PathBuf>, DataError> {
    let text = DataSource::without_channel(lock_file).read_text(MAX_DOCUMENT_BYTES)?;
    let origin = lock_file.display().to_string();
    let lock: LockFile = api_job::document::parse(&text, &origin)
        .map_err(|e| DataError::Mismatch(format!("not a Cargo.lock: {e}")))?;

    let folders = match registry {
        Some(folder) => vec![folder.to_owned()],
        None => registry_folders()?,
    };

    let mut sources = Vec::new();
    for crate_spec in names {
        for (name, version) in locked_versions(&lock, crate_spec, lock_file)? {
            let folder = format!("{name}-{version}");
            let source_folder = folders.iter().map(|f| f.join(&folder)).find(|path| path.is_dir());
            sources.push(source_folder.ok_or_else(|| {
                let searched_folders: Vec<String> =
                    folders.iter().map(|f| format!("`{}`", f.display())).collect();
                DataError::Mismatch(format!(
                    "crate `{name}` {version} is not unpacked in {}: run `cargo fetch` in the \
                     folder of `{}`",
                    searched_folders.join(" or "),
                    lock_file.display()
                ))
            })?);
        }
    }
    Ok(sources)
}

/// Reads a list of crates, with one name per line and `#` comments.
///
/// # Errors
/// Fails if the file cannot be read or lists no crate.
pub fn read_crate_names(path: &Path) -> Result<Vec<String>, DataError> {
    let source = DataSource::without_channel(path);
    let text = source.read_text(MAX_DOCUMENT_BYTES)?;
    let names = text.lines().map(|line| line.split('#').next().unwrap_or_default().trim());
    let names: Vec<String> = names.filter(|name| !name.is_empty()).map(str::to_owned).collect();
    if names.is_empty() {
        return Err(source.malformed("lists no crates: expected one name per line"));
    }
    Ok(names)
}

/// Returns the locked registry versions that match `crate_spec`, sorted as strings.
fn locked_versions<'a>(
    lock: &'a LockFile,
    crate_spec: &'a str,
    lock_file: &Path,
) -> Result<Vec<(&'a str, &'a str)>, DataError> {
    let (name, version) = match crate_spec.split_once('@') {
        Some((name, version)) => (name, Some(version)),
        None => (crate_spec, None),
    };

    let matches_spec = |p: &&LockedPackage| {
        p.name == name
            && version.is_none_or(|version| p.version == version)
            && p.source.as_ref().is_some_and(|source| source.contains("registry"))
    };
    let mut matches: Vec<(&str, &str)> =
        lock.package.iter().filter(matches_spec).map(|p| (name, p.version.as_str())).collect();

    // Name and version become a folder name, so reject any that would escape the registry.
    let is_safe_component = |text: &str| !text.contains(['/', '\\']) && !text.starts_with('.');
    matches.retain(|(name, version)| is_safe_component(name) && is_safe_component(version));
    matches.sort_unstable();
    if matches.is_empty() {
        return Err(DataSource::without_channel(lock_file)
            .malformed(format!("has no crate `{crate_spec}` from a registry")));
    }
    Ok(matches)
}

/// Lists Cargo's folders of unpacked crates, one per registry.
fn registry_folders() -> Result<Vec<PathBuf>, DataError> {
    let home = std::env::var_os("CARGO_HOME").filter(|home| !home.is_empty()).map(PathBuf::from);
    let home = home.or_else(|| std::env::home_dir().map(|home| home.join(".cargo")));
    let home = home.ok_or_else(|| {
        DataError::Mismatch("cannot find cargo's folder: neither CARGO_HOME nor HOME is set".into())
    })?;

    let source = home.join("registry/src");
    let entries = DataSource::without_channel(&source).entries().map_err(|e| {
        DataError::Mismatch(format!("{e}: run `cargo fetch`, or set CARGO_HOME to cargo's folder"))
    })?;
    Ok(entries.into_iter().filter(|path| path.is_dir()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCK: &str = r#"version = 4
[[package]]
name = "a"
version = "1.0.10"
source = "registry+https://example.org/index"
checksum = "x"
[[package]]
name = "b"
version = "2.0.0"
source = "registry+https://example.org/index"
[[package]]
name = "b"
version = "1.0.0"
source = "registry+https://example.org/index"
[[package]]
name = "own"
version = "0.1.0"
"#;

    #[test]
    fn exact_versions_are_found_or_reported_missing() {
        let folder = tempfile::tempdir().expect("a folder");
        let lock = folder.path().join("Cargo.lock");
        std::fs::write(&lock, LOCK).expect("writes");
        for name in ["a-1.0.10", "a-1.0.9", "b-1.0.0", "b-2.0.0", "own-0.1.0"] {
            std::fs::create_dir(folder.path().join(name)).expect("creates");
        }

        let find = |names: &[&str]| {
            let names: Vec<String> = names.iter().map(|&n| n.to_owned()).collect();
            let name = |p: PathBuf| p.file_name().expect("named").to_string_lossy().into_owned();
            find_crate_sources(&lock, Some(folder.path()), &names)
                .map(|paths| paths.into_iter().map(name).collect::<Vec<_>>())
                .map_err(|e| e.to_string())
        };

        assert_eq!(find(&["b", "a"]).expect("found"), ["b-1.0.0", "b-2.0.0", "a-1.0.10"]);
        assert_eq!(find(&["b@2.0.0"]).expect("found"), ["b-2.0.0"]);
        for unlocked_crate in ["c", "own", "a@1.0.9", "../a"] {
            let error = find(&[unlocked_crate]).expect_err("not locked");
            assert!(error.contains(&format!("has no crate `{unlocked_crate}`")), "{error}");
        }

        std::fs::remove_dir(folder.path().join("a-1.0.10")).expect("removes");
        let error = find(&["a"]).expect_err("not unpacked");
        assert!(error.contains("`a` 1.0.10") && error.contains("run `cargo fetch`"), "{error}");

        std::fs::write(&lock, "version =").expect("writes");
        assert!(find(&["a"]).expect_err("no lock file").contains("not a Cargo.lock"));
    }

    #[test]
    fn crate_list_allows_comments() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("crates.txt");
        std::fs::write(&path, "# text\n serde # yes\n\nanyhow\n").expect("writes");
        assert_eq!(read_crate_names(&path).expect("names"), ["serde", "anyhow"]);

        std::fs::write(&path, "# none\n").expect("writes");
        assert!(read_crate_names(&path).is_err());
    }
}
