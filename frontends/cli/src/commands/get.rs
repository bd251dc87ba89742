//! `cluster get` lists the cluster's records of one kind, such as jobs or models, or shows a single
//! record.

use api::protocol::query::{Condition, Operator};
use clap::Args;
use client::ClusterClient;
use coordinator_core::kinds;
use serde_json::Value;

use super::listing::{ListEntry, ListFlags, ListLayout, column_title};
use super::record_lookup;
use crate::args::GlobalArgs;
use crate::error::{ErrorContext, Result};
use crate::output;
use crate::reader::RecordReader;

/// Arguments of `cluster get`.
#[derive(Debug, Args)]
pub struct GetArgs {
    /// The kind of record to list.
    #[arg(value_parser = record_lookup::kind_parser())]
    kind: String,
    /// Show the whole record with this name or id.
    name: Option<String>,
    /// Show that record as text, one field per line, instead of as JSON.
    #[arg(long, requires = "name")]
    describe: bool,
    #[command(flatten)]
    listing: ListFlags,
}

pub async fn get(global: &GlobalArgs, args: &GetArgs) -> Result<()> {
    let mut query = args.listing.to_query(&[&args.kind])?;
    let client = RecordReader::find(global).await?;

    if let Some(name) = &args.name {
        // If the user passed a whole access key, drop its secret part, so that it cannot reach
        // error messages or the audit log.
        let name = name.split(|it: char| args.kind == "key" && matches!(it, '.' | '_')).next();
        let name = name.unwrap_or_default();

        // An image name can contain characters that its record's name cannot.
        let image_record_id = match args.kind.as_str() {
            "image" => Some(super::images::find_repository(&client, name).await?.0.id),
            _ => None,
        };
        let name = image_record_id.as_deref().unwrap_or(name);

        let lookup = record_lookup::find_record(&client, &[&args.kind], name, |_| true).await;
        let is_default_project = args.kind == "project" && name == api::records::DEFAULT_PROJECT;
        let entry = lookup.map_err(|error| {
            match is_default_project && error.class() == api::ExitClass::NotFound {
                true => error.with_hint(
                    "`default` has no record until it is changed; `cluster project list` shows it",
                ),
                false => error,
            }
        })?;
        query.filter.push(Condition::new("id", Operator::Equal, entry.envelope.id));
    }

    let layout = RecordLayout { args, is_filtered: !query.filter.is_empty() };
    args.listing.print(global, &client, query, &layout).await
}

struct RecordLayout<'a> {
    args: &'a GetArgs,
    is_filtered: bool,
}

/// Returns the record as JSON, with its kind and state added.
fn record_json(entry: &ListEntry) -> Result<Value> {
    let mut document: Value = entry.record().or_internal("cannot read a record")?;
    document["kind"] = entry.kind.as_str().into();
    document["state"] = entry.row.phase.to_string().into();
    Ok(document)
}

impl ListLayout for RecordLayout<'_> {
    fn to_json(&self, entry: &ListEntry) -> Result<Value> {
        record_json(entry)
    }

    async fn print_table(
        &self,
        _: &ClusterClient,
        entries: &[ListEntry],
        fields: &[String],
    ) -> Result<()> {
        if let (Some(_), [entry]) = (&self.args.name, entries) {
            if self.args.describe {
                super::describe::print_record(entry, &record_json(entry)?);
                return Ok(());
            }
            format!("{:#}", record_json(entry)?)
                .lines()
                .for_each(|line| output::print_line(&output::sanitize(line)));
            return Ok(());
        }

        let kind = &self.args.kind;
        let mut columns =
            kinds::by_name(kind).map(|kind| kind.columns().to_vec()).unwrap_or_default();
        columns
            .retain(|column| !column.ends_with('.') && !fields.iter().any(|field| field == column));
        columns.retain(|it| {
            kind != api::records::KIND_MODEL || !kinds::model::HIDDEN_COLUMNS.contains(it)
        });
        columns.retain(|it| *it != kinds::command::LISTED_COLUMN);
        columns.splice(0..0, fields.iter().map(String::as_str));

        let format_row = |entry: &ListEntry| {
            let ListEntry { envelope, row, .. } = entry;
            let kind_cells =
                columns.iter().map(|column| output::truncate(&entry.format_field(column), 40));
            let leading_cells = [envelope.id.clone(), row.phase.to_string()].into_iter();
            leading_cells
                .chain(kind_cells)
                .chain([output::format_ago(row.created_ms), row.reason.clone()])
                .collect()
        };

        let header =
            ["id", "state"].into_iter().chain(columns.iter().map(|column| column_title(column)));
        let header: Vec<&str> = header.chain(["created", "reason"]).collect();
        let empty_message = match (self.is_filtered, kind.as_str()) {
            (true, _) => format!("no {kind} matches"),
            // A record of this kind only says which project owns a bucket.
            (false, "bucket") => {
                "no project has claimed a bucket; to list the buckets in the \
                                  store, such as `cohort`, run `eval \"$(cluster env)\"` and `aws \
                                  s3 ls`"
                    .to_owned()
            }
            (false, "flow") => {
                "no flow was saved in the console; `cluster jobs --all` lists the runs of flow files".to_owned()
            }
            (false, _) => format!("no {kind} exists"),
        };

        let projects = entries.iter().map(|it| it.envelope.project());
        output::print_table_with_projects(
            &header,
            entries.iter().map(format_row).collect(),
            projects,
            &empty_message,
        );

        for ListEntry { envelope, .. } in entries {
            let names = envelope.ignored_settings.iter().map(|setting| setting.name.as_str());
            let names = output::sanitize(&Vec::from_iter(names).join(", "));
            if !names.is_empty() {
                eprintln!("note: `{}` ignores {}", envelope.id, output::truncate(&names, 200));
            }
        }
        Ok(())
    }
}
