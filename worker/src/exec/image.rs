//! Fetches container images and unpacks them into the host cache, once per host.
//!
//! An image name is looked up among the project's images in the cluster, then in this host's podman
//! or docker, and finally in a registry. An image can also be a path to the output of `podman save`
//! or `docker save`, or to an OCI image layout.
//!
//! Sources: the OCI image specification, `image-layout.md` and `layer.md`, and Docker's image
//! specification v1.2.

mod downloads;
pub(super) mod layer;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::ErrorKind::{InvalidData, NotFound};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Command;

use api::spec::image::{AWS_ACCOUNT_ID, Descriptor, ImageReference, Manifest, Platform};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tar::Archive;

use self::downloads::{LayerDownloads, downloads_folder};
use self::layer::{apply_layer, decompress, normalize_path};
use super::cache::{EntryRecipe, HostCache};
use super::registry::{ClusterRegistryAccess, REGISTRY_ERROR, RegistryClient, digest_of};
use super::replica::report_image_progress;
use super::subprocess::run;
use super::{ExecError, file_error};

/// These tools have the same image commands.
const CONTAINER_TOOLS: [&str; 2] = ["podman", "docker"];
const NOT_IN_PROJECT: &str = "its project has no such image (`cluster get image` lists them)";
/// The size limit for an image's manifest or config.
const MAX_JSON_BYTES: u64 = 16 << 20;
/// The maximum nesting depth of image indexes.
const MAX_INDEX_DEPTH: usize = 4;
/// The image's root file system, inside its cache entry.
const FILES_FOLDER: &str = "files";
/// The image's config document, inside its cache entry.
const CONFIG_FILE: &str = "config.json";

/// An image reference, with the settings needed to fetch it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Image {
    /// The host's image cache.
    pub(crate) cache: HostCache,
    /// An image name as podman and docker accept it, or a path that starts with `.` or `/`.
    pub(crate) name: String,
    /// Whether to check the registry for a newer version.
    #[serde(rename = "is_fresh")]
    pub(crate) should_refresh: bool,
    /// The manifest digest, if the project stores this image in the cluster.
    pub(crate) digest: Option<String>,
    /// The cluster's registry, or `None` outside a cluster.
    pub(crate) registry: Option<ClusterRegistryAccess>,
}

/// An image that is unpacked on this host.
pub(super) struct UnpackedImage {
    /// The image's root file system.
    pub(super) files: PathBuf,
    pub(super) config: ImageConfig,
    /// The image id, as podman and docker show it.
    pub(super) id: String,
}

/// The image's defaults for running its program.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct ImageConfig {
    pub(super) env: Option<Vec<String>>,
    pub(super) entrypoint: Option<Vec<String>>,
    pub(super) cmd: Option<Vec<String>>,
    pub(super) working_dir: Option<PathBuf>,
    pub(super) user: Option<String>,
}

/// The OCI image configuration document.
#[derive(Deserialize)]
struct ConfigDocument {
    architecture: String,
    #[serde(default)]
    config: Option<ImageConfig>,
    rootfs: RootFs,
}

#[derive(Deserialize)]
struct RootFs {
    /// The hash of each uncompressed layer.
    diff_ids: Vec<String>,
}

impl Image {
    /// Unpacks the image if this host does not have it.
    pub(super) fn unpack(&self) -> Result<UnpackedImage, ExecError> {
        let io_error = |error: io::Error| self.io_error(&error);

        let folder = if self.name.starts_with(['.', '/']) {
            let blobs = BlobSource::open(Path::new(&self.name)).map_err(io_error)?;
            let contents = blobs.find_image().map_err(io_error)?;
            self.ensure_cached(&contents.id(), |folder| {
                blobs.unpack(&contents, &self.name, folder, |_| ()).map_err(io_error)
            })?
        } else if self.digest.is_none()
            && let Some(local_image) =
                CONTAINER_TOOLS.into_iter().find_map(|tool| find_local_image(tool, &self.name))
            && let Some(local_image) =
                if self.should_refresh { self.pull_with_tool() } else { Some(local_image) }
        {
            self.unpack_from_tool(local_image)?
        } else {
            self.unpack_from_registry()?
        };

        let path = folder.join(CONFIG_FILE);
        let text = fs::read(&path).map_err(file_error(&path))?;
        let document: ConfigDocument = parse_json(&text).map_err(io_error)?;
        let config = document.config.unwrap_or_default();
        Ok(UnpackedImage { files: folder.join(FILES_FOLDER), config, id: digest_of(&text) })
    }

