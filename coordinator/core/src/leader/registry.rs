//! What the registry records beside the record that changes, in the same transaction: the group of a version, and the times
//! in which endpoints serve it.

use std::collections::BTreeSet;

use api::ids::Name;
use api::json::convert;
use api::records::{AnyRecord, Desired, KIND_MODEL, Phase};
use serde_json::Value;

use crate::decision::{Millis, Refusal};
use crate::draft::Draft;
use crate::kinds::endpoint::{EndpointStatus, VariantState};
use crate::kinds::model::{self, Edit, Model, Served};
use crate::kinds::model_group::{self, ModelGroup, ModelGroupStatus};
use crate::kinds::{Kind, RecordOf};
use crate::records::Records;
use crate::transaction::RecordKey;

/// The latest times of serving that a version keeps, besides those that have not ended.
const SERVED_MAX: usize = 1_000;

/// A version was admitted, with this change by `user`.
pub(super) fn note_version(
    draft: &mut Draft,
    records: &Records,
    version: &AnyRecord,
    edit: Option<Edit>,
    user: &str,
    now: Millis,
) -> Result<(), Refusal> {
    let version: RecordOf<Model> = convert(version).map_err(|e| Refusal::Invalid(e.to_string()))?;
    let (name, number) = (&version.name, model::id(&version).version.unwrap_or_default());
    if let Some(edit) = edit.filter(|_| !version.spec.is_unversioned) {
        let key = RecordKey::new(ModelGroup::NAME, name.as_str());
        let mut group = match draft.written(&key).or(model_group::read(records, &key.id)?) {
            Some(group) => group,
            None => {
                let spec = model_group::checked(records, name, edit.group, None)?;
                let status = ModelGroupStatus::default();
                let new = RecordOf::<ModelGroup>::of(key.id.clone(), name.clone(), spec, status);
                let (owner, project) = (user.to_owned(), version.project.clone());
                RecordOf::<ModelGroup> { owner, project, created_ms: now.0, ..new }
            }
        };
        // A client that has read the group before must not write its old policy back.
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
        model::shared::note(draft, &version);
    }
    Ok(())
}

/// An endpoint goes from one status to the next. The versions that it serves are in Raft, see `archive.rs`.
pub(super) fn note_serving(
    draft: &mut Draft,
    records: &Records,
    endpoint: &Name,
    [before, after]: [&Value; 2],
    now: Millis,
) {
    let read = |status| convert::<EndpointStatus>(status).unwrap_or_default();
    let (before, after) = (read(before), read(after));
    // With faults of its own: the endpoint does not wait for the archive.
    let stored = |id: &str| Some(records.clone().read::<RecordOf<Model>>(KIND_MODEL, id).ok()??.1);
    let served = |status: &EndpointStatus| {
        let all = status.variants.iter().filter(|_| status.phase != Phase::Stopping);
        let ids =
            all.filter(|it| it.state != VariantState::Failed).map(|it| it.spec.model.to_string());
        // SageMaker's model of a package only stands for it.
        let package = |id: &str| stored(id).and_then(|it| it.spec.source.and(it.spec.from));
        ids.flat_map(|id| [package(&id), Some(id)]).flatten().collect::<BTreeSet<String>>()
    };
    let (were, are) = (served(&before), served(&after));
    for id in were.union(&are) {
        let key = RecordKey::new(KIND_MODEL, id);
        let Some(mut version) = draft.written(&key).or_else(|| stored(id)) else { continue };
        let all = &mut version.status.served;
        let open = all.iter_mut().find(|it| it.endpoint == *endpoint && it.until_ms.is_none());
        match (open, are.contains(id)) {
            (Some(open), false) => open.until_ms = Some(now.0),
            (None, true) => {
                // An earlier release has deployed it.
                let known = Some(after.modified_ms).filter(|it| *it > 0 && were.contains(id));
                let (endpoint, from_ms) = (endpoint.clone(), known.unwrap_or(now.0));
                all.push(Served { endpoint, from_ms, until_ms: None });
            }
            _ => continue,
        }
        let oldest = all.iter().position(|it| it.until_ms.is_some());
        if let Some(oldest) = oldest.filter(|_| all.len() > SERVED_MAX) {
            all.remove(oldest);
        }
        draft.put(key, &version);
    }
}

/// Deleting a group would lift its policy from the versions that were registered under it.
pub(super) fn check_empty(records: &Records, group: &str) -> Result<(), Refusal> {
    let all = records.list(KIND_MODEL, &format!("{group}:"));
    let mut all =
        all.filter_map(|(_, it)| serde_json::from_slice::<RecordOf<Model>>(&it.json).ok());
    let found = all.find(|it| it.spec.is_registered && it.desired != Desired::Deleted);
    records.sound()?;
    found.map_or(Ok(()), |found| {
        Err(Refusal::Conflict(format!(
            "model-group `{group}` still has versions: delete them first, as with `cluster delete {}`",
            found.id
        )))
    })
}
