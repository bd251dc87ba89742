//! Decides whether a model version is approved to serve. Endpoints and transforms check this before
//! they start using a version.

use api::records::{DesiredState, KIND_MODEL};

use super::entry::Approval;
use super::{Model, shared, to_flat_record};
use crate::decision::Rejection;
use crate::kinds::{RecordOf, model_group};
use crate::records::Records;
use crate::text::quoted;

/// Returns the outcome of the version's latest review.
pub fn approval(model: &RecordOf<Model>) -> Approval {
    model.status.reviews.last().map(|review| review.approval).unwrap_or_default()
}

/// Checks that a version may be deployed or used for a transform.
///
/// # Errors
/// `Invalid` names the version that lacks approval, and says what to do.
pub fn check_approved(records: &Records, model: &RecordOf<Model>) -> Result<(), Rejection> {
    // A SageMaker model created from a package is only an alias for that package.
    let own_approval = approval(model);
    let package = model.spec.source.as_ref().and(model.spec.from.as_ref());
    let package = package.filter(|_| own_approval != Approval::Rejected);
    if let Some(package) = package.map(|id| read_undeleted(records, id)).transpose()?.flatten() {
        return check_approved(records, &package);
    }

    // In a multi-container model, each container is a copy of another version, which must pass this
    // check too.
    let containers =
        to_flat_record(model).fact.chain.into_iter().flat_map(|chain| chain.containers);
    for source_id in containers.filter_map(|container| container.source_version) {
        let original = read_undeleted(records, &source_id)?
            .filter(|it| to_flat_record(it).fact.chain.is_none());
        original.map_or(Ok(()), |original| check_approved(records, &original))?;
    }

    match (own_approval, group_requires_approval(records, model)?) {
        (Approval::Approved, true) => return Ok(()),
        (Approval::Approved | Approval::Pending, false) => {}
        _ => {
            return Err(Rejection::Invalid(format!(
                "model `{}` {}",
                model.id,
                explain_unapproved(model)
            )));
        }
    }

    // Giving the same files another name must not bypass an approval policy or a rejection.
    // Collect the versions with these files that require approval. If this version is still
    // pending, also collect the rejected ones.
    let mut restricted_versions = Vec::new();
    for id in shared::versions(records, &to_flat_record(model).fact.key) {
        if let Some(other) = read_undeleted(records, &id)?
            && (group_requires_approval(records, &other)?
                || (own_approval, approval(&other)) == (Approval::Pending, Approval::Rejected))
        {
            restricted_versions.push(other);
        }
    }
    records.check_archive_reads()?;

    let is_approved = restricted_versions.iter().any(|other| approval(other) == Approval::Approved);
    match restricted_versions.iter().max_by_key(|other| other.created_ms).filter(|_| !is_approved) {
        Some(other) => Err(Rejection::Invalid(format!(
            "model `{}` has the same files as `{}`, which {}",
            model.id,
            other.id,
            explain_unapproved(other)
        ))),
        None => Ok(()),
    }
}

fn read_undeleted(records: &Records, id: &str) -> Result<Option<RecordOf<Model>>, Rejection> {
    let entry = records.read::<RecordOf<Model>>(KIND_MODEL, id);
    records.check_archive_reads()?;
    let entry = entry.map_err(|error| Rejection::Conflict(error.to_string()))?;
    Ok(entry.map(|(_, model)| model).filter(|model| model.desired_state != DesiredState::Deleted))
}

fn group_requires_approval(records: &Records, model: &RecordOf<Model>) -> Result<bool, Rejection> {
    let group = model_group::read(records, model.name.as_str())?;
    Ok(group.is_some_and(|group| group.spec.requires_approval))
}

/// Explains why a version is not approved, as a phrase that follows the model's name in a message.
pub(super) fn explain_unapproved(model: &RecordOf<Model>) -> String {
    let review = model.status.reviews.last().filter(|review| review.approval == Approval::Rejected);
    let reason =
        review.map_or("is not approved, and its group requires approval".to_owned(), |review| {
            let optional_phrase = |word: &str, text: &str| match text {
                "" => String::new(),
                _ => format!(" {word} {}", quoted(text)),
            };
            format!(
                "was rejected{}{}",
                optional_phrase("by", &review.user),
                optional_phrase("with the reason", &review.reason)
            )
        });
    format!("{reason}: use another version, or run `cluster approve {}`", model.id)
}
