//! Detects the scikit-learn version that pickled a model. Another version may reject the file or
//! predict differently. The pickles are only searched, never loaded.

use std::fs::{self, File};
use std::io::{Read, Seek};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use flate2::read::{GzDecoder, ZlibDecoder};
use regex::bytes::Regex;

/// The name of the package.
pub(super) const SKLEARN_PACKAGE: &str = "scikit-learn";
/// How much of a file is searched. A pickle stores the version after the arrays of its first
/// estimator.
const MAX_SEARCHED_BYTES: u64 = 16 << 20;
const MAX_FILES: usize = 64;
const MAX_DEPTH: usize = 2;

/// Matches the `_sklearn_version` key and captures its value. Between them are a few pickle opcodes
/// and the value's length.
static VERSION_PATTERN: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"(?s-u)_sklearn_version.{0,12}?[\x00-\x1f]([0-9]+\.[0-9]+(?:\.[0-9]+)?)")
        .expect("a test uses it")
});

/// Returns the versions found in a model folder's pickles, one per [`major_minor`], oldest first.
pub(super) fn find_sklearn_versions(model: &Path) -> Vec<String> {
    let mut files = Vec::new();
    let mut folders = vec![model.to_owned()];
    for _ in 0..=MAX_DEPTH {
        let entries = folders.iter().flat_map(fs::read_dir).flatten().flatten();
        let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
        paths.sort();
        files.extend(paths.iter().filter(|path| path.is_file()).cloned());
        folders = paths.into_iter().filter(|path| path.is_dir()).collect();
    }

    let mut detected_versions =
        Vec::from_iter(files.iter().take(MAX_FILES).filter_map(|file| version_in_file(file)));
    detected_versions.sort_by_key(|version| major_minor(version));
    detected_versions.dedup_by_key(|version| major_minor(version));
    detected_versions
}

fn version_in_file(path: &Path) -> Option<String> {
    let mut file = File::open(path).ok()?;
    let mut magic = [0; 2];
    file.read_exact(&mut magic).and_then(|()| file.rewind()).ok()?;

    // joblib may compress the pickle with gzip or zlib.
    let mut reader: Box<dyn Read> = match magic {
        [0x1f, 0x8b] => Box::new(GzDecoder::new(file)),
        [0x78, _] => Box::new(ZlibDecoder::new(file)),
        _ => Box::new(file),
    };
    // A pickle starts with the PROTO opcode and the protocol number.
    reader.read_exact(&mut magic).ok().filter(|()| matches!(magic, [0x80, 2..=5]))?;

    let mut bytes = Vec::new();
    reader.take(MAX_SEARCHED_BYTES).read_to_end(&mut bytes).ok()?;
    String::from_utf8(VERSION_PATTERN.captures(&bytes)?[1].to_vec()).ok()
}

/// Returns the major and minor version, which determine the pickle format.
pub(super) fn major_minor(version: &str) -> Vec<u32> {
    version.split('.').take(2).map_while(|part| part.parse().ok()).collect()
}

/// Returns the requirement lines that install `version`, or `None` if it is too old for the Pythons
/// that Cohort supports.
pub(super) fn pins_for_version(version: &str) -> Option<Vec<String>> {
    let release = major_minor(version);
    // These releases fail with NumPy 2 but do not declare it.
    let numpy = (release[..] <= [1, 4][..]).then(|| "numpy<2".to_owned());
    let lines = [format!("{SKLEARN_PACKAGE}=={version}")].into_iter().chain(numpy);
    (release[..] >= [1, 2][..]).then(|| lines.collect())
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::Compression;
    use flate2::write::ZlibEncoder;

    use super::*;

    #[test]
    fn the_version_is_read_from_pickles_only() {
        let old_pickle: &[u8] = b"\x80\x02}X\x10\0\0\0_sklearn_versionq7X\x06\0\0\x000.23.2q8sb.";
        let new_pickle: &[u8] = b"\x80\x04}\x94\x8c\x10_sklearn_version\x94\x8c\x051.5.2\x94sb.";
        let mut compressed = ZlibEncoder::new(Vec::new(), Compression::default());
        compressed.write_all(new_pickle).expect("written");
        let compressed = compressed.finish().expect("finished");

        for (name, bytes, expected) in [
            ("model.pkl", old_pickle, Some("0.23.2")),
            ("a/b/model", new_pickle, Some("1.5.2")),
            ("model.joblib", &compressed[..], Some("1.5.2")),
            ("notes.txt", &new_pickle[2..], None),
            ("cut.pkl", &new_pickle[..24], None),
            ("empty", &new_pickle[..0], None),
        ] {
            let folder = tempfile::tempdir().expect("a folder");
            fs::create_dir_all(folder.path().join("a/b")).expect("created");
            fs::write(folder.path().join(name), bytes).expect("written");
            assert_eq!(find_sklearn_versions(folder.path()), Vec::from_iter(expected), "{name}");
        }

        let folder = tempfile::tempdir().expect("a folder");
        for (name, bytes) in [("a", new_pickle), ("b", old_pickle), ("c", new_pickle)] {
            fs::write(folder.path().join(name), bytes).expect("written");
        }
        assert_eq!(find_sklearn_versions(folder.path()), ["0.23.2", "1.5.2"]);

        assert_eq!(pins_for_version("0.23.2"), None);
        assert_eq!(pins_for_version("1.2.1").expect("known"), ["scikit-learn==1.2.1", "numpy<2"]);
        assert_eq!(pins_for_version("1.10.0").expect("known"), ["scikit-learn==1.10.0"]);
    }
}
