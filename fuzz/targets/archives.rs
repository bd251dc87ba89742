//! Fuzzes the unpacking of archives and images. Nothing outside the output folder may change.
//!
//! An input is a tar file, a list of `TYPE PATH LINK MODE` lines with a blank line between layers,
//! or an image's JSON files, one per line.

#![no_main]

extern crate self as store;

#[path = "../../worker/src/exec"]
mod exec {
    mod image;
    mod subprocess;

    /// A mock cache that always unpacks and never syncs to disk.
    mod cache {
        use std::path::{Path, PathBuf};

        use super::ExecError;

        type BuildFn<'a> = &'a dyn Fn(&Path) -> Result<(), ExecError>;

        #[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
        pub struct HostCache(pub PathBuf);

        pub struct EntryRecipe<'a> {
            pub is_usable: &'a dyn Fn(&Path) -> bool,
            pub verifies_size: bool,
            build: BuildFn<'a>,
        }

        impl<'a> EntryRecipe<'a> {
            pub fn new(build: BuildFn<'a>) -> Self {
                Self { is_usable: &|_| true, verifies_size: false, build }
            }
        }

        impl HostCache {
            pub fn ensure_and_pin(
                &self,
                name: &str,
                recipe: &EntryRecipe,
            ) -> Result<PathBuf, ExecError> {
                let folder = self.0.join(name);
                (recipe.build)(&folder)?;
                assert!((recipe.is_usable)(&folder));
                Ok(folder)
            }

            pub fn write_with_eviction<T>(&self, write: impl Fn() -> T) -> T {
                write()
            }
        }
    }

    /// A stub, since images in local files need no registry.
    mod registry {
        use std::fs::File;
        use std::io::{ErrorKind, Result};
        use std::path::Path;

        use api::spec::image::ImageReference;
        use sha2::{Digest, Sha256};

        pub type ClusterRegistryAccess = ();

        pub struct RegistryClient {
            pub blocked_reason: Option<String>,
        }

        impl RegistryClient {
            pub fn new(
                _: &ImageReference,
                _: Option<&ClusterRegistryAccess>,
                _: &Path,
            ) -> Result<Self> {
                Err(ErrorKind::Unsupported.into())
            }

            pub fn fetch_manifest(&self, _: &str, _: bool) -> Result<Vec<u8>> {
                Err(ErrorKind::Unsupported.into())
            }

            pub fn fetch_config(&self, _: &str) -> Result<Vec<u8>> {
                Err(ErrorKind::Unsupported.into())
            }

            pub fn download(&self, _: &str, _: &str, _: u64) -> Result<File> {
                Err(ErrorKind::Unsupported.into())
            }
        }

        cohort_fuzz::items!("worker/src/exec/registry.rs", "fn digest_of");
    }

    pub enum ExecError {
        Image { image: String, problem: String },
        File,
    }

    fn file_error(_: &std::path::Path) -> impl Fn(std::io::Error) -> ExecError {
        |_| ExecError::File
    }

    pub fn digest(content: &[u8]) -> String {
        registry::digest_of(content)
    }

    pub fn unpack(name: &str, cache: &str) -> Option<std::path::PathBuf> {
        let name = name.into();
        let cache = cache::HostCache(cache.into());
        let image =
            image::Image { cache, name, should_refresh: false, digest: None, registry: None };
        Some(image.unpack().ok()?.files)
    }
}

#[path = "../../store/src"]
mod store_modules {
    pub mod archive;
}

use std::os::unix::fs::{MetadataExt, chroot};
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde_json::json;
use tar::{Builder, EntryType, Header};

use self::store_modules::archive;

const ARCHIVE_PATH: &str = "/scratch/archive.tar";
const OUTPUT_DIR: &str = "/scratch/folder";
const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };

/// A stub for `archive::copy_folder`, which is never called.
struct FileTree {
    entries: Vec<(String, TreeEntry)>,
}

enum TreeEntry {
    Folder,
    File,
}

impl FileTree {
    fn scan_folder(_: &Path) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn dereference_links(self) -> (Self, Vec<String>) {
        (self, Vec::new())
    }
}

// The chroot protects the host's files if an input escapes the output folder.
cohort_fuzz::fuzz!(fuzz_input, {
    chroot(".").unwrap();
    fs::create_dir_all("/scratch/outside").unwrap();
    fs::write("/scratch/outside/file", "kept").unwrap();
});

