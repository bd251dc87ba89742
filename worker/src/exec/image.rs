//! The files of container images. Each host unpacks an image once.
//!
//! A name means an image that the project keeps, or else one that podman or docker have on this host, or else one of a
//! registry. An image can also be a file: what `podman save` and `docker save` write, or an OCI image layout.
//! Sources: the OCI image specification, `image-layout.md` and `layer.md`, and Docker's image specification v1.2.

use std::collections::{BTreeMap, HashSet};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::ErrorKind::{InvalidData, NotFound};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};
use std::process::Command;

use api::spec::image::{ACCOUNT, BLOB_BYTES_MAX, Descriptor, Manifest, Platform, Reference};
use flate2::bufread::MultiGzDecoder;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tar::{Archive, EntryType};

use super::cache::{HostCache, Recipe};
use super::registry::{OwnRegistry, Registry, digest_of};
use super::subprocess::run;
use super::{ExecError, file_error};

/// Programs with the same commands for images.
const TOOLS: [&str; 2] = ["podman", "docker"];
const NOT_KEPT: &str = "its project keeps no such image (`cluster get image` lists them)";
/// Largest description of an image.
const JSON_BYTES_MAX: u64 = 16 << 20;
/// Greatest depth of nested indexes.
const INDEXES_MAX: usize = 4;
/// Links that a path in an image can have, as in the kernel.
const LINKS_MAX: usize = 40;
/// The files of an image, in its folder in the cache.
const FILES: &str = "files";
/// Its description there.
const CONFIG: &str = "config.json";

/// An image and where it is kept.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Image {
    /// The host's images.
    pub(crate) cache: HostCache,
    /// Its name, as for podman and docker, or a path that begins with `.` or `/`.
    pub(crate) name: String,
    /// Asks its registry for a newer one.
    pub(crate) is_fresh: bool,
    /// That of its manifest, if its project keeps it.
    pub(crate) digest: Option<String>,
    /// Absent outside of a cluster.
    pub(crate) registry: Option<OwnRegistry>,
}

/// An image on this host.
pub(super) struct Unpacked {
    /// The folder with its files.
    pub(super) files: PathBuf,
    pub(super) config: ImageConfig,
    /// As podman and docker show it.
    pub(super) id: String,
}

/// What an image says about its program.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct ImageConfig {
    pub(super) env: Option<Vec<String>>,
    pub(super) entrypoint: Option<Vec<String>>,
    pub(super) cmd: Option<Vec<String>>,
    pub(super) working_dir: Option<PathBuf>,
    pub(super) user: Option<String>,
}

/// The description of an image.
#[derive(Deserialize)]
struct Description {
    architecture: String,
    #[serde(default)]
    config: Option<ImageConfig>,
    rootfs: Layers,
}

#[derive(Deserialize)]
struct Layers {
    /// The hash of each layer without compression.
    diff_ids: Vec<String>,
}

impl Image {
    /// Unpacks the image if this host does not have it.
    pub(super) fn unpack(&self) -> Result<Unpacked, ExecError> {
        let problem = |problem| ExecError::Image { image: self.name.clone(), problem };
        // The archive's own errors do not say whether the disk is full.
        let failed = |error: io::Error| {
            let inner = error.get_ref().and_then(|inner| inner.source());
            problem(inner.map_or(error.to_string(), |source| format!("{error}: {source}")))
        };
        let hold = |blobs: Blobs, found: Found| {
            let unpack = |folder: &Path| blobs.unpack(&found, &self.name, folder).map_err(failed);
            self.hold(&api::hex(Sha256::digest(&found.config)), unpack)
        };
        let of_tool = |(tool, id): (&str, String)| {
            self.hold(&id, |folder| {
                fs::create_dir_all(folder).map_err(file_error(folder))?;
                let archive = folder.join("image.tar");
                let mut save = Command::new(tool);
                save.args(["save", "--output"]).arg(&archive).arg(&id);
                run(save).map_err(problem)?;
                let unpacked =
                    Blobs::open(&archive).and_then(|it| it.unpack(&it.find()?, &self.name, folder));
                let _ = fs::remove_file(&archive);
                unpacked.map_err(failed)
            })
        };
        let folder = if self.name.starts_with(['.', '/']) {
            let blobs = Blobs::open(Path::new(&self.name)).map_err(failed)?;
            let found = blobs.find().map_err(failed)?;
            hold(blobs, found)?
        } else if self.digest.is_none()
            && let Some(here) = TOOLS.into_iter().find_map(|tool| id_in(tool, &self.name))
            && let Some(here) = if self.is_fresh { self.pull_with_tool() } else { Some(here) }
        {
            of_tool(here)?
        } else {
            let is_kept =
                self.digest.is_some() || self.name.starts_with(&format!("{ACCOUNT}.dkr."));
            match self.cache.with_room(|| self.find_in_registry(is_kept)) {
                Ok((registry, found)) => hold(Blobs::Registry(registry), found)?,
                Err(error) if is_kept || error.kind() == InvalidData => return Err(failed(error)),
                // They may know a mirror, or a program that has the password.
                Err(error) => of_tool(self.pull_with_tool().ok_or_else(|| failed(error))?)?,
            }
        };
        let path = folder.join(CONFIG);
        let text = fs::read(&path).map_err(file_error(&path))?;
        let description: Description = json(&text).map_err(failed)?;
        let config = description.config.unwrap_or_default();
        Ok(Unpacked { files: folder.join(FILES), config, id: digest_of(&text) })
    }

