//! Copies and moves single files without losing write errors, which NFS reports only on `close`.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, symlink};
use std::path::Path;

use api::random::random_hex;

/// Copies a file, preserving its permissions and modification time.
pub(crate) fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    // Check the type first, because opening a named pipe would block.
    let metadata = from.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "it is not a regular file"));
    }

    let mut original = File::open(from)?;
    let mut copy =
        File::options().write(true).create(true).truncate(true).mode(metadata.mode()).open(to)?;
    io::copy(&mut original, &mut copy)?;
    copy.set_permissions(metadata.permissions())?;
    copy.set_modified(metadata.modified()?)?;
    Ok(nix::unistd::close(copy)?)
}

/// Moves a file or symlink, even across file systems, without readers ever seeing a partial file.
pub(crate) fn move_file(from: &Path, to: &Path) -> io::Result<()> {
    match fs::rename(from, to) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {}
        result => return result,
    }

    let suffix = random_hex::<8>().map_err(io::Error::other)?;
    let temp_path = to.with_file_name(format!(".cohort-{suffix}"));
    let copy_result = match fs::read_link(from) {
        Ok(target) => symlink(target, &temp_path),
        // The copy must be on its disk before the original is deleted.
        Err(_) => copy_file(from, &temp_path).and_then(|()| File::open(&temp_path)?.sync_all()),
    };
    if let Err(error) = copy_result.and_then(|()| fs::rename(&temp_path, to)) {
        let _ = fs::remove_file(&temp_path);
        return Err(error);
    }
    fs::remove_file(from)
}
