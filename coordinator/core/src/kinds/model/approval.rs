//! Decides whether a model version is approved to serve. Endpoints and transforms check this before
//! they start using a version.

use api::records::{Desired, KIND_MODEL};

use super::entry::Approval;
use super::{Model, flat, shared};
use crate::decision::Refusal;
use crate::kinds::{RecordOf, model_group};
use crate::records::Records;
use crate::text::quoted;

/// Returns the outcome of the version's latest review.
pub fn approval(model: &RecordOf<Model>) -> Approval {
    model.status.reviews.last().map(|last| last.approval).unwrap_or_default()
}

/// Checks that a version may be deployed or used for a transform.
///
/// # Errors
/// `Invalid` names the version that lacks approval, and says what to do.
pub fn check_approved(records: &Records, model: &RecordOf<Model>) -> Result<(), Refusal> {
    // A SageMaker model created from a package is only an alias for that package.
    let own = approval(model);
    let package = model.spec.source.as_ref().and(model.spec.from.as_ref());
    let package = package.filter(|_| own != Approval::Rejected);
    if let Some(package) = package.map(|id| present(records, id)).transpose()?.flatten() {
        return check_approved(records, &package);
    }

    // A container needs the approval of the version that it is a copy of.
    let members = flat(model).fact.chain.into_iter().flat_map(|chain| chain.containers);
    for from in members.filter_map(|member| member.from) {
        let original = present(records, &from)?.filter(|it| flat(it).fact.chain.is_none());
        original.map_or(Ok(()), |original| check_approved(records, &original))?;
    }

    match (own, is_required(records, model)?) {
        (Approval::Approved, true) => return Ok(()),
        (Approval::Approved | Approval::Pending, false) => {}
        _ => return Err(Refusal::Invalid(format!("model `{}` {}", model.id, obstacle(model)))),
    }

    // Giving the same files another name must not bypass an approval policy or a rejection.
    let mut guarded = Vec::new();
    for id in shared::versions(records, &flat(model).fact.key) {
        if let Some(other) = present(records, &id)?
            && (is_required(records, &other)?
                || (own, approval(&other)) == (Approval::Pending, Approval::Rejected))
        {
            guarded.push(other);
        }
    }
    records.sound()?;

    let is_approved = guarded.iter().any(|other| approval(other) == Approval::Approved);
    match guarded.iter().max_by_key(|other| other.created_ms).filter(|_| !is_approved) {
        Some(other) => Err(Refusal::Invalid(format!(
            "model `{}` has the same files as `{}`, which {}",
            model.id,
            other.id,
            obstacle(other)
        ))),
        None => Ok(()),
    }
}

fn present(records: &Records, id: &str) -> Result<Option<RecordOf<Model>>, Refusal> {
    let found = records.read::<RecordOf<Model>>(KIND_MODEL, id);
    records.sound()?;
    let found = found.map_err(|error| Refusal::Conflict(error.to_string()))?;
    Ok(found.map(|(_, model)| model).filter(|model| model.desired != Desired::Deleted))
}

fn is_required(records: &Records, model: &RecordOf<Model>) -> Result<bool, Refusal> {
    let group = model_group::read(records, model.name.as_str())?;
    Ok(group.is_some_and(|group| group.spec.requires_approval))
}

/// Explains why a version is not approved, as a phrase that follows the model's name in a message.
pub(super) fn obstacle(model: &RecordOf<Model>) -> String {
    let last = model.status.reviews.last().filter(|last| last.approval == Approval::Rejected);
    let why = last.map_or("is not approved, and its group requires approval".to_owned(), |last| {
        let part = |word: &str, text: &str| match text {
            "" => String::new(),
            _ => format!(" {word} {}", quoted(text)),
        };
        format!("was rejected{}{}", part("by", &last.user), part("with the reason", &last.reason))
    });
    format!("{why}: use another version, or run `cluster approve {}`", model.id)
}