    fn error(&self, problem: String) -> ExecError {
        ExecError::Image { image: self.name.clone(), problem }
    }

    fn io_error(&self, error: &io::Error) -> ExecError {
        // Include the source error, because tar errors alone do not reveal a full disk.
        let source = error.get_ref().and_then(|inner| inner.source());
        self.error(source.map_or(error.to_string(), |source| format!("{error}: {source}")))
    }

    /// Unpacks an image that podman or docker has on this host.
    fn unpack_from_tool(&self, (tool, id): (&str, String)) -> Result<PathBuf, ExecError> {
        self.ensure_cached(&id, |folder| {
            fs::create_dir_all(folder).map_err(file_error(folder))?;
            let archive = folder.join("image.tar");
            let mut save = Command::new(tool);
            save.args(["save", "--output"]).arg(&archive).arg(&id);
            run(save).map_err(|problem| self.error(problem))?;

            let result = BlobSource::open(&archive)
                .and_then(|it| it.unpack(&it.find_image()?, &self.name, folder, |_| ()));
            let _ = fs::remove_file(&archive);
            result.map_err(|error| self.io_error(&error))
        })
    }

    /// Downloads and unpacks the image. If an external registry fails, tries podman and docker,
    /// which may have a mirror or a credential helper configured.
    fn unpack_from_registry(&self) -> Result<PathBuf, ExecError> {
        let is_cluster_image =
            self.digest.is_some() || self.name.starts_with(&format!("{AWS_ACCOUNT_ID}.dkr."));
        let fall_back_to_tool = |error: ExecError| {
            let local_image = if is_cluster_image { None } else { self.pull_with_tool() };
            self.unpack_from_tool(local_image.ok_or(error)?)
        };

        let found = self.cache.write_with_eviction(|| self.find_in_registry(is_cluster_image));
        let (registry, contents) = match found {
            Ok(found) => found,
            Err(error) if error.kind() == InvalidData => return Err(self.io_error(&error)),
            Err(error) => return fall_back_to_tool(self.io_error(&error)),
        };

        // The layers stay pinned between attempts, so that a full disk evicts other entries.
        let pinned_downloads = Cell::new(None);
        let has_registry_failed = Cell::new(false);
        let download_and_unpack = |folder: &Path| {
            contents.layer_hashes()?;
            let downloads = LayerDownloads::open(downloads_folder(&self.cache, &contents.id()))?;
            let result = downloads
                .fetch(&registry, &contents.layers, &self.name)
                .and_then(|()| self.unpack_downloads(&downloads, &contents, folder));

            drop(pinned_downloads.take());
            match result {
                Ok(()) => downloads.delete(),
                Err(_) => pinned_downloads.set(Some(downloads)),
            }
            result
        };
        let result = self.ensure_cached(&contents.id(), |folder| {
            download_and_unpack(folder).map_err(|error: io::Error| {
                has_registry_failed.set(error.kind() == REGISTRY_ERROR);
                self.io_error(&error)
            })
        });

        match result {
            Err(error) if has_registry_failed.get() => {
                let folder = fall_back_to_tool(error)?;
                if let Some(downloads) = pinned_downloads.take() {
                    downloads.delete();
                }
                Ok(folder)
            }
            result => result,
        }
    }

    /// Unpacks downloaded layers. If the disk is short of space, deletes each one after its last
    /// use. Otherwise they are kept, in case this process is killed.
    fn unpack_downloads(
        &self,
        downloads: &LayerDownloads,
        contents: &ImageContents,
        folder: &Path,
    ) -> io::Result<()> {
        let keeps_layers = downloads.has_room_to_unpack();
        let free_layer = |index: usize| {
            let (name, _) = &contents.layers[index];
            let is_used_again = contents.layers[index + 1..].iter().any(|(later, _)| later == name);
            if !keeps_layers && !is_used_again {
                let _ = fs::remove_file(downloads.folder.join(name));
            }
        };
        BlobSource::Folder(downloads.folder.clone())
            .unpack(contents, &self.name, folder, free_layer)
    }

