//! `cluster delete`: deletes jobs, endpoints, commands and models.

use std::collections::BTreeSet;

use api::ExitClass;
use api::records::{KIND_ENDPOINT, KIND_JOB, KIND_MODEL};
use api::spec::command::KIND_COMMAND;
use client::{ClientError, ClusterClient};
use serde_json::json;

use super::models;
use crate::args::{Deletable, Delete, Global};
use crate::context::connect;
use crate::error::{CliError, Result};
use crate::output;

/// Deletes all that can be deleted, and then returns the errors of the others.
pub async fn delete(global: &Global, args: &Delete) -> Result<()> {
    let client = connect(global).await?;
    let (mut errors, mut seen) = (Vec::new(), BTreeSet::new());
    // The second time, a name would mean an older job or version.
    for name in args.names.iter().filter(|name| seen.insert(*name)) {
        errors.extend(delete_one(global, &client, name, args.kind).await.err());
    }
    if errors.len() < 2 {
        return errors.pop().map_or(Ok(()), Err);
    }
    let all: Vec<String> = errors.iter().map(ToString::to_string).collect();
    let text = format!("{} of {} were not deleted:\n{}", all.len(), seen.len(), all.join("\n"));
    Err(CliError::new(errors[0].class(), text))
}

async fn delete_one(
    global: &Global,
    client: &ClusterClient,
    name: &str,
    kind: Option<Deletable>,
) -> Result<()> {
    let kind = match kind {
        Some(kind) => kind,
        None => kind_of(client, name).await?,
    };
    let mut target = name.to_owned();
    let (kind, owned) = match kind {
        Deletable::Job => (KIND_JOB, " with its checkpoints and logs; its models are kept"),
        Deletable::Endpoint => (KIND_ENDPOINT, " with its logs"),
        Deletable::Command => (KIND_COMMAND, " with its logs"),
        Deletable::Model => {
            target = models::version_to_delete(client, name).await?;
            (KIND_MODEL, "")
        }
    };
    let id = Some(client.delete(kind, &target).await?).filter(|id| !id.is_empty());
    let id = id.unwrap_or(target);
    let document = json!({ "name": name, "id": id, "kind": kind, "deleted": true });
    output::result(global, &document, &format!("deleted {kind} `{id}`{owned}"));
    Ok(())
}

/// What a name means. A model needs its version, so that deleting a job twice does not delete its model.
async fn kind_of(client: &ClusterClient, name: &str) -> Result<Deletable> {
    if name.contains(':') {
        return Ok(Deletable::Model);
    }
    let exists = async |kind: &str| match client.workload(kind, name).await {
        Ok(_) => Ok(true),
        Err(ClientError::NotFound(_)) => Ok(false),
        Err(error) => Err(error),
    };
    let no_job = match client.workload(KIND_JOB, name).await {
        Ok(_) => return Ok(Deletable::Job),
        Err(ClientError::NotFound(text)) => CliError::new(ExitClass::NotFound, text),
        Err(error) => return Err(error.into()),
    };
    // A command comes before the endpoint that serves its model, as a job does.
    if exists(KIND_COMMAND).await? {
        return Ok(Deletable::Command);
    }
    if exists(KIND_ENDPOINT).await? {
        return Ok(Deletable::Endpoint);
    }
    Err(match client.model(name).await {
        Ok((_, model)) => {
            no_job.with_hint(format!("`cluster delete {}` deletes the model", model.id()))
        }
        Err(_) => no_job,
    })
}
