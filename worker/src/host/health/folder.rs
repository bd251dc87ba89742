//! Checks the worker's data folder: it has free space, and what is written can be read back.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::Path;

use api::units::ByteSize;
use nix::sys::statvfs::statvfs;

/// The free space that a rank needs for its records, logs and temporary files.
const MIN_FREE_BYTES: u64 = 64 << 20;
/// Large enough to span several blocks on any file system.
const TEST_BYTES: usize = 64 << 10;
/// The temporary file that the check writes.
const TEST_FILE: &str = "health-check";

pub(super) fn check(folder: &Path) -> Result<(), String> {
    let folder_name = folder.display();
    let space = statvfs(folder).map_err(|errno| format!("`{folder_name}`: {}", errno.desc()))?;
    let free = space.blocks_available().saturating_mul(space.fragment_size());
    if free < MIN_FREE_BYTES {
        let free = ByteSize(free);
        let needed = ByteSize(MIN_FREE_BYTES);
        return Err(format!(
            "`{folder_name}` has {free} free, but a rank needs {needed}: free some space"
        ));
    }

    let path = folder.join(TEST_FILE);
    let write_result =
        write_and_read(&path).map_err(|error| format!("`{}`: {error}", path.display()));
    let remove_result = fs::remove_file(&path);
    write_result?;
    remove_result.map_err(|error| format!("cannot delete `{}`: {error}", path.display()))
}

/// Writes the file durably, then reads it back and compares.
fn write_and_read(path: &Path) -> std::io::Result<()> {
    let bytes: Vec<u8> = (0..TEST_BYTES).map(|index| (index * 31 % 251) as u8).collect();
    let mut file = File::create(path)?;
    file.write_all(&bytes)?;
    file.sync_all()?;
    drop(file);

    let mut read_back = Vec::with_capacity(TEST_BYTES);
    File::open(path)?.read_to_end(&mut read_back)?;
    if read_back != bytes {
        return Err(std::io::Error::other("the bytes that were read differ from the written ones"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_path_that_is_not_a_folder() {
        let folder = tempfile::tempdir().expect("a folder");
        assert_eq!(check(folder.path()), Ok(()));
        assert_eq!(fs::read_dir(folder.path()).expect("there").count(), 0, "nothing is left");

        let error = check(&folder.path().join("missing")).expect_err("not there");
        assert!(error.contains("missing`: No such file or directory"), "{error}");

        let file = folder.path().join("file");
        fs::write(&file, "").expect("written");
        let error = check(&file).expect_err("no folder");
        assert!(error.contains("Not a directory"), "{error}");
    }
}