    /// Returns the image's cache folder. Calls `unpack` to fill it if it is missing or damaged.
    fn ensure_cached(
        &self,
        id: &str,
        unpack: impl Fn(&Path) -> Result<(), ExecError>,
    ) -> Result<PathBuf, ExecError> {
        let has_valid_config = |folder: &Path| {
            fs::read(folder.join(CONFIG_FILE))
                .is_ok_and(|text| parse_json::<ConfigDocument>(&text).is_ok())
        };

        let mut recipe = EntryRecipe::new(&unpack);
        recipe.is_usable = &has_valid_config;
        recipe.verifies_size = self.should_refresh;

        let image_folder = self.cache.0.join(id);
        let layers_folder = downloads_folder(&self.cache, id);
        report_image_progress(&[&image_folder, &layers_folder], || {
            self.cache.ensure_and_pin(id, &recipe)
        })
    }

    /// Fetches the image's manifest and config. `is_cluster_image` means that only the cluster's
    /// registry can have the image.
    fn find_in_registry(
        &self,
        is_cluster_image: bool,
    ) -> io::Result<(RegistryClient, ImageContents)> {
        let name = ImageReference::parse(&self.name).map_err(io::Error::other)?;
        let cluster_registry = self.registry.as_ref().filter(|_| self.digest.is_some());
        if is_cluster_image && cluster_registry.is_none() {
            return Err(io::Error::other(NOT_IN_PROJECT));
        }

        let mut registry = RegistryClient::new(&name, cluster_registry, &self.cache.0)?;
        registry.blocked_reason = self.check_external_access().err().filter(|_| !is_cluster_image);

        let root_manifest = registry
            .fetch_manifest(self.digest.as_deref().unwrap_or(name.version()), self.should_refresh);
        let root_manifest =
            root_manifest.map_err(|error| match is_cluster_image || name.host.is_some() {
                true => error,
                false => io::Error::new(error.kind(), format!("{NOT_IN_PROJECT}, and {error}")),
            });

        let (config, layers) = select_platform_image(&root_manifest?, |digest| {
            registry.fetch_manifest(digest, false)
        })?;
        let config = registry.fetch_config(&config.digest)?;
        Ok((registry, ImageContents { config, layers }))
    }

    /// In offline mode, rejects a public registry that the user did not explicitly choose.
    fn check_external_access(&self) -> Result<(), String> {
        let remedy = "push the image to the cluster, include your own registry in the image name, \
                      or specify a file written by `podman save` or `docker save`";
        let result = implied_registry(&self.name)
            .map(|registry| api::offline::check_host_allowed(registry, remedy));
        result.unwrap_or(Ok(())).map_err(|error| error.to_string())
    }

    /// Pulls the image with podman or docker. Returns the tool that succeeded, and the image id.
    fn pull_with_tool(&self) -> Option<(&'static str, String)> {
        self.check_external_access().ok()?;
        let name = qualified_name(&self.name);
        let is_installed = |tool: &&str| Command::new(tool).arg("--version").output().is_ok();

        CONTAINER_TOOLS.into_iter().filter(is_installed).find_map(|tool| {
            eprintln!("cluster: fetching the image {name} with {tool}");
            let mut pull = Command::new(tool);
            pull.args(["pull", &name]);
            run(pull).ok().and_then(|()| find_local_image(tool, &name))
        })
    }
}

/// Returns the tool and the image id, if the tool has this image on this host.
fn find_local_image(tool: &'static str, name: &str) -> Option<(&'static str, String)> {
    let mut inspect = Command::new(tool);
    inspect.args(["image", "inspect", "--format", "{{.Id}}", name]);
    let output = inspect.output().ok().filter(|output| output.status.success())?;
    let id = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    Some((tool, id.trim_start_matches("sha256:").to_owned()))
}

/// Returns the name with its registry. The default registry is Docker Hub, even for podman.
fn qualified_name(name: &str) -> String {
    match name.split_once('/') {
        None => format!("docker.io/library/{name}"),
        Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => name.to_owned(),
        Some(_) => format!("docker.io/{name}"),
    }
}