fn fuzz_input(bytes: &[u8]) {
    if cohort_fuzz::decompress(bytes).is_none() {
        return;
    }
    let text = str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    let layers = match text {
        Some(json) if json.starts_with(['{', '[']) => {
            return unpack_image(image_files_from_json(json));
        }
        Some(lines) => lines.split("\n\n").map(build_layer).collect(),
        None => vec![with_checksums(bytes.to_vec())],
    };
    assert_no_escape(&layers[0], || {
        let unpacking =
            archive::unpack_with_limit(ARCHIVE_PATH.into(), OUTPUT_DIR.into(), 1 << 20, None);
        let _ = tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(unpacking);
    });
    let digests = Vec::from_iter(layers.iter().map(|layer| exec::digest(layer)));
    let config = json!({ "architecture": ARCHITECTURE, "rootfs": { "diff_ids": digests } });
    let manifest = json!([{ "Config": "config", "Layers": digests }]);
    let metadata_files = [("config", config), ("manifest.json", manifest)];
    let metadata_files =
        metadata_files.map(|(name, json)| (name.to_owned(), json.to_string().into_bytes()));
    unpack_image(digests.into_iter().zip(layers).chain(metadata_files));
}

/// The first line is the OCI index or Docker manifest. Later lines become blobs 1, 2 and so on.
/// Blob 0 is an empty layer.
fn image_files_from_json(json: &str) -> impl Iterator<Item = (String, Vec<u8>)> {
    let root_name = if json.starts_with('[') { "manifest.json" } else { "index.json" };
    let names = [root_name.to_owned()]
        .into_iter()
        .chain((1..).map(|index| format!("blobs/sha256/{index}")));
    let layer = ("blobs/sha256/0".to_owned(), Vec::new());
    names.zip(json.lines().map(Vec::from)).chain([layer])
}

fn unpack_image(parts: impl Iterator<Item = (String, Vec<u8>)>) {
    let mut image = Builder::new(Vec::new());
    for (name, content) in parts {
        let mut header = Header::new_gnu();
        header.set_size(content.len() as u64);
        image.append_data(&mut header, name, &content[..]).unwrap();
    }
    assert_no_escape(&image.into_inner().unwrap(), || {
        if let Some(files) = exec::unpack(ARCHIVE_PATH, OUTPUT_DIR) {
            // Expect one cache entry, holding only the root file system and the config.
            let count = |folder: &Path| fs::read_dir(folder).unwrap().count();
            assert_eq!((count(OUTPUT_DIR.as_ref()), count(files.parent().unwrap())), (1, 2));
        }
    });
}

fn assert_no_escape(file: &[u8], unpack: impl FnOnce()) {
    let snapshot_outside = || {
        let listings = ["/", "/scratch", "/scratch/outside"].map(|dir| fs::read_dir(dir).unwrap());
        let paths = listings.into_iter().flatten().map(|entry| entry.unwrap().path());
        let state = |path: PathBuf| {
            let stat = path.symlink_metadata().unwrap();
            (path, stat.ino(), stat.mode(), stat.is_file().then(|| (stat.len(), stat.nlink())))
        };
        // libFuzzer writes its log.
        Vec::from_iter(paths.filter(|path| path != OUTPUT_DIR && path != "/log").map(state))
    };
    fs::write(ARCHIVE_PATH, file).unwrap();
    let before = snapshot_outside();
    unpack();
    assert_eq!(before, snapshot_outside());
    let _ = fs::remove_dir_all(OUTPUT_DIR);
}

/// Builds a tar file from entry lines, without `Builder`'s path validation.
fn build_layer(lines: &str) -> Vec<u8> {
    let mut builder = Builder::new(Vec::new());
    for line in lines.lines() {
        let mut words = line.split(' ');
        let mut header = Header::new_gnu();
        let [kind, path, link, mode] =
            [(); 4].map(|()| words.next().unwrap_or_default().as_bytes());
        let raw_header = header.as_old_mut();
        for (field, word) in [
            (&mut raw_header.name[..], path),
            (&mut raw_header.linkname, link),
            (&mut raw_header.mode, mode),
        ] {
            field.iter_mut().zip(word).for_each(|(to, from)| *to = *from);
        }
        // The link is also the content, which is a long name for some types.
        let kind = EntryType::new(kind.first().copied().unwrap_or_default());
        header.set_entry_type(kind);
        header.set_size(link.len() as u64);
        header.set_cksum();
        builder.append(&header, link).unwrap();
    }
    builder.into_inner().unwrap()
}

fn with_checksums(mut file: Vec<u8>) -> Vec<u8> {
    for block in
        file.as_chunks_mut::<512>().0.iter_mut().filter(|block| block[257..].starts_with(b"ustar"))
    {
        let mut header = Header::from_byte_slice(block).clone();
        header.set_cksum();
        *block = *header.as_bytes();
    }
    file
}
