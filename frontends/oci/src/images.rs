//! A project's container images, shared by the registry routes and the ECR API.

use std::time::{Duration, Instant};

use api::caller::{Caller, Role};
use api::protocol::command::Precondition;
use api::records::DEFAULT_PROJECT;
use api::spec::image::{MANIFEST_TYPES, Manifest, check_tag};
use bytes::Bytes;
use client::{ClusterClient, Optional};
use coordinator_core::kinds::image::{
    Image, RepositoryEdit, RepositorySpec, StoredImage, record_name,
};
use coordinator_core::kinds::{Kind, RecordOf, team};
use coordinator_core::permissions::AccessRequest;
use coordinator_core::store_move::StoreBase;
use gate::AuthorizedRequest;
use store::{Store, keys};

use crate::blobs::{BlobStore, ReachableBlobs, digest_of};
use crate::error::{RegistryError, Result};
use crate::sweep;

const STARTUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The images of a project in which the caller has a role.
pub struct ProjectImages {
    /// A client that acts as the caller, in that project.
    client: ClusterClient,
    project: String,
    pub(crate) blobs: BlobStore,
}

/// A manifest's exact bytes, as pushed.
pub(crate) struct RawManifest {
    pub(crate) digest: String,
    pub(crate) media_type: String,
    pub(crate) content: Bytes,
}

impl RawManifest {
    /// Validates a manifest. `media_type` is the fallback if the manifest does not declare one.
    pub(crate) fn new(content: Bytes, media_type: &str) -> Result<Self> {
        let manifest = parse_manifest(&content)?;
        let is_index = manifest.manifests.is_some();
        let header_type = Some(media_type).filter(|it| MANIFEST_TYPES.contains(it));
        let media_type = manifest.media_type.as_deref().or(header_type);
        let media_type = media_type.unwrap_or(MANIFEST_TYPES[usize::from(is_index)]);

        if !MANIFEST_TYPES.contains(&media_type) || manifest.config.is_some() == is_index {
            return Err(invalid_manifest(
                "expected an image or index in OCI or Docker schema 2 format",
            ));
        }
        Ok(Self { digest: digest_of(&content), media_type: media_type.to_owned(), content })
    }
}

fn invalid_manifest(reason: impl std::fmt::Display) -> RegistryError {
    RegistryError::invalid("MANIFEST_INVALID", format!("the manifest was rejected: {reason}"))
}

fn parse_manifest(content: &[u8]) -> Result<Manifest> {
    serde_json::from_slice(content).map_err(invalid_manifest)
}

impl ProjectImages {
    /// Opens the images of `project`, or of the caller's own project. The caller must have `role`
    /// there.
    pub async fn open(
        client: &ClusterClient,
        store: Store,
        authorization: &AuthorizedRequest,
        project: Option<&str>,
        role: Role,
    ) -> Result<Self> {
        let project = project.unwrap_or(authorization.permissions().project()).to_owned();
        authorization.authorize(AccessRequest::InProject(role, &project)).await?;

        // A new cluster opens its port before its first records exist, so wait for the record that
        // locates its data in the store.
        let started_at = Instant::now();
        while StoreBase::from_records(&authorization.records()).is_none()
            && started_at.elapsed() < STARTUP_TIMEOUT
        {
            tokio::time::sleep(STARTUP_TIMEOUT / 100).await;
        }

        let records = authorization.records();
        let catching_up = || RegistryError::unavailable("this coordinator is catching up");
        // Include the creation time, so that a later project with the same name gets a different
        // folder.
        let project_created_ms = match project.as_str() {
            DEFAULT_PROJECT => 0,
            _ => {
                team::read::<team::Project>(&records, &project).ok_or_else(catching_up)?.created_ms
            }
        };
        let images_root =
            keys::images(&StoreBase::from_records(&records).ok_or_else(catching_up)?.marker);
        let folder = format!("{images_root}/{project}.{project_created_ms}");

        let client =
            client.as_caller(Caller { project: project.clone(), ..authorization.caller().clone() });
        Ok(Self { client, project, blobs: BlobStore { store, folder } })
    }

    fn record_id(&self, repository: &str) -> Result<api::Name> {
        record_name(&self.project, repository)
            .map_err(|reason| RegistryError::invalid("NAME_INVALID", reason))
    }

    /// Lists the project's repositories.
    pub async fn repositories(&self) -> Result<Vec<RecordOf<Image>>> {
        let mut records = self.client.all_records::<Image>().await?;
        records.retain(|it| it.project() == self.project);
        Ok(records)
    }

    /// Returns the repository called `name`.
    pub async fn repository(&self, name: &str) -> Result<RecordOf<Image>> {
        let record =
            self.client.record::<Image>(self.record_id(name)?.as_str()).await.optional()?;
        let message = format!("project `{}` has no image `{name}`", self.project);
        let is_match =
            |it: &RecordOf<Image>| it.project() == self.project && it.spec.repository == name;
        record.filter(is_match).ok_or_else(|| RegistryError::not_found("NAME_UNKNOWN", message))
    }