    /// The image's folder in the cache. `unpack` fills it if it is missing or damaged.
    fn hold(
        &self,
        id: &str,
        unpack: impl Fn(&Path) -> Result<(), ExecError>,
    ) -> Result<PathBuf, ExecError> {
        let has_description = |folder: &Path| {
            fs::read(folder.join(CONFIG)).is_ok_and(|text| json::<Description>(&text).is_ok())
        };
        let mut recipe = Recipe::new(&unpack);
        recipe.is_usable = &has_description;
        recipe.verifies_size = self.is_fresh;
        self.cache.hold(id, &recipe)
    }

    /// `is_kept`: only the cluster can have it.
    fn find_in_registry(&self, is_kept: bool) -> io::Result<(Registry, Found)> {
        let name = Reference::parse(&self.name).map_err(io::Error::other)?;
        let own = self.registry.as_ref().filter(|_| self.digest.is_some());
        if is_kept && own.is_none() {
            return Err(io::Error::other(NOT_KEPT));
        }
        let mut registry = Registry::new(&name, own, &self.cache.0)?;
        registry.forbidden = self.check_outside().err().filter(|_| !is_kept);
        let first =
            registry.manifest(self.digest.as_deref().unwrap_or(name.version()), self.is_fresh);
        let first = first.map_err(|error| match is_kept || name.host.is_some() {
            true => error,
            false => io::Error::new(error.kind(), format!("{NOT_KEPT}, and {error}")),
        });
        let (config, layers) = choose(&first?, |digest| registry.manifest(digest, false))?;
        let config = registry.config(&config.digest)?;
        Ok((registry, Found { config, layers }))
    }

    fn check_outside(&self) -> Result<(), String> {
        let remedy = "push the image to the cluster, put a registry of yours into the name, or name a file \
                      that `podman save` or `docker save` has written";
        let checked =
            implied_registry(&self.name).map(|registry| api::outside::check(registry, remedy));
        checked.unwrap_or(Ok(())).map_err(|error| error.to_string())
    }

    /// The tool that has got the image from its registry, and the image's id.
    fn pull_with_tool(&self) -> Option<(&'static str, String)> {
        self.check_outside().ok()?;
        let name = full_name(&self.name);
        let is_there = |tool: &&str| Command::new(tool).arg("--version").output().is_ok();
        TOOLS.into_iter().filter(is_there).find_map(|tool| {
            eprintln!("cluster: getting the image {name} with {tool}");
            let mut pull = Command::new(tool);
            pull.args(["pull", &name]);
            run(pull).ok().and_then(|()| id_in(tool, &name))
        })
    }
}

/// The tool that has an image on this host, and the image's id.
fn id_in(tool: &'static str, name: &str) -> Option<(&'static str, String)> {
    let mut inspect = Command::new(tool);
    inspect.args(["image", "inspect", "--format", "{{.Id}}", name]);
    let found = inspect.output().ok().filter(|output| output.status.success())?;
    let id = String::from_utf8_lossy(&found.stdout).trim().to_owned();
    Some((tool, id.trim_start_matches("sha256:").to_owned()))
}

/// The name with its registry. Without one it is Docker Hub, also for podman.
fn full_name(name: &str) -> String {
    match name.split_once('/') {
        None => format!("docker.io/library/{name}"),
        Some((first, _)) if first.contains(['.', ':']) || first == "localhost" => name.to_owned(),
        Some(_) => format!("docker.io/{name}"),
    }
}

/// The registry of an image, if its user may not have chosen that: SageMaker's SDK makes the names of AWS's images itself.
fn implied_registry(name: &str) -> Option<&'static str> {
    let is_at_aws = name.split('/').next().is_some_and(|host| host.contains(".amazonaws."));
    if full_name(name) != name {
        Some("Docker Hub")
    } else {
        is_at_aws.then_some("the registry of AWS")
    }
}

