//! Downloads an image's compressed layers, and keeps them until the image is unpacked.
//!
//! The layers' folder is an unfinished entry of the host cache, next to the image's own entry. So
//! it survives a failure or a killed process, and is evicted like any entry if nobody comes back.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use api::spec::image::check_digest;
use futures::{StreamExt, TryStreamExt, stream};
use nix::sys::statvfs::statvfs;
use store::LockFile;

use super::Layer;
use crate::exec::cache::HostCache;
use crate::exec::container::deletion::force_remove_dir;
use crate::exec::growth::folder_bytes;
use crate::exec::registry::RegistryClient;

/// Docker's default. More connections would run into rate limits sooner.
const CONCURRENT_LAYERS: usize = 3;
/// How often to check whether a progress line is due.
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A generous estimate of an image's unpacked size, as a multiple of its compressed size.
const UNPACKED_SIZE_FACTOR: u64 = 4;

/// The folder with one file per layer, named after its digest. It cannot be evicted while this
/// value exists. Only the process that is creating the image's entry may write to it.
pub(super) struct LayerDownloads {
    pub(super) folder: PathBuf,
    lock: LockFile,
}

/// Returns the folder for the layers of the image with this cache entry name.
pub(super) fn downloads_folder(cache: &HostCache, image_id: &str) -> PathBuf {
    cache.0.join(format!("{image_id}-layers"))
}

impl LayerDownloads {
    pub(super) fn open(folder: PathBuf) -> io::Result<Self> {
        let lock_path = folder.with_extension("lock");
        loop {
            let lock = LockFile::open(&lock_path)?;
            let lock_result = lock.lock_shared();

            // An eviction may have deleted the lock file in the meantime.
            if lock.is_at(&lock_path) {
                lock_result?;
                let _ = lock.file().set_modified(SystemTime::now());
                fs::create_dir_all(&folder)?;
                return Ok(Self { folder, lock });
            }
        }
    }

    /// Downloads what is missing of the layers, and verifies all of them.
    pub(super) fn fetch(
        &self,
        registry: &RegistryClient,
        layers: &[Layer],
        image_name: &str,
    ) -> io::Result<()> {
        // An image can contain the same layer twice.
        let mut digests = BTreeSet::new();
        let mut downloads = Vec::new();
        let mut total_bytes = 0_u64;
        for ((digest, bytes), number) in layers.iter().zip(1..) {
            if digests.insert(digest) {
                downloads.push(self.fetch_layer(registry, digest, *bytes, number));
                total_bytes = total_bytes.saturating_add(*bytes);
            }
        }

        let downloads = stream::iter(downloads).buffer_unordered(CONCURRENT_LAYERS);
        registry.block_on(async {
            tokio::select! {
                biased;
                never = self.print_progress(image_name, total_bytes) => match never {},
                result = downloads.try_collect::<()>() => result,
            }
        })
    }

    async fn fetch_layer(
        &self,
        registry: &RegistryClient,
        digest: &Path,
        bytes: u64,
        number: usize,
    ) -> io::Result<()> {
        // The digest comes from the registry, and becomes a file name.
        let digest = digest.to_string_lossy();
        check_digest(&digest).map_err(|error| layer_error(number, &io::Error::other(error)))?;

        let path = self.folder.join(&*digest);
        let file =
            File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        let result = registry.download_layer(&digest, bytes, &file).await;
        result.map_err(|error| layer_error(number, &error))
    }

    async fn print_progress(&self, image_name: &str, total_bytes: u64) -> ! {
        let started_at = Instant::now();
        loop {
            // The total is too low if the manifest omits the sizes.
            let bytes = folder_bytes(&self.folder);
            let progress = store::format_byte_progress(bytes, total_bytes.max(bytes));
            eprintln!("cluster: downloading the image {image_name}: {progress}");

            let printed_at = Instant::now();
            while !store::is_line_due(started_at, printed_at) {
                tokio::time::sleep(PROGRESS_POLL_INTERVAL).await;
            }
        }
    }

    /// Returns whether the disk can hold the layers and the unpacked image at the same time.
    pub(super) fn has_room_to_unpack(&self) -> bool {
        let needed_bytes = folder_bytes(&self.folder).saturating_mul(UNPACKED_SIZE_FACTOR);
        statvfs(&self.folder).is_ok_and(|disk| {
            disk.blocks_available().saturating_mul(disk.fragment_size()) >= needed_bytes
        })
    }

    /// Deletes the layers, unless another process is using them. What remains is evicted later.
    pub(super) fn delete(self) {
        let is_unused = self.lock.unlock().is_ok() && self.lock.try_lock().unwrap_or(false);
        if is_unused && force_remove_dir(&self.folder).is_ok() {
            let _ = fs::remove_file(self.folder.with_extension("lock"));
        }
    }
}

fn layer_error(number: usize, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("layer {number}: {error}"))
}
