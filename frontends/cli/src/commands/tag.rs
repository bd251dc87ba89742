//! `cluster tag`: shows and changes the tags of any record.

use std::collections::BTreeMap;

use api::records::Record;
use clap::Args;
use serde_json::json;

use super::record_lookup;
use crate::args::GlobalArgs;
use crate::error::Result;
use crate::output;
use crate::reader::RecordReader;

/// Arguments of `cluster tag`.
#[derive(Debug, Args)]
pub struct TagArgs {
    /// A job, a command, an endpoint, a schedule, a run, an experiment, or a model as NAME:VERSION.
    pub name: String,
    /// Tags to add or replace. Without any, the current tags are shown.
    #[arg(value_name = "KEY=VALUE", value_parser = parse_tag)]
    pub tags: Vec<(String, String)>,
    /// Remove this tag; can be repeated.
    #[arg(long, value_name = "KEY")]
    pub remove: Vec<String>,
    /// The kind of record, if several share the name [default: a job, then a command, then the
    /// others].
    #[arg(long, value_parser = record_lookup::kind_parser())]
    pub kind: Option<String>,
}

pub(super) fn parse_tag(text: &str) -> Result<(String, String), &'static str> {
    let pair = text.split_once('=').filter(|(key, _)| !key.is_empty());
    pair.map(|(key, value)| (key.to_owned(), value.to_owned())).ok_or("expected KEY=VALUE")
}

pub async fn tag(global: &GlobalArgs, args: TagArgs) -> Result<()> {
    let client = RecordReader::find(global).await?;
    let kinds = record_lookup::selected_kinds(
        args.kind.as_deref(),
        &record_lookup::kinds_in_search_order(),
    );
    let entry = record_lookup::find_record(&client, &kinds, &args.name, |_| true).await?;
    let target = record_lookup::request_name(&entry, &args.name).to_owned();
    let kind = &entry.kind;
    let Record { id, name, mut tags, .. } = entry.envelope;

    if !args.tags.is_empty() || !args.remove.is_empty() {
        let new_tags = args.tags.into_iter().collect();
        tags = client.tag(kind, &target, new_tags, args.remove).await?.tags;
    }

    let message = match tags.is_empty() {
        true => format!("{kind} `{id}` has no tags"),
        false => format!("{kind} `{id}` has the tags {}", format_tags(&tags)),
    };
    output::print_result(
        global,
        &json!({ "kind": kind, "id": id, "name": name, "tags": tags }),
        &message,
    );
    Ok(())
}

/// Formats tags on one line.
pub(super) fn format_tags(tags: &BTreeMap<String, String>) -> String {
    let pairs = tags.iter().map(|(key, value)| output::sanitize(&format!("{key}={value}")));
    pairs.collect::<Vec<_>>().join(", ")
}
