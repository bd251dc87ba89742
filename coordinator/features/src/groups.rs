//! Serves requests for all feature groups during one leader term.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::lock;
use api::records::Desired;
use coordinator_core::Records;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::feature_group::{
    FeatureGroup, READ_IDS_MAX, Request, Target, Written, name_of,
};
use serde::Serialize;
use serde_json::{Value, json};
use store::StoreError;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::error::{Error, Result, compute};
use crate::group::Group;
use crate::online::{Online, SHORT_RECORDS};
use crate::options::Options;
use crate::schema::Schema;
use crate::values::shown;

/// The request timeout. It is shorter than the timeout for forwarded calls, so that the reason
/// reaches the client.
const ANSWER_WAIT: Duration = Duration::from_secs(8);

/// The feature groups of one leader term. No background work runs while there are no groups.
pub struct Groups {
    options: Arc<Options>,
    records: Box<dyn Fn() -> Arc<Records> + Send + Sync>,
    over: CancellationToken,
    /// The open groups, by name.
    open: Mutex<HashMap<String, Arc<Group>>>,
}

impl Groups {
    /// `records` returns the leader's latest records. All work stops when `term_ended` is
    /// cancelled.
    pub fn new(
        options: Arc<Options>,
        records: impl Fn() -> Arc<Records> + Send + Sync + 'static,
        over: CancellationToken,
    ) -> Self {
        Self { options, records: Box::new(records), over, open: Mutex::default() }
    }

    /// Starts loading all groups and flushing what the previous leader left. Otherwise each group
    /// is loaded on its first request.
    pub fn open_all(&self) {
        for (key, _) in (self.records)().live(FeatureGroup::NAME, "") {
            // Later requests report any error.
            let _ = self.find(&key.id, false);
        }
    }

    /// Returns a group and its schema, opening the group if needed. The group is found only if its
    /// deletion state equals `is_deleted`.
    fn find(&self, title: &str, is_deleted: bool) -> Result<(Arc<Group>, Arc<Schema>)> {
        let missing = || Error::NotFound(format!("no feature group {}", shown(&json!(title))));
        let name = name_of(title);

        // Lock before reading the records, so that no request opens a group that was just erased.
        let mut open = lock(&self.open);
        let records = (self.records)();
        let found = records.get_live(FeatureGroup::NAME, name.as_str()).ok_or_else(missing)?;

        let known = open.get(name.as_str()).map(|it| (Arc::clone(it), it.schema.borrow().clone()));
        let fits = |schema: &Schema| (schema.group.desired == Desired::Deleted) == is_deleted;
        if let Some((group, schema)) = known.clone().filter(|(_, it)| it.version == found.version) {
            return fits(&schema).then_some((group, schema)).ok_or_else(missing);
        }

        let record = serde_json::from_slice(&found.json).map_err(|error| {
            Error::Broken(format!("the record of feature group `{name}` cannot be read: {error}"))
        })?;
        let schema = Some(Schema::new(found.version, record)).filter(fits).ok_or_else(missing)?;
        let group = match known.filter(|(_, former)| former.folder() == schema.folder()) {
            Some((group, _)) => {
                group.schema.send_replace(Arc::new(schema));
                group
            }
            None => Arc::new(Group::start(self.options.clone(), schema, self.over.child_token())),
        };

        open.insert(name.to_string(), Arc::clone(&group));
        let schema = group.schema.borrow().clone();
        Ok((group, schema))
    }

    /// Handles a request, and returns the response as JSON.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn answer(&self, title: &str, request: Request) -> Result<String> {
        let (group, schema) = self.find(title, false)?;
        let late = |_| Err(Error::Unavailable(group.delay()));
        let answered = timeout(ANSWER_WAIT, answer(&group, schema, request)).await;
        answered.unwrap_or_else(late).map_err(|error| match error {
            Error::Invalid(_) | Error::NotFound(_) | Error::Conflict(_) | Error::InRow { .. } => {
                error
            }
            _ => error.after(&format!("feature group `{title}`: ")),
        })
    }

    /// Erases a group that is being deleted: writes its last rows to the offline store, and deletes
    /// everything else.
    ///
    /// # Errors
    /// Fails if the object store or Valkey fails. The call is safe to retry.
    pub async fn erase(&self, name: &str) -> Result<()> {
        let (store, records) = (&self.options.store, (self.records)());
        let found = records.get_live(FeatureGroup::NAME, name);
        let record = found.and_then(|found| serde_json::from_slice(&found.json).ok());
        let schema = record.map(|record| Schema::new(0, record));
        let Some(schema) = schema.filter(|it| it.group.desired == Desired::Deleted) else {
            return Ok(());
        };

        // The remains of a partly deleted journal must not be flushed.
        let (folder, mark) = (schema.folder(), format!("{}/erased", schema.folder()));
        match store.size(&mark).await {
            Err(StoreError::NotFound { .. }) => match self.flush_last(name).await {
                Err(Error::Broken(why)) => warn!(%why, name, "a deleted group loses its last rows"),
                flushed => flushed?,
            },
            found => drop(found?),
        }

        let group = lock(&self.open).remove(name);
        if let Some(group) = group {
            group.close().await;
        }

        store.put(&mark, "\n".into()).await?;
        Online::erase(&self.options, &schema).await?;
        store.delete_below(&folder, |key| key == mark).await?;
        store.delete(&mark).await?;
        store.remove_empty_folders(&folder);
        Ok(())
    }

    async fn flush_last(&self, name: &str) -> Result<()> {
        let (group, _) = self.find(name, true)?;
        let session = group.session().await?;
        while session.flush(None).await?.through.is_some() {}
        Ok(())
    }
}

/// Parses a request. The function is not generic, so that it is compiled with this crate's
/// optimization level.
///
/// # Errors
/// If the JSON is not a request.
pub fn parse_request(json: &[u8]) -> serde_json::Result<Request> {
    serde_json::from_slice(json)
}

async fn answer(group: &Group, schema: Arc<Schema>, request: Request) -> Result<String> {
    match request {
        Request::Read { ids, features } => {
            schema.needs(Target::Online)?;
            if ids.len() > READ_IDS_MAX {
                let text = format!("found {} ids, expected at most {READ_IDS_MAX}", ids.len());
                return Err(Error::Invalid(text));
            }

            features.iter().try_for_each(|name| schema.feature(name).map(drop))?;
            let ids: Result<_> = ids.into_iter().map(|id| schema.id(Value::String(id))).collect();
            let ids = ids?;
            group.session().await?.read(ids, &features).await
        }
        Request::Write(writes) => {
            let records = writes.put.len() + writes.update.len() + writes.delete.len();
            let (check_only, checking) = (writes.check_only, Arc::clone(&schema));
            let checked = compute(records > SHORT_RECORDS, move || checking.check(writes)).await?;
            if check_only || records == 0 {
                return text(&Written { records: records as u64, historic: 0 });
            }
            text(&group.session().await?.write(schema, checked).await?)
        }
        Request::List { cursor, limit, with_deleted } => {
            schema.needs(Target::Online)?;
            text(&group.session().await?.list(cursor, limit, with_deleted).await?)
        }
        Request::Flush { through } => text(&group.session().await?.flush(through).await?),
        Request::Backlog => text(&group.session().await?.backlog()),
    }
}

fn text(answer: &impl Serialize) -> Result<String> {
    serde_json::to_string(answer).map_err(|error| Error::Broken(error.to_string()))
}
