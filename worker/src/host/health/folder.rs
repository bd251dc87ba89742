//! Checks the worker's data folder: it has free space, and what is written can be read back.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::Path;

use api::units::ByteSize;
use nix::sys::statvfs::statvfs;

/// Free bytes that a rank needs at least for its records, logs and temporary files.
const FREE_BYTES_MIN: u64 = 64 << 20;
/// Bytes written: several blocks of any file system.
const TEST_BYTES: usize = 64 << 10;
/// The file that is written for a moment.
const FILE: &str = "health-check";

pub(super) fn check(folder: &Path) -> Result<(), String> {
    let shown = folder.display();
    let space = statvfs(folder).map_err(|errno| format!("`{shown}`: {}", errno.desc()))?;
    let free = space.blocks_available().saturating_mul(space.fragment_size());
    if free < FREE_BYTES_MIN {
        let (free, needed) = (ByteSize(free), ByteSize(FREE_BYTES_MIN));
        return Err(format!("`{shown}` has {free} free, a rank needs {needed}: free some space"));
    }
    let path = folder.join(FILE);
    let written = write_and_read(&path).map_err(|error| format!("`{}`: {error}", path.display()));
    let removed = fs::remove_file(&path);
    written?;
    removed.map_err(|error| format!("cannot delete `{}`: {error}", path.display()))
}

/// Writes the file durably and compares what reads back.
fn write_and_read(path: &Path) -> std::io::Result<()> {
    let bytes: Vec<u8> = (0..TEST_BYTES).map(|index| (index * 31 % 251) as u8).collect();
    let mut file = File::create(path)?;
    file.write_all(&bytes)?;
    file.sync_all()?;
    drop(file);
    let mut found = Vec::with_capacity(TEST_BYTES);
    File::open(path)?.read_to_end(&mut found)?;
    if found != bytes {
        return Err(std::io::Error::other("the bytes that were read differ from the written ones"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_that_is_not_a_folder_is_named() {
        let folder = tempfile::tempdir().expect("a folder");
        assert_eq!(check(folder.path()), Ok(()));
        assert_eq!(fs::read_dir(folder.path()).expect("there").count(), 0, "nothing is left");
        let found = check(&folder.path().join("missing")).expect_err("not there");
        assert!(found.contains("missing`: No such file or directory"), "{found}");
        let file = folder.path().join("file");
        fs::write(&file, "").expect("written");
        let found = check(&file).expect_err("no folder");
        assert!(found.contains("Not a directory"), "{found}");
    }
}
