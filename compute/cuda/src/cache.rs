//! Compiled kernels on disk, for all processes of a user. Whatever fails here only costs a compilation.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use blake3::{Hash, OUT_LEN};

/// Files that stay. A version of Cohort has about a dozen for each kind of GPU.
const FILES_MAX: usize = 256;

/// A folder with a file for each key: the checksum, and then the code.
pub(crate) struct Cache(PathBuf);

impl Cache {
    /// The user's, if there is a home.
    pub(crate) fn from_environment() -> Option<Self> {
        let folder = |name| std::env::var_os(name).map(PathBuf::from).filter(|it| it.is_absolute());
        let all = folder("XDG_CACHE_HOME").or_else(|| Some(folder("HOME")?.join(".cache")))?;
        Some(Self(all.join("cohort/kernels")))
    }

    /// The code, if it is whole. The driver trusts the lengths inside of it.
    pub(crate) fn read(&self, key: &Hash) -> Option<Vec<u8>> {
        let path = self.0.join(key.to_hex().as_str());
        let bytes = fs::read(&path).ok()?;
        let (sum, code) = bytes.split_at_checked(OUT_LEN)?;
        let _ = File::open(path).and_then(|file| file.set_modified(SystemTime::now()));
        (checksum(key, code) == *sum).then(|| code.to_vec())
    }

    /// Readers see the whole file or none.
    pub(crate) fn write(&self, key: &Hash, code: &[u8]) {
        let path = self.0.join(key.to_hex().as_str());
        let partial = path.with_extension(std::process::id().to_string());
        let written = fs::create_dir_all(&self.0)
            .and_then(|()| fs::write(&partial, [checksum(key, code).as_bytes(), code].concat()))
            .and_then(|()| fs::rename(&partial, path));
        if let Err(error) = written {
            tracing::debug!(%error, folder = %self.0.display(), "compiled kernels are not kept");
            let _ = fs::remove_file(partial);
        }
        delete_old(&self.0);
    }
}

fn checksum(key: &Hash, code: &[u8]) -> Hash {
    blake3::keyed_hash(key.as_bytes(), code)
}

fn delete_old(folder: &Path) {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut files: Vec<(SystemTime, PathBuf)> = entries
        .filter_map(|entry| Some((entry.metadata().ok()?.modified().ok()?, entry.path())))
        .collect();
    files.sort();
    for (_, path) in files.iter().rev().skip(FILES_MAX) {
        let _ = fs::remove_file(path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_code_of_the_same_key_is_read() {
        let folder = tempfile::tempdir().expect("a folder");
        let cache = Cache(folder.path().join("kernels"));
        let [key, other] = [b"a", b"b"].map(|text| blake3::hash(text));
        let file = |key: &Hash| cache.0.join(key.to_hex().as_str());
        assert_eq!(cache.read(&key), None);
        cache.write(&key, b"code");
        assert_eq!(cache.read(&key).as_deref(), Some(&b"code"[..]));
        let whole = fs::read(file(&key)).expect("it was written");
        fs::write(file(&other), &whole).expect("writes");
        assert_eq!(cache.read(&other), None);
        for len in [0, OUT_LEN, whole.len() - 1] {
            fs::write(file(&key), &whole[..len]).expect("writes");
            assert_eq!(cache.read(&key), None);
        }
        // No folder can be made below a file.
        let unwritable = Cache(file(&key).join("kernels"));
        unwritable.write(&key, b"code");
        assert_eq!(unwritable.read(&key), None);
    }

    #[test]
    fn it_does_not_grow_without_end() {
        let folder = tempfile::tempdir().expect("a folder");
        let cache = Cache(folder.path().into());
        (0..FILES_MAX + 3).for_each(|index| cache.write(&blake3::hash(&index.to_le_bytes()), b""));
        assert_eq!(fs::read_dir(folder.path()).expect("lists").count(), FILES_MAX);
    }
}
