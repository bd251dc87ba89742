//! The commands that work for records of any kind.

use std::collections::BTreeMap;

use api::Name;
use api::protocol::command::{Apply, Command, Expected};
use api::protocol::query::{Condition, Listed, Page, Query, Watch};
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
    /// One record by its name or id.
    pub async fn record<K: Kind>(&self, name: &str) -> Result<RecordOf<K>> {
        Ok(self.get(K::NAME, name).await?.1)
    }

    /// Creates a record, or replaces its specification. `Exists` or `Conflict` if it is not as `expected`.
    pub async fn apply<K: Kind>(
        &self,
        name: Name,
        spec: &K::Spec,
        tags: BTreeMap<String, String>,
        expected: Expected,
    ) -> Result<RecordOf<K>> {
        let spec = serde_json::to_value(spec).map_err(|e| ClientError::Invalid(e.to_string()))?;
        let apply = Apply { tags, expected, ..Apply::new(K::NAME, name, spec) };
        self.applied::<K>(apply).await
    }

    /// The same with a whole request.
    pub async fn applied<K: Kind>(&self, apply: Apply) -> Result<RecordOf<K>> {
        self.change(&Command::Apply(apply)).await
    }

    /// Reads a record and applies the specification that `change` leaves in it, again if another user was faster.
    pub async fn update<K: Kind, E: From<ClientError>>(
        &self,
        name: &str,
        mut change: impl FnMut(&mut RecordOf<K>) -> Result<(), E>,
    ) -> Result<RecordOf<K>, E> {
        let mut record = self.record::<K>(name).await?;
        loop {
            change(&mut record)?;
            let (revision, tags) = (record.revision, BTreeMap::new());
            match self
                .apply::<K>(record.name, &record.spec, tags, Expected::Revision(revision))
                .await
            {
                Err(conflict @ ClientError::Conflict(_)) => {
                    record = self.record::<K>(name).await?;
                    if record.revision == revision {
                        return Err(conflict.into());
                    }
                }
                applied => return Ok(applied?),
            }
        }
    }

    /// All trials of a search, by their numbers.
    pub async fn trials(&self, search: &RecordOf<Tuning>) -> Result<Vec<Trial>> {
        let mut pages = Vec::new();
        for id in tuning::page_ids(search) {
            pages.push(self.record::<tuning::Page>(&id).await?);
        }
        Ok(tuning::assemble(search, pages))
    }

    /// Sets and removes tags.
    pub async fn tag(
        &self,
        kind: &str,
        name: &str,
        set: BTreeMap<String, String>,
        remove: Vec<String>,
    ) -> Result<AnyRecord> {
        self.change(&Command::Tag { kind: kind.to_owned(), name: name.to_owned(), set, remove })
            .await
    }

    /// One page of a list.
    pub async fn query<T: DeserializeOwned>(&self, query: &Query) -> Result<Page<T>> {
        self.execute(&Command::Query(query.clone())).await
    }

    /// The changes of records after a version, without gaps, also if the leader changes. `Conflict`, now or as the last
    /// item: the version is too old, and the records must be listed again.
    pub async fn changes<T: DeserializeOwned + Send + 'static>(
        &self,
        watch: Watch,
    ) -> Result<ChangeStream<T>> {
        follow_changes(self.coordinators.clone(), watch).await
    }

    /// Waits until the record with this id is as wanted. `None`: there is no such record, or no longer.
    pub async fn wait_until<T: DeserializeOwned + Send + 'static>(
        &self,
        kind: &str,
        id: &str,
        mut is_wanted: impl FnMut(&T) -> bool,
    ) -> Result<Option<T>> {
        let watch = Watch { kinds: vec![kind.to_owned()], id: Some(id.to_owned()), after: 0 };
        let mut stream = self.changes(watch).await?;
        while let Some(changes) = stream.next().await {
            if let Some(change) = changes?.changes.pop()
                && change.record.as_ref().is_none_or(&mut is_wanted)
            {
                return Ok(change.record);
            }
        }
        Err(ClientError::Unavailable(format!("the watch of {kind} `{id}` has ended")))
    }

    /// All records of a kind that meet some conditions, the oldest first.
    pub async fn records<T: DeserializeOwned>(
        &self,
        kind: &str,
        filter: Vec<Condition>,
    ) -> Result<Vec<T>> {
        let query = Query { kinds: vec![kind.into()], filter, ..Query::default() };
        Ok(self.query_all(query).await?.into_iter().map(|it| it.record).collect())
    }

    /// The records of a kind that the caller may see, in the order of their ids.
    pub async fn all<K: Kind>(&self) -> Result<Vec<RecordOf<K>>> {
        let mut all: Vec<RecordOf<K>> = self.records(K::NAME, Vec::new()).await?;
        all.sort_by(|one, other| one.id.cmp(&other.id));
        Ok(all)
    }

    /// All pages of a list.
    pub async fn query_all<T: DeserializeOwned>(&self, mut query: Query) -> Result<Vec<Listed<T>>> {
        let mut all = Vec::new();
        loop {
            let page = self.query(&query).await?;
            all.extend(page.records);
            query.cursor = page.cursor;
            if query.cursor.is_none() {
                return Ok(all);
            }
        }
    }
}
