//! Filtering, sorting, paging and watching for the commands that list records, such as
//! `cluster jobs` and `cluster get`.

use std::collections::BTreeMap;

use api::ExitClass;
use api::document::with_suggestion;
use api::protocol::filter;
use api::protocol::query::{
    COMMON_FIELDS, Condition, ListedRecord, Operator, Query, RecordChange, RecordWatch, has_field,
};
use api::records::Phase;
use clap::Args;
pub use client::ListEntry;
use client::{ClientError, ClusterClient, WaitReasons};
use coordinator_core::kinds;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tokio_stream::StreamExt;

use crate::args::GlobalArgs;
use crate::error::{CliError, Result};
use crate::output;
use crate::reader::RecordReader;

/// The maximum number of ids in one query condition.
pub const MAX_IDS_PER_CONDITION: usize = 500;

/// The kind of a record (such as `job` or `model`) and its id.
type RecordKey = (String, String);

/// The flags that all list commands share.
#[derive(Debug, Args)]
pub struct ListFlags {
    /// List only records in these states, such as `running,failed`.
    #[arg(long, value_delimiter = ',', value_parser = parse_phase)]
    state: Vec<Phase>,
    /// List only records with this tag. May be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    tag: Vec<String>,
    /// List only records that meet conditions, such as `metrics.validation:accuracy > 0.9 and
    /// hyperparameters.lr < 0.01`. May be repeated.
    #[arg(long, value_name = "CONDITIONS")]
    filter: Vec<String>,
    /// Sort by a field such as `name`, or by a metric such as `validation:accuracy`, and show it. With a `-` in front,
    /// the largest come first [default: created].
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    sort: Option<String>,
    /// List at most this many, and print a cursor for the next page [default: all].
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
    /// Continue a list that --limit has cut short. The other options must be the same.
    #[arg(long)]
    cursor: Option<String>,
    /// After the list, print changes until Ctrl-C.
    #[arg(long, short, conflicts_with_all = ["limit", "cursor"])]
    watch: bool,
}

fn parse_phase(text: &str) -> Result<Phase, String> {
    let parsed = Phase::deserialize(Value::from(text));
    parsed.map_err(|error| with_suggestion(&error.to_string()))
}

/// How a command prints its records.
pub trait ListLayout {
    /// Returns the document that --json prints for one record.
    fn to_json(&self, entry: &ListEntry) -> Result<Value>;
    /// Prints the records as a table, with extra columns for the `fields` that the user sorted or
    /// filtered by.
    async fn print_table(
        &self,
        client: &ClusterClient,
        entries: &[ListEntry],
        fields: &[String],
    ) -> Result<()>;
}

impl ListFlags {
    /// Builds the query for records of these kinds.
    pub fn to_query(&self, kinds: &[&str]) -> Result<Query> {
        let mut filter = Vec::new();
        if !self.state.is_empty() {
            filter.push(Condition::new("state", Operator::In, json!(self.state)));
        }
        for text in &self.tag {
            let pair = text.split_once('=').filter(|(key, _)| !key.is_empty());
            let (key, value) =
                pair.ok_or_else(|| CliError::usage(format!("--tag {text}: expected KEY=VALUE")))?;
            filter.push(Condition::new(&format!("tags.{key}"), Operator::Equal, value));
        }
        for text in &self.filter {
            filter.extend(
                filter::parse(text)
                    .map_err(|error| CliError::usage(format!("--filter: {error}")))?,
            );
        }

        let sort = self.sort.as_deref().unwrap_or_default();
        let (key, descending) = sort.strip_prefix('-').map_or((sort, false), |key| (key, true));
        let columns =
            kinds.iter().filter_map(|kind| kinds::by_name(kind)).flat_map(|kind| kind.columns());
        let known_fields: Vec<&str> = COMMON_FIELDS.iter().chain(columns).copied().collect();
        // Treat an unknown sort key as a metric name, if these records have metrics.
        let order = match has_field(&known_fields, key) || !known_fields.contains(&"metrics.") {
            true => key.to_owned(),
            false => format!("metrics.{key}"),
        };

        Ok(Query {
            kinds: kinds.iter().map(|kind| (*kind).to_owned()).collect(),
            filter,
            order: (!key.is_empty()).then_some(order),
            descending,
            limit: self.limit,
            cursor: self.cursor.clone(),
            // With --watch, allow unknown names, because a metric may first appear in a later
            // record.
            validate_names: !self.watch,
            ..Query::default()
        })
    }