/// The parts of an image, by their names.
enum Blobs {
    Folder(PathBuf),
    /// Where each part is in a tar file, and its length.
    Archive(PathBuf, BTreeMap<PathBuf, (u64, u64)>),
    /// The names are digests.
    Registry(Registry),
}

/// The name of a layer, and its size or 0.
type Layer = (PathBuf, u64);

/// An image in `Blobs`.
struct Found {
    config: Vec<u8>,
    /// The lowest first.
    layers: Vec<Layer>,
}

/// What `docker save` calls the manifest.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerManifest {
    config: PathBuf,
    layers: Vec<PathBuf>,
}

/// The description and the layers of the image for this host, in a manifest or an index. `read` gets a manifest by its digest.
fn choose(
    first: &[u8],
    read: impl Fn(&str) -> io::Result<Vec<u8>>,
) -> io::Result<(Descriptor, Vec<Layer>)> {
    let mut manifest: Manifest = json(first)?;
    for _ in 0..INDEXES_MAX {
        if let Some(config) = manifest.config {
            let layers = manifest.layers.into_iter().flatten();
            return Ok((config, layers.map(|it| (it.digest.into(), it.size)).collect()));
        }
        let is_ours =
            |it: &Platform| it.architecture == architecture() && ["", "linux"].contains(&&*it.os);
        let Some(child) = manifest.children().find(|it| it.platform.as_ref().is_none_or(is_ours))
        else {
            break;
        };
        manifest = json(&read(&child.digest)?)?;
    }
    Err(io::Error::other(format!("it contains no image for Linux on {}", architecture())))
}

/// Where an OCI image layout has a blob.
fn path_of(digest: &str) -> PathBuf {
    Path::new("blobs").join(digest.replace(':', "/"))
}

impl Blobs {
    fn open(path: &Path) -> io::Result<Self> {
        if path.is_dir() {
            return Ok(Self::Folder(path.to_owned()));
        }
        let (mut parts, mut links) = (BTreeMap::new(), Vec::new());
        let mut archive = Archive::new(File::open(path)?);
        for entry in archive.entries_with_seek()? {
            let entry = entry
                .map_err(|_| io::Error::other("not a container image: expected a tar file"))?;
            let name = plain(&entry.path()?);
            match entry.link_name()? {
                // Older versions of Docker save equal layers once.
                Some(link) => links.push((name.with_file_name("").join(link), name)),
                None => drop(parts.insert(name, (entry.raw_file_position(), entry.size()))),
            }
        }
        for (target, name) in links {
            parts.extend(parts.get(&plain(&target)).copied().map(|place| (name, place)));
        }
        Ok(Self::Archive(path.to_owned(), parts))
    }

    fn part(&self, name: &Path, bytes: u64) -> io::Result<Box<dyn Read>> {
        let missing =
            || io::Error::other(format!("not a container image: `{}` is missing", name.display()));
        match self {
            Self::Registry(registry) => {
                let bytes_max = if bytes == 0 { BLOB_BYTES_MAX } else { bytes };
                Ok(Box::new(registry.download("blobs", &name.to_string_lossy(), bytes_max)?))
            }
            Self::Folder(folder) => match File::open(folder.join(name)) {
                Err(error) if error.kind() == NotFound => Err(missing()),
                opened => Ok(Box::new(opened?)),
            },
            Self::Archive(archive, parts) => {
                let (start, length) = *parts.get(name).ok_or_else(missing)?;
                let mut file = File::open(archive)?;
                file.seek(SeekFrom::Start(start))?;
                Ok(Box::new(file.take(length)))
            }
        }
    }

    fn read(&self, name: &Path) -> io::Result<Vec<u8>> {
        let mut text = Vec::new();
        self.part(name, 0)?.take(JSON_BYTES_MAX).read_to_end(&mut text)?;
        Ok(text)
    }

    fn find(&self) -> io::Result<Found> {
        if let Ok(manifest) = self.read(Path::new("manifest.json")) {
            let mut images: Vec<DockerManifest> = json(&manifest)?;
            return match (images.pop(), images.len()) {
                (Some(image), 0) => {
                    let layers = image.layers.into_iter().map(|name| (name, 0)).collect();
                    Ok(Found { config: self.read(&image.config)?, layers })
                }
                (_, others) => Err(io::Error::other(format!(
                    "the file contains {} images; save only one",
                    others + 1
                ))),
            };
        }
        let read = |digest: &str| self.read(&path_of(digest));
        let (config, mut layers) = choose(&self.read(Path::new("index.json"))?, read)?;
        layers.iter_mut().for_each(|(name, _)| *name = path_of(&name.to_string_lossy()));
        Ok(Found { config: read(&config.digest)?, layers })
    }

