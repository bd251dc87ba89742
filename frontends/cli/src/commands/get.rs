//! `cluster get` lists the cluster's records of one kind, such as jobs or models, or shows a single
//! record.

use api::protocol::query::{Condition, Operator};
use clap::Args;
use client::ClusterClient;
use coordinator_core::kinds;
use serde_json::Value;

use super::listing::{Entry, Layout, Listing, title};
use super::named;
use crate::args::Global;
use crate::error::{Context, Result};
use crate::output;
use crate::reader::Reader;

/// Arguments of `cluster get`.
#[derive(Debug, Args)]
pub struct Get {
    /// The kind of record to list.
    #[arg(value_parser = named::kind_parser())]
    kind: String,
    /// Show the whole record with this name or id.
    name: Option<String>,
    /// Show that record as text, one field per line, instead of as JSON.
    #[arg(long, requires = "name")]
    describe: bool,
    #[command(flatten)]
    listing: Listing,
}

pub async fn get(global: &Global, args: &Get) -> Result<()> {
    let mut query = args.listing.query(&[&args.kind])?;
    let client = Reader::find(global).await?;

    if let Some(name) = &args.name {
        // If the user passed a whole access key, drop its secret part, so that it cannot reach
        // error messages or the audit log.
        let name = name.split(|it: char| args.kind == "key" && matches!(it, '.' | '_')).next();
        let name = name.unwrap_or_default();

        // An image name can contain characters that its record's name cannot.
        let image = match args.kind.as_str() {
            "image" => Some(super::images::find(&client, name).await?.0.id),
            _ => None,
        };
        let name = image.as_deref().unwrap_or(name);

        let found = named::find(&client, &[&args.kind], name, |_| true).await;
        let is_default = args.kind == "project" && name == api::records::DEFAULT_PROJECT;
        let found = found.map_err(|error| {
            match is_default && error.class() == api::ExitClass::NotFound {
                true => error.with_hint(
                    "`default` has no record until it is changed; `cluster project list` shows it",
                ),
                false => error,
            }
        })?;
        query.filter.push(Condition::new("id", Operator::Equal, found.envelope.id));
    }

    let layout = Records { args, is_filtered: !query.filter.is_empty() };
    args.listing.print(global, &client, query, &layout).await
}

struct Records<'a> {
    args: &'a Get,
    is_filtered: bool,
}

/// Returns the record as JSON, with its kind and state added.
fn document(entry: &Entry) -> Result<Value> {
    let mut document: Value = entry.record().or_internal("cannot read a record")?;
    document["kind"] = entry.kind.as_str().into();
    document["state"] = entry.row.phase.to_string().into();
    Ok(document)
}

impl Layout for Records<'_> {
    fn json(&self, entry: &Entry) -> Result<Value> {
        document(entry)
    }

    async fn table(&self, _: &ClusterClient, entries: &[Entry], fields: &[String]) -> Result<()> {
        if let (Some(_), [entry]) = (&self.args.name, entries) {
            if self.args.describe {
                super::describe::print(entry, &document(entry)?);
                return Ok(());
            }
            format!("{:#}", document(entry)?)
                .lines()
                .for_each(|line| output::line(&output::cell(line)));
            return Ok(());
        }

        let kind = &self.args.kind;
        let mut columns =
            kinds::named(kind).map(|kind| kind.columns().to_vec()).unwrap_or_default();
        columns
            .retain(|column| !column.ends_with('.') && !fields.iter().any(|field| field == column));
        columns
            .retain(|it| kind != api::records::KIND_MODEL || !kinds::model::UNLISTED.contains(it));
        columns.retain(|it| *it != kinds::command::LISTED);
        columns.splice(0..0, fields.iter().map(String::as_str));

        let row = |entry: &Entry| {
            let Entry { envelope, row, .. } = entry;
            let own = columns.iter().map(|column| output::clip(&entry.cell(column), 40));
            let first = [envelope.id.clone(), row.phase.to_string()].into_iter();
            first.chain(own).chain([output::ago(row.created_ms), row.reason.clone()]).collect()
        };

        let header = ["id", "state"].into_iter().chain(columns.iter().map(|column| title(column)));
        let header: Vec<&str> = header.chain(["created", "reason"]).collect();
        let empty = match (self.is_filtered, kind.as_str()) {
            (true, _) => format!("no {kind} matches"),
            // A record of this kind only says which project owns a bucket.
            (false, "bucket") => {
                "no project has claimed a bucket; to list the buckets of the store, such as \
                                  `cohort`, run `eval \"$(cluster env)\"` and `aws s3 ls`"
                    .to_owned()
            }
            (false, "flow") => {
                "no flow was saved in the console; `cluster jobs --all` lists the runs of flow files".to_owned()
            }
            (false, _) => format!("no {kind} exists"),
        };

        let projects = entries.iter().map(|it| it.envelope.project());
        output::table_of_projects(&header, entries.iter().map(row).collect(), projects, &empty);
        Ok(())
    }
}
