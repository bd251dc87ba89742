//! The groups and versions of the model registry.

use std::collections::BTreeMap;

use api::Name;
use api::protocol::command::Expected;
use api::protocol::query::{Condition, Operator};
use api::records::KIND_MODEL;
use coordinator_core::kinds::model::{self, Edit, Model};
use coordinator_core::kinds::model_group::{self, ModelGroup, ModelGroupSpec};
use coordinator_core::kinds::{Kind, RecordOf};

use crate::client::ClusterClient;
use crate::error::{ClientError, Optional, Result};

type Group = RecordOf<ModelGroup>;

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    /// All groups, the oldest first.
    pub async fn groups(&self) -> Result<Vec<Group>> {
        self.records::<Group>(ModelGroup::NAME, Vec::new()).await
    }

    /// The group with this title.
    pub async fn group(&self, title: &str) -> Result<Option<Group>> {
        let filter = vec![Condition::new("title", Operator::Equal, title)];
        let found = self.records::<Group>(ModelGroup::NAME, filter).await?;
        // A filter compares titles such as `1` and `01` as numbers.
        let mut found = Vec::from_iter(found.into_iter().filter(|it| it.spec.title == title));
        if found.len() > 1 {
            let projects = Vec::from_iter(found.iter().map(|it| format!("`{}`", it.project())));
            return Err(ClientError::Conflict(format!(
                "the model-group `{:.80}` exists in several projects ({}): choose one with --project",
                title.escape_debug().to_string(),
                projects.join(", ")
            )));
        }
        Ok(found.pop())
    }

    /// The group of the versions with this name.
    pub async fn group_of(&self, name: &Name) -> Result<Option<Group>> {
        self.record::<ModelGroup>(name.as_str()).await.optional()
    }

    /// Creates a group whose title is any text. Its name is like the title, with a number if another group has that.
    pub async fn create_group(
        &self,
        spec: ModelGroupSpec,
        tags: BTreeMap<String, String>,
    ) -> Result<Group> {
        let first = model_group::name_for(&spec.title);
        // Only a title that is a name takes over the models that have it.
        let is_name = first.as_str().eq_ignore_ascii_case(&spec.title);
        let (mut name, mut number) = (first.clone(), 1);
        while self.probing().group_of(&name).await?.is_some()
            || !((is_name && number == 1) || self.models(Some(&name)).await?.is_empty())
        {
            number += 1;
            name = first.numbered(number);
        }
        self.apply::<ModelGroup>(name, &spec, tags, Expected::Absent).await
    }

    /// Deletes a group with all its versions, unless an endpoint serves one.
    pub async fn delete_group(&self, name: &Name) -> Result<()> {
        let mut versions = self.models(Some(name)).await?;
        versions.retain(model::is_in_registry);
        // The leader refuses these, and then nothing is deleted.
        versions.sort_by_key(|version| model::serving(version).is_empty());
        for version in versions {
            self.delete(KIND_MODEL, &version.id).await?;
        }
        self.delete(ModelGroup::NAME, name.as_str()).await.map(drop)
    }

    /// Changes the version that `NAME`, `NAME:VERSION` or `NAME@ALIAS` means.
    pub async fn edit_model(&self, text: &str, edit: Edit) -> Result<RecordOf<Model>> {
        let name = model::name_in(text).map_err(|e| ClientError::Invalid(e.to_string()))?;
        self.applied::<Model>(edit.of(name, text)).await
    }
}
