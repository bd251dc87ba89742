//! Builds the commands (workloads that run a program) that query the offline feature store with
//! `python/cohort/features`.
//!
//! The task is passed as a file in the command's source folder, because SQL can exceed the size
//! limit of an argument or environment variable.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use api::Name;
use api::config::StoreSection;
use api::spec::buckets::{OutputFormat, OutputSpec, PublishTime, SAVED_OUTPUT};
use api::spec::command::{CommandSpec, FEATURES_MODULE};
use api::units::ByteSize;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::feature_group::{
    Feature, FeatureGroup, FeatureGroupRecord, display_title, name_from_title,
};
use serde::Deserialize;
use serde_json::{Value, json};
use store::{BucketBackend, FileTree, Store, StoreError, save_source};

use crate::client::ClusterClient;
use crate::error::{ClientError, Result};

const TASK_FILE: &str = "task.json";
/// The folder among the command's saved files that holds the result.
pub const RESULT_FOLDER: &str = "output/result";
/// The maximum query length, as in Athena.
pub const MAX_SQL_BYTES: usize = 256 << 10;

/// A task on the offline store, with its inputs and output.
#[derive(Default)]
pub struct OfflineTask<'a> {
    /// The task as a JSON object, in the format that `python/cohort/features/__main__.py`
    /// describes.
    pub task: Value,
    /// The groups whose history the task reads.
    pub groups: Vec<&'a FeatureGroupRecord>,
    /// The URIs of additional tables, by the name of their input channel.
    pub channels: BTreeMap<String, String>,
    /// The bucket folder that receives the result.
    pub output: Option<String>,
    /// The number of processes among which a join is split.
    pub ranks: Option<NonZeroU32>,
    /// The memory of each process.
    pub memory: Option<ByteSize>,
}

/// The summary that the command writes when it finishes.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct OfflineTaskSummary {
    /// The problem with the task's input, if any.
    pub error: Option<String>,
    /// The number of rows in the result.
    pub rows: u64,
    /// Notes for the user.
    pub notes: Vec<String>,
    /// Task-specific details.
    pub details: Value,
}

/// Why work on the offline store cannot start, or its result cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum OfflineTaskError {
    /// A request to the cluster failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// A request to the object store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A local file could not be written.
    #[error("cannot write a temporary file: {0}")]
    Host(#[from] std::io::Error),
}

/// Returns the name of a group's Athena table.
pub fn table_name(group: &FeatureGroupRecord) -> String {
    let request = group.spec.request.as_ref().unwrap_or(&Value::Null);
    match request["OfflineStoreConfig"]["DataCatalogConfig"]["TableName"].as_str() {
        Some(name) => name.to_owned(),
        None => {
            format!(
                "{}_{}",
                display_title(group).to_lowercase().replace('-', "_"),
                group.created_ms / 1000
            )
        }
    }
}

/// Returns the groups whose names occur in a query. A false match only costs time.
pub fn groups_named_in_sql<'a>(
    sql: &str,
    groups: &'a [FeatureGroupRecord],
) -> Vec<&'a FeatureGroupRecord> {
    let sql = sql.to_lowercase();
    let is_name_char = |it: char| it.is_alphanumeric() || it == '_' || it == '-';
    let occurs = |name: &str| {
        sql.match_indices(&name.to_lowercase()).any(|(offset, matched)| {
            !sql[..offset].ends_with(is_name_char)
                && !sql[offset + matched.len()..].starts_with(is_name_char)
        })
    };
    groups
        .iter()
        .filter(|group| occurs(display_title(group)) || occurs(&table_name(group)))
        .collect()
}

/// Returns the features that match all of `words`. Searches each feature's name, description and
/// parameters, and its group's title, description and tags.
pub fn search_features<'a>(
    groups: &'a [FeatureGroupRecord],
    words: &str,
) -> Vec<(&'a FeatureGroupRecord, &'a Feature)> {
    let words = words.to_lowercase();
    let matches = |(group, feature): &(&FeatureGroupRecord, &Feature)| {
        let mut searchable_fields = vec![display_title(group), group.spec.description.as_str()];
        searchable_fields.extend([feature.name.as_str(), feature.description.as_str()]);
        let pairs = feature.parameters.iter().chain(&group.tags);
        searchable_fields.extend(pairs.flat_map(|(key, value)| [key.as_str(), value.as_str()]));
        let text = searchable_fields.join(" ").to_lowercase();
        words.split_whitespace().all(|word| text.contains(word))
    };

    let features =
        groups.iter().flat_map(|group| group.spec.features.iter().map(move |it| (group, it)));
    features.filter(matches).collect()
}

