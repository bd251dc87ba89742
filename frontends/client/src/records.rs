//! Requests that work for records of any kind (record type, such as job or model).

use std::collections::BTreeMap;

use api::Name;
use api::protocol::command::{ApplyRequest, Command, Precondition};
use api::protocol::query::{Condition, ListedRecord, Query, QueryPage, RecordWatch};
use api::records::AnyRecord;
use coordinator_core::kinds::tuning::{self, Trial, Tuning};
use coordinator_core::kinds::{Kind, RecordOf};
use serde::de::DeserializeOwned;
use tokio_stream::StreamExt;

use crate::client::ClusterClient;
use crate::error::{ClientError, Result};
use crate::stream::{ChangeStream, follow_changes};

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    /// Returns the record with this name or id.
    pub async fn record<K: Kind>(&self, name: &str) -> Result<RecordOf<K>> {
        Ok(self.get(K::NAME, name).await?.1)
    }

    /// Creates a record or replaces its spec. Fails with `Exists` or `Conflict` if the current
    /// record does not match `expected`.
    pub async fn apply<K: Kind>(
        &self,
        name: Name,
        spec: &K::Spec,
        tags: BTreeMap<String, String>,
        expected: Precondition,
    ) -> Result<RecordOf<K>> {
        let spec = serde_json::to_value(spec).map_err(|e| ClientError::Invalid(e.to_string()))?;
        let apply = ApplyRequest { tags, expected, ..ApplyRequest::new(K::NAME, name, spec) };
        self.apply_request::<K>(apply).await
    }

    /// Like `apply`, with a complete request.
    pub async fn apply_request<K: Kind>(&self, apply: ApplyRequest) -> Result<RecordOf<K>> {
        self.execute_change(&Command::Apply(apply)).await
    }

    /// Reads a record, lets `change` edit its spec, and writes it back. Retries after a concurrent
    /// update.
    pub async fn update<K: Kind, E: From<ClientError>>(
        &self,
        name: &str,
        mut change: impl FnMut(&mut RecordOf<K>) -> Result<(), E>,
    ) -> Result<RecordOf<K>, E> {
        let mut record = self.record::<K>(name).await?;
        loop {
            change(&mut record)?;
            let revision = record.revision;
            let tags = BTreeMap::new();
            match self
                .apply::<K>(record.name, &record.spec, tags, Precondition::Revision(revision))
                .await
            {
                Err(conflict @ ClientError::Conflict(_)) => {
                    record = self.record::<K>(name).await?;
                    // No concurrent update caused the conflict, so a retry would fail too.
                    if record.revision == revision {
                        return Err(conflict.into());
                    }
                }
                result => return Ok(result?),
            }
        }
    }

    /// Returns all trials of a hyperparameter search, ordered by number.
    pub async fn trials(&self, search: &RecordOf<Tuning>) -> Result<Vec<Trial>> {
        let mut pages = Vec::new();
        for id in tuning::page_ids(search) {
            pages.push(self.record::<tuning::TrialPage>(&id).await?);
        }
        Ok(tuning::merge_trial_pages(search, pages))
    }

    /// Sets and removes tags.
    pub async fn tag(
        &self,
        kind: &str,
        name: &str,
        set: BTreeMap<String, String>,
        remove: Vec<String>,
    ) -> Result<AnyRecord> {
        self.execute_change(&Command::Tag {
            kind: kind.to_owned(),
            name: name.to_owned(),
            set,
            remove,
        })
        .await
    }

    /// Returns one page of a query's results.
    pub async fn query<T: DeserializeOwned>(&self, query: &Query) -> Result<QueryPage<T>> {
        self.execute(&Command::Query(query.clone())).await
    }

    /// Streams all record changes after a version, even across leader changes. A `Conflict` error,
    /// returned now or as the last item, means that the version is too old and the records must be
    /// listed again.
    pub async fn watch_changes<T: DeserializeOwned + Send + 'static>(
        &self,
        watch: RecordWatch,
    ) -> Result<ChangeStream<T>> {
        follow_changes(self.coordinators.clone(), watch).await
    }

    /// Waits until the record with this id satisfies `predicate`. Returns `None` if the record does
    /// not exist or is deleted.
    pub async fn wait_until<T: DeserializeOwned + Send + 'static>(
        &self,
        kind: &str,
        id: &str,
        mut predicate: impl FnMut(&T) -> bool,
    ) -> Result<Option<T>> {
        let watch = RecordWatch { kinds: vec![kind.to_owned()], id: Some(id.to_owned()), after: 0 };
        let mut stream = self.watch_changes(watch).await?;
        while let Some(changes) = stream.next().await {
            if let Some(change) = changes?.changes.pop()
                && change.record.as_ref().is_none_or(&mut predicate)
            {
                return Ok(change.record);
            }
        }
        Err(ClientError::Unavailable(format!("the watch of {kind} `{id}` has ended")))
    }

    /// Returns all records of a kind that match `filter`, oldest first.
    pub async fn records<T: DeserializeOwned>(
        &self,
        kind: &str,
        filter: Vec<Condition>,
    ) -> Result<Vec<T>> {
        let query = Query { kinds: vec![kind.into()], filter, ..Query::default() };
        Ok(self.query_all(query).await?.into_iter().map(|it| it.record).collect())
    }

    /// Returns all records of a kind that the caller may see, sorted by id.
    pub async fn all_records<K: Kind>(&self) -> Result<Vec<RecordOf<K>>> {
        let mut records: Vec<RecordOf<K>> = self.records(K::NAME, Vec::new()).await?;
        records.sort_by(|left, right| left.id.cmp(&right.id));
        Ok(records)
    }

    /// Returns the results from all pages of a query.
    pub async fn query_all<T: DeserializeOwned>(
        &self,
        mut query: Query,
    ) -> Result<Vec<ListedRecord<T>>> {
        let mut records = Vec::new();
        loop {
            let page = self.query(&query).await?;
            records.extend(page.records);
            query.cursor = page.cursor;
            if query.cursor.is_none() {
                return Ok(records);
            }
        }
    }
}
