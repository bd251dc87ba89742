//! Finds the version of scikit-learn that has pickled a model. Another version may refuse the file, or answer differently.
//! The pickles are only searched, never loaded.

use std::fs::{self, File};
use std::io::{Read, Seek};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use flate2::read::{GzDecoder, ZlibDecoder};
use regex::bytes::Regex;

/// The name of the package.
pub(super) const LIBRARY: &str = "scikit-learn";
/// How much of a file is searched. The version follows the arrays of the first estimator.
const BYTES_MAX: u64 = 16 << 20;
const FILES_MAX: usize = 64;
const DEPTH_MAX: usize = 2;

/// Between the key and its value are a few instructions, the last of which ends with the length of the value.
static VERSION: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"(?s-u)_sklearn_version.{0,12}?[\x00-\x1f]([0-9]+\.[0-9]+(?:\.[0-9]+)?)")
        .expect("a test uses it")
});

/// The versions in the pickles of a model's folder, one of each [`series`], the oldest first.
pub(super) fn versions(model: &Path) -> Vec<String> {
    let (mut files, mut folders) = (Vec::new(), vec![model.to_owned()]);
    for _ in 0..=DEPTH_MAX {
        let entries = folders.iter().flat_map(fs::read_dir).flatten().flatten();
        let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
        paths.sort();
        files.extend(paths.iter().filter(|path| path.is_file()).cloned());
        folders = paths.into_iter().filter(|path| path.is_dir()).collect();
    }
    let mut found = Vec::from_iter(files.iter().take(FILES_MAX).filter_map(|file| in_file(file)));
    found.sort_by_key(|version| series(version));
    found.dedup_by_key(|version| series(version));
    found
}

fn in_file(path: &Path) -> Option<String> {
    let (mut file, mut start) = (File::open(path).ok()?, [0; 2]);
    file.read_exact(&mut start).and_then(|()| file.rewind()).ok()?;
    // joblib can compress it.
    let mut reader: Box<dyn Read> = match start {
        [0x1f, 0x8b] => Box::new(GzDecoder::new(file)),
        [0x78, _] => Box::new(ZlibDecoder::new(file)),
        _ => Box::new(file),
    };
    reader.read_exact(&mut start).ok().filter(|()| matches!(start, [0x80, 2..=5]))?;
    let mut bytes = Vec::new();
    reader.take(BYTES_MAX).read_to_end(&mut bytes).ok()?;
    String::from_utf8(VERSION.captures(&bytes)?[1].to_vec()).ok()
}

/// The first two numbers of a version. Pickles stay the same while these do.
pub(super) fn series(version: &str) -> Vec<u32> {
    version.split('.').take(2).map_while(|part| part.parse().ok()).collect()
}

/// The lines with which a list gets this version. `None`: it is too old for the Pythons that Cohort runs on.
pub(super) fn requirements(version: &str) -> Option<Vec<String>> {
    let series = series(version);
    // These do not say that they fail with NumPy 2.
    let numpy = (series[..] <= [1, 4][..]).then(|| "numpy<2".to_owned());
    let lines = [format!("{LIBRARY}=={version}")].into_iter().chain(numpy);
    (series[..] >= [1, 2][..]).then(|| lines.collect())
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::Compression;
    use flate2::write::ZlibEncoder;

    use super::*;

    #[test]
    fn the_version_is_read_from_pickles_only() {
        let old: &[u8] = b"\x80\x02}X\x10\0\0\0_sklearn_versionq7X\x06\0\0\x000.23.2q8sb.";
        let new: &[u8] = b"\x80\x04}\x94\x8c\x10_sklearn_version\x94\x8c\x051.5.2\x94sb.";
        let mut packed = ZlibEncoder::new(Vec::new(), Compression::default());
        packed.write_all(new).expect("written");
        let packed = packed.finish().expect("finished");
        for (name, bytes, expected) in [
            ("model.pkl", old, Some("0.23.2")),
            ("a/b/model", new, Some("1.5.2")),
            ("model.joblib", &packed[..], Some("1.5.2")),
            ("notes.txt", &new[2..], None),
            ("cut.pkl", &new[..24], None),
            ("empty", &new[..0], None),
        ] {
            let folder = tempfile::tempdir().expect("a folder");
            fs::create_dir_all(folder.path().join("a/b")).expect("created");
            fs::write(folder.path().join(name), bytes).expect("written");
            assert_eq!(versions(folder.path()), Vec::from_iter(expected), "{name}");
        }
        let folder = tempfile::tempdir().expect("a folder");
        for (name, bytes) in [("a", new), ("b", old), ("c", new)] {
            fs::write(folder.path().join(name), bytes).expect("written");
        }
        assert_eq!(versions(folder.path()), ["0.23.2", "1.5.2"]);
        assert_eq!(requirements("0.23.2"), None);
        assert_eq!(requirements("1.2.1").expect("known"), ["scikit-learn==1.2.1", "numpy<2"]);
        assert_eq!(requirements("1.10.0").expect("known"), ["scikit-learn==1.10.0"]);
    }
}