/// Parses a small JSON file in a tree. Returns `None` if it is missing or invalid.
async fn read_json_file<T: for<'a> Deserialize<'a>>(
    store: &Store,
    tree: &FileTree,
    path: &str,
) -> Result<Option<T>, StoreError> {
    let key =
        tree.files().find(|(file_path, _)| *file_path == path).map(|(_, file)| file.key.clone());
    let Some(key) = key else { return Ok(None) };
    Ok(serde_json::from_slice(&store.get(&key).await?).ok())
}

/// Returns a command's task, or `null` if it has none.
///
/// # Errors
/// If the store cannot be read.
pub async fn read_task(store: &Store, command: &CommandSpec) -> Result<Value, StoreError> {
    let source = command.source.as_ref().filter(|_| command.module() == Some(FEATURES_MODULE));
    let Some(source) = source else { return Ok(Value::Null) };
    let tree = FileTree::load_source(store, source).await?;
    Ok(read_json_file(store, &tree, TASK_FILE).await?.unwrap_or_default())
}

/// Returns the summary among a command's saved files, or `None` if the command has not written one.
///
/// # Errors
/// If the store cannot be read.
pub async fn read_summary(
    store: &Store,
    saved_files: &FileTree,
) -> Result<Option<OfflineTaskSummary>, StoreError> {
    read_json_file(store, saved_files, &format!("{SAVED_OUTPUT}/summary.json")).await
}

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    /// Returns the feature group with this title or name.
    pub async fn feature_group(&self, group: &str) -> Result<FeatureGroupRecord> {
        self.record::<FeatureGroup>(name_from_title(group).as_str()).await
    }

    /// Returns all feature groups, oldest first.
    pub async fn feature_groups(&self) -> Result<Vec<FeatureGroupRecord>> {
        self.records(FeatureGroup::NAME, Vec::new()).await
    }

    /// Builds the command that runs a task. The command sees all writes that were acknowledged
    /// before this call.
    pub async fn offline_command(
        &self,
        store_config: &StoreSection,
        name: Name,
        OfflineTask { mut task, groups, mut channels, output, ranks, memory }: OfflineTask<'_>,
    ) -> Result<CommandSpec, OfflineTaskError> {
        let mut group_descriptions = Vec::new();
        if let Some(uri) = output
            .as_ref()
            .filter(|uri| !BucketBackend::for_uri(store_config, uri).can_write_to(uri))
        {
            let message = format!("cannot write the result to {uri}: there is no such bucket here");
            return Err(ClientError::Invalid(message).into());
        }

        for (index, group) in groups.into_iter().enumerate() {
            let spec = &group.spec;
            let mut channel = None;
            if let Some(uri) = &group.status.offline_uri {
                self.flush_features(display_title(group)).await?;
                // An input channel must contain files, so a group without files gets no channel.
                if !BucketBackend::for_uri(store_config, uri).list_objects(uri).await?.is_empty() {
                    channels.insert(format!("group{index}"), uri.clone());
                    channel = Some(format!("group{index}"));
                }
            }

            group_descriptions.push(json!({
                "name": display_title(group),
                "table": table_name(group),
                "channel": channel,
                "is_offline": group.status.offline_uri.is_some(),
                "identifier": spec.identifier,
                "event_time": spec.event_time,
                "features": spec.features,
                "ttl_seconds": spec.ttl_seconds,
            }));
        }
        task["groups"] = group_descriptions.into();

        let folder = tempfile::tempdir()?;
        let store = Store::open(store_config, &store_config.uri)?;
        let store = store.for_project(&self.store_prefix().await?);
        std::fs::write(folder.path().join(TASK_FILE), task.to_string())?;
        let tree = FileTree::scan_folder(folder.path())?;
        let source = save_source(&store, folder.path(), tree, |_| (), &mut |_| ()).await?;

        let output = output.map(|uri| OutputSpec {
            folder: RESULT_FOLDER.into(),
            uri,
            form: OutputFormat::Objects,
            when: PublishTime::UnlessFailed,
        });
        let mut command = CommandSpec {
            source: Some(source),
            channels,
            outputs: output.into_iter().collect(),
            ..CommandSpec::from_module(name, FEATURES_MODULE, [TASK_FILE])
        };
        command.partition_over(ranks.unwrap_or(NonZeroU32::MIN), memory);
        Ok(command)
    }
}
