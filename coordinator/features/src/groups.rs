//! Serves requests for all feature groups during one leader term.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::lock;
use api::records::DesiredState;
use coordinator_core::Records;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::feature_group::{
    FeatureGroup, FeatureGroupRecord, FeatureStoreRequest, MAX_READ_IDS, TargetStore, WriteSummary,
    name_from_title,
};
use serde::Serialize;
use serde_json::{Value, json};
use store::StoreError;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::error::{FeatureStoreError, Result, run_on_thread_if};
use crate::group::GroupHandle;
use crate::online::{MAX_INLINE_RECORDS, OnlineStore};
use crate::options::FeatureStoreConfig;
use crate::schema::GroupSchema;
use crate::values::display_value;

/// The request timeout. It is shorter than the timeout for calls forwarded to the leader, so the
/// client gets this service's explanation instead of a generic timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

/// The feature groups of one leader term. No background work runs while there are no groups.
pub struct FeatureGroups {
    options: Arc<FeatureStoreConfig>,
    records: Box<dyn Fn() -> Arc<Records> + Send + Sync>,
    term_ended: CancellationToken,
    /// The open groups, by name.
    open_groups: Mutex<HashMap<String, Arc<GroupHandle>>>,
}

impl FeatureGroups {
    /// Creates the service. `records` returns the leader's latest records. All work stops when
    /// `term_ended` is cancelled.
    pub fn new(
        config: Arc<FeatureStoreConfig>,
        records: impl Fn() -> Arc<Records> + Send + Sync + 'static,
        term_ended: CancellationToken,
    ) -> Self {
        Self {
            options: config,
            records: Box::new(records),
            term_ended,
            open_groups: Mutex::default(),
        }
    }

    /// Starts loading all groups and flushing what the previous leader left. Otherwise each group
    /// is loaded on its first request.
    pub fn open_all(&self) {
        for (key, _) in (self.records)().list_live(FeatureGroup::NAME, "") {
            // Later requests report any error.
            let _ = self.get_or_open(&key.id, false);
        }
    }

    /// Returns a group and its schema, opening the group if needed. With `is_deleted`, finds only a
    /// group that is being deleted. Otherwise finds only a group that is not.
    fn get_or_open(
        &self,
        title: &str,
        is_deleted: bool,
    ) -> Result<(Arc<GroupHandle>, Arc<GroupSchema>)> {
        let not_found = || {
            FeatureStoreError::NotFound(format!(
                "no feature group {}",
                display_value(&json!(title))
            ))
        };
        let name = name_from_title(title);

        // Lock before reading the records, so that no request opens a group that was just erased.
        let mut open_groups = lock(&self.open_groups);
        let records = (self.records)();
        let stored_record =
            records.get_live(FeatureGroup::NAME, name.as_str()).ok_or_else(not_found)?;

        let existing =
            open_groups.get(name.as_str()).map(|it| (Arc::clone(it), it.schema.borrow().clone()));
        let matches_deletion_state = |schema: &GroupSchema| {
            (schema.group.desired_state == DesiredState::Deleted) == is_deleted
        };
        if let Some((group, schema)) =
            existing.clone().filter(|(_, it)| it.version == stored_record.version)
        {
            return matches_deletion_state(&schema)
                .then_some((group, schema))
                .ok_or_else(not_found);
        }

        let record = serde_json::from_slice(&stored_record.json).map_err(|error| {
            FeatureStoreError::Broken(format!(
                "the record of feature group `{name}` cannot be read: {error}"
            ))
        })?;
        let schema = Some(GroupSchema::new(stored_record.version, record))
            .filter(matches_deletion_state)
            .ok_or_else(not_found)?;
        let group = match existing.filter(|(_, previous)| previous.folder() == schema.folder()) {
            Some((group, _)) => {
                group.schema.send_replace(Arc::new(schema));
                group
            }
            None => Arc::new(GroupHandle::start(
                self.options.clone(),
                schema,
                self.term_ended.child_token(),
            )),
        };

        open_groups.insert(name.to_string(), Arc::clone(&group));
        let schema = group.schema.borrow().clone();
        Ok((group, schema))
    }

    /// Handles a request, and returns the response as JSON.
    ///
    /// # Errors
    /// See [`FeatureStoreError`].
    pub async fn handle_request(
        &self,
        title: &str,
        request: FeatureStoreRequest,
    ) -> Result<String> {
        Ok(self.handle_request_with_group(title, request).await?.1)
    }

