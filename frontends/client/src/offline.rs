//! Work on the offline feature store, as commands that run `python/cohort/features`.
//!
//! The task is a file in the source folder of its command, because SQL can be longer than an argument or a variable.

use std::collections::BTreeMap;

use api::Name;
use api::config::StoreSection;
use api::spec::buckets::{Form, Output, SAVED_OUTPUT, When};
use api::spec::command::CommandSpec;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::feature_group::{
    Feature, FeatureGroup, FeatureGroupRecord, name_of, title,
};
use serde::Deserialize;
use serde_json::{Value, json};
use store::{Buckets, Store, StoreError, Tree, save_source};

use crate::client::ClusterClient;
use crate::error::{ClientError, Result};

const MODULE: &str = "features";
const TASK: &str = "task.json";
/// The folder with the result, among what the command saves.
pub const RESULT: &str = "output/result";
/// Longest query, as in Athena.
pub const SQL_BYTES_MAX: usize = 256 << 10;

/// What a command is to do.
#[derive(Default)]
pub struct Work<'a> {
    /// An object, as `python/cohort/features/__main__.py` describes it.
    pub task: Value,
    /// The groups whose history it reads.
    pub groups: Vec<&'a FeatureGroupRecord>,
    /// The addresses of other tables, by the names of their channels.
    pub channels: BTreeMap<String, String>,
    /// The folder in a bucket that gets the result.
    pub output: Option<String>,
}

/// What a command says at its end.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Summary {
    /// What is wrong with its input.
    pub error: Option<String>,
    /// The rows of its result.
    pub rows: u64,
    /// What the user should know.
    pub notes: Vec<String>,
    /// What only this task has.
    pub details: Value,
}

/// Why work on the offline store cannot start, or its result cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum WorkError {
    /// The cluster refuses.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The store fails.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The disk of this host fails.
    #[error("cannot write a temporary file: {0}")]
    Host(#[from] std::io::Error),
}

/// The name of a group's table in Athena.
pub fn table_name(group: &FeatureGroupRecord) -> String {
    let request = group.spec.request.as_ref().unwrap_or(&Value::Null);
    match request["OfflineStoreConfig"]["DataCatalogConfig"]["TableName"].as_str() {
        Some(name) => name.to_owned(),
        None => {
            format!("{}_{}", title(group).to_lowercase().replace('-', "_"), group.created_ms / 1000)
        }
    }
}

/// The groups that a query may name. One too many only costs time.
pub fn named_in<'a>(sql: &str, all: &'a [FeatureGroupRecord]) -> Vec<&'a FeatureGroupRecord> {
    let sql = sql.to_lowercase();
    let is_letter = |it: char| it.is_alphanumeric() || it == '_' || it == '-';
    let occurs = |name: &str| {
        sql.match_indices(&name.to_lowercase()).any(|(at, found)| {
            !sql[..at].ends_with(is_letter) && !sql[at + found.len()..].starts_with(is_letter)
        })
    };
    all.iter().filter(|group| occurs(title(group)) || occurs(&table_name(group))).collect()
}

/// The features for which all words occur in their names, descriptions and parameters, or in those of their groups.
pub fn search<'a>(
    all: &'a [FeatureGroupRecord],
    words: &str,
) -> Vec<(&'a FeatureGroupRecord, &'a Feature)> {
    let words = words.to_lowercase();
    let matches = |(group, feature): &(&FeatureGroupRecord, &Feature)| {
        let mut texts = vec![title(group), group.spec.description.as_str()];
        texts.extend([feature.name.as_str(), feature.description.as_str()]);
        let pairs = feature.parameters.iter().chain(&group.tags);
        texts.extend(pairs.flat_map(|(key, value)| [key.as_str(), value.as_str()]));
        let text = texts.join(" ").to_lowercase();
        words.split_whitespace().all(|word| text.contains(word))
    };
    let features =
        all.iter().flat_map(|group| group.spec.features.iter().map(move |it| (group, it)));
    features.filter(matches).collect()
}

/// A small file of a tree, as JSON.
async fn read<T: for<'a> Deserialize<'a>>(
    store: &Store,
    tree: &Tree,
    path: &str,
) -> Result<Option<T>, StoreError> {
    let key = tree.files().find(|(known, _)| *known == path).map(|(_, file)| file.key.clone());
    let Some(key) = key else { return Ok(None) };
    Ok(serde_json::from_slice(&store.get(&key).await?).ok())
}

/// The task of a command. `null` if it has none.
///
/// # Errors
/// Those of the store.
pub async fn task_of(store: &Store, command: &CommandSpec) -> Result<Value, StoreError> {
    let source = command.source.as_ref().filter(|_| command.module() == Some(MODULE));
    let Some(source) = source else { return Ok(Value::Null) };
    let tree = Tree::of_source(store, source).await?;
    Ok(read(store, &tree, TASK).await?.unwrap_or_default())
}

/// The summary among what a command has saved. `None`: it has not come so far.
///
/// # Errors
/// Those of the store.
pub async fn summary_of(store: &Store, saved: &Tree) -> Result<Option<Summary>, StoreError> {
    read(store, saved, &format!("{SAVED_OUTPUT}/summary.json")).await
}

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    /// A feature group by its title or its name.
    pub async fn feature_group(&self, group: &str) -> Result<FeatureGroupRecord> {
        self.record::<FeatureGroup>(name_of(group).as_str()).await
    }

    /// All feature groups, the oldest first.
    pub async fn feature_groups(&self) -> Result<Vec<FeatureGroupRecord>> {
        self.records(FeatureGroup::NAME, Vec::new()).await
    }

    /// The command that does some work. It sees all writes that were acknowledged before this call.
    pub async fn offline_command(
        &self,
        section: &StoreSection,
        name: Name,
        Work { mut task, groups, mut channels, output }: Work<'_>,
    ) -> Result<CommandSpec, WorkError> {
        let mut described = Vec::new();
        if let Some(uri) = output.as_ref().filter(|uri| !Buckets::at(section, uri).accepts(uri)) {
            let text = format!("cannot write the result to {uri}: there is no such bucket here");
            return Err(ClientError::Invalid(text).into());
        }
        for (number, group) in groups.into_iter().enumerate() {
            let (spec, mut channel) = (&group.spec, None);
            if let Some(uri) = &group.status.offline_uri {
                self.flush_features(title(group)).await?;
                // A channel must not be empty.
                if !Buckets::at(section, uri).objects(uri).await?.is_empty() {
                    channels.insert(format!("group{number}"), uri.clone());
                    channel = Some(format!("group{number}"));
                }
            }
            described.push(json!({
                "name": title(group),
                "table": table_name(group),
                "channel": channel,
                "is_offline": group.status.offline_uri.is_some(),
                "identifier": spec.identifier,
                "event_time": spec.event_time,
                "features": spec.features,
                "ttl_seconds": spec.ttl_seconds,
            }));
        }
        task["groups"] = described.into();
        let (folder, store) = (tempfile::tempdir()?, Store::open(section, &section.uri)?);
        let store = store.for_project(&self.store_prefix().await?);
        std::fs::write(folder.path().join(TASK), task.to_string())?;
        let tree = Tree::of_folder(folder.path())?;
        let source = save_source(&store, folder.path(), tree, |_| (), &mut |_| ()).await?;
        let output = output.map(|uri| Output {
            folder: RESULT.into(),
            uri,
            form: Form::Objects,
            when: When::UnlessFailed,
        });
        Ok(CommandSpec {
            source: Some(source),
            channels,
            outputs: output.into_iter().collect(),
            ..CommandSpec::of_module(name, MODULE, [TASK])
        })
    }
}
