//! Records on each model version when endpoints served it, in the same transaction as the endpoint
//! update.

use std::collections::BTreeSet;

use api::ids::Name;
use api::json::convert;
use api::records::{KIND_MODEL, Phase};
use serde_json::Value;

use super::record::{EndpointStatus, VariantState};
use crate::decision::Millis;
use crate::draft::DecisionBuilder;
use crate::kinds::RecordOf;
use crate::kinds::model::{Model, ServingPeriod};
use crate::records::Records;
use crate::transaction::RecordKey;

/// How many recent serving periods a model version keeps. Open periods are never dropped.
const MAX_SERVING_PERIODS: usize = 1_000;

/// Opens and closes serving periods when an endpoint's status changes. A version that is being
/// served stays in the Raft state and is not moved to the archive of old records; see
/// `leader/archive.rs`.
pub(super) fn record_serving_periods(
    draft: &mut DecisionBuilder,
    records: &Records,
    endpoint: &Name,
    [before, after]: [&Value; 2],
    now: Millis,
) {
    let parse_status = |status| convert::<EndpointStatus>(status).unwrap_or_default();
    let before = parse_status(before);
    let after = parse_status(after);

    // `Records` notes each read that needs the archive, which makes the caller wait for that
    // record. Reading through a clone discards the note, so the endpoint update never waits.
    let load_model =
        |id: &str| Some(records.clone().read::<RecordOf<Model>>(KIND_MODEL, id).ok()??.1);
    let served_models = |status: &EndpointStatus| {
        let variants = status.variants.iter().filter(|_| status.phase != Phase::Stopping);
        let ids = variants
            .filter(|it| it.state != VariantState::Failed)
            .map(|it| it.spec.model.to_string());
        // A SageMaker model created from a package is only an alias for that package.
        let package = |id: &str| load_model(id).and_then(|it| it.spec.source.and(it.spec.from));
        ids.flat_map(|id| [package(&id), Some(id)]).flatten().collect::<BTreeSet<String>>()
    };

    let served_before = served_models(&before);
    let served_now = served_models(&after);
    for id in served_before.union(&served_now) {
        let key = RecordKey::new(KIND_MODEL, id);
        let Some(mut version) = draft.pending_value(&key).or_else(|| load_model(id)) else {
            continue;
        };

        let periods = &mut version.status.serving_periods;
        let open_period =
            periods.iter_mut().find(|it| it.endpoint == *endpoint && it.until_ms.is_none());
        match (open_period, served_now.contains(id)) {
            (Some(open_period), false) => open_period.until_ms = Some(now.0),
            (None, true) => {
                // A version that was already served without an open period was deployed by a Cohort
                // release that did not record periods. Use the endpoint's modification time as the
                // start.
                let deployed_ms =
                    Some(after.modified_ms).filter(|it| *it > 0 && served_before.contains(id));
                let endpoint = endpoint.clone();
                let from_ms = deployed_ms.unwrap_or(now.0);
                periods.push(ServingPeriod { endpoint, from_ms, until_ms: None });
            }
            _ => continue,
        }

        let oldest_closed = periods.iter().position(|it| it.until_ms.is_some());
        if let Some(oldest_closed) = oldest_closed.filter(|_| periods.len() > MAX_SERVING_PERIODS) {
            periods.remove(oldest_closed);
        }
        draft.put(key, &version);
    }
}
