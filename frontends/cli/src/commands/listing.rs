//! Filtering, sorting, paging and watching for the commands that list records, such as
//! `cluster jobs` and `cluster get`.

use std::collections::BTreeMap;

use api::ExitClass;
use api::document::with_suggestion;
use api::protocol::filter;
use api::protocol::query::{Change, Condition, FIELDS, Listed, Operator, Query, Watch, has_field};
use api::records::Phase;
use clap::Args;
pub use client::Entry;
use client::{ClientError, ClusterClient, Waits};
use coordinator_core::kinds;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tokio_stream::StreamExt;

use crate::args::Global;
use crate::error::{CliError, Result};
use crate::output;
use crate::reader::Reader;

/// The maximum number of ids in one query condition.
pub const IDS_MAX: usize = 500;

/// The kind and the id of a record.
type Key = (String, String);

/// The flags that all list commands share.
#[derive(Debug, Args)]
pub struct Listing {
    /// List only records in these states, such as `running,failed`.
    #[arg(long, value_delimiter = ',', value_parser = phase)]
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

fn phase(text: &str) -> Result<Phase, String> {
    let parsed = Phase::deserialize(Value::from(text));
    parsed.map_err(|error| with_suggestion(&error.to_string()))
}

/// How a command prints its records.
pub trait Layout {
    /// Returns the document that --json prints for one record.
    fn json(&self, entry: &Entry) -> Result<Value>;
    /// Prints the records as a table, with extra columns for the `fields` that the user sorted or
    /// filtered by.
    async fn table(
        &self,
        client: &ClusterClient,
        entries: &[Entry],
        fields: &[String],
    ) -> Result<()>;
}

impl Listing {
    pub fn query(&self, kinds: &[&str]) -> Result<Query> {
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
            kinds.iter().filter_map(|kind| kinds::named(kind)).flat_map(|kind| kind.columns());
        let known: Vec<&str> = FIELDS.iter().chain(columns).copied().collect();
        let order = match has_field(&known, key) || !known.contains(&"metrics.") {
            true => key.to_owned(),
            false => format!("metrics.{key}"),
        };

        Ok(Query {
            kinds: kinds.iter().map(|kind| (*kind).to_owned()).collect(),
            filter,
            order: Some(order).filter(|_| !key.is_empty()),
            descending,
            limit: self.limit,
            cursor: self.cursor.clone(),
            // With --watch, allow unknown names, because the first record with a metric may be yet
            // to come.
            checks_names: !self.watch,
            ..Query::default()
        })
    }

    /// Prints the list, and with --watch its changes.
    pub async fn print(
        &self,
        global: &Global,
        client: &Reader,
        query: Query,
        layout: &impl Layout,
    ) -> Result<()> {
        if self.watch && !client.is_live() {
            let error = CliError::new(ExitClass::Unavailable, "--watch needs a cluster that runs");
            return Err(error.with_hint("start it with `cluster up`"));
        }

        let mut fields: Vec<String> = Vec::new();
        let metrics =
            query.filter.iter().map(|one| &one.field).filter(|field| field.starts_with("metrics."));
        for field in query.order.iter().chain(metrics) {
            let is_shown = ["kind", "id", "name", "state", "reason", "created", "text"]
                .contains(&field.as_str());
            fields.extend((!is_shown && !fields.contains(field)).then(|| field.clone()));
        }

        let mut printer = Printer {
            global,
            client,
            layout,
            query,
            fields,
            shown: self.watch.then(BTreeMap::new),
        };

        loop {
            let version = printer.list().await?;
            if !self.watch {
                return Ok(());
            }
            printer.watch(version).await?;
            eprintln!(
                "the cluster no longer knows what has changed, so here is the whole list again"
            );
        }
    }
}

struct Printer<'a, L> {
    global: &'a Global,
    client: &'a ClusterClient,
    layout: &'a L,
    query: Query,
    fields: Vec<String>,
    /// With --watch, the latest summary line of each record in the list.
    shown: Option<BTreeMap<Key, String>>,
}

