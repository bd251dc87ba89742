//! Updates a model version's registry group, in the same transaction as the version.

use api::json::convert;

use super::{Model, ModelEdit, shared};
use crate::decision::Rejection;
use crate::draft::DecisionBuilder;
use crate::kinds::AdmittedRequest;
use crate::kinds::model_group::{self, ModelGroup, ModelGroupStatus};
use crate::kinds::{Kind, RecordOf};
use crate::records::Records;
use crate::transaction::RecordKey;

/// Creates or updates the group of a version that has just passed validation. For a new version,
/// also records whether it shares another version's files.
pub(super) fn update_group(
    draft: &mut DecisionBuilder,
    records: &Records,
    request: AdmittedRequest<'_>,
) -> Result<(), Rejection> {
    let AdmittedRequest { record, edit, user, now } = request;
    let edit: Option<ModelEdit> = edit.and_then(|edit| convert(&edit).ok());
    let version: RecordOf<Model> =
        convert(record).map_err(|e| Rejection::Invalid(e.to_string()))?;
    let name = &version.name;
    let version_number = super::id(&version).version.unwrap_or_default();

    if let Some(edit) = edit.filter(|_| !version.spec.is_unversioned) {
        let key = RecordKey::new(ModelGroup::NAME, name.as_str());
        let mut group = match draft.pending_value(&key).or(model_group::read(records, &key.id)?) {
            Some(group) => group,
            None => {
                let spec = model_group::validate_spec(
                    &records.scoped_to_project(version.project()),
                    name,
                    edit.group,
                    None,
                )?;
                let status = ModelGroupStatus::default();
                let new_group =
                    RecordOf::<ModelGroup>::from_parts(key.id.clone(), name.clone(), spec, status);
                let owner = user.to_owned();
                let project = version.project.clone();
                RecordOf::<ModelGroup> { owner, project, created_ms: now.0, ..new_group }
            }
        };

        // Bump the revision of a new group (revision 0), and whenever approval becomes required. A
        // client that read the group earlier then gets a conflict instead of restoring the old
        // policy.
        if group.revision == 0 || (edit.requires_approval && !group.spec.requires_approval) {
            group.spec.requires_approval |= edit.requires_approval;
            group.revision += 1;
        }

        for (alias, is_set) in edit.aliases {
            if is_set {
                group.status.aliases.insert(alias, version_number);
            } else if group.status.aliases.get(&alias) == Some(&version_number) {
                group.status.aliases.remove(&alias);
            }
        }

        group.status.updated_ms = now.0;
        draft.put(key, &group);
    }

    // Revision 1 means that the version was just created.
    if version.revision == 1 {
        shared::record_shared_files(draft, &version);
    }
    Ok(())
}
