//! `cluster delete` deletes records of any kind: jobs, commands, models, endpoints, images and so
//! on.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use api::ExitClass;
use api::records::{KIND_ENDPOINT, KIND_JOB, KIND_MODEL, KIND_REPLICAS, Phase, kind_display_name};
use api::spec::command::KIND_COMMAND;
use api::tracking::KIND_RUN;
use clap::Args;
use client::ClusterClient;
use serde::de::IgnoredAny;
use serde_json::json;

use super::listing::ListEntry;
use super::{BY_NAME, ByName, models, record_lookup};
use crate::args::GlobalArgs;
use crate::context::connect;
use crate::error::{CliError, Result};
use crate::{output, waiting};

/// How long to wait for an endpoint to stop, or for the records that a deleted record started.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Arguments of `cluster delete`.
#[derive(Debug, Args)]
pub struct DeleteArgs {
    /// Names or ids. For a model: NAME:VERSION, or with `--kind model` NAME for the newest version. For an image:
    /// NAME:TAG, NAME@DIGEST, or NAME for all of them.
    #[arg(required = true, value_name = "NAME")]
    pub(super) names: Vec<String>,
    /// The kind of record to delete. Its checkpoints, logs and everything that it started are
    /// deleted too, but models are kept [default: the job with that name, or else the command, or
    /// else the endpoint].
    #[arg(long, value_parser = record_lookup::kind_parser())]
    pub(super) kind: Option<String>,
}

/// Deletes as many of the records as possible, and then reports the failures.
pub async fn delete(global: &GlobalArgs, args: &DeleteArgs) -> Result<()> {
    let client = connect(global).await?;
    let mut errors = Vec::new();
    let mut targets = Vec::new();
    let mut seen_targets = BTreeSet::new();

    // Resolve all names first, because after a deletion a name can refer to an older job or
    // version.
    for name in &args.names {
        if args.kind.as_deref() == Some("image") {
            let result = super::images::delete(&client, name).await.map(|id| {
                let document = json!({ "name": name, "id": id, "kind": "image", "deleted": true });
                output::print_result(global, &document, &format!("deleted image `{name}`"));
            });
            errors.extend(result.err());
            continue;
        }
        match resolve_target(&client, name, args.kind.as_deref()).await {
            Ok(target) if seen_targets.insert(target.clone()) => targets.push((name, target)),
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
    let messages: Vec<String> = errors.iter().map(ToString::to_string).collect();
    let message = format!(
        "{} of {} were not deleted:\n{}",
        messages.len(),
        args.names.len(),
        messages.join("\n")
    );
    Err(CliError::new(errors[0].class(), message))
}

/// Resolves `name` to a record's kind and id.
async fn resolve_target(
    client: &ClusterClient,
    name: &str,
    kind: Option<&str>,
) -> Result<(String, String)> {
    // Without `--kind`, a name with a `:` or a non-leading `@` refers to a model version.
    if kind.map_or(name.contains(':') || name.find('@') > Some(0), |kind| kind == KIND_MODEL) {
        return Ok((KIND_MODEL.into(), models::version_to_delete(client, name).await?));
    }

    let default_kinds = BY_NAME.iter().filter(|(_, by_name)| *by_name == ByName::StopAndDelete);
    let mut default_kinds: Vec<&str> = default_kinds.map(|(kind, _)| *kind).collect();
    // Try endpoints last, because names often collide: an endpoint is named after its model, which
    // is named after the command that trained it.
    default_kinds.sort_by_key(|kind| [KIND_ENDPOINT, KIND_REPLICAS].contains(kind));
    let kinds =
        record_lookup::selected_kinds(kind, &record_lookup::with_run_kind(&default_kinds, name));

    // `cluster stop` returns before an endpoint has stopped, so wait here if it is still stopping.
    let is_stopping = |entry: &ListEntry| {
        [KIND_ENDPOINT, KIND_REPLICAS].contains(&entry.kind.as_str())
            && entry.row.phase == Phase::Stopping
    };
    let started_at = Instant::now();
    let lookup = async {
        loop {
            let lookup_result = record_lookup::find_record(client, &kinds, name, |_| true).await;
            if !lookup_result.as_ref().is_ok_and(is_stopping) || started_at.elapsed() > STOP_TIMEOUT
            {
                break lookup_result;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    let lookup_result =
        waiting::announce_if_slow(&format!("`{name}` to be ready for deletion"), lookup).await;

    match lookup_result {
        Ok(ListEntry { kind, row, .. }) if kind == KIND_ENDPOINT && !row.phase.is_terminal() => {
            let message =
                format!("endpoint `{name}` is {}: {}", row.phase, row.phase.stop_advice());
            Err(CliError::new(ExitClass::Conflict, message))
        }
        Ok(entry) => Ok((entry.kind, entry.envelope.id)),
        Err(error) if kind.is_none() && error.class() == ExitClass::NotFound => Err(error
            .with_hint(
                match record_lookup::find_other_kind(client, &default_kinds, name).await? {
                    Some(ListEntry { kind, envelope, .. }) if kind == KIND_MODEL => {
                        format!("`cluster delete {}` deletes the model", envelope.id)
                    }
                    Some(ListEntry { kind, .. }) => {
                        format!("`cluster delete {name} --kind {kind}` deletes the {kind}")
                    }
                    None => "`cluster jobs --all` lists commands, too".to_owned(),
                },
            )),
        Err(error) => Err(error),
    }
}

async fn delete_one(
    global: &GlobalArgs,
    client: &ClusterClient,
    name: &str,
    kind: &str,
    id: &str,
) -> Result<()> {
    let (target, owned_data_note) = match kind {
        KIND_JOB | KIND_COMMAND => (name, " with its checkpoints and logs; its models are kept"),
        KIND_REPLICAS => (name, " with its logs"),
        KIND_RUN => (id, " with its metrics and artifacts"),
        _ => (id, ""),
    };

    let deleted_id = client.delete(kind, target).await?;
    let id = if deleted_id.is_empty() { id } else { &deleted_id };

    let mut is_deleted = true;
    // Records of the other kinds may remain until everything that they started has stopped.
    if owned_data_note.is_empty() && kind != KIND_MODEL {
        // The condition never holds, so this waits until the record is gone.
        let deletion = client.wait_until(kind, id, |_: &IgnoredAny| false);
        let deletion =
            waiting::announce_if_slow("the deletion of the records that it owns", deletion);
        is_deleted = tokio::time::timeout(STOP_TIMEOUT, deletion).await.ok().transpose()?.is_some();
    }

    let kind = kind_display_name(kind);
    let message = match is_deleted {
        true => format!("deleted {kind} `{id}`{owned_data_note}"),
        false => {
            format!("{kind} `{id}` will be deleted once everything it has started has stopped")
        }
    };
    output::print_result(
        global,
        &json!({ "name": name, "id": id, "kind": kind, "deleted": is_deleted }),
        &message,
    );
    Ok(())
}
