//! A project's container images, with one record per repository. The image content is in the object
//! store.
//!
//! Invariant: a workload's image name is resolved to a digest at submission, and that digest never
//! changes.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::Name;
use api::ids::NameError;
use api::protocol::events::ModelArtifact;
use api::records::{DEFAULT_PROJECT, Phase};
use api::spec::command::CommandSpec;
use api::spec::image::{
    ImageReference, ImageReferenceError, check_digest, check_repository, check_tag,
};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::kind::{Kind, ListRow, RecordOf};
use super::view::ReconcileView;
use crate::decision::Rejection;
use crate::full_name;
use crate::records::Records;

/// Maximum JSON size of the status, enough for about 2,000 images. Every push rewrites the whole
/// status.
const MAX_STATUS_BYTES: usize = 512 << 10;
const MAX_HOSTS: usize = 64;

/// The record kind for image repositories. These records are never archived.
#[derive(Debug)]
pub struct Image;

/// The specification of an image repository.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RepositorySpec {
    /// The repository name, which allows more characters than a record name.
    pub repository: String,
    /// The change that a request makes. Not stored in the record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub edit: Option<RepositoryEdit>,
}

/// A change to a repository.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum RepositoryEdit {
    /// Adds an image whose content is already in the store, and removes its tags from any other
    /// image.
    Put {
        /// The manifest digest.
        digest: String,
        /// The image's metadata. The leader sets the push time.
        image: StoredImage,
        /// See [`Repository::hosts`].
        hosts: Vec<String>,
    },
    /// Removes the image with this digest, or this tag. An image is removed with its last tag.
    Remove(String),
}

/// The contents of an image repository.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Repository {
    /// The images, keyed by manifest digest.
    pub images: BTreeMap<String, StoredImage>,
    /// The `HOST:PORT` addresses that the cluster had at each push, newest first. An image name
    /// with one of these hosts refers to this repository.
    pub hosts: Vec<String>,
}

/// An image, or an index of images.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StoredImage {
    /// The manifest's media type.
    pub media_type: String,
    /// The stored size of the image's layers and description.
    pub bytes: u64,
    /// When the image was last pushed.
    pub pushed_ms: u64,
    /// The image's tags. A tag belongs to only one image in the repository.
    pub tags: BTreeSet<String>,
    /// For an index, the digests of the manifests that it lists.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "parts")]
    pub child_manifests: Vec<String>,
}

impl Repository {
    /// Looks up an image by tag or digest, and returns it with its digest.
    pub fn find(&self, tag_or_digest: &str) -> Option<(&String, &StoredImage)> {
        self.images
            .iter()
            .find(|(digest, image)| *digest == tag_or_digest || image.tags.contains(tag_or_digest))
    }

    /// Returns whether any index lists the manifest with this digest.
    pub fn is_listed_in_index(&self, digest: &str) -> bool {
        self.images
            .values()
            .any(|image| image.child_manifests.iter().any(|child_digest| child_digest == digest))
    }

    /// Returns all tags, sorted.
    pub fn tags(&self) -> BTreeSet<&str> {
        self.images.values().flat_map(|image| &image.tags).map(String::as_str).collect()
    }

    fn put(&mut self, digest: String, mut image: StoredImage, hosts: Vec<String>) {
        for other in self.images.values_mut() {
            other.tags.retain(|tag| !image.tags.contains(tag));
        }
        image
            .tags
            .extend(self.images.remove(&digest).into_iter().flat_map(|previous| previous.tags));
        self.images.insert(digest, image);

        self.hosts.retain(|host| !hosts.contains(host));
        self.hosts.splice(..0, hosts);
        self.hosts.truncate(MAX_HOSTS);
    }

    /// Removes a tag or an image. Returns `None` if there is no such image.
    fn remove(&mut self, tag_or_digest: &str) -> Option<()> {
        let digest = self.find(tag_or_digest)?.0.clone();
        let tags = &mut self.images.get_mut(&digest)?.tags;
        if tags.remove(tag_or_digest) && !tags.is_empty() {
            return Some(());
        }

        for child_digest in self.images.remove(&digest)?.child_manifests {
            if !self.is_listed_in_index(&child_digest)
                && self.images.get(&child_digest).is_some_and(|it| it.tags.is_empty())
            {
                self.images.remove(&child_digest);
            }
        }
        Some(())
    }
}

/// Returns the record name for a repository, which is unique across repositories and projects.
pub fn record_name(project: &str, repository: &str) -> Result<Name, RecordNameError> {
    check_repository(repository)?;
    let plain_name = match project {
        DEFAULT_PROJECT => repository.to_owned(),
        _ => full_name::qualify(Image::NAME, repository, project),
    };
    if let Some(name) = plain_name.parse().ok().filter(|_| !repository.contains("--")) {
        return Ok(name);
    }

    let words =
        repository.split(|it: char| !it.is_ascii_alphanumeric()).filter(|it| !it.is_empty());
    let slug = format!("{:.44}", Vec::from_iter(words).join("-"));
    let hash = blake3::hash(format!("{project} {repository}").as_bytes()).to_hex();
    let name = format!("{}--{}", slug.trim_end_matches('-'), &hash[..16]);
    Ok(name.parse::<Name>()?)
}

