//! `cluster delete` deletes records of any kind: jobs, commands, models, endpoints, images and so
//! on.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use api::ExitClass;
use api::records::{KIND_ENDPOINT, KIND_JOB, KIND_MODEL, KIND_REPLICAS, Phase, noun};
use api::spec::command::KIND_COMMAND;
use api::tracking::KIND_RUN;
use clap::Args;
use client::ClusterClient;
use serde::de::IgnoredAny;
use serde_json::json;

use super::listing::Entry;
use super::{BY_NAME, ByName, models, named};
use crate::args::Global;
use crate::context::connect;
use crate::error::{CliError, Result};
use crate::{output, waiting};

/// How long to wait for a record's children to stop.
const CHILDREN_WAIT: Duration = Duration::from_secs(60);

/// Arguments of `cluster delete`.
#[derive(Debug, Args)]
pub struct Delete {
    /// Names or ids. For a model: NAME:VERSION, or with `--kind model` NAME for the newest version. For an image:
    /// NAME:TAG, NAME@DIGEST, or NAME for all of them.
    #[arg(required = true, value_name = "NAME")]
    pub(super) names: Vec<String>,
    /// The kind of record to delete. Its checkpoints, logs and everything that it started are
    /// deleted too, but models are kept [default: the job with that name, or else the command, or
    /// else the endpoint].
    #[arg(long, value_parser = named::kind_parser())]
    pub(super) kind: Option<String>,
}

/// Deletes as many of the records as possible, and then reports the failures.
pub async fn delete(global: &Global, args: &Delete) -> Result<()> {
    let client = connect(global).await?;
    let (mut errors, mut targets, mut seen) = (Vec::new(), Vec::new(), BTreeSet::new());

    // Resolve all names first, because after a deletion a name can refer to an older job or
    // version.
    for name in &args.names {
        if args.kind.as_deref() == Some("image") {
            let deleted = super::images::delete(&client, name).await.map(|id| {
                let document = json!({ "name": name, "id": id, "kind": "image", "deleted": true });
                output::result(global, &document, &format!("deleted image `{name}`"));
            });
            errors.extend(deleted.err());
            continue;
        }
        match find(&client, name, args.kind.as_deref()).await {
            Ok(target) if seen.insert(target.clone()) => targets.push((name, target)),
            Ok(_) => {}
            Err(error) => errors.push(error),
        }
    }

    for (name, (kind, id)) in targets {
        errors.extend(delete_one(global, &client, name, &kind, &id).await.err());
    }

    if errors.len() < 2 {
        return errors.pop().map_or(Ok(()), Err);
    }
    let all: Vec<String> = errors.iter().map(ToString::to_string).collect();
    let text =
        format!("{} of {} were not deleted:\n{}", all.len(), args.names.len(), all.join("\n"));
    Err(CliError::new(errors[0].class(), text))
}

/// Resolves `name` to a record's kind and id.
async fn find(client: &ClusterClient, name: &str, kind: Option<&str>) -> Result<(String, String)> {
    if kind.map_or(name.contains(':') || name.find('@') > Some(0), |kind| kind == KIND_MODEL) {
        return Ok((KIND_MODEL.into(), models::version_to_delete(client, name).await?));
    }

    let default = BY_NAME.iter().filter(|(_, by_name)| *by_name == ByName::StopAndDelete);
    let mut default: Vec<&str> = default.map(|(kind, _)| *kind).collect();
    // Try endpoints last: an endpoint is named after its model, and thus after the command that
    // trained it.
    default.sort_by_key(|kind| [KIND_ENDPOINT, KIND_REPLICAS].contains(kind));
    let kinds = named::selected(kind, &named::or_run(&default, name));

    // `cluster stop` returns before an endpoint has stopped.
    let is_stopping = |it: &Entry| {
        [KIND_ENDPOINT, KIND_REPLICAS].contains(&it.kind.as_str())
            && it.row.phase == Phase::Stopping
    };
    let begun = Instant::now();
    let lookup = async {
        loop {
            let found = named::find(client, &kinds, name, |_| true).await;
            if !found.as_ref().is_ok_and(is_stopping) || begun.elapsed() > CHILDREN_WAIT {
                break found;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    let found = waiting::announce(&format!("`{name}` to be ready for deletion"), lookup).await;

    match found {
        Ok(Entry { kind, row, .. }) if kind == KIND_ENDPOINT && !row.phase.is_terminal() => {
            let text = format!("endpoint `{name}` is {}: {}", row.phase, row.phase.how_to_end());
            Err(CliError::new(ExitClass::Conflict, text))
        }
        Ok(found) => Ok((found.kind, found.envelope.id)),
        Err(error) if kind.is_none() && error.class() == ExitClass::NotFound => Err(error
            .with_hint(match named::other(client, &default, name).await? {
                Some(Entry { kind, envelope, .. }) if kind == KIND_MODEL => {
                    format!("`cluster delete {}` deletes the model", envelope.id)
                }
                Some(Entry { kind, .. }) => {
                    format!("`cluster delete {name} --kind {kind}` deletes the {kind}")
                }
                None => "`cluster jobs --all` lists commands, too".to_owned(),
            })),
        Err(error) => Err(error),
    }
}

async fn delete_one(
    global: &Global,
    client: &ClusterClient,
    name: &str,
    kind: &str,
    id: &str,
) -> Result<()> {
    let (target, owned) = match kind {
        KIND_JOB | KIND_COMMAND => (name, " with its checkpoints and logs; its models are kept"),
        KIND_REPLICAS => (name, " with its logs"),
        KIND_RUN => (id, " with its metrics and artifacts"),
        _ => (id, ""),
    };

    let deleted = client.delete(kind, target).await?;
    let id = if deleted.is_empty() { id } else { &deleted };

    let mut is_gone = true;
    if owned.is_empty() && kind != KIND_MODEL {
        let gone = client.wait_until(kind, id, |_: &IgnoredAny| false);
        let gone = waiting::announce("the deletion of the records that it owns", gone);
        is_gone = tokio::time::timeout(CHILDREN_WAIT, gone).await.ok().transpose()?.is_some();
    }

    let kind = noun(kind);
    let text = match is_gone {
        true => format!("deleted {kind} `{id}`{owned}"),
        false => format!(
            "{kind} `{id}` is deleted as soon as everything that it has started has stopped"
        ),
    };
    output::result(
        global,
        &json!({ "name": name, "id": id, "kind": kind, "deleted": is_gone }),
        &text,
    );
    Ok(())
}
