//! Associations between a trial component and an artifact that a user created. The SDK logs charts
//! this way. They are stored in the run, so that its page shows them and they are deleted with it.

use std::collections::BTreeMap;

use api::now_ms;
use api::protocol::query::{Condition, Operator};
use api::tracking::RunEdit;
use coordinator_core::kinds::artifact::Artifact;
use coordinator_core::kinds::lineage::AssociationEnd;
use coordinator_core::kinds::run::Run;
use serde_json::{Value, json};

use super::entity::{Entity, LineageType, Link};
use super::{TRANSFORM_SUFFIX, created};
use crate::context::ApiContext;
use crate::error::Result;
use crate::experiments::documents::none_if_not_found;
use crate::experiments::reserved::ARTIFACT_TAG_PREFIX;
use crate::experiments::runs;
use crate::values::get_str;

/// A run's `details` map stores its associations with an artifact under this prefix plus the
/// artifact id. The value is JSON encoded as a string, so that it is indexed.
const ASSOCIATION_KEY_PREFIX: &str = "sagemaker.association.";

/// The ends of an association that is stored in a run.
pub(super) struct RunArtifact {
    run: Run,
    artifact: Entity,
    is_output: bool,
}

impl RunArtifact {
    /// Looks up both ends. Returns `None` unless one is a run and the other an artifact that a user
    /// created.
    pub(super) async fn find(
        api: &ApiContext,
        source: &Entity,
        destination: &Entity,
    ) -> Result<Option<Self>> {
        let is_output = destination.lineage_type == LineageType::Artifact;
        let (component, artifact) =
            if is_output { (source, destination) } else { (destination, source) };
        if artifact.lineage_type != LineageType::Artifact {
            return Ok(None);
        }

        let Some(run) = find_run(api, &component.path).await? else { return Ok(None) };
        let artifact = created::find(api, &artifact.path).await?;
        Ok(artifact.map(|artifact| Self { run, artifact, is_output }))
    }

    pub(super) async fn associate(self, api: &ApiContext, association_type: &Value) -> Result<()> {
        let entry = json!({
            "is_output": self.is_output,
            "time_ms": now_ms(),
            "association": association_type,
            "name": self.artifact_name(),
            "type": self.artifact.entity_type,
        });
        self.replace_entry(api, Some(entry)).await
    }

    pub(super) async fn disassociate(self, api: &ApiContext) -> Result<()> {
        self.replace_entry(api, None).await
    }

    fn artifact_id(&self) -> &str {
        LineageType::split_path(&self.artifact.path).map_or("", |(_, id)| id)
    }

    fn artifact_name(&self) -> &str {
        self.artifact.name.as_deref().unwrap_or(self.artifact_id())
    }

    async fn replace_entry(self, api: &ApiContext, new_entry: Option<Value>) -> Result<()> {
        let mut entries = read_entries(&self.run).remove(self.artifact_id()).unwrap_or_default();

        // The artifact may have been renamed since its tag was set.
        let tag = |name: &str| format!("{ARTIFACT_TAG_PREFIX}{name}");
        let mut tags: BTreeMap<String, Option<String>> =
            entries.iter().map(|entry| (tag(get_str(entry, "name")), None)).collect();

        entries.retain(|entry| entry["is_output"] != self.is_output);
        entries.extend(new_entry);

        let source = self.artifact.fields.get("Source").unwrap_or(&Value::Null);
        for entry in &entries {
            tags.insert(tag(get_str(entry, "name")), Some(get_str(source, "SourceUri").to_owned()));
        }

        let key = format!("{ASSOCIATION_KEY_PREFIX}{}", self.artifact_id());
        let encoded_entries = (!entries.is_empty()).then(|| json!(entries).to_string());
        let details = [(key, encoded_entries.into())].into();
        api.client
            .log_run(RunEdit { run: self.run.id, tags, details, ..RunEdit::default() })
            .await?;
        Ok(())
    }
}

/// Returns the run for a trial component's path, and `None` for any other path.
async fn find_run(api: &ApiContext, path: &str) -> Result<Option<Run>> {
    match LineageType::split_path(path) {
        Some((LineageType::TrialComponent, name)) if !name.ends_with(TRANSFORM_SUFFIX) => {
            none_if_not_found(runs::find(api, name).await)
        }
        _ => Ok(None),
    }
}

/// Returns the associations of the runs that are, or are associated with, the entity at `path`.
pub(super) async fn links_around(api: &ApiContext, path: &str) -> Result<Vec<Link>> {
    let runs = match LineageType::split_path(path) {
        Some((LineageType::Artifact, id)) => associated_runs(api, id).await?,
        _ => Vec::from_iter(find_run(api, path).await?),
    };
    Ok(runs.iter().flat_map(links_of_run).collect())
}

pub(super) async fn all_links(api: &ApiContext) -> Result<Vec<Link>> {
    let mut runs_by_id = BTreeMap::new();
    for artifact in api.client.all_records::<Artifact>().await? {
        for run in associated_runs(api, &artifact.id).await? {
            runs_by_id.insert(run.id.clone(), run);
        }
    }
    Ok(runs_by_id.values().flat_map(links_of_run).collect())
}

async fn associated_runs(api: &ApiContext, artifact_id: &str) -> Result<Vec<Run>> {
    let field = format!("details.{ASSOCIATION_KEY_PREFIX}{artifact_id}");
    let is_associated = Condition::new(&field, Operator::NotEqual, Value::Null);
    let mut query = runs::components_query(vec![is_associated]);

    let mut matching_runs = Vec::new();
    loop {
        let (runs, cursor) = api.client.runs(&query).await?;
        matching_runs.extend(runs);
        query.cursor = cursor;
        if query.cursor.is_none() {
            return Ok(matching_runs);
        }
    }
}

/// Returns a run's associations by artifact id. An artifact can be both an input and an output.
fn read_entries(run: &Run) -> BTreeMap<&str, Vec<Value>> {
    let entries = run.tracking.details.iter().filter_map(|(key, entries)| {
        let artifact_id = key.strip_prefix(ASSOCIATION_KEY_PREFIX)?;
        Some((artifact_id, serde_json::from_str(entries.as_str()?).ok()?))
    });
    entries.collect()
}

fn links_of_run(run: &Run) -> Vec<Link> {
    let name = runs::component_name(run);
    let component = AssociationEnd {
        path: LineageType::TrialComponent.path(&name),
        name: Some(name),
        entity_type: None,
    };

    let mut links = Vec::new();
    for (artifact_id, entries) in read_entries(run) {
        for entry in entries {
            let text = |key: &str| entry[key].as_str().map(str::to_owned);
            let created_ms = entry["time_ms"].as_u64().unwrap_or_default();
            let artifact = AssociationEnd {
                path: LineageType::Artifact.path(artifact_id),
                name: text("name"),
                entity_type: text("type"),
            };

            let mut source = Entity::from_end(artifact, created_ms);
            let mut destination = Entity::from_end(component.clone(), created_ms);
            if entry["is_output"] == true {
                std::mem::swap(&mut source, &mut destination);
            }
            let association_type = text("association");
            links.push(Link { source, destination, association_type, created_ms });
        }
    }
    links
}
