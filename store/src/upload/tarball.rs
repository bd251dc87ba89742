//! Packs stored objects into a stored `.tar.gz`, in bounded memory and without a copy on disk.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use bytes::BytesMut;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::{StreamExt, stream};
use object_store::PutPayload;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::{PART_BYTES, PARTS_QUEUED, PartSink, part_size_for, upload_parts_checked};
use crate::error::StoreError;
use crate::store::{ObjectInfo, Store, retry_for};

/// The content of a tar entry is padded to a multiple of this size.
const TAR_BLOCK_BYTES: u64 = 512;

/// Writes an archive with the objects at `source_keys`, each under its file name, and the files
/// in the local `extra_folder`, which must be small in comparison.
///
/// # Errors
/// If a source cannot be read, or the store fails. No archive is written in that case.
pub async fn pack_objects(
    store: &Store,
    source_keys: &[String],
    extra_folder: Option<&Path>,
    archive_key: &str,
) -> Result<(), StoreError> {
    let mut objects = Vec::new();
    for key in source_keys {
        let bytes = retry_for(store.retry_window, || store.size(key)).await?;
        objects.push(ObjectInfo { key: key.clone(), bytes });
    }

    // Fast deflate can expand data that does not compress.
    let source_bytes: u64 = objects.iter().map(|object| object.bytes).sum();
    let part_bytes = part_size_for(source_bytes + source_bytes / 4) as usize;
    let packer = Packer {
        store: store.clone(),
        runtime: Handle::current(),
        objects,
        extra_folder: extra_folder.map(Path::to_owned),
        archive_key: archive_key.to_owned(),
    };

    let attempt = || {
        let (sender, mut receiver) = mpsc::channel(PARTS_QUEUED);
        let sink =
            PartSink { sender, part_bytes, part: BytesMut::new(), hasher: blake3::Hasher::new() };
        let packer = packer.clone();
        let pack_task = tokio::task::spawn_blocking(move || packer.write_archive(sink));

        // The parts also end if packing fails, so its result decides whether the upload completes.
        let pack_result =
            async move { store.error_context("write", archive_key).join_task(pack_task).await? };
        let parts = stream::poll_fn(move |context| receiver.poll_recv(context));
        let parts = parts.map(|part| Ok(PutPayload::from_bytes(part)));
        upload_parts_checked(store, archive_key, parts, pack_result)
    };
    retry_for(store.retry_window, attempt).await
}

/// Reads and compresses an archive's contents on a blocking thread.
#[derive(Clone)]
struct Packer {
    store: Store,
    runtime: Handle,
    objects: Vec<ObjectInfo>,
    extra_folder: Option<PathBuf>,
    archive_key: String,
}

impl Packer {
    fn write_archive(&self, sink: PartSink) -> Result<(), StoreError> {
        let mut builder = tar::Builder::new(GzEncoder::new(sink, Compression::fast()));
        for object in &self.objects {
            self.write_entry(object, builder.get_mut())?;
        }
        if let Some(folder) = &self.extra_folder {
            builder.append_dir_all("", folder).map_err(|error| self.io_error(&error))?;
        }

        let sink = builder.into_inner().and_then(GzEncoder::finish);
        sink.and_then(|mut sink| sink.flush_part()).map_err(|error| self.io_error(&error))
    }

    fn write_entry(&self, object: &ObjectInfo, output: &mut impl Write) -> Result<(), StoreError> {
        let mut write = |bytes: &[u8]| output.write_all(bytes).map_err(|it| self.io_error(&it));
        let header = entry_header(object).map_err(|error| self.io_error(&error))?;
        write(header.as_bytes())?;

        for start in (0..object.bytes).step_by(PART_BYTES as usize) {
            let end = object.bytes.min(start + PART_BYTES);
            let read = || self.store.get_range(&object.key, start..end, object.bytes);
            let chunk = self.runtime.block_on(retry_for(self.store.retry_window, read))?;
            write(&chunk)?;
            api::progress::record_chunk();
        }

        let padding = object.bytes.next_multiple_of(TAR_BLOCK_BYTES) - object.bytes;
        write(&[0; TAR_BLOCK_BYTES as usize][..padding as usize])
    }

    fn io_error(&self, error: &io::Error) -> StoreError {
        StoreError::from_local_io(Path::new(&self.archive_key), error)
    }
}

fn entry_header(object: &ObjectInfo) -> io::Result<tar::Header> {
    let mut header = tar::Header::new_gnu();
    header.set_path(object.key.rsplit('/').next().unwrap_or_default())?;
    header.set_entry_type(tar::EntryType::Regular);
    header.set_size(object.bytes);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());
    header.set_cksum();
    Ok(header)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::sync::Arc;

    use object_store::memory::InMemory;

    use super::*;

    #[tokio::test]
    async fn an_archive_is_complete_or_absent() {
        let store = Store::with_inner(Arc::new(InMemory::new()), "memory");
        let sizes = [0, 1, 512, 1_300];
        let keys = sizes.map(|size| format!("model/{size}"));
        for (key, size) in keys.iter().zip(sizes) {
            store.put(key, vec![7_u8; size].into()).await.unwrap();
        }

        let scratch = tempfile::tempdir().unwrap();
        let extras = scratch.path().join("extras");
        pack_objects(&store, &keys, Some(&extras), "archive").await.unwrap_err();
        assert!(matches!(store.size("archive").await, Err(StoreError::NotFound { .. })));

        fs::create_dir(&extras).unwrap();
        fs::write(extras.join("vectors.txt"), "a 1").unwrap();
        pack_objects(&store, &keys, Some(&extras), "archive").await.unwrap();

        let archive = scratch.path().join("archive");
        let unpacked = scratch.path().join("unpacked");
        fs::write(&archive, store.get("archive").await.unwrap()).unwrap();
        crate::archive::unpack(archive, unpacked.clone()).await.unwrap();
        assert_eq!(fs::read(unpacked.join("vectors.txt")).unwrap(), b"a 1");
        for size in sizes {
            assert_eq!(fs::read(unpacked.join(size.to_string())).unwrap(), vec![7_u8; size]);
        }
    }
}
