//! Queries and updates runs of all kinds, and their experiments.

use std::collections::BTreeMap;

use api::protocol::command::Command;
use api::protocol::query::{Condition, ListedRecord, Operator, Query, QueryPage, QueryProjection};
use api::random::random_hex;
use api::tracking::{ExperimentEdit, KIND_ANY_RUN, KIND_EXPERIMENT, RUN_KINDS, RunEdit};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::experiment::{Experiment, ExperimentKind};
use coordinator_core::kinds::run::Run;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::client::ClusterClient;
use crate::error::{ClientError, Result};

/// The records of a page, and the cursor for the next page.
type PageResult<T> = Result<(Vec<T>, Option<String>)>;

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    /// Returns the run with this name or id, or else the only run with this title. `@ID` matches
    /// only an id.
    pub async fn run(&self, name: &str) -> Result<Run> {
        let command = Command::Get { kind: KIND_ANY_RUN.to_owned(), id: name.to_owned() };
        let not_found = match self.execute(&command).await {
            // Also try titles after `Denied`: the name may have matched another project's job,
            // although the caller has a run with this title.
            Err(not_found @ (ClientError::NotFound(_) | ClientError::Denied(_)))
                if !name.starts_with('@') =>
            {
                not_found
            }
            result => return parse_run(result?),
        };

        let filter = vec![Condition::new("title", Operator::Equal, name)];
        let query = Query { filter, descending: true, limit: Some(3), ..Query::default() };
        let (mut runs, next_page) = self.runs(&query).await?;
        if runs.len() < 2 {
            return runs.pop().ok_or(not_found);
        }

        let ids = runs.iter().map(|run| run.id.as_str()).chain(next_page.map(|_| "…"));
        Err(ClientError::Conflict(format!(
            "several runs are named `{:.80}`: use one of the ids {}",
            name.escape_debug().to_string(),
            ids.collect::<Vec<_>>().join(", ")
        )))
    }

    /// Returns one page of runs. Here and in the next two methods, a query without kinds covers all
    /// kinds of runs.
    pub async fn runs(&self, query: &Query) -> PageResult<Run> {
        let QueryPage { records, cursor, .. } =
            self.query(&run_query(query, QueryProjection::Records)).await?;
        Ok((records.into_iter().map(parse_run).collect::<Result<_, _>>()?, cursor))
    }

    /// Returns one page with each run's `kind`, `id`, `created` and the requested `fields`. The
    /// field name `metrics.` selects all metrics.
    pub async fn run_field_values(
        &self,
        query: &Query,
        fields: &[String],
    ) -> PageResult<BTreeMap<String, Value>> {
        let page = self.query(&run_query(query, QueryProjection::Fields(fields.to_vec()))).await?;
        Ok((page.records.into_iter().map(|item| item.record).collect(), page.cursor))
    }

    /// Returns the sorted names of the fields that occur on one page of runs. If the query has no
    /// limit, covers all records of the queried kinds.
    pub async fn run_field_names(&self, query: &Query) -> Result<Vec<String>> {
        self.execute(&Command::Query(run_query(query, QueryProjection::FieldNames))).await
    }

    /// Creates or updates a run. A new run without an id gets a random one.
    pub async fn log_run(&self, mut request: RunEdit) -> Result<Run> {
        if request.create_run && request.run.is_empty() {
            request.run = random_hex::<16>()?;
        }
        parse_run(self.execute(&Command::Log(request)).await?)
    }

    /// Returns all experiments, including discarded ones, newest first.
    pub async fn experiments(&self) -> Result<Vec<Experiment>> {
        let query =
            Query { kinds: vec![KIND_EXPERIMENT.into()], descending: true, ..Query::default() };
        let records = self.query_all::<RecordOf<ExperimentKind>>(query).await?;
        Ok(records.into_iter().map(|item| item.record.into()).collect())
    }

    /// Returns one page of experiments. The query's kinds are ignored.
    pub async fn experiments_page(&self, query: &Query) -> PageResult<Experiment> {
        let query = Query { kinds: vec![KIND_EXPERIMENT.into()], ..query.clone() };
        let page = self.query::<RecordOf<ExperimentKind>>(&query).await?;
        Ok((page.records.into_iter().map(|item| item.record.into()).collect(), page.cursor))
    }

    /// Returns the experiment with this id.
    pub async fn experiment(&self, id: &str) -> Result<Experiment> {
        match self.record::<ExperimentKind>(id).await? {
            record if record.id == id => Ok(record.into()),
            _ => Err(experiment_not_found("has the id", id)),
        }
    }

    /// Returns the experiment with this title.
    pub async fn experiment_named(&self, title: &str) -> Result<Experiment> {
        let record = self.record::<ExperimentKind>(title).await?;
        if record.spec.title == title {
            return Ok(record.into());
        }

        // The lookup matched another experiment, whose id equals this title.
        let filter = vec![Condition::new("title", Operator::Equal, title)];
        let (mut matches, _) = self.experiments_page(&Query { filter, ..Query::default() }).await?;
        matches.pop().ok_or_else(|| experiment_not_found("is named", title))
    }

    /// Creates or changes an experiment.
    pub async fn edit_experiment(&self, edit: ExperimentEdit) -> Result<Experiment> {
        Ok(self
            .execute_change::<RecordOf<ExperimentKind>>(&Command::Experiment(edit))
            .await?
            .into())
    }
}

fn run_query(query: &Query, projection: QueryProjection) -> Query {
    let mut query = Query { projection, ..query.clone() };
    if query.kinds.is_empty() {
        query.kinds = RUN_KINDS.map(String::from).into();
    }
    query
}

fn parse_run(item: ListedRecord<Box<RawValue>>) -> Result<Run> {
    let run = Run::from_json(&item.kind, item.record.get().as_bytes());
    let mut run = run.map_err(|error| ClientError::Protocol(error.to_string()))?;
    run.tracking.is_discarded |= item.is_discarded;
    Ok(run)
}

fn experiment_not_found(relation: &str, value: &str) -> ClientError {
    ClientError::NotFound(format!(
        "no experiment {relation} `{:.80}`",
        value.escape_debug().to_string()
    ))
}