/// Returns the image's registry if the user may not have chosen it: Docker Hub is the default, and
/// the SageMaker SDK generates AWS image names itself.
fn implied_registry(name: &str) -> Option<&'static str> {
    let is_at_aws = name.split('/').next().is_some_and(|host| host.contains(".amazonaws."));
    if qualified_name(name) != name {
        Some("Docker Hub")
    } else {
        is_at_aws.then_some("the AWS registry")
    }
}

/// Provides an image's blobs by name.
enum BlobSource {
    Folder(PathBuf),
    /// A tar file, with each blob's offset and length.
    Archive(PathBuf, BTreeMap<PathBuf, (u64, u64)>),
}

/// A layer's blob name and its size, which is 0 if unknown.
type Layer = (PathBuf, u64);

/// An image's config and layer list, as read from a `BlobSource`.
struct ImageContents {
    config: Vec<u8>,
    /// The layers, from bottom to top.
    layers: Vec<Layer>,
}

impl ImageContents {
    /// Returns the image id, which names its cache entry.
    fn id(&self) -> String {
        api::hex(Sha256::digest(&self.config))
    }

    /// Returns the hash of each uncompressed layer. Fails if this host cannot use the image.
    fn layer_hashes(&self) -> io::Result<Vec<String>> {
        let document: ConfigDocument = parse_json(&self.config)?;
        if document.architecture != host_architecture() {
            return Err(io::Error::other(format!(
                "it is for {}, but this host is {}",
                document.architecture,
                host_architecture()
            )));
        }

        let hashes = document.rootfs.diff_ids;
        if hashes.len() != self.layers.len() {
            return Err(io::Error::other(format!(
                "its config lists {} layers, but its manifest lists {}",
                hashes.len(),
                self.layers.len()
            )));
        }
        Ok(hashes)
    }
}

/// An entry in the `manifest.json` that `docker save` writes.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerManifest {
    config: PathBuf,
    layers: Vec<PathBuf>,
}

/// Returns the config descriptor and layers for this host's platform, starting from a manifest or
/// an index. `read_manifest` fetches a manifest by digest.
fn select_platform_image(
    root_manifest: &[u8],
    read_manifest: impl Fn(&str) -> io::Result<Vec<u8>>,
) -> io::Result<(Descriptor, Vec<Layer>)> {
    let mut manifest: Manifest = parse_json(root_manifest)?;
    for _ in 0..MAX_INDEX_DEPTH {
        if let Some(config) = manifest.config {
            let layers = manifest.layers.into_iter().flatten();
            return Ok((config, layers.map(|it| (it.digest.into(), it.size)).collect()));
        }

        let is_host_platform = |it: &Platform| {
            it.architecture == host_architecture() && ["", "linux"].contains(&&*it.os)
        };
        let Some(child) =
            manifest.children().find(|it| it.platform.as_ref().is_none_or(is_host_platform))
        else {
            break;
        };
        manifest = parse_json(&read_manifest(&child.digest)?)?;
    }

    Err(io::Error::other(format!("it contains no image for Linux on {}", host_architecture())))
}

/// Returns a blob's path in an OCI image layout.
fn blob_path(digest: &str) -> PathBuf {
    Path::new("blobs").join(digest.replace(':', "/"))
}

impl BlobSource {
    fn open(path: &Path) -> io::Result<Self> {
        if path.is_dir() {
            return Ok(Self::Folder(path.to_owned()));
        }

        let mut blob_ranges = BTreeMap::new();
        let mut links = Vec::new();
        let mut archive = Archive::new(File::open(path)?);
        for entry in archive.entries_with_seek()? {
            let entry = entry
                .map_err(|_| io::Error::other("not a container image: expected a tar file"))?;
            let name = normalize_path(&entry.path()?);
            match entry.link_name()? {
                // Older versions of Docker save duplicate layers as links.
                Some(link) => links.push((name.with_file_name("").join(link), name)),
                None => drop(blob_ranges.insert(name, (entry.raw_file_position(), entry.size()))),
            }
        }

        for (target, name) in links {
            blob_ranges.extend(
                blob_ranges.get(&normalize_path(&target)).copied().map(|range| (name, range)),
            );
        }
        Ok(Self::Archive(path.to_owned(), blob_ranges))
    }