    /// Like [`Self::handle_request`], but also returns the group's definition.
    ///
    /// # Errors
    /// See [`FeatureStoreError`].
    pub async fn handle_request_with_group(
        &self,
        title: &str,
        request: FeatureStoreRequest,
    ) -> Result<(Arc<FeatureGroupRecord>, String)> {
        let (group, schema) = self.get_or_open(title, false)?;
        let definition = Arc::clone(&schema.group);

        let on_timeout = |_| Err(FeatureStoreError::Unavailable(group.timeout_reason()));
        let result = timeout(REQUEST_TIMEOUT, dispatch_request(&group, schema, request)).await;
        let json = result.unwrap_or_else(on_timeout).map_err(|error| match error {
            FeatureStoreError::Invalid(_)
            | FeatureStoreError::NotFound(_)
            | FeatureStoreError::Conflict(_)
            | FeatureStoreError::InRow { .. } => error,
            _ => error.with_prefix(&format!("feature group `{title}`: ")),
        })?;
        Ok((definition, json))
    }

    /// Erases a group that is being deleted: writes its last rows to the offline store, and deletes
    /// everything else.
    ///
    /// # Errors
    /// Fails if the object store or Valkey fails. The call is safe to retry.
    pub async fn erase(&self, name: &str) -> Result<()> {
        let store = &self.options.store;
        let records = (self.records)();
        let stored_record = records.get_live(FeatureGroup::NAME, name);
        let record = stored_record
            .and_then(|stored_record| serde_json::from_slice(&stored_record.json).ok());
        // The record version (0) is not used here.
        let schema = record.map(|record| GroupSchema::new(0, record));
        let Some(schema) = schema.filter(|it| it.group.desired_state == DesiredState::Deleted)
        else {
            return Ok(());
        };

        // The marker means that an earlier attempt has started deleting the journal. Skip the flush
        // then, because the journal is incomplete.
        let folder = schema.folder();
        let erased_marker = format!("{}/erased", schema.folder());
        match store.size(&erased_marker).await {
            Err(StoreError::NotFound { .. }) => match self.flush_remaining(name).await {
                Err(FeatureStoreError::Broken(reason)) => {
                    warn!(why = %reason, name, "discarding the unflushed rows of a deleted feature group")
                }
                result => result?,
            },
            result => drop(result?),
        }

        let group = lock(&self.open_groups).remove(name);
        if let Some(group) = group {
            group.close().await;
        }

        store.put(&erased_marker, "\n".into()).await?;
        OnlineStore::erase(&self.options, &schema).await?;
        store.delete_prefix(&folder, |key| key == erased_marker).await?;
        store.delete(&erased_marker).await?;
        store.remove_empty_folders(&folder);
        Ok(())
    }

    pub(crate) async fn flush_remaining(&self, name: &str) -> Result<()> {
        let (group, _) = self.get_or_open(name, true)?;
        let session = group.session().await?;
        // `through` is set for as long as the flush is unfinished.
        while session.flush(None).await?.through.is_some() {}

        // Closing the group cancels the flusher, and a cancelled write could land after the deletion.
        session.wait_for_checkpoints().await;
        Ok(())
    }
}

/// Parses a request. The function is not generic, so that it is compiled with this crate's
/// optimization level.
///
/// # Errors
/// If the JSON is not a request.
pub fn parse_request(json: &[u8]) -> serde_json::Result<FeatureStoreRequest> {
    serde_json::from_slice(json)
}

async fn dispatch_request(
    group: &GroupHandle,
    schema: Arc<GroupSchema>,
    request: FeatureStoreRequest,
) -> Result<String> {
    match request {
        FeatureStoreRequest::Read { ids, features } => {
            schema.require_store(TargetStore::Online)?;
            if ids.len() > MAX_READ_IDS {
                let message = format!("found {} ids, expected at most {MAX_READ_IDS}", ids.len());
                return Err(FeatureStoreError::Invalid(message));
            }

            features.iter().try_for_each(|name| schema.feature(name).map(drop))?;
            let ids: Result<_> =
                ids.into_iter().map(|id| schema.canonical_id(Value::String(id))).collect();
            let ids = ids?;
            group.session().await?.read(ids, &features).await
        }
        FeatureStoreRequest::Write(writes) => {
            let record_count = writes.put.len() + writes.update.len() + writes.delete.len();
            let check_only = writes.check_only;
            let validation_schema = Arc::clone(&schema);
            let validated_writes = run_on_thread_if(record_count > MAX_INLINE_RECORDS, move || {
                validation_schema.validate_writes(writes)
            })
            .await?;
            if check_only || record_count == 0 {
                return to_json(&WriteSummary {
                    records: record_count as u64,
                    superseded_records: 0,
                });
            }
            to_json(&group.session().await?.write(schema, validated_writes).await?)
        }
        FeatureStoreRequest::List { cursor, limit, with_deleted } => {
            schema.require_store(TargetStore::Online)?;
            to_json(&group.session().await?.list(cursor, limit, with_deleted).await?)
        }
        FeatureStoreRequest::Flush { through } => {
            to_json(&group.session().await?.flush(through).await?)
        }
        FeatureStoreRequest::Backlog => to_json(&group.session().await?.backlog()),
    }
}

fn to_json(response: &impl Serialize) -> Result<String> {
    serde_json::to_string(response).map_err(|error| FeatureStoreError::Broken(error.to_string()))
}
