//! `cluster tag`: shows and changes the tags of any record.

use std::collections::BTreeMap;

use api::records::Record;
use clap::Args;
use serde_json::json;

use super::named;
use crate::args::Global;
use crate::error::Result;
use crate::output;
use crate::reader::Reader;

/// Arguments of `cluster tag`.
#[derive(Debug, Args)]
pub struct Tag {
    /// A job, a command, an endpoint, a schedule, a run, an experiment, or a model as NAME:VERSION.
    pub name: String,
    /// Tags to add or replace. Without any, the current tags are shown.
    #[arg(value_name = "KEY=VALUE", value_parser = pair)]
    pub tags: Vec<(String, String)>,
    /// Remove this tag; can be repeated.
    #[arg(long, value_name = "KEY")]
    pub remove: Vec<String>,
    /// The kind of record, if several share the name [default: a job, then a command, then the
    /// others].
    #[arg(long, value_parser = named::kind_parser())]
    pub kind: Option<String>,
}

pub(super) fn pair(text: &str) -> Result<(String, String), &'static str> {
    let pair = text.split_once('=').filter(|(key, _)| !key.is_empty());
    pair.map(|(key, value)| (key.to_owned(), value.to_owned())).ok_or("expected KEY=VALUE")
}

pub async fn tag(global: &Global, args: Tag) -> Result<()> {
    let client = Reader::find(global).await?;
    let kinds = named::selected(args.kind.as_deref(), &named::kinds());
    let found = named::find(&client, &kinds, &args.name, |_| true).await?;
    let target = named::target(&found, &args.name).to_owned();
    let (kind, Record { id, name, mut tags, .. }) = (&found.kind, found.envelope);

    if !args.tags.is_empty() || !args.remove.is_empty() {
        let set = args.tags.into_iter().collect();
        tags = client.tag(kind, &target, set, args.remove).await?.tags;
    }

    let text = match tags.is_empty() {
        true => format!("{kind} `{id}` has no tags"),
        false => format!("{kind} `{id}` has the tags {}", text(&tags)),
    };
    output::result(global, &json!({ "kind": kind, "id": id, "name": name, "tags": tags }), &text);
    Ok(())
}

/// Formats tags on one line.
pub(super) fn text(tags: &BTreeMap<String, String>) -> String {
    let pairs = tags.iter().map(|(key, value)| output::cell(&format!("{key}={value}")));
    pairs.collect::<Vec<_>>().join(", ")
}
