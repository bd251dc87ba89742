//! The images of one project, for the registry's routes and for ECR's operations.

use api::caller::{Caller, Role};
use api::protocol::command::Expected;
use api::records::DEFAULT_PROJECT;
use api::spec::image::{MANIFEST_TYPES, Manifest, check_digest, check_tag};
use bytes::Bytes;
use client::{ClusterClient, Optional};
use coordinator_core::kinds::image::{Edit, Image, RepositorySpec, Stored, record_name};
use coordinator_core::kinds::{Kind, RecordOf, team};
use coordinator_core::moved::Base;
use coordinator_core::rights::Action;
use gate::Pass;
use store::{Store, keys};

use crate::blobs::{Blobs, Reached, digest_of};
use crate::error::{Error, Result};
use crate::sweep;

/// The images of a project in which the caller has a role.
pub struct Images {
    /// Acts as the caller, in that project.
    client: ClusterClient,
    project: String,
    pub(crate) blobs: Blobs,
}

/// A manifest.
pub struct Pushed {
    /// That of `content`.
    pub digest: String,
    /// One of [`MANIFEST_TYPES`].
    pub media_type: String,
    /// As it was pushed.
    pub content: Bytes,
}

impl Pushed {
    /// Reads a manifest. `media_type` counts if it does not name its own.
    pub fn new(content: Bytes, media_type: &str) -> Result<Self> {
        let manifest = parse(&content)?;
        let usual = MANIFEST_TYPES[usize::from(manifest.manifests.is_some())];
        let given = Some(media_type).filter(|it| MANIFEST_TYPES.contains(it));
        let media_type = manifest.media_type.as_deref().or(given).unwrap_or(usual).to_owned();
        if !MANIFEST_TYPES.contains(&&*media_type)
            || manifest.config.is_some() == manifest.manifests.is_some()
        {
            let text = "expected the manifest of an image or an index, in the format of the OCI or in Docker's schema 2";
            return Err(Error::invalid("MANIFEST_INVALID", text));
        }
        Ok(Self { digest: digest_of(&content), media_type, content })
    }
}

fn parse(content: &[u8]) -> Result<Manifest> {
    let invalid =
        |error| Error::invalid("MANIFEST_INVALID", format!("the manifest cannot be read: {error}"));
    serde_json::from_slice(content).map_err(invalid)
}

impl Images {
    /// Those of `project`, or else of the caller's own. It needs `role` there.
    pub async fn of(
        client: &ClusterClient,
        store: Store,
        pass: &Pass,
        project: Option<&str>,
        role: Role,
    ) -> Result<Self> {
        let project = project.unwrap_or(pass.rights().project()).to_owned();
        pass.allow(Action::In(role, &project)).await?;
        let (records, lags) =
            (pass.records(), || Error::unavailable("this coordinator is catching up"));
        // A later project of the same name gets another folder.
        let since = match project.as_str() {
            DEFAULT_PROJECT => 0,
            _ => team::read::<team::Project>(&records, &project).ok_or_else(lags)?.created_ms,
        };
        let folder = format!(
            "{}/{project}.{since}",
            keys::images(&Base::of(&records).ok_or_else(lags)?.mark)
        );
        let client = client.as_caller(Caller { project: project.clone(), ..pass.caller().clone() });
        Ok(Self { client, project, blobs: Blobs { store, folder } })
    }

    fn id(&self, repository: &str) -> Result<api::Name> {
        record_name(&self.project, repository).map_err(|why| Error::invalid("NAME_INVALID", why))
    }

    /// All repositories, by their names.
    pub async fn repositories(&self) -> Result<Vec<RecordOf<Image>>> {
        let mut all = self.client.all::<Image>().await?;
        all.retain(|it| it.project() == self.project);
        all.sort_by(|one, other| one.spec.repository.cmp(&other.spec.repository));
        Ok(all)
    }

    /// One of them.
    pub async fn repository(&self, name: &str) -> Result<RecordOf<Image>> {
        let found = self.client.record::<Image>(self.id(name)?.as_str()).await.optional()?;
        let text = format!("project `{}` has no image `{name}`", self.project);
        let is_meant =
            |it: &RecordOf<Image>| it.project() == self.project && it.spec.repository == name;
        found.filter(is_meant).ok_or_else(|| Error::missing("NAME_UNKNOWN", text))
    }