    fn open_blob(&self, name: &Path) -> io::Result<Box<dyn Read>> {
        let missing_error =
            || io::Error::other(format!("not a container image: `{}` is missing", name.display()));
        match self {
            Self::Folder(folder) => match File::open(folder.join(name)) {
                Err(error) if error.kind() == NotFound => Err(missing_error()),
                result => Ok(Box::new(result?)),
            },
            Self::Archive(archive, blob_ranges) => {
                let (start, length) = *blob_ranges.get(name).ok_or_else(missing_error)?;
                let mut file = File::open(archive)?;
                file.seek(SeekFrom::Start(start))?;
                Ok(Box::new(file.take(length)))
            }
        }
    }

    fn read_json_blob(&self, name: &Path) -> io::Result<Vec<u8>> {
        let mut text = Vec::new();
        self.open_blob(name)?.take(MAX_JSON_BYTES).read_to_end(&mut text)?;
        Ok(text)
    }

    fn find_image(&self) -> io::Result<ImageContents> {
        if let Ok(manifest) = self.read_json_blob(Path::new("manifest.json")) {
            let mut images: Vec<DockerManifest> = parse_json(&manifest)?;
            return match (images.pop(), images.len()) {
                (Some(image), 0) => {
                    let layers = image.layers.into_iter().map(|name| (name, 0)).collect();
                    Ok(ImageContents { config: self.read_json_blob(&image.config)?, layers })
                }
                (_, other_count) => Err(io::Error::other(format!(
                    "the file contains {} images; save only one",
                    other_count + 1
                ))),
            };
        }

        let read = |digest: &str| self.read_json_blob(&blob_path(digest));
        let (config, mut layers) =
            select_platform_image(&self.read_json_blob(Path::new("index.json"))?, read)?;
        layers.iter_mut().for_each(|(name, _)| *name = blob_path(&name.to_string_lossy()));
        Ok(ImageContents { config: read(&config.digest)?, layers })
    }

    /// Unpacks the image into `folder`. Calls `on_applied` with the index of each finished layer.
    fn unpack(
        &self,
        contents: &ImageContents,
        name: &str,
        folder: &Path,
        on_applied: impl Fn(usize),
    ) -> io::Result<()> {
        let layer_hashes = contents.layer_hashes()?;
        let layer_count = contents.layers.len();
        let files = folder.join(FILES_FOLDER);
        fs::create_dir_all(&files)?;

        for (index, ((layer, _), digest)) in contents.layers.iter().zip(layer_hashes).enumerate() {
            let number = index + 1;
            eprintln!("cluster: unpacking layer {number} of {layer_count} of the image {name}");
            let blob = self.open_blob(layer)?;

            let mut layer = HashingReader { inner: decompress(blob)?, hasher: Sha256::new() };
            apply_layer(&mut layer, &files)?;

            // The hash also covers the padding after the last file.
            io::copy(&mut layer, &mut io::sink())?;
            if format!("sha256:{}", api::hex(layer.hasher.finalize())) != digest {
                return Err(io::Error::other(format!("layer {number} is damaged")));
            }
            on_applied(index);
        }

        fs::write(folder.join(CONFIG_FILE), &contents.config)
    }
}

fn parse_json<T: DeserializeOwned>(text: &[u8]) -> io::Result<T> {
    serde_json::from_slice(text).map_err(|error| {
        io::Error::other(format!("its manifest or config cannot be read: {error}"))
    })
}

/// Returns this host's CPU architecture, as images name it.
fn host_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

struct HashingReader<R> {
    inner: R,
    hasher: Sha256,
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.inner.read(buffer)?;
        self.hasher.update(&buffer[..length]);
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docker_hub_and_aws_registries_are_implied() {
        for (name, expected) in [
            ("python:3.12", Some("Docker Hub")),
            ("vllm/vllm-openai", Some("Docker Hub")),
            ("1.dkr.ecr.us-east-1.amazonaws.com/a:1", Some("the AWS registry")),
            ("registry.example:5000/a", None),
            ("localhost/a", None),
        ] {
            assert_eq!(implied_registry(name), expected, "{name}");
        }
    }
}
