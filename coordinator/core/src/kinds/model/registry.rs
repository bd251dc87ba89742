//! Updates a model version's registry group, in the same transaction as the version.

use api::json::convert;

use super::{Edit, Model, shared};
use crate::decision::Refusal;
use crate::draft::Draft;
use crate::kinds::Applied;
use crate::kinds::model_group::{self, ModelGroup, ModelGroupStatus};
use crate::kinds::{Kind, RecordOf};
use crate::records::Records;
use crate::transaction::RecordKey;

/// Creates or updates the group of a version that was just admitted, and records whether the
/// version shares files.
pub(super) fn note(
    draft: &mut Draft,
    records: &Records,
    applied: Applied<'_>,
) -> Result<(), Refusal> {
    let Applied { record, edit, user, now } = applied;
    let edit: Option<Edit> = edit.and_then(|edit| convert(&edit).ok());
    let version: RecordOf<Model> = convert(record).map_err(|e| Refusal::Invalid(e.to_string()))?;
    let (name, number) = (&version.name, super::id(&version).version.unwrap_or_default());

    if let Some(edit) = edit.filter(|_| !version.spec.is_unversioned) {
        let key = RecordKey::new(ModelGroup::NAME, name.as_str());
        let mut group = match draft.written(&key).or(model_group::read(records, &key.id)?) {
            Some(group) => group,
            None => {
                let spec = model_group::checked(
                    &records.of_project(version.project()),
                    name,
                    edit.group,
                    None,
                )?;
                let status = ModelGroupStatus::default();
                let new = RecordOf::<ModelGroup>::of(key.id.clone(), name.clone(), spec, status);
                let (owner, project) = (user.to_owned(), version.project.clone());
                RecordOf::<ModelGroup> { owner, project, created_ms: now.0, ..new }
            }
        };

        // Bump the revision, so that a client that read the group earlier cannot write the old
        // policy back.
        if group.revision == 0 || (edit.requires_approval && !group.spec.requires_approval) {
            group.spec.requires_approval |= edit.requires_approval;
            group.revision += 1;
        }

        for (alias, is_set) in edit.aliases {
            if is_set {
                group.status.aliases.insert(alias, number);
            } else if group.status.aliases.get(&alias) == Some(&number) {
                group.status.aliases.remove(&alias);
            }
        }

        group.status.updated_ms = now.0;
        draft.put(key, &group);
    }

    if version.revision == 1 {
        shared::note(draft, &version);
    }
    Ok(())
}