    fn unpack(&self, found: &Found, name: &str, folder: &Path) -> io::Result<()> {
        let description: Description = json(&found.config)?;
        if description.architecture != architecture() {
            return Err(io::Error::other(format!(
                "it is for {}, but this host is {}",
                description.architecture,
                architecture()
            )));
        }
        let (layers, files) = (found.layers.len(), folder.join(FILES));
        fs::create_dir_all(&files)?;
        let described = description.rootfs.diff_ids.len();
        if described != layers {
            let text =
                format!("its description lists {described} layers, but its manifest {layers}");
            return Err(io::Error::other(text));
        }
        for (((layer, bytes), digest), number) in
            found.layers.iter().zip(description.rootfs.diff_ids).zip(1..)
        {
            eprintln!("cluster: unpacking layer {number} of {layers} of the image {name}");
            let stored = self.part(layer, *bytes).map_err(|error| match self {
                Self::Registry(_) => io::Error::other(format!("layer {number}: {error}")),
                _ => error,
            });
            let mut layer = Hashed { inner: decompress(stored?)?, hash: Sha256::new() };
            add_layer(&mut layer, &files)?;
            // The hash also covers the padding after the last file.
            io::copy(&mut layer, &mut io::sink())?;
            if format!("sha256:{}", api::hex(layer.hash.finalize())) != digest {
                return Err(io::Error::other(format!("layer {number} is damaged")));
            }
        }
        fs::write(folder.join(CONFIG), &found.config)
    }
}

fn json<T: DeserializeOwned>(text: &[u8]) -> io::Result<T> {
    serde_json::from_slice(text)
        .map_err(|error| io::Error::other(format!("its description cannot be read: {error}")))
}

/// The name of this host's processors in images.
fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// A path without `.` and `..`.
fn plain(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => plain.push(name),
            Component::ParentDir => drop(plain.pop()),
            _ => {}
        }
    }
    plain
}

fn decompress(compressed: Box<dyn Read>) -> io::Result<Box<dyn Read>> {
    let mut reader = BufReader::new(compressed);
    Ok(match reader.fill_buf()? {
        [0x1f, 0x8b, ..] => Box::new(MultiGzDecoder::new(reader)),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => Box::new(zstd::Decoder::with_buffer(reader)?),
        _ => Box::new(reader),
    })
}

struct Hashed<R> {
    inner: R,
    hash: Sha256,
}

impl<R: Read> Read for Hashed<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.inner.read(buffer)?;
        self.hash.update(&buffer[..length]);
        Ok(length)
    }
}

/// Puts the files of a layer over those of the lower ones. They all belong to the user that runs this.
fn add_layer(layer: &mut impl Read, root: &Path) -> io::Result<()> {
    let mut added = HashSet::new();
    store::archive::each_entry(layer, |mut entry| {
        entry.set_preserve_permissions(true);
        let path = plain(&entry.path()?);
        let kind = entry.header().entry_type();
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Ok(()) };
        // A device. Those of this host are used.
        if matches!(kind, EntryType::Char | EntryType::Block | EntryType::Fifo) {
            return Ok(());
        }
        let folder = inside(root, parent)?;
        match name.to_str().and_then(|name| name.strip_prefix(".wh.")) {
            // The folder hides what lower layers have there.
            Some(".wh..opq") => clear(&folder, &added)?,
            Some("" | "." | "..") => return Err(io::Error::other("a layer is damaged")),
            Some(deleted) => remove(&folder.join(deleted))?,
            None => {
                fs::create_dir_all(&folder)?;
                let to = folder.join(name);
                if !(kind.is_dir() && to.symlink_metadata().is_ok_and(|found| found.is_dir())) {
                    remove(&to)?;
                }
                match entry.link_name()?.filter(|_| kind.is_hard_link()) {
                    Some(link) => {
                        let link = plain(&link);
                        let from = inside(root, link.parent().unwrap_or(&link))?;
                        fs::hard_link(from.join(link.file_name().unwrap_or_default()), &to)?;
                    }
                    None => drop(entry.unpack(&to)?),
                }
                if kind.is_dir() {
                    // Else an ordinary user could not write to it or delete it.
                    let mode = entry.header().mode()? | 0o700;
                    fs::set_permissions(&to, fs::Permissions::from_mode(mode))?;
                }
                added.insert(to);
            }
        }
        Ok(())
    })
}

