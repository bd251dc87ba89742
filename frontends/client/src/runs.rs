//! Runs of all kinds, and their experiments.

use std::collections::BTreeMap;

use api::protocol::command::Command;
use api::protocol::query::{Condition, Listed, Operator, Page, Query, Wanted};
use api::random::random_hex;
use api::tracking::{ExperimentEdit, KIND_ANY_RUN, KIND_EXPERIMENT, Log, RUN_KINDS};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::experiment::{Experiment, Experiments};
use coordinator_core::kinds::run::Run;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::client::ClusterClient;
use crate::error::{ClientError, Result};

/// The records of a page, and the cursor of the next one.
type Paged<T> = Result<(Vec<T>, Option<String>)>;

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    /// The run with this name or id, or else the only one with this title. `@ID` is only an id.
    pub async fn run(&self, name: &str) -> Result<Run> {
        let command = Command::Get { kind: KIND_ANY_RUN.to_owned(), id: name.to_owned() };
        let missing = match self.execute(&command).await {
            // A run of its own can have the name of another project's job as its title.
            Err(missing @ (ClientError::NotFound(_) | ClientError::Denied(_)))
                if !name.starts_with('@') =>
            {
                missing
            }
            found => return read(found?),
        };
        let filter = vec![Condition::new("title", Operator::Equal, name)];
        let query = Query { filter, descending: true, limit: Some(3), ..Query::default() };
        let (mut runs, more) = self.runs(&query).await?;
        if runs.len() < 2 {
            return runs.pop().ok_or(missing);
        }
        let ids = runs.iter().map(|run| run.id.as_str()).chain(more.map(|_| "…"));
        Err(ClientError::Conflict(format!(
            "several runs are named `{:.80}`: use one of the ids {}",
            name.escape_debug().to_string(),
            ids.collect::<Vec<_>>().join(", ")
        )))
    }

    /// One page of runs. A query without kinds lists all kinds of runs, here and in the next two methods.
    pub async fn runs(&self, query: &Query) -> Paged<Run> {
        let Page { records, cursor, .. } = self.query(&of_runs(query, Wanted::Records)).await?;
        Ok((records.into_iter().map(read).collect::<Result<_, _>>()?, cursor))
    }

    /// One page with `kind`, `id`, `created` and these fields of each record. `metrics.` stands for all metrics.
    pub async fn cells(&self, query: &Query, fields: &[String]) -> Paged<BTreeMap<String, Value>> {
        let page = self.query(&of_runs(query, Wanted::Cells(fields.to_vec()))).await?;
        Ok((page.records.into_iter().map(|one| one.record).collect(), page.cursor))
    }

    /// The sorted names of the fields of the records on a page. Without a limit: of all records of the kinds.
    pub async fn fields(&self, query: &Query) -> Result<Vec<String>> {
        self.execute(&Command::Query(of_runs(query, Wanted::Names))).await
    }

    /// Creates or changes a run. A new one without an id gets one.
    pub async fn log(&self, mut log: Log) -> Result<Run> {
        if log.creates && log.run.is_empty() {
            log.run = random_hex::<16>()?;
        }
        read(self.execute(&Command::Log(log)).await?)
    }

    /// All experiments, also the discarded ones, the newest first.
    pub async fn experiments(&self) -> Result<Vec<Experiment>> {
        let query =
            Query { kinds: vec![KIND_EXPERIMENT.into()], descending: true, ..Query::default() };
        let all = self.query_all::<RecordOf<Experiments>>(query).await?;
        Ok(all.into_iter().map(|one| one.record.into()).collect())
    }

    /// One page of experiments. The kinds of the query are ignored.
    pub async fn experiments_page(&self, query: &Query) -> Paged<Experiment> {
        let query = Query { kinds: vec![KIND_EXPERIMENT.into()], ..query.clone() };
        let page = self.query::<RecordOf<Experiments>>(&query).await?;
        Ok((page.records.into_iter().map(|one| one.record.into()).collect(), page.cursor))
    }

    /// The experiment with this id.
    pub async fn experiment(&self, id: &str) -> Result<Experiment> {
        match self.record::<Experiments>(id).await? {
            found if found.id == id => Ok(found.into()),
            _ => Err(no_experiment("has the id", id)),
        }
    }

    /// The experiment with this title.
    pub async fn experiment_named(&self, title: &str) -> Result<Experiment> {
        let found = self.record::<Experiments>(title).await?;
        if found.spec.title == title {
            return Ok(found.into());
        }
        // The title is the id of another one.
        let filter = vec![Condition::new("title", Operator::Equal, title)];
        let (mut found, _) = self.experiments_page(&Query { filter, ..Query::default() }).await?;
        found.pop().ok_or_else(|| no_experiment("is named", title))
    }

    /// Creates or changes an experiment.
    pub async fn edit_experiment(&self, edit: ExperimentEdit) -> Result<Experiment> {
        Ok(self.change::<RecordOf<Experiments>>(&Command::Experiment(edit)).await?.into())
    }
}

fn of_runs(query: &Query, wanted: Wanted) -> Query {
    let mut query = Query { wanted, ..query.clone() };
    if query.kinds.is_empty() {
        query.kinds = RUN_KINDS.map(String::from).into();
    }
    query
}

fn read(found: Listed<Box<RawValue>>) -> Result<Run> {
    let run = Run::read(&found.kind, found.record.get().as_bytes());
    let mut run = run.map_err(|error| ClientError::Protocol(error.to_string()))?;
    run.tracking.is_discarded |= found.is_discarded;
    Ok(run)
}

fn no_experiment(what: &str, text: &str) -> ClientError {
    ClientError::NotFound(format!("no experiment {what} `{:.80}`", text.escape_debug().to_string()))
}