/// Resolves an image name to a digest within one project's records. Returns `None` if the project
/// has no such image.
pub fn resolve(records: &Records, name: &str) -> Option<String> {
    resolve_or_keep_digest(records, name, None)
}

/// Like [`resolve`], but keeps the `previous` digest if the repository still has it.
fn resolve_or_keep_digest(records: &Records, name: &str, previous: Option<&str>) -> Option<String> {
    let project = records.scoped_project().unwrap_or(DEFAULT_PROJECT);
    let name = ImageReference::parse(name).ok()?;
    let id = record_name(project, full_name::strip_project(&name.repository, project)).ok()?;
    let record_json = &records.get_live(Image::NAME, id.as_str())?.json;
    let repository = serde_json::from_slice::<RecordOf<Image>>(record_json).ok()?.status;

    let is_cluster_hosted = name.is_in_cluster_registry()
        || name.host.as_ref().is_some_and(|it| repository.hosts.contains(it));
    let entry = previous
        .and_then(|digest| repository.find(digest))
        .or_else(|| repository.find(name.version()));
    entry.filter(|_| is_cluster_hosted).map(|(digest, _)| digest.clone())
}

/// Pins a command's cluster-hosted images to their digests. A rerun keeps the original's digests.
pub(crate) fn pin_command(records: &Records, spec: &mut CommandSpec) {
    if let Some(image) = &mut spec.image {
        image.digest = resolve_or_keep_digest(records, &image.name, image.digest.as_deref());
    }
    spec.transform.iter_mut().for_each(|transform| pin_model(records, &mut transform.model));
}

/// Pins the images of a model's programs to their digests.
pub(crate) fn pin_model(records: &Records, model: &mut ModelArtifact) {
    model.programs_mut().for_each(|program| pin_command(records, program));
}

/// Copies the image digests of a model's running replicas to its new replicas.
pub(crate) fn copy_image_digests(previous: &ModelArtifact, model: &mut ModelArtifact) {
    for (previous, program) in previous.programs().zip(model.programs_mut()) {
        if let (Some(previous), Some(image)) = (&previous.image, &mut program.image) {
            image.digest.clone_from(&previous.digest);
        }
    }
}

impl Kind for Image {
    const NAME: &'static str = "image";
    const COLUMNS: &'static [&'static str] = &["repository", "tagged", "images", "bytes"];
    const IS_RECONCILED: bool = false;
    const EMPTY_LIST_HELP: [&'static str; 2] = [
        "The cluster stores container images, and runs them on every worker. Push one, or build it with:",
        "cluster build . -t trainer",
    ];
    type Spec = RepositorySpec;
    type Status = Repository;

    fn admit(
        record: &mut RecordOf<Self>,
        _previous: Option<&RecordOf<Self>>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        let name = record.spec.repository.clone();
        let expected_name = record_name(record.project(), &name)
            .map_err(|error| Rejection::Invalid(error.to_string()))?;
        if expected_name != record.name {
            let text =
                format!("the record of the image `{name}` must have the name `{expected_name}`");
            return Err(Rejection::Invalid(text));
        }

        match record.spec.edit.take() {
            None => {}
            Some(RepositoryEdit::Remove(tag_or_digest)) => {
                let not_found = || {
                    Rejection::NotFound(format!(
                        "image `{name}` has no tag or digest `{tag_or_digest:.80}`"
                    ))
                };
                record.status.remove(&tag_or_digest).ok_or_else(not_found)?;
            }
            Some(RepositoryEdit::Put { digest, image, hosts }) => {
                for manifest_digest in image.child_manifests.iter().chain([&digest]) {
                    check_digest(manifest_digest)
                        .map_err(|error| Rejection::Invalid(error.to_string()))?;
                }
                image
                    .tags
                    .iter()
                    .try_for_each(|it| check_tag(it))
                    .map_err(|error| Rejection::Invalid(error.to_string()))?;

                record.status.put(digest, StoredImage { pushed_ms: view.now.0, ..image }, hosts);
                if json!(record.status).to_string().len() > MAX_STATUS_BYTES {
                    return Err(Rejection::Invalid(format!(
                        "the repository `{name}` is full, with {} images: delete some, or use another name",
                        record.status.images.len() - 1
                    )));
                }
            }
        }
        Ok(())
    }

    fn row(record: &RecordOf<Self>) -> ListRow {
        let images = &record.status.images;
        let bytes = images.values().fold(0_u64, |sum, image| sum.saturating_add(image.bytes));
        let tags = Vec::from_iter(record.status.tags()).join(" ");
        let values =
            [json!(record.spec.repository), json!(tags), json!(images.len()), json!(bytes)];
        ListRow::new(Phase::Succeeded, "created", record.created_ms, None)
            .with_columns(Self::COLUMNS.iter().zip(values))
    }
}

/// No record name can be derived from an image repository.
#[derive(Debug, thiserror::Error)]
pub enum RecordNameError {
    /// The repository's name is malformed.
    #[error(transparent)]
    Repository(#[from] ImageReferenceError),
    /// The derived name is not a valid record name.
    #[error(transparent)]
    Name(#[from] NameError),
}

api::error_into_message!(RecordNameError);
