//! Finds and deletes container images in the cluster's registry, for `cluster get` and
//! `cluster delete`.

use api::ExitClass;
use api::protocol::command::Precondition;
use api::spec::image::ImageReference;
use client::ClusterClient;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::image::{Image, RepositoryEdit, RepositorySpec};

use crate::error::{CliError, Result};

/// Returns the repository that a name or id refers to, and the tag or digest if the name has one.
pub async fn find_repository(
    client: &ClusterClient,
    name: &str,
) -> Result<(RecordOf<Image>, Option<String>)> {
    let reference = ImageReference::parse(name).map_err(CliError::usage)?;
    let mut repositories = client.all_records::<Image>().await?;
    let is_other_registry = |record: &RecordOf<Image>| {
        !reference.is_in_cluster_registry()
            && !record.status.hosts.iter().any(|host| reference.host.as_ref() == Some(host))
    };
    repositories.retain(|it| {
        [&it.spec.repository, &it.id].contains(&&reference.repository) && !is_other_registry(it)
    });

    match (repositories.pop(), repositories.is_empty()) {
        (Some(record), true) => Ok((record, reference.digest.or(reference.tag))),
        (Some(_), false) => {
            let message =
                format!("the image `{name}` exists in several projects: choose one with --project");
            Err(CliError::new(ExitClass::Conflict, message))
        }
        (None, _) => Err(CliError::new(
            ExitClass::NotFound,
            format!("no image `{name}`: `cluster get image` lists them"),
        )),
    }
}

/// Deletes the tag or image that `name` selects, or else the whole repository. Returns the
/// repository's record id.
pub async fn delete(client: &ClusterClient, name: &str) -> Result<String> {
    let (record, tag_or_digest) = find_repository(client, name).await?;
    let project = record.project().to_owned();
    let repository = record.spec.repository;
    let id = coordinator_core::kinds::image::record_name(&project, &repository)
        .map_err(CliError::usage)?;

    let client = client.as_caller(api::caller::Caller { project, ..client.caller().clone() });
    match tag_or_digest {
        Some(tag_or_digest) => {
            let spec =
                RepositorySpec { repository, edit: Some(RepositoryEdit::Remove(tag_or_digest)) };
            client.apply::<Image>(id, &spec, Default::default(), Precondition::Any).await?;
        }
        None => drop(client.delete("image", id.as_str()).await?),
    }
    Ok(record.id)
}
