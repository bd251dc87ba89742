//! Finds and deletes container images in the cluster's registry, for `cluster get` and
//! `cluster delete`.

use api::ExitClass;
use api::protocol::command::Expected;
use api::spec::image::Reference;
use client::ClusterClient;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::image::{Edit, Image, RepositorySpec};

use crate::error::{CliError, Result};

/// Returns the repository that a name or id refers to, and the tag or digest if the name has one.
pub async fn find(client: &ClusterClient, name: &str) -> Result<(RecordOf<Image>, Option<String>)> {
    let read = Reference::parse(name).map_err(CliError::usage)?;
    let mut all = client.all::<Image>().await?;
    let is_elsewhere = |it: &RecordOf<Image>| {
        !read.is_of_cluster()
            && !it.status.hosts.iter().any(|host| read.host.as_ref() == Some(host))
    };
    all.retain(|it| [&it.spec.repository, &it.id].contains(&&read.repository) && !is_elsewhere(it));

    match (all.pop(), all.is_empty()) {
        (Some(found), true) => Ok((found, read.digest.or(read.tag))),
        (Some(_), false) => {
            let text =
                format!("the image `{name}` exists in several projects: choose one with --project");
            Err(CliError::new(ExitClass::Conflict, text))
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
    let (found, version) = find(client, name).await?;
    let (project, repository) = (found.project().to_owned(), found.spec.repository);
    let id = coordinator_core::kinds::image::record_name(&project, &repository)
        .map_err(CliError::usage)?;

    let client = client.as_caller(api::caller::Caller { project, ..client.caller().clone() });
    match version {
        Some(version) => {
            let spec = RepositorySpec { repository, edit: Some(Edit::Remove(version)) };
            client.apply::<Image>(id, &spec, Default::default(), Expected::Any).await?;
        }
        None => drop(client.delete("image", id.as_str()).await?),
    }
    Ok(found.id)
}
