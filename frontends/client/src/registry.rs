//! Manages the model registry's groups and versions.

use std::collections::BTreeMap;

use api::Name;
use api::protocol::command::Precondition;
use api::protocol::query::{Condition, Operator};
use api::records::KIND_MODEL;
use coordinator_core::kinds::model::{self, Model, ModelEdit};
use coordinator_core::kinds::model_group::{self, ModelGroup, ModelGroupSpec};
use coordinator_core::kinds::{Kind, RecordOf};

use crate::client::ClusterClient;
use crate::error::{ClientError, Optional, Result};

type GroupRecord = RecordOf<ModelGroup>;

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    /// Returns all model groups, oldest first.
    pub async fn model_groups(&self) -> Result<Vec<GroupRecord>> {
        self.records::<GroupRecord>(ModelGroup::NAME, Vec::new()).await
    }

    /// Returns the group with this title.
    pub async fn model_group_by_title(&self, title: &str) -> Result<Option<GroupRecord>> {
        let filter = vec![Condition::new("title", Operator::Equal, title)];
        let matches = self.records::<GroupRecord>(ModelGroup::NAME, filter).await?;
        // Filter again, because the query treats titles such as `1` and `01` as equal numbers.
        let mut matches = Vec::from_iter(matches.into_iter().filter(|it| it.spec.title == title));

        if matches.len() > 1 {
            let projects = Vec::from_iter(matches.iter().map(|it| format!("`{}`", it.project())));
            return Err(ClientError::Conflict(format!(
                "the model-group `{:.80}` exists in several projects ({}): choose one with --project",
                title.escape_debug().to_string(),
                projects.join(", ")
            )));
        }
        Ok(matches.pop())
    }

    /// Returns the group that holds the versions with this name.
    pub async fn model_group_by_name(&self, name: &Name) -> Result<Option<GroupRecord>> {
        self.record::<ModelGroup>(name.as_str()).await.optional()
    }

    /// Creates a group with an arbitrary title. The name is derived from the title, with a number
    /// appended if it is taken.
    pub async fn create_group(
        &self,
        spec: ModelGroupSpec,
        tags: BTreeMap<String, String>,
    ) -> Result<GroupRecord> {
        let base_name = model_group::name_from_title(&spec.title);
        // A group owns all model versions that have its name. It may take a name that already has
        // versions only if the title spells exactly that name, ignoring case.
        let title_is_valid_name = base_name.as_str().eq_ignore_ascii_case(&spec.title);

        let mut name = base_name.clone();
        let mut number = 1;
        while self.for_name_check().model_group_by_name(&name).await?.is_some()
            || !((title_is_valid_name && number == 1) || self.models(Some(&name)).await?.is_empty())
        {
            number += 1;
            name = base_name.with_number_suffix(number);
        }

        self.apply::<ModelGroup>(name, &spec, tags, Precondition::Absent).await
    }

    /// Deletes a group with all its versions, unless an endpoint serves one.
    pub async fn delete_group(&self, name: &Name) -> Result<()> {
        let mut versions = self.models(Some(name)).await?;
        versions.retain(model::is_in_registry);
        // Try served versions first. The leader rejects their deletion, which ends the loop before
        // any other version is deleted.
        versions.sort_by_key(|version| model::serving_endpoints(version).is_empty());
        for version in versions {
            self.delete(KIND_MODEL, &version.id).await?;
        }
        self.delete(ModelGroup::NAME, name.as_str()).await.map(drop)
    }

    /// Edits the version that `NAME`, `NAME:VERSION` or `NAME@ALIAS` refers to.
    pub async fn edit_model(&self, reference: &str, edit: ModelEdit) -> Result<RecordOf<Model>> {
        let name = model::parse_name(reference).map_err(|e| ClientError::Invalid(e.to_string()))?;
        self.apply_request::<Model>(edit.into_request(name, reference)).await
    }
}
