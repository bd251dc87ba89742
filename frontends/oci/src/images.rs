//! The images of one project, for the registry's routes and for ECR's operations.

use std::time::{Duration, Instant};

use api::caller::{Caller, Role};
use api::protocol::command::Expected;
use api::records::DEFAULT_PROJECT;
use api::spec::image::{MANIFEST_TYPES, Manifest, check_tag};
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

const START_WAIT: Duration = Duration::from_secs(5);

/// The images of a project in which the caller has a role.
pub struct Images {
    /// Acts as the caller, in that project.
    client: ClusterClient,
    project: String,
    pub(crate) blobs: Blobs,
}

/// A manifest, as it was pushed.
pub(crate) struct Pushed {
    pub(crate) digest: String,
    pub(crate) media_type: String,
    pub(crate) content: Bytes,
}

impl Pushed {
    /// `media_type` counts if the manifest does not name its own.
    pub(crate) fn new(content: Bytes, media_type: &str) -> Result<Self> {
        let manifest = parse(&content)?;
        let is_index = manifest.manifests.is_some();
        let given = Some(media_type).filter(|it| MANIFEST_TYPES.contains(it));
        let media_type = manifest.media_type.as_deref().or(given);
        let media_type = media_type.unwrap_or(MANIFEST_TYPES[usize::from(is_index)]);
        if !MANIFEST_TYPES.contains(&media_type) || manifest.config.is_some() == is_index {
            return Err(invalid(
                "expected an image or an index of the OCI, or of Docker's schema 2",
            ));
        }
        Ok(Self { digest: digest_of(&content), media_type: media_type.to_owned(), content })
    }
}

fn invalid(why: impl std::fmt::Display) -> Error {
    Error::invalid("MANIFEST_INVALID", format!("the manifest is refused: {why}"))
}

fn parse(content: &[u8]) -> Result<Manifest> {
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
        // A new cluster's port is open before it has records.
        let began = Instant::now();
        while Base::of(&pass.records()).is_none() && began.elapsed() < START_WAIT {
            tokio::time::sleep(START_WAIT / 100).await;
        }
        let records = pass.records();
        let lags = || Error::unavailable("this coordinator is catching up");
        // A later project of the same name gets another folder.
        let since = match project.as_str() {
            DEFAULT_PROJECT => 0,
            _ => team::read::<team::Project>(&records, &project).ok_or_else(lags)?.created_ms,
        };
        let all = keys::images(&Base::of(&records).ok_or_else(lags)?.mark);
        let folder = format!("{all}/{project}.{since}");
        let client = client.as_caller(Caller { project: project.clone(), ..pass.caller().clone() });
        Ok(Self { client, project, blobs: Blobs { store, folder } })
    }

    fn id(&self, repository: &str) -> Result<api::Name> {
        record_name(&self.project, repository).map_err(|why| Error::invalid("NAME_INVALID", why))
    }

    /// All repositories.
    pub async fn repositories(&self) -> Result<Vec<RecordOf<Image>>> {
        let mut all = self.client.all::<Image>().await?;
        all.retain(|it| it.project() == self.project);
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

    async fn apply(&self, name: &str, edit: Option<Edit>, is: Expected) -> Result<RecordOf<Image>> {
        let spec = RepositorySpec { repository: name.to_owned(), edit };
        Ok(self.client.apply::<Image>(self.id(name)?, &spec, Default::default(), is).await?)
    }

    /// Creates an empty repository.
    pub async fn create(&self, name: &str) -> Result<RecordOf<Image>> {
        self.apply(name, None, Expected::Absent).await
    }

    /// Removes a tag, or the image with a digest.
    pub async fn remove(&self, name: &str, version: &str) -> Result<RecordOf<Image>> {
        self.apply(name, Some(Edit::Remove(version.to_owned())), Expected::Any).await
    }

    /// Deletes a repository with its images.
    pub async fn delete(&self, name: &str) -> Result<()> {
        self.client.delete(Image::NAME, self.id(name)?.as_str()).await?;
        Ok(())
    }

    /// The manifest with this tag or digest.
    pub(crate) async fn manifest(&self, name: &str, version: &str) -> Result<Pushed> {
        let kept = self.repository(name).await?.status;
        let unknown = |text: String| Error::missing("MANIFEST_UNKNOWN", text);
        let (digest, media_type) = match kept.find(version) {
            Some((digest, image)) => (digest.as_str(), image.media_type.as_str()),
            None if kept.has_part(version) => (version, ""),
            None => {
                return Err(unknown(format!(
                    "image `{name}` has no tag or digest `{version:.80}`"
                )));
            }
        };
        let content = self.blobs.read(&self.blobs.key(digest)?).await?;
        let lost = || unknown(format!("the manifest {digest} is lost or damaged in the store"));
        Pushed::new(content.filter(|it| digest_of(it) == digest).ok_or_else(lost)?, media_type)
    }

    /// Adds an image whose blobs the project has. `version`: its tag or digest. `hosts`: names of the HTTP ports.
    pub(crate) async fn push(
        &self,
        name: &str,
        version: &str,
        pushed: &Pushed,
        hosts: Vec<String>,
    ) -> Result<()> {
        let Pushed { digest, media_type, content } = pushed;
        let tag = Some(version.to_owned()).filter(|it| !it.contains(':'));
        tag.as_deref().map(check_tag).transpose().map_err(invalid)?;
        if tag.is_none() && version != digest {
            let text = format!("the manifest has the digest {digest}, expected {version:.80}");
            return Err(Error::invalid("DIGEST_INVALID", text));
        }
        let (blobs, manifest, mut reached) = (&self.blobs, parse(content)?, Reached::default());
        sweep::announce(blobs, content).await?;
        let parts = reached.add(&manifest);
        blobs.reach(parts.clone(), &mut reached).await?;
        let mut bytes = 0;
        for needed in &reached.all {
            let named = manifest.blobs().find(|blob| blob.digest == *needed);
            let (found, size) = (blobs.open(needed).await?, named.map_or(0, |it| it.size));
            match found.map(|it| it.bytes) {
                Some(found) if ![0, found].contains(&size) => {
                    return Err(invalid(format!(
                        "the blob {needed} has {found} bytes, not {size}"
                    )));
                }
                Some(found) => bytes += named.map_or(0, |_| found),
                None if named.is_some_and(|it| it.urls.is_some()) => {}
                None => {
                    let text = format!("the project lacks the blob {needed}: push the image again");
                    return Err(Error::invalid("MANIFEST_BLOB_UNKNOWN", text));
                }
            }
        }
        let key = blobs.key(digest)?;
        if blobs.read(&key).await?.as_ref() != Some(content) {
            blobs.store.put(&key, content.clone()).await?;
        }
        let tags = tag.into_iter().collect();
        let image = Stored { media_type: media_type.clone(), bytes, pushed_ms: 0, tags, parts };
        let edit = Edit::Put { digest: digest.clone(), image, hosts };
        self.apply(name, Some(edit), Expected::Any).await.map(drop)
    }
}
