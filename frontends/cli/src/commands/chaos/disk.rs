//! The `fill-disk` fault of `cluster chaos`: takes up disk space with a file of limited size.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

use chaos::Random;

use crate::error::{CliError, ErrorContext, Result};

/// Bytes per write. This is small, because an interrupt takes effect only after the current write.
const CHUNK_BYTES: usize = 1 << 20;

/// A file that takes up space; deleted when dropped.
pub struct FillerFile {
    file: File,
    path: PathBuf,
    remaining_bytes: u64,
    rng: Random,
}

impl FillerFile {
    /// Creates the file, which can grow to `max_bytes`.
    pub fn create(folder: &Path, max_bytes: u64) -> Result<Self> {
        let pid = std::process::id();
        // Find an unused name, because several filler files may exist at the same time.
        for number in 0u32.. {
            let path = folder.join(format!("cohort-chaos-{pid}-{number}.fill"));
            match File::options().write(true).create_new(true).open(&path) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                result => {
                    let cannot_create = format!("cannot create a file in `{}`", folder.display());
                    let rng = Random::new(u64::from(number));
                    return Ok(Self {
                        file: result.or_usage(cannot_create)?,
                        path,
                        remaining_bytes: max_bytes,
                        rng,
                    });
                }
            }
        }
        Err(CliError::internal("all file names are taken"))
    }

    /// Writes until the file reaches its size limit or the disk is full. The bytes are random,
    /// because some file systems compress data. No sync is needed for them to take up space.
    pub async fn fill(&mut self) {
        let mut chunk = vec![0; CHUNK_BYTES];
        while self.remaining_bytes > 0 {
            chunk.as_chunks_mut().0.fill_with(|| self.rng.next_u64().to_le_bytes());

            let length = (self.remaining_bytes).min(CHUNK_BYTES as u64);
            // Stop at any error. A full disk is the goal, and any other error just leaves the file
            // smaller.
            let Ok(bytes_written) = self.file.write(&chunk[..length as usize]) else { return };
            if bytes_written == 0 {
                return;
            }
            self.remaining_bytes -= bytes_written as u64;
            tokio::task::yield_now().await;
        }
    }
}

impl Drop for FillerFile {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.path) {
            // Avoid `eprintln!`, which panics if the terminal has closed. The other faults still
            // have to be undone.
            let path = self.path.display();
            let _ = writeln!(std::io::stderr(), "error: cannot delete `{path}`: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn filler_file_grows_to_limit_and_is_deleted_on_drop() {
        let folder = tempfile::tempdir().expect("a folder");
        let bytes = 3 * CHUNK_BYTES as u64 + 5;
        let mut first = FillerFile::create(folder.path(), bytes).expect("writable");
        let second = FillerFile::create(folder.path(), bytes).expect("another name");
        assert_ne!(first.path, second.path);

        first.fill().await;
        assert_eq!(std::fs::metadata(&first.path).expect("there").len(), bytes);

        drop((first, second));
        assert_eq!(std::fs::read_dir(folder.path()).expect("there").count(), 0);
    }
}
