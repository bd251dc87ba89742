//! `cluster stop`: stops a record of any kind.

use api::protocol::command::{Command, Recorded};
use api::records::{KIND_ENDPOINT, KIND_MODEL, Phase, Reference, noun};
use clap::Args;
use client::ClientError;
use serde_json::json;

use super::listing::Entry;
use super::named;
use crate::args::Global;
use crate::context::connect;
use crate::error::Result;
use crate::output;

/// Arguments of `cluster stop`.
#[derive(Debug, Args)]
pub struct Stop {
    /// The name or id of what to stop.
    name: String,
    /// The kind to stop [default: the unfinished job, notebook, transform, endpoint, command,
    /// search or pipeline run with that name].
    #[arg(long, value_parser = named::kind_parser())]
    kind: Option<String>,
    /// Shorthand for `--kind endpoint`.
    #[arg(long, conflicts_with = "kind")]
    endpoint: bool,
}

pub async fn stop(global: &Global, args: &Stop) -> Result<()> {
    let (client, name) = (connect(global).await?, &args.name);
    let asked = if args.endpoint { Some(KIND_ENDPOINT) } else { args.kind.as_deref() };
    let is_going = |entry: &Entry| !entry.row.phase.is_terminal();
    let default: Vec<&str> = super::BY_NAME.iter().map(|(kind, _)| *kind).collect();
    let kinds = named::selected(asked, &named::or_run(&default, name));
    let found = named::find(&client, &kinds, name, is_going).await;

    let mut hint = None;
    if asked.is_none() && !found.as_ref().is_ok_and(is_going) {
        let other = named::other(&client, &[&default[..], &[KIND_MODEL]].concat(), name)
            .await?
            .filter(is_going);
        hint = other.map(|Entry { kind, .. }| {
            format!("`cluster stop {name} --kind {kind}` stops the {kind}")
        });
    }

    let found = match (found, &hint) {
        (Err(error), Some(hint)) => return Err(error.with_hint(hint)),
        (found, _) => found?,
    };
    if let Some(parent) = found.envelope.parent.as_ref().filter(|it| it.kind != KIND_ENDPOINT) {
        let Reference { kind, id } = parent;
        hint = hint.or(Some(format!(
            "this does not stop its {kind}: `cluster stop {id} --kind {kind}` does"
        )));
    }

    let command =
        Command::Stop { kind: found.kind.clone(), name: named::target(&found, name).to_owned() };
    // An endpoint that has failed keeps its record until it is stopped.
    let phase = match is_going(&found) || found.kind == KIND_ENDPOINT {
        false => found.row.phase,
        true => match client.execute(&command).await {
            Ok(Recorded { record, .. }) => Entry::new(found.kind.clone(), record)?.row.phase,
            // An endpoint has no record after its end.
            Err(ClientError::NotFound(_)) if found.kind == KIND_ENDPOINT => Phase::Stopped,
            Err(error) => return Err(error.into()),
        },
    };

    let (kind, hint) =
        (noun(&found.kind), hint.map(|hint| format!("; {hint}")).unwrap_or_default());
    let text = match is_going(&found) {
        true => format!("{kind} `{name}` is {phase}{hint}"),
        false => format!("nothing to stop: {kind} `{name}` has ended already ({phase}){hint}"),
    };
    output::result(global, &json!({ "name": name, "state": phase }), &text);
    Ok(())
}
