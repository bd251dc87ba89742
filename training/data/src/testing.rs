//! File fixtures for the reader tests.

use std::io::Write;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::{
    Channel, ImageDataset, ImageGeometry, ImageOptions, PendingRead, StreamedFile, StreamedFiles,
    open_images,
};

/// A folder that is removed at the end of the test.
pub(crate) struct TestFolder(tempfile::TempDir);

impl TestFolder {
    /// Creates a temporary folder that contains `files`.
    pub(crate) fn with_files(files: &[(&str, &[u8])]) -> Self {
        let folder = Self(tempfile::tempdir().expect("a folder"));
        files.iter().for_each(|(name, content)| drop(folder.write(name, content)));
        folder
    }

    /// Returns the path of `name` in the folder. An empty name gives the folder itself.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Writes a file, creating its parent folders, and returns its path.
    pub(crate) fn write(&self, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
        let path = self.path(name);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("creates");
        std::fs::write(&path, content).expect("writes");
        path
    }

    /// Opens a file or folder as a channel of images.
    pub(crate) fn open_image_dataset(
        &self,
        name: &str,
        channel: &str,
        expected_geometry: Option<&ImageGeometry>,
    ) -> Result<ImageDataset, String> {
        let path = self.path(name);
        let images =
            open_images(&Channel::new(channel, &path), expected_geometry, ImageOptions::default());
        images.map_err(|error| error.to_string())
    }
}

/// Counts the reads of streamed files.
#[derive(Debug)]
pub(crate) struct CountedReads {
    pub(crate) files: Arc<dyn StreamedFiles>,
    pub(crate) count: Arc<AtomicUsize>,
}

impl StreamedFiles for CountedReads {
    fn file_count(&self) -> usize {
        self.files.file_count()
    }

    fn file(&self, file: usize) -> StreamedFile {
        self.files.file(file)
    }

    fn start_read(&self, file: usize, range: Range<u64>) -> PendingRead {
        self.count.fetch_add(1, Ordering::Relaxed);
        self.files.start_read(file, range)
    }
}

/// Compresses `content` with gzip.
pub(crate) fn gzip(content: impl AsRef<[u8]>) -> Vec<u8> {
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    gzip.write_all(content.as_ref()).expect("in memory");
    gzip.finish().expect("in memory")
}
