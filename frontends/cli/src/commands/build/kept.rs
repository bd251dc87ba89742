//! Looks up and tags the caller's project's images in the cluster's container registry.

use api::ExitClass;
use api::protocol::command::Expected;
use api::spec::image::Reference;
use client::{ClusterClient, Optional};
use coordinator_core::full_name;
use coordinator_core::kinds::image::{Edit, Image, RepositorySpec, Stored, record_name};

use crate::context::Access;
use crate::error::{CliError, Result};
use crate::http;

pub(super) struct Kept<'a> {
    client: &'a ClusterClient,
    project: String,
    /// The host and the port of the registry.
    pub(super) address: String,
}

impl<'a> Kept<'a> {
    pub(super) async fn new(access: &Access, client: &'a ClusterClient) -> Result<Self> {
        let url = http::url_for_programs(access, client).await?;
        let url = url.ok_or_else(|| CliError::usage(http::NO_HTTP))?;
        let address = url.rsplit('/').next().unwrap_or_default().to_owned();
        Ok(Self { client, project: client.project().await?, address })
    }

    /// Parses an image name and strips its host. Returns `None` if it refers to another registry.
    pub(super) fn own(&self, name: &str) -> Result<Option<Reference>> {
        let found = Reference::parse(name).map_err(CliError::usage)?;
        let is_own = found.is_of_cluster() || found.host.as_ref() == Some(&self.address);
        let repository = full_name::short(&found.repository, &self.project).to_owned();
        Ok(is_own.then_some(Reference { host: None, repository, ..found }))
    }

    /// Parses a name that an image in this project can be tagged with.
    pub(super) fn tag(&self, name: &str) -> Result<Reference> {
        let can_get =
            |it: &Reference| it.digest.is_none() && !it.repository.contains(full_name::MARK);
        let text = format!("`{name}` is no name in this project's registry: expected NAME[:TAG]");
        self.own(name)?.filter(can_get).ok_or_else(|| CliError::usage(text))
    }

    /// Returns an image's digest and its stored description.
    pub(super) async fn find(&self, name: &Reference) -> Result<(String, Stored)> {
        let id = record_name(&self.project, &name.repository).map_err(CliError::usage)?;
        let record = self.client.record::<Image>(id.as_str()).await.optional()?;
        let record = record.filter(|it| it.project() == self.project);

        let found = record.as_ref().and_then(|it| it.status.find(name.version()));
        let text = format!("the cluster keeps no image `{name}`: build it first");
        let (digest, image) = found.ok_or_else(|| CliError::new(ExitClass::NotFound, text))?;
        Ok((digest.clone(), image.clone()))
    }

    /// Gives an image another name. The repositories of a project share their layers.
    pub(super) async fn copy(&self, source: &Reference, target: Reference) -> Result<()> {
        let (digest, mut image) = self.find(source).await?;
        image.tags = [target.version().to_owned()].into();

        let id = record_name(&self.project, &target.repository).map_err(CliError::usage)?;
        let edit = Some(Edit::Put { digest, image, hosts: vec![self.address.clone()] });
        let spec = RepositorySpec { repository: target.repository, edit };
        self.client.apply::<Image>(id, &spec, Default::default(), Expected::Any).await?;
        Ok(())
    }
}
