//! Looks up and tags images in the cluster's container registry, within the caller's project.

use api::ExitClass;
use api::protocol::command::Precondition;
use api::spec::image::ImageReference;
use client::{ClusterClient, Optional};
use coordinator_core::full_name;
use coordinator_core::kinds::image::{
    Image, RepositoryEdit, RepositorySpec, StoredImage, record_name,
};

use crate::context::ClusterAccess;
use crate::error::{CliError, Result};
use crate::http;

pub(super) struct ImageRegistry<'a> {
    client: &'a ClusterClient,
    project: String,
    /// The host and the port of the registry.
    pub(super) address: String,
}

impl<'a> ImageRegistry<'a> {
    pub(super) async fn new(access: &ClusterAccess, client: &'a ClusterClient) -> Result<Self> {
        let url = http::url_for_programs(access, client).await?;
        let url = url.ok_or_else(|| CliError::usage(http::NO_HTTP_MESSAGE))?;
        let address = url.rsplit('/').next().unwrap_or_default().to_owned();
        Ok(Self { client, project: client.project().await?, address })
    }

    /// Parses an image name and strips its host. Returns `None` if it refers to another registry.
    pub(super) fn parse_cluster_reference(&self, name: &str) -> Result<Option<ImageReference>> {
        let reference = ImageReference::parse(name).map_err(CliError::usage)?;
        let is_in_cluster =
            reference.is_in_cluster_registry() || reference.host.as_ref() == Some(&self.address);
        let repository = full_name::strip_project(&reference.repository, &self.project).to_owned();
        Ok(is_in_cluster.then_some(ImageReference { host: None, repository, ..reference }))
    }

    /// Parses a name that an image in this project can be tagged with.
    pub(super) fn parse_tag(&self, name: &str) -> Result<ImageReference> {
        let is_taggable = |it: &ImageReference| {
            it.digest.is_none() && !it.repository.contains(full_name::PROJECT_SEPARATOR)
        };
        let message =
            format!("`{name}` is not a valid name in this project's registry: expected NAME[:TAG]");
        self.parse_cluster_reference(name)?
            .filter(is_taggable)
            .ok_or_else(|| CliError::usage(message))
    }

    /// Returns an image's digest and its stored description.
    pub(super) async fn find_image(&self, name: &ImageReference) -> Result<(String, StoredImage)> {
        let id = record_name(&self.project, &name.repository).map_err(CliError::usage)?;
        let record = self.client.record::<Image>(id.as_str()).await.optional()?;
        let record = record.filter(|it| it.project() == self.project);

        let tagged_image = record.as_ref().and_then(|it| it.status.find(name.version()));
        let message = format!("the cluster has no image `{name}`: build it first");
        let (digest, image) =
            tagged_image.ok_or_else(|| CliError::new(ExitClass::NotFound, message))?;
        Ok((digest.clone(), image.clone()))
    }

    /// Gives an image another name. No layers are copied, because all repositories in a project
    /// share them.
    pub(super) async fn add_tag(
        &self,
        source: &ImageReference,
        target: ImageReference,
    ) -> Result<()> {
        let (digest, mut image) = self.find_image(source).await?;
        image.tags = [target.version().to_owned()].into();

        let id = record_name(&self.project, &target.repository).map_err(CliError::usage)?;
        let edit = Some(RepositoryEdit::Put { digest, image, hosts: vec![self.address.clone()] });
        let spec = RepositorySpec { repository: target.repository, edit };
        self.client.apply::<Image>(id, &spec, Default::default(), Precondition::Any).await?;
        Ok(())
    }
}