impl<L: Layout> Printer<'_, L> {
    /// Prints all pages, and returns the version of the first, from which a watch can start. Later
    /// pages may be newer, which at worst repeats some changes.
    async fn list(&mut self) -> Result<u64> {
        let (mut query, mut entries, mut first) = (self.query.clone(), Vec::new(), None);
        self.shown.iter_mut().for_each(BTreeMap::clear);
        let mut waits = None;

        loop {
            let page = self.client.query(&query).await?;
            let version = *first.get_or_insert(page.version);
            query.limit = query.limit.map(|limit| limit.saturating_sub(page.records.len() as u32));
            query.cursor = page.cursor;

            for Listed { kind, record, .. } in page.records {
                let mut entry = Entry::new(kind, record)?;
                let may_wait = entry.row.ended_ms.is_none();
                self.explain(&mut entry, &mut waits, may_wait).await;
                let line = self.line(&entry);
                if let Some(shown) = &mut self.shown {
                    shown.insert((entry.kind.clone(), entry.envelope.id.clone()), line);
                }
                match self.global.json {
                    true => self.json(&entry, waits.as_ref())?,
                    false => entries.push(entry),
                }
            }

            if query.cursor.is_some() && query.limit != Some(0) {
                continue;
            }

            if !self.global.json {
                self.layout.table(self.client, &entries, &self.fields).await?;
            }
            match query.cursor {
                Some(cursor) if self.global.json => output::json(&json!({ "cursor": cursor })),
                Some(cursor) => {
                    eprintln!("there are more: repeat the command with --cursor {cursor}")
                }
                None => {}
            }
            return Ok(version);
        }
    }

    /// Adds the reason why an entry is waiting. The queue is fetched lazily, for the first entry
    /// that may be waiting.
    async fn explain(&self, entry: &mut Entry, waits: &mut Option<Waits>, may_wait: bool) {
        if may_wait && waits.is_none() {
            *waits = Some(self.client.waits().await.unwrap_or_default());
        }
        if let Some(waits) = waits.as_ref().filter(|_| entry.row.ended_ms.is_none()) {
            entry.row.reason = waits.reason(&entry.kind, &entry.envelope.id, &entry.row.reason);
        }
    }

    fn json(&self, entry: &Entry, waits: Option<&Waits>) -> Result<()> {
        let mut document = self.layout.json(entry)?;
        if let Some(waits) = waits {
            waits.add_to(&mut document, &entry.kind, &entry.envelope.id);
        }
        output::json(&document);
        Ok(())
    }

    fn line(&self, entry: &Entry) -> String {
        let Entry { kind, envelope, row, .. } = entry;
        let values =
            self.fields.iter().map(|field| format!(", {} {}", title(field), entry.cell(field)));
        let (values, colon) =
            (values.collect::<String>(), if row.reason.is_empty() { "" } else { ": " });
        output::cell(&format!(
            "{kind} `{}` {}{values}{colon}{}",
            envelope.id, row.phase, row.reason
        ))
    }

    /// Prints the changes since version `after`. Returns when the records must be listed again.
    async fn watch(&mut self, after: u64) -> Result<()> {
        let mut stream = match self
            .client
            .changes(Watch { kinds: self.query.kinds.clone(), id: None, after })
            .await
        {
            Err(ClientError::Conflict(_)) => return Ok(()),
            opened => opened?,
        };

        while let Some(changes) = stream.next().await {
            match changes {
                Err(ClientError::Conflict(_)) => break,
                changes => self.changed(changes?.changes).await?,
            }
        }
        Ok(())
    }

    async fn changed(&mut self, changes: Vec<Change<Box<RawValue>>>) -> Result<()> {
        let keys = Vec::from_iter(changes.iter().map(|it| (it.kind.clone(), it.id.clone())));
        let present = changes.into_iter().filter_map(|it| Some(((it.kind, it.id), it.record?)));
        let (mut matching, mut leaving) = (BTreeMap::from_iter(present), BTreeMap::new());

        // Ignore kind-specific conditions, which only keep the initial list short. Even a command
        // that ends at once should be reported.
        let filter =
            Vec::from_iter(self.query.filter.iter().filter(|it| it.kind.is_none()).cloned());
        if !filter.is_empty() {
            // The filter runs on the current state, so print that state rather than the older one
            // in the change, which could otherwise be the record's last line.
            let mut others = Vec::from_iter(matching.into_keys());
            matching = self.read(&others, &filter).await?;
            let shown = self.shown.get_or_insert_default();
            others.retain(|key| shown.contains_key(key) && !matching.contains_key(key));
            leaving = self.read(&others, &[]).await?;
        }

        let mut waits = None;
        for key in keys {
            let former = self.shown.get_or_insert_default().remove(&key);
            let stays = matching.contains_key(&key);
            if !stays && former.is_none() {
                continue;
            }

            let Some(record) = matching.remove(&key).or_else(|| leaving.remove(&key)) else {
                let (kind, id) = key;
                let document = json!({ "kind": kind, "id": id, "deleted": true });
                output::result(self.global, &document, &format!("{kind} `{id}` was deleted"));
                continue;
            };

            let mut entry = Entry::new(key.0.clone(), record)?;
            // Running records change too often to fetch the queue for each change.
            let may_wait = entry.row.phase == Phase::Queued;
            self.explain(&mut entry, &mut waits, may_wait).await;

            let line = self.line(&entry);
            if self.global.json {
                self.json(&entry, waits.as_ref())?;
            } else if former.as_ref() != Some(&line) {
                output::line(&line);
            }
            self.shown.get_or_insert_default().extend(stays.then_some((key, line)));
        }
        Ok(())
    }

    /// Fetches the records in `keys` that currently match `filter`.
    async fn read(
        &self,
        keys: &[Key],
        filter: &[Condition],
    ) -> Result<BTreeMap<Key, Box<RawValue>>> {
        let mut found = BTreeMap::new();
        for keys in keys.chunks(IDS_MAX) {
            let ids = Vec::from_iter(keys.iter().map(|(_, id)| id.as_str()));
            let filter = [filter, &[Condition::new("id", Operator::In, ids)]].concat();
            let query = Query { filter, order: None, ..self.query.clone() };
            for Listed { kind, record, .. } in self.client.query_all(query).await? {
                let Entry { kind, envelope, json, .. } = Entry::new(kind, record)?;
                found.insert((kind, envelope.id), json);
            }
        }
        Ok(found)
    }
}

/// Returns a field's column heading.
pub fn title(field: &str) -> &str {
    field.strip_prefix("metrics.").or(field.strip_prefix("hyperparameters.")).unwrap_or(field)
}
