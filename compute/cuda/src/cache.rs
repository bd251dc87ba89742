//! A per-user disk cache of compiled kernels. Errors are ignored, because they only cost a
//! recompilation.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use blake3::{Hash, OUT_LEN};

/// Number of entries retained. Each Cohort version needs about a dozen per GPU model.
const MAX_FILES: usize = 256;

/// A directory with one file per key. Each file holds a checksum followed by the machine code.
pub(crate) struct KernelCache(PathBuf);

impl KernelCache {
    /// Locates the cache under `XDG_CACHE_HOME` or `HOME`, if either is set.
    pub(crate) fn from_environment() -> Option<Self> {
        let dir_from_env =
            |name| std::env::var_os(name).map(PathBuf::from).filter(|it| it.is_absolute());
        let cache_root = dir_from_env("XDG_CACHE_HOME")
            .or_else(|| Some(dir_from_env("HOME")?.join(".cache")))?;
        Some(Self(cache_root.join("cohort/kernels")))
    }

    /// Returns the cached code if its checksum matches. The check matters because the driver does
    /// not validate the lengths inside a compiled kernel binary (cubin).
    pub(crate) fn read(&self, key: &Hash) -> Option<Vec<u8>> {
        let path = self.0.join(key.to_hex().as_str());
        let bytes = fs::read(&path).ok()?;
        let (stored_checksum, code) = bytes.split_at_checked(OUT_LEN)?;
        // Eviction treats the modification time as the time of last use.
        let _ = File::open(path).and_then(|file| file.set_modified(SystemTime::now()));
        (checksum(key, code) == *stored_checksum).then(|| code.to_vec())
    }

    /// Stores an entry atomically.
    pub(crate) fn write(&self, key: &Hash, code: &[u8]) {
        let path = self.0.join(key.to_hex().as_str());
        let temp_path = path.with_extension(std::process::id().to_string());
        let result = fs::create_dir_all(&self.0)
            .and_then(|()| fs::write(&temp_path, [checksum(key, code).as_bytes(), code].concat()))
            .and_then(|()| fs::rename(&temp_path, path));

        if let Err(error) = result {
            tracing::debug!(%error, folder = %self.0.display(), "cannot cache compiled kernels");
            let _ = fs::remove_file(temp_path);
        }

        evict_least_recently_used(&self.0);
    }
}

fn checksum(key: &Hash, code: &[u8]) -> Hash {
    blake3::keyed_hash(key.as_bytes(), code)
}

fn evict_least_recently_used(dir: &Path) {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut files: Vec<(SystemTime, PathBuf)> = entries
        .filter_map(|entry| Some((entry.metadata().ok()?.modified().ok()?, entry.path())))
        .collect();
    files.sort();
    for (_, path) in files.iter().rev().skip(MAX_FILES) {
        let _ = fs::remove_file(path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_truncated_entries_and_entries_of_other_keys() {
        let dir = tempfile::tempdir().expect("a folder");
        let cache = KernelCache(dir.path().join("kernels"));
        let [key, other_key] = [b"a", b"b"].map(|text| blake3::hash(text));
        let path_for = |key: &Hash| cache.0.join(key.to_hex().as_str());

        assert_eq!(cache.read(&key), None);
        cache.write(&key, b"code");
        assert_eq!(cache.read(&key).as_deref(), Some(&b"code"[..]));

        let contents = fs::read(path_for(&key)).expect("it was written");
        fs::write(path_for(&other_key), &contents).expect("writes");
        assert_eq!(cache.read(&other_key), None);

        for len in [0, OUT_LEN, contents.len() - 1] {
            fs::write(path_for(&key), &contents[..len]).expect("writes");
            assert_eq!(cache.read(&key), None);
        }

        // A directory cannot be created under a file.
        let unwritable_cache = KernelCache(path_for(&key).join("kernels"));
        unwritable_cache.write(&key, b"code");
        assert_eq!(unwritable_cache.read(&key), None);
    }

    #[test]
    fn cache_size_is_bounded() {
        let dir = tempfile::tempdir().expect("a folder");
        let cache = KernelCache(dir.path().into());
        (0..MAX_FILES + 3).for_each(|index| cache.write(&blake3::hash(&index.to_le_bytes()), b""));
        assert_eq!(fs::read_dir(dir.path()).expect("lists").count(), MAX_FILES);
    }
}