    /// Prints the list, and with --watch its changes.
    pub async fn print(
        &self,
        global: &GlobalArgs,
        client: &RecordReader,
        query: Query,
        layout: &impl ListLayout,
    ) -> Result<()> {
        if self.watch && !client.is_live() {
            let error = CliError::new(ExitClass::Unavailable, "--watch needs a running cluster");
            return Err(error.with_hint("start it with `cluster up`"));
        }

        let mut fields: Vec<String> = Vec::new();
        let metrics = query
            .filter
            .iter()
            .map(|condition| &condition.field)
            .filter(|field| field.starts_with("metrics."));
        for field in query.order.iter().chain(metrics) {
            let is_standard_column = ["kind", "id", "name", "state", "reason", "created", "text"]
                .contains(&field.as_str());
            fields.extend((!is_standard_column && !fields.contains(field)).then(|| field.clone()));
        }

        let mut printer = ListPrinter {
            global,
            client,
            layout,
            query,
            fields,
            printed_lines: self.watch.then(BTreeMap::new),
        };

        loop {
            let version = printer.print_all_pages().await?;
            if !self.watch {
                return Ok(());
            }
            printer.watch(version).await?;
            eprintln!("the change history is no longer available, so the full list follows");
        }
    }
}

struct ListPrinter<'a, L> {
    global: &'a GlobalArgs,
    client: &'a ClusterClient,
    layout: &'a L,
    query: Query,
    fields: Vec<String>,
    /// With --watch, the latest summary line of each record in the list.
    printed_lines: Option<BTreeMap<RecordKey, String>>,
}