    async fn apply(
        &self,
        name: &str,
        edit: Option<RepositoryEdit>,
        expected: Precondition,
    ) -> Result<RecordOf<Image>> {
        let spec = RepositorySpec { repository: name.to_owned(), edit };
        Ok(self
            .client
            .apply::<Image>(self.record_id(name)?, &spec, Default::default(), expected)
            .await?)
    }

    /// Creates an empty repository.
    pub async fn create(&self, name: &str) -> Result<RecordOf<Image>> {
        self.apply(name, None, Precondition::Absent).await
    }

    /// Removes a tag, or the image with a digest. `reference` is that tag or digest.
    pub async fn remove(&self, name: &str, reference: &str) -> Result<RecordOf<Image>> {
        self.apply(name, Some(RepositoryEdit::Remove(reference.to_owned())), Precondition::Any)
            .await
    }

    /// Deletes a repository with its images.
    pub async fn delete(&self, name: &str) -> Result<()> {
        self.client.delete(Image::NAME, self.record_id(name)?.as_str()).await?;
        Ok(())
    }

    /// Reads the manifest with the tag or digest `reference`.
    pub(crate) async fn manifest(&self, name: &str, reference: &str) -> Result<RawManifest> {
        let status = self.repository(name).await?.status;
        let manifest_unknown =
            |message: String| RegistryError::not_found("MANIFEST_UNKNOWN", message);
        let (digest, media_type) = match status.find(reference) {
            Some((digest, image)) => (digest.as_str(), image.media_type.as_str()),
            None if status.is_listed_in_index(reference) => (reference, ""),
            None => {
                return Err(manifest_unknown(format!(
                    "image `{name}` has no tag or digest `{reference:.80}`"
                )));
            }
        };

        let content = self.blobs.read(&self.blobs.key(digest)?).await?;
        let manifest_lost =
            || manifest_unknown(format!("the manifest {digest} is lost or damaged in the store"));
        RawManifest::new(
            content.filter(|it| digest_of(it) == digest).ok_or_else(manifest_lost)?,
            media_type,
        )
    }

    /// Adds an image whose blobs are already uploaded. `reference` is its tag or digest, and
    /// `hosts` are the registry's `HOST:PORT` names.
    pub(crate) async fn push(
        &self,
        name: &str,
        reference: &str,
        raw_manifest: &RawManifest,
        hosts: Vec<String>,
    ) -> Result<()> {
        let RawManifest { digest, media_type, content } = raw_manifest;
        let tag = Some(reference.to_owned()).filter(|it| !it.contains(':'));
        tag.as_deref().map(check_tag).transpose().map_err(invalid_manifest)?;
        if tag.is_none() && reference != digest {
            let message = format!("the manifest has the digest {digest}, expected {reference:.80}");
            return Err(RegistryError::invalid("DIGEST_INVALID", message));
        }

        let blobs = &self.blobs;
        let manifest = parse_manifest(content)?;
        let mut reachable = ReachableBlobs::default();
        sweep::announce_push(blobs, content).await?;
        let child_manifests = reachable.add(&manifest);
        blobs.collect_reachable(child_manifests.clone(), &mut reachable).await?;

        let mut bytes = 0;
        for blob_digest in &reachable.digests {
            let descriptor = manifest.blobs().find(|blob| blob.digest == *blob_digest);
            let stored_blob = blobs.open(blob_digest).await?;
            let declared_size = descriptor.map_or(0, |it| it.size);
            match stored_blob.map(|it| it.bytes) {
                Some(stored_bytes) if ![0, stored_bytes].contains(&declared_size) => {
                    return Err(invalid_manifest(format!(
                        "the blob {blob_digest} has {stored_bytes} bytes, not {declared_size}"
                    )));
                }
                Some(stored_bytes) => bytes += descriptor.map_or(0, |_| stored_bytes),
                // A foreign layer is downloaded from its own URLs, so it need not be stored.
                None if descriptor.is_some_and(|it| it.urls.is_some()) => {}
                None => {
                    let message = format!(
                        "the project is missing the blob {blob_digest}: push the image again"
                    );
                    return Err(RegistryError::invalid("MANIFEST_BLOB_UNKNOWN", message));
                }
            }
        }

        let key = blobs.key(digest)?;
        if blobs.read(&key).await?.as_ref() != Some(content) {
            blobs.store.put(&key, content.clone()).await?;
        }

        let tags = tag.into_iter().collect();
        let image = StoredImage {
            media_type: media_type.clone(),
            bytes,
            pushed_ms: 0,
            tags,
            child_manifests,
        };
        let edit = RepositoryEdit::Put { digest: digest.clone(), image, hosts };
        self.apply(name, Some(edit), Precondition::Any).await.map(drop)
    }
}
