//! Archives, and images with their manifests and layers. Nothing outside of their folders may change.
//!
//! An input is a tar file, or a line `TYPE PATH LINK MODE` for each entry with a blank line between layers, or the JSON
//! files of an image, one in each line.

#![no_main]

extern crate self as store;

#[path = "../../worker/src/exec"]
mod exec {
    mod image;
    mod subprocess;

    /// Every input is unpacked anew, and nothing waits for the disk.
    mod cache {
        use std::path::{Path, PathBuf};

        use super::ExecError;

        type Make<'a> = &'a dyn Fn(&Path) -> Result<(), ExecError>;

        #[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
        pub struct HostCache(pub PathBuf);

        pub struct Recipe<'a> {
            pub is_usable: &'a dyn Fn(&Path) -> bool,
            pub verifies_size: bool,
            make: Make<'a>,
        }

        impl<'a> Recipe<'a> {
            pub fn new(make: Make<'a>) -> Self {
                Self { is_usable: &|_| true, verifies_size: false, make }
            }
        }

        impl HostCache {
            pub fn hold(&self, name: &str, recipe: &Recipe) -> Result<PathBuf, ExecError> {
                let folder = self.0.join(name);
                (recipe.make)(&folder)?;
                assert!((recipe.is_usable)(&folder));
                Ok(folder)
            }

            pub fn with_room<T>(&self, write: impl Fn() -> T) -> T {
                write()
            }
        }
    }

    /// An image in a file needs none.
    mod registry {
        use std::fs::File;
        use std::io::{ErrorKind, Result};
        use std::path::Path;

        use api::spec::image::Reference;
        use sha2::{Digest, Sha256};

        pub type OwnRegistry = ();

        pub struct Registry {
            pub forbidden: Option<String>,
        }

        impl Registry {
            pub fn new(_: &Reference, _: Option<&OwnRegistry>, _: &Path) -> Result<Self> {
                Err(ErrorKind::Unsupported.into())
            }

            pub fn manifest(&self, _: &str, _: bool) -> Result<Vec<u8>> {
                Err(ErrorKind::Unsupported.into())
            }

            pub fn config(&self, _: &str) -> Result<Vec<u8>> {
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
        let (name, cache) = (name.into(), cache::HostCache(cache.into()));
        let image = image::Image { cache, name, is_fresh: false, digest: None, registry: None };
        Some(image.unpack().ok()?.files)
    }
}

#[path = "../../store/src"]
mod of_store {
    pub mod archive;
}

use std::os::unix::fs::{MetadataExt, chroot};
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde_json::json;
use tar::{Builder, EntryType, Header};

use self::of_store::archive;

const FILE: &str = "/scratch/archive.tar";
const FOLDER: &str = "/scratch/folder";
const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };

/// For `archive::copy`, which is not called.
struct Tree {
    entries: Vec<(String, Entry)>,
}

enum Entry {
    Folder,
    File,
}

impl Tree {
    fn of_folder(_: &Path) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn without_links(self) -> (Self, Vec<String>) {
        (self, Vec::new())
    }
}

// A finding must not reach the files of the host.
cohort_fuzz::fuzz!(read, {
    chroot(".").unwrap();
    fs::create_dir_all("/scratch/outside").unwrap();
    fs::write("/scratch/outside/file", "kept").unwrap();
});

fn read(bytes: &[u8]) {
    if cohort_fuzz::unpacked(bytes).is_none() {
        return;
    }
    let text = str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    let layers = match text {
        Some(json) if json.starts_with(['{', '[']) => return unpack_image(described(json)),
        Some(lines) => lines.split("\n\n").map(layer).collect(),
        None => vec![with_checksums(bytes.to_vec())],
    };
    stays_inside(&layers[0], || {
        let unpacking = archive::unpack_within(FILE.into(), FOLDER.into(), 1 << 20, None);
        let _ = tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(unpacking);
    });
    let digests = Vec::from_iter(layers.iter().map(|it| exec::digest(it)));
    let config = json!({ "architecture": ARCHITECTURE, "rootfs": { "diff_ids": digests } });
    let manifest = json!([{ "Config": "config", "Layers": digests }]);
    let both = [("config", config), ("manifest.json", manifest)];
    let both = both.map(|(name, json)| (name.to_owned(), json.to_string().into_bytes()));
    unpack_image(digests.into_iter().zip(layers).chain(both));
}

/// The first line is the index or Docker's manifest, and the others are the blobs 1, 2 and so on. Blob 0 is a layer.
fn described(json: &str) -> impl Iterator<Item = (String, Vec<u8>)> {
    let first = if json.starts_with('[') { "manifest.json" } else { "index.json" };
    let names = [first.to_owned()].into_iter().chain((1..).map(|at| format!("blobs/sha256/{at}")));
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
    stays_inside(&image.into_inner().unwrap(), || {
        if let Some(files) = exec::unpack(FILE, FOLDER) {
            // Only its folder, with the files and the description.
            let count = |folder: &Path| fs::read_dir(folder).unwrap().count();
            assert_eq!((count(FOLDER.as_ref()), count(files.parent().unwrap())), (1, 2));
        }
    });
}

fn stays_inside(file: &[u8], unpack: impl FnOnce()) {
    let outside = || {
        let all = ["/", "/scratch", "/scratch/outside"].map(|it| fs::read_dir(it).unwrap());
        let paths = all.into_iter().flatten().map(|entry| entry.unwrap().path());
        let state = |path: PathBuf| {
            let it = path.symlink_metadata().unwrap();
            (path, it.ino(), it.mode(), it.is_file().then(|| (it.len(), it.nlink())))
        };
        // libFuzzer writes its log.
        Vec::from_iter(paths.filter(|path| path != FOLDER && path != "/log").map(state))
    };
    fs::write(FILE, file).unwrap();
    let before = outside();
    unpack();
    assert_eq!(before, outside());
    let _ = fs::remove_dir_all(FOLDER);
}

/// The names are not checked, as they would be by `Builder`.
fn layer(lines: &str) -> Vec<u8> {
    let mut all = Builder::new(Vec::new());
    for line in lines.lines() {
        let (mut words, mut header) = (line.split(' '), Header::new_gnu());
        let [kind, path, link, mode] =
            [(); 4].map(|()| words.next().unwrap_or_default().as_bytes());
        let old = header.as_old_mut();
        for (field, word) in
            [(&mut old.name[..], path), (&mut old.linkname, link), (&mut old.mode, mode)]
        {
            field.iter_mut().zip(word).for_each(|(to, from)| *to = *from);
        }
        // The link is also the content, which is a long name for some types.
        let kind = EntryType::new(kind.first().copied().unwrap_or_default());
        header.set_entry_type(kind);
        header.set_size(link.len() as u64);
        header.set_cksum();
        all.append(&header, link).unwrap();
    }
    all.into_inner().unwrap()
}

fn with_checksums(mut file: Vec<u8>) -> Vec<u8> {
    for block in
        file.as_chunks_mut::<512>().0.iter_mut().filter(|it| it[257..].starts_with(b"ustar"))
    {
        let mut header = Header::from_byte_slice(block).clone();
        header.set_cksum();
        *block = *header.as_bytes();
    }
    file
}