    /// Creates a repository, or changes it.
    pub async fn apply(
        &self,
        name: &str,
        edit: Option<Edit>,
        expected: Expected,
    ) -> Result<RecordOf<Image>> {
        let spec = RepositorySpec { repository: name.to_owned(), edit };
        Ok(self.client.apply::<Image>(self.id(name)?, &spec, Default::default(), expected).await?)
    }

    /// Deletes a repository with its images.
    pub async fn delete(&self, name: &str) -> Result<()> {
        self.client.delete(Image::NAME, self.id(name)?.as_str()).await?;
        Ok(())
    }

    /// The manifest with this tag or digest.
    pub async fn manifest(&self, repository: &RecordOf<Image>, version: &str) -> Result<Pushed> {
        let (name, kept) = (&repository.spec.repository, &repository.status);
        let unknown = || {
            Error::missing(
                "MANIFEST_UNKNOWN",
                format!("image `{name}` has no tag or digest `{version:.80}`"),
            )
        };
        let found =
            kept.find(version).map(|(digest, image)| (digest.as_str(), image.media_type.as_str()));
        let (digest, media_type) =
            found.or(kept.has_part(version).then_some((version, ""))).ok_or_else(unknown)?;
        let content =
            self.blobs.read(&self.blobs.key(digest)?).await?.filter(|it| digest_of(it) == digest);
        let lost = || {
            Error::missing(
                "MANIFEST_UNKNOWN",
                format!("the manifest {digest} is lost or damaged in the store"),
            )
        };
        Pushed::new(content.ok_or_else(lost)?, media_type)
    }

    /// Adds an image whose blobs the project has. `version`: its tag or digest. `hosts`: names of the HTTP ports.
    pub async fn push(
        &self,
        name: &str,
        version: &str,
        pushed: &Pushed,
        hosts: Vec<String>,
    ) -> Result<()> {
        let Pushed { digest, media_type, content } = pushed;
        let tag = Some(version.to_owned()).filter(|it| !it.contains(':'));
        tag.as_deref()
            .map(check_tag)
            .transpose()
            .map_err(|why| Error::invalid("MANIFEST_INVALID", why))?;
        if tag.is_none() && version != digest {
            let text = format!("the manifest has the digest {digest}, expected {version:.80}");
            return Err(Error::invalid("DIGEST_INVALID", text));
        }
        let (blobs, manifest, mut reached) = (&self.blobs, parse(content)?, Reached::default());
        sweep::announce(blobs, check_digest(digest).unwrap_or_default(), content).await?;
        blobs.reach(manifest.clone(), &mut reached).await?;
        let mut bytes = 0;
        for needed in &reached.all {
            let named = manifest.blobs().find(|blob| blob.digest == *needed);
            match (blobs.open(needed).await?, named) {
                (Some(found), Some(named)) if ![0, found.bytes].contains(&named.size) => {
                    let text = format!(
                        "the blob {needed} has {} bytes, but the manifest says {}",
                        found.bytes, named.size
                    );
                    return Err(Error::invalid("MANIFEST_INVALID", text));
                }
                (Some(found), named) => bytes += named.map_or(0, |_| found.bytes),
                (None, Some(named)) if named.urls.is_some() => {}
                (None, _) => {
                    let text = format!(
                        "project `{}` lacks the blob {needed}: push the image again",
                        self.project
                    );
                    return Err(Error::invalid("MANIFEST_BLOB_UNKNOWN", text));
                }
            }
        }
        let key = blobs.key(digest)?;
        if blobs.read(&key).await?.as_ref() != Some(content) {
            blobs.store.put(&key, content.clone()).await?;
        }
        let (tags, parts) =
            (tag.into_iter().collect(), manifest.children().map(|it| it.digest.clone()).collect());
        let image = Stored { media_type: media_type.clone(), bytes, pushed_ms: 0, tags, parts };
        let edit = Edit::Put { digest: digest.clone(), image, hosts };
        self.apply(name, Some(edit), Expected::Any).await.map(drop)
    }
}
