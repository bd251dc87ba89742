//! Records on each model version when endpoints served it, in the same transaction as the endpoint
//! update.

use std::collections::BTreeSet;

use api::ids::Name;
use api::json::convert;
use api::records::{KIND_MODEL, Phase};
use serde_json::Value;

use super::record::{EndpointStatus, VariantState};
use crate::decision::Millis;
use crate::draft::Draft;
use crate::kinds::RecordOf;
use crate::kinds::model::{Model, Served};
use crate::records::Records;
use crate::transaction::RecordKey;

/// How many recent serving periods a model version keeps. Open periods are never dropped.
const SERVED_MAX: usize = 1_000;

/// Opens and closes serving periods when an endpoint's status changes. Served versions are in Raft;
/// see `leader/archive.rs`.
pub(super) fn note(
    draft: &mut Draft,
    records: &Records,
    endpoint: &Name,
    [before, after]: [&Value; 2],
    now: Millis,
) {
    let read = |status| convert::<EndpointStatus>(status).unwrap_or_default();
    let (before, after) = (read(before), read(after));

    // The clone tracks archive misses separately, so the endpoint does not wait for the archive.
    let stored = |id: &str| Some(records.clone().read::<RecordOf<Model>>(KIND_MODEL, id).ok()??.1);
    let served = |status: &EndpointStatus| {
        let all = status.variants.iter().filter(|_| status.phase != Phase::Stopping);
        let ids =
            all.filter(|it| it.state != VariantState::Failed).map(|it| it.spec.model.to_string());
        // A SageMaker model created from a package is only an alias for that package.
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
                // If the version was already being served, an earlier Cohort release deployed it.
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