/// The path of a folder of an image on this host. As in the running image, links lead to other places in the image.
pub(super) fn inside(root: &Path, folder: &Path) -> io::Result<PathBuf> {
    let parts = |path: &Path| {
        let mut parts: Vec<OsString> = path
            .components()
            .filter(|part| matches!(part, Component::Normal(_) | Component::ParentDir))
            .map(|part| part.as_os_str().to_owned())
            .collect();
        parts.reverse();
        parts
    };
    let (mut found, mut left, mut links) = (PathBuf::new(), parts(folder), 0);
    while let Some(name) = left.pop() {
        if name == ".." {
            found.pop();
            continue;
        }
        let next = found.join(name);
        // Fails if it is no link, or if there is nothing yet.
        let Ok(target) = fs::read_link(root.join(&next)) else {
            found = next;
            continue;
        };
        links += 1;
        if links > LINKS_MAX {
            return Err(io::Error::other(format!(
                "its links at `{}` form a circle",
                next.display()
            )));
        }
        if target.is_absolute() {
            found = PathBuf::new();
        }
        left.extend(parts(&target));
    }
    Ok(root.join(found))
}

/// Deletes what is in a folder, except what was added.
fn clear(folder: &Path, added: &HashSet<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let path = entry.path();
        if !added.contains(&path) {
            remove(&path)?;
        } else if entry.file_type()?.is_dir() {
            clear(&path, added)?;
        }
    }
    Ok(())
}

/// Deletes a file or folder if it exists.
fn remove(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use tar::{Builder, Header};

    use super::*;

    #[test]
    fn only_a_registry_in_the_name_counts_as_chosen() {
        for (name, expected) in [
            ("python:3.12", Some("Docker Hub")),
            ("vllm/vllm-openai", Some("Docker Hub")),
            ("1.dkr.ecr.us-east-1.amazonaws.com/a:1", Some("the registry of AWS")),
            ("registry.example:5000/a", None),
            ("localhost/a", None),
        ] {
            assert_eq!(implied_registry(name), expected, "{name}");
        }
    }

    /// A layer of folders (`a/`), files (`a`), links (`a -> b`) and hard links (`a = b`).
    fn layer(entries: &[&str]) -> Vec<u8> {
        let mut builder = Builder::new(Vec::new());
        for entry in entries {
            let mut header = Header::new_gnu();
            header.set_mode(0o555);
            header.set_size(0);
            let parts =
                entry.split_once(" -> ").map(|(name, link)| (EntryType::Symlink, name, link));
            let hard = entry.split_once(" = ").map(|(name, link)| (EntryType::Link, name, link));
            match parts.or(hard) {
                Some((kind, name, link)) => {
                    header.set_entry_type(kind);
                    builder.append_link(&mut header, name, link).expect("added");
                }
                None => {
                    let is_folder = entry.ends_with('/');
                    header.set_entry_type(if is_folder {
                        EntryType::Directory
                    } else {
                        EntryType::Regular
                    });
                    builder.append_data(&mut header, entry, io::empty()).expect("added");
                }
            }
        }
        builder.into_inner().expect("written")
    }

    #[test]
    fn layers_are_put_on_each_other_and_stay_in_the_image() {
        let folder = tempfile::tempdir().expect("a folder");
        let root = folder.path().join("root");
        fs::create_dir(&root).expect("created");
        let add = |entries: &[&str]| add_layer(&mut &*layer(entries), &root);
        let exists = |path: &str| root.join(path).symlink_metadata().is_ok();
        let lower = [
            "a/",
            "a/b/",
            "a/b/old",
            "kept",
            "gone",
            "run/",
            "var/",
            "var/run -> /run",
            "out -> /..",
        ];
        add(&lower).expect("added");
        // The order within a layer does not matter.
        let upper =
            ["a/", "a/b/", "a/b/new", "a/.wh..wh..opq", ".wh.gone", "var/run/lock", "hard = /kept"];
        add(&upper).expect("added");
        add(&["link -> /nowhere", "same = link", "out/file"]).expect("added");
        for path in ["a/b/new", "kept", "run/lock", "hard", "same", "file"] {
            assert!(exists(path), "{path}");
        }
        for path in ["a/b/old", "gone"] {
            assert!(!exists(path), "{path}");
        }
        assert_eq!(fs::read_dir(folder.path()).expect("read").count(), 1, "something is outside");
        for damaged in [".wh...", "a/.wh.."] {
            add(&[damaged]).expect_err("refused");
        }
        add(&["circle -> circle", "circle/file"]).expect_err("refused");
    }
}
