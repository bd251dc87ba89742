//! Detects packages damaged by a power loss, by comparing their files with each package's `RECORD`.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use crate::exec::cache::downloads::{DownloadCache, UV_DOWNLOADS};
use crate::exec::container::deletion::force_remove_dir;
use crate::exec::{ExecError, HostCache, file_error};

/// The file system block size. A power loss drops whole blocks, so a truncated file's length is a
/// multiple of this size.
const BLOCK_BYTES: u64 = 4096;

/// The result of inspecting an entry's files, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Integrity {
    Intact,
    Unknown,
    Damaged,
}

/// Runs `install` for a folder. If uv's cache turns out to be damaged, installs again with an empty
/// cache.
pub(super) fn install_and_verify(
    environments: &HostCache,
    folder: &Path,
    install: impl Fn(&Path) -> Result<(), ExecError>,
) -> Result<(), ExecError> {
    let downloads = DownloadCache(environments.0.join(UV_DOWNLOADS));
    let result = install(folder);
    let is_damaged = match result {
        Ok(()) => inspect_entry(folder) == Integrity::Damaged,
        Err(_) => has_damaged_wheel(&downloads.0),
    };
    if !is_damaged || downloads.mark_damaged().is_err() {
        return result;
    }

    eprintln!("cluster: this host's package cache is damaged: downloading the packages again");
    force_remove_dir(folder).map_err(file_error(folder))?;
    install(folder)?;
    if inspect_entry(folder) == Integrity::Damaged {
        eprintln!(
            "cluster: warning: installed files are smaller than their package metadata says; if uv is offline, fill its cache again"
        );
    }
    Ok(())
}

/// Checks an environment, or a cache entry with added packages.
fn inspect_entry(entry: &Path) -> Integrity {
    let venv_config = entry.join("pyvenv.cfg");
    if venv_config.exists() && is_empty_or_zeroed(&venv_config) {
        return Integrity::Damaged;
    }

    let sites = children(&entry.join("lib")).map(|python| python.join("site-packages"));
    let sites = sites.chain([entry.join("site")]).filter(|site| site.is_dir());
    // `max` picks the worst result.
    sites.map(|site| inspect_site_packages(&site)).max().unwrap_or(Integrity::Unknown)
}

fn inspect_site_packages(site: &Path) -> Integrity {
    // Several packages can install a file of the same name.
    let mut sizes = HashMap::<String, Vec<u64>>::new();
    for package in dist_infos(site) {
        if is_empty_or_zeroed(&package.join("METADATA"))
            || is_empty_or_zeroed(&package.join("RECORD"))
        {
            return Integrity::Damaged;
        }
        for line in fs::read_to_string(package.join("RECORD")).unwrap_or_default().lines() {
            let fields = Vec::from_iter(line.rsplitn(3, ','));
            if let [size, _hash, path] = fields[..]
                && !path.ends_with("/RECORD")
                && !path.ends_with(".pyc")
            {
                let path = path.trim_matches('"').to_owned();
                sizes.entry(path).or_default().extend(size.parse::<u64>());
            }
        }
    }

    let files = sizes.iter().map(|(path, sizes)| inspect_file(&site.join(path), sizes));
    files.max().unwrap_or(Integrity::Intact)
}

fn inspect_file(path: &Path, recorded_sizes: &[u64]) -> Integrity {
    let Ok(metadata) = path.metadata() else { return Integrity::Unknown };
    let length = metadata.len();

    let is_short = recorded_sizes.iter().min().is_some_and(|size| length < *size);
    let is_truncated = is_short && length.is_multiple_of(BLOCK_BYTES);
    let is_code = path.extension().is_some_and(|suffix| suffix == "py" || suffix == "so");
    if is_truncated || (is_code && length > 0 && is_empty_or_zeroed(path)) {
        Integrity::Damaged
    } else if recorded_sizes.contains(&length) || !length.is_multiple_of(BLOCK_BYTES) {
        Integrity::Intact
    } else {
        // Some wheels have a wrong or incomplete record.
        Integrity::Unknown
    }
}

/// Returns whether uv's cache has an unpacked wheel with lost metadata, which uv reports as an
/// invalid wheel.
fn has_damaged_wheel(uv_cache: &Path) -> bool {
    let is_archive = |path: &PathBuf| {
        path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("archive-"))
    };
    let wheels = children(uv_cache).filter(is_archive).flat_map(|archive| children(&archive));
    let mut packages = wheels.flat_map(|wheel| dist_infos(&wheel));
    packages.any(|package| {
        ["METADATA", "WHEEL"].iter().any(|name| is_empty_or_zeroed(&package.join(name)))
    })
}

/// Returns whether a file is empty or starts with a zero byte, a sign that its data never reached
/// the disk.
fn is_empty_or_zeroed(path: &Path) -> bool {
    let mut first_byte = [0];
    File::open(path)
        .and_then(|mut file| file.read(&mut first_byte))
        .is_ok_and(|bytes_read| bytes_read == 0 || first_byte == [0])
}

fn dist_infos(site: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    children(site).filter(|path| path.extension().is_some_and(|suffix| suffix == "dist-info"))
}

fn children(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|child| child.path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lost_blocks_count_as_damage() {
        let entry = tempfile::tempdir().expect("a folder");
        let site = entry.path().join("lib/python3.12/site-packages");
        fs::create_dir_all(site.join("a-1.dist-info")).expect("created");

        for (record, content, expected) in [
            ("a.py,sha256=x,4\r\na-1.dist-info/RECORD,,\r\n", "pass", Integrity::Intact),
            ("a.py,sha256=x,4\na.py,sha256=y,0\n", "", Integrity::Intact),
            ("a.py,sha256=x,9\n", "pass", Integrity::Intact),
            ("a.py,,\n", "", Integrity::Unknown),
            ("a.py,sha256=x,4\n", "", Integrity::Damaged),
            ("a.py,sha256=x,4\n", "\0\0\0\0", Integrity::Damaged),
            ("", "pass", Integrity::Damaged),
        ] {
            fs::write(site.join("a-1.dist-info/RECORD"), record).expect("written");
            fs::write(site.join("a.py"), content).expect("written");
            assert_eq!(inspect_entry(entry.path()), expected, "{record:?}, {content:?}");
        }
    }
}