impl<L: ListLayout> ListPrinter<'_, L> {
    /// Prints all pages, and returns the version of the cluster state that the first page was read
    /// at. A watch can start from that version. Later pages may be newer, so the watch may repeat
    /// some changes, but misses none.
    async fn print_all_pages(&mut self) -> Result<u64> {
        let mut query = self.query.clone();
        let mut entries = Vec::new();
        let mut first_version = None;
        self.printed_lines.iter_mut().for_each(BTreeMap::clear);
        let mut wait_reasons = None;

        loop {
            let page = self.client.query(&query).await?;
            let version = *first_version.get_or_insert(page.version);
            query.limit = query.limit.map(|limit| limit.saturating_sub(page.records.len() as u32));
            query.cursor = page.cursor;

            for ListedRecord { kind, record, .. } in page.records {
                let mut entry = ListEntry::new(kind, record)?;
                let may_be_queued = entry.row.ended_ms.is_none();
                self.add_wait_reason(&mut entry, &mut wait_reasons, may_be_queued).await;
                let line = self.summary_line(&entry);
                if let Some(printed_lines) = &mut self.printed_lines {
                    printed_lines.insert((entry.kind.clone(), entry.envelope.id.clone()), line);
                }
                match self.global.json {
                    true => self.print_json(&entry, wait_reasons.as_ref())?,
                    false => entries.push(entry),
                }
            }

            if query.cursor.is_some() && query.limit != Some(0) {
                continue;
            }

            if !self.global.json {
                self.layout.print_table(self.client, &entries, &self.fields).await?;
            }
            match query.cursor {
                Some(cursor) if self.global.json => {
                    output::print_json(&json!({ "cursor": cursor }))
                }
                Some(cursor) => {
                    eprintln!("more results available: rerun the command with --cursor {cursor}")
                }
                None => {}
            }
            return Ok(version);
        }
    }

    /// Adds the reason why an entry is waiting. The queue is fetched lazily, for the first entry
    /// that may be waiting.
    async fn add_wait_reason(
        &self,
        entry: &mut ListEntry,
        wait_reasons: &mut Option<WaitReasons>,
        may_be_queued: bool,
    ) {
        if may_be_queued && wait_reasons.is_none() {
            *wait_reasons = Some(self.client.wait_reasons().await.unwrap_or_default());
        }
        if let Some(wait_reasons) = wait_reasons.as_ref().filter(|_| entry.row.ended_ms.is_none()) {
            entry.row.reason =
                wait_reasons.display_reason(&entry.kind, &entry.envelope.id, &entry.row.reason);
        }
    }

    fn print_json(&self, entry: &ListEntry, wait_reasons: Option<&WaitReasons>) -> Result<()> {
        let mut document = self.layout.to_json(entry)?;
        if let Some(wait_reasons) = wait_reasons {
            wait_reasons.add_to_json(&mut document, &entry.kind, &entry.envelope.id);
        }
        output::print_json(&document);
        Ok(())
    }

    fn summary_line(&self, entry: &ListEntry) -> String {
        let ListEntry { kind, envelope, row, .. } = entry;
        let values = self
            .fields
            .iter()
            .map(|field| format!(", {} {}", column_title(field), entry.format_field(field)));
        let values = values.collect::<String>();
        let colon = if row.reason.is_empty() { "" } else { ": " };
        output::sanitize(&format!(
            "{kind} `{}` {}{values}{colon}{}",
            envelope.id, row.phase, row.reason
        ))
    }

    /// Prints the changes since version `after`. Returns when the records must be listed again, as
    /// when the cluster no longer has those changes (`Conflict`).
    async fn watch(&mut self, after: u64) -> Result<()> {
        let mut stream = match self
            .client
            .watch_changes(RecordWatch { kinds: self.query.kinds.clone(), id: None, after })
            .await
        {
            Err(ClientError::Conflict(_)) => return Ok(()),
            result => result?,
        };

        while let Some(changes) = stream.next().await {
            match changes {
                Err(ClientError::Conflict(_)) => break,
                changes => self.print_changes(changes?.changes).await?,
            }
        }
        Ok(())
    }

    async fn print_changes(&mut self, changes: Vec<RecordChange<Box<RawValue>>>) -> Result<()> {
        let keys = Vec::from_iter(changes.iter().map(|it| (it.kind.clone(), it.id.clone())));
        let changed_records =
            changes.into_iter().filter_map(|it| Some(((it.kind, it.id), it.record?)));
        let mut matching_records = BTreeMap::from_iter(changed_records);
        let mut unmatched_records = BTreeMap::new();

        // Ignore kind-specific conditions. They only keep the initial list short, such as by hiding
        // finished commands, and here they would hide a command that finishes at once.
        let filter =
            Vec::from_iter(self.query.filter.iter().filter(|it| it.kind.is_none()).cloned());
        if !filter.is_empty() {
            // The filter is evaluated on a record's current state, which may be newer than the
            // change. Print the current state. Otherwise a record that leaves the list could end
            // with an outdated line.
            let mut changed_keys = Vec::from_iter(matching_records.into_keys());
            matching_records = self.fetch_matching(&changed_keys, &filter).await?;
            let printed_lines = self.printed_lines.get_or_insert_default();
            changed_keys.retain(|key| {
                printed_lines.contains_key(key) && !matching_records.contains_key(key)
            });
            unmatched_records = self.fetch_matching(&changed_keys, &[]).await?;
        }

        let mut wait_reasons = None;
        for key in keys {
            let previous_line = self.printed_lines.get_or_insert_default().remove(&key);
            let still_matches = matching_records.contains_key(&key);
            if !still_matches && previous_line.is_none() {
                continue;
            }

            let Some(record) =
                matching_records.remove(&key).or_else(|| unmatched_records.remove(&key))
            else {
                let (kind, id) = key;
                let document = json!({ "kind": kind, "id": id, "deleted": true });
                output::print_result(self.global, &document, &format!("{kind} `{id}` was deleted"));
                continue;
            };

            let mut entry = ListEntry::new(key.0.clone(), record)?;
            // Running records change too often to fetch the queue for each change.
            let may_be_queued = entry.row.phase == Phase::Queued;
            self.add_wait_reason(&mut entry, &mut wait_reasons, may_be_queued).await;

            let line = self.summary_line(&entry);
            if self.global.json {
                self.print_json(&entry, wait_reasons.as_ref())?;
            } else if previous_line.as_ref() != Some(&line) {
                output::print_line(&line);
            }
            self.printed_lines.get_or_insert_default().extend(still_matches.then_some((key, line)));
        }
        Ok(())
    }

    /// Fetches the records in `keys` that currently match `filter`.
    async fn fetch_matching(
        &self,
        keys: &[RecordKey],
        filter: &[Condition],
    ) -> Result<BTreeMap<RecordKey, Box<RawValue>>> {
        let mut records = BTreeMap::new();
        for keys in keys.chunks(MAX_IDS_PER_CONDITION) {
            let ids = Vec::from_iter(keys.iter().map(|(_, id)| id.as_str()));
            let filter = [filter, &[Condition::new("id", Operator::In, ids)]].concat();
            let query = Query { filter, order: None, ..self.query.clone() };
            for ListedRecord { kind, record, .. } in self.client.query_all(query).await? {
                let ListEntry { kind, envelope, json, .. } = ListEntry::new(kind, record)?;
                records.insert((kind, envelope.id), json);
            }
        }
        Ok(records)
    }
}

/// Returns a field's column heading.
pub fn column_title(field: &str) -> &str {
    field.strip_prefix("metrics.").or(field.strip_prefix("hyperparameters.")).unwrap_or(field)
}
