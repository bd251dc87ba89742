//! `cluster stop`: stops a record of any kind, such as a job, an endpoint or a pipeline run.

use api::protocol::command::{Command, RecordWithVersion};
use api::records::{KIND_ENDPOINT, KIND_MODEL, Phase, RecordRef, kind_display_name};
use clap::Args;
use client::ClientError;
use serde_json::json;

use super::listing::ListEntry;
use super::record_lookup;
use crate::args::GlobalArgs;
use crate::context::connect;
use crate::error::Result;
use crate::output;

/// Arguments of `cluster stop`.
#[derive(Debug, Args)]
pub struct StopArgs {
    /// The name or id of what to stop.
    name: String,
    /// The kind to stop [default: the unfinished job, notebook, transform, endpoint, command,
    /// search or pipeline run with that name].
    #[arg(long, value_parser = record_lookup::kind_parser())]
    kind: Option<String>,
    /// Shorthand for `--kind endpoint`.
    #[arg(long, conflicts_with = "kind")]
    endpoint: bool,
}

pub async fn stop(global: &GlobalArgs, args: &StopArgs) -> Result<()> {
    let client = connect(global).await?;
    let name = &args.name;
    let requested_kind = if args.endpoint { Some(KIND_ENDPOINT) } else { args.kind.as_deref() };
    let is_active = |entry: &ListEntry| !entry.row.phase.is_terminal();
    let default_kinds: Vec<&str> = super::BY_NAME.iter().map(|(kind, _)| *kind).collect();
    let kinds = record_lookup::selected_kinds(
        requested_kind,
        &record_lookup::with_run_kind(&default_kinds, name),
    );
    let lookup = record_lookup::find_record(&client, &kinds, name, is_active).await;

    let mut hint = None;
    if requested_kind.is_none() && !lookup.as_ref().is_ok_and(is_active) {
        let other_entry = record_lookup::find_other_kind(
            &client,
            &[&default_kinds[..], &[KIND_MODEL]].concat(),
            name,
        )
        .await?
        .filter(is_active);
        hint = other_entry.map(|ListEntry { kind, .. }| {
            format!("`cluster stop {name} --kind {kind}` stops the {kind}")
        });
    }

    let entry = match (lookup, &hint) {
        (Err(error), Some(hint)) => return Err(error.with_hint(hint)),
        (lookup, _) => lookup?,
    };
    if let Some(parent) = entry.envelope.parent.as_ref().filter(|it| it.kind != KIND_ENDPOINT) {
        let RecordRef { kind, id } = parent;
        hint = hint.or(Some(format!(
            "this does not stop its {kind}: `cluster stop {id} --kind {kind}` does"
        )));
    }

    let command = Command::Stop {
        kind: entry.kind.clone(),
        name: record_lookup::request_name(&entry, name).to_owned(),
    };
    // Send the stop request even for a failed endpoint, because it keeps its record until it is
    // stopped.
    let phase = match is_active(&entry) || entry.kind == KIND_ENDPOINT {
        false => entry.row.phase,
        true => match client.execute(&command).await {
            Ok(RecordWithVersion { record, .. }) => {
                ListEntry::new(entry.kind.clone(), record)?.row.phase
            }
            // An endpoint's record is deleted once the endpoint has stopped.
            Err(ClientError::NotFound(_)) if entry.kind == KIND_ENDPOINT => Phase::Stopped,
            Err(error) => return Err(error.into()),
        },
    };

    let kind = kind_display_name(&entry.kind);
    let hint = hint.map(|hint| format!("; {hint}")).unwrap_or_default();
    let message = match is_active(&entry) {
        true => format!("{kind} `{name}` is {phase}{hint}"),
        false => format!("nothing to stop: {kind} `{name}` has already finished ({phase}){hint}"),
    };
    output::print_result(global, &json!({ "name": name, "state": phase }), &message);
    Ok(())
}
