//! Turns a trigger's queued events into runs or webhook deliveries, oldest first. A failed event is
//! retried later without blocking those behind it.

use api::records::{DesiredState, Phase};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::event::TriggerEvent;
use super::{
    CHAIN_TAG, EVENT_TAG, EventFailure, TRIGGER_TAG, Trigger, TriggerStatus, TriggerTarget,
};
use crate::decision::Millis;
use crate::kinds::kind::{ChildAction, Kind, ReconcilePlan, RecordOf};
use crate::kinds::schedule::format_utc;
use crate::kinds::starter::{self, LastRun, OverlapPolicy};
use crate::kinds::task::TaskType;
use crate::kinds::team::webhooks;
use crate::kinds::view::ReconcileView;
use crate::text::{quoted, truncate_for_record};
use crate::transaction::RecordKey;

/// The task that makes one attempt to deliver an event.
pub static DELIVER_TASK: TaskType<WebhookDelivery, ()> = TaskType::light("call a webhook");
/// The environment variable that gives a command its event's fields as JSON.
const EVENT_VARIABLE: &str = "CLUSTER_EVENT";
/// Only this many of the oldest events are attempted. This limits the requests sent to a webhook
/// that is down.
const MAX_CANDIDATE_EVENTS: usize = 20;
/// The delay after a failed attempt starts at the minimum and doubles up to the maximum.
const MIN_BACKOFF_MS: u64 = 1_000;
const MAX_BACKOFF_MS: u64 = 600_000;
/// With this backoff, using all attempts takes about a day.
const MAX_ATTEMPTS: u32 = 150;
/// How many abandoned events the status keeps.
const MAX_RECORDED_FAILURES: usize = 10;
/// Limits trigger loops that the leader cannot detect, such as a run that writes objects that its
/// own trigger watches.
const MAX_RUNS_PER_HOUR: u32 = 1_000;
const HOUR_MS: u64 = 3_600_000;

/// The input of [`DELIVER_TASK`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WebhookDelivery {
    /// The webhook's URL.
    pub url: String,
    /// The encrypted key for the signature.
    pub secret: String,
    /// The message id, which is the same for all attempts.
    pub id: String,
    /// The JSON request body.
    pub body: String,
    /// The allowed destinations; see [`webhooks::allowlist`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "rules")]
    pub allowlist: Option<Vec<String>>,
}

struct EventQueue<'a> {
    status: &'a mut TriggerStatus,
    plan: &'a mut ReconcilePlan,
    now: u64,
}

/// Handles the next due event. Returns the reason if runs are being throttled.
pub(super) fn process_next_event(
    trigger: &mut RecordOf<Trigger>,
    view: &ReconcileView<'_>,
    plan: &mut ReconcilePlan,
) -> Option<String> {
    let RecordOf::<Trigger> { id, spec, status, created_ms, revision, .. } = trigger;
    let now = view.now.0;
    let queued_keys = TriggerEvent::queued_keys(view.records(), id);
    let candidates = &queued_keys[..queued_keys.len().min(MAX_CANDIDATE_EVENTS)];
    // Ignore events that are marked as deleted. Their removal is delayed while the record archive
    // is unreadable, and deleting them again would not help.
    let read_event = |key: &RecordKey| {
        let event = view.get::<RecordOf<TriggerEvent>>(&key.kind, &key.id);
        event.filter(|event| event.desired_state == DesiredState::Running)
    };

    status.queued_events = queued_keys.len();
    status.retries.retain(|id, _| candidates.iter().any(|key| key.id == *id));
    let dropped_counter_key = TriggerEvent::key(id, TriggerEvent::DROPPED_NUMBER);
    if let Some(dropped_counter) = read_event(&dropped_counter_key) {
        status.dropped_events += dropped_counter.spec.dropped_count.unwrap_or_default();
        plan.actions.push(ChildAction::Delete(dropped_counter_key));
    }

    if spec.paused {
        return None;
    }

    let future_retry_times =
        status.retries.values().map(|retry| retry.time_ms).filter(|time| *time > now);
    plan.wake_at = future_retry_times.min().map(Millis);
    let retry_for = |key: &RecordKey| status.retries.get(&key.id);
    let task_name_for = |key: &RecordKey| {
        format!("deliver {} {revision} {}", key.id, retry_for(key).map_or(0, |it| it.attempts))
    };

    // A delivery in progress takes priority over an older event that is due again.
    let has_started = |key: &&&RecordKey| {
        let task_name = task_name_for(key);
        view.task_result(&task_name).is_some() || view.running_tasks().any(|name| name == task_name)
    };
    let is_due = |key: &&&RecordKey| retry_for(key).is_none_or(|retry| retry.time_ms <= now);
    let key = *candidates.iter().find(has_started).or_else(|| candidates.iter().find(is_due))?;
    let event = read_event(key)?;
    let task_name = task_name_for(key);

    let fields = TriggerEvent::fields(&event);
    let mut queue = EventQueue { status, plan, now };
    match &spec.target {
        TriggerTarget::Webhook { url, secret } => match DELIVER_TASK.result(view, &task_name) {
            Some(Ok(())) => {
                let phase = Phase::Succeeded;
                let reason = "delivered".to_owned();
                let id = Some(event.id.clone());
                queue.status.runs.last = Some(LastRun { id, phase, reason, ended_ms: now });
                queue.status.runs.started_count += 1;
                queue.remove(key);
            }
            // A delivery error is not permanent (`false`), so the event is retried.
            Some(Err(error)) => queue.record_failure(&event, &error, false),
            None => {
                let hash = blake3::hash(format!("{created_ms} {}", event.id).as_bytes());
                let body = json!({ "type": event.spec.event_type, "timestamp": fields["time"], "data": fields });
                let id = format!("msg_{:.32}", hash.to_hex().as_str());
                let body = body.to_string();
                let allowlist = webhooks::allowlist(view.records());
                let input = WebhookDelivery {
                    url: url.clone(),
                    secret: secret.clone(),
                    id,
                    body,
                    allowlist,
                };
                queue.plan.tasks.push(DELIVER_TASK.task(task_name, &input));
            }
        },
        TriggerTarget::Start { run, bindings, overlap } => {
            let skip_count = match overlap {
                OverlapPolicy::Skip if !queue.status.runs.can_start(*overlap) => candidates.len(),
                OverlapPolicy::Replace => candidates.len().min(queued_keys.len() - 1),
                _ => 0,
            };
            if candidates[..skip_count].iter().any(|key| read_event(key).is_none()) {
                return None;
            }
            candidates[..skip_count].iter().for_each(|key| queue.remove(key));
            queue.status.runs.overlap_skips += skip_count as u64;
            if skip_count > 0 {
                return None;
            }

            let rate_window = Some(queue.status.hourly_runs)
                .filter(|(window_start_ms, _)| now < window_start_ms + HOUR_MS);
            let (window_start_ms, runs_in_window) = rate_window.unwrap_or((now, 0));
            if runs_in_window >= MAX_RUNS_PER_HOUR {
                queue.plan.wake_at = Some(Millis(window_start_ms + HOUR_MS));
                return Some(format!(
                    "it has started {MAX_RUNS_PER_HOUR} runs in an hour, and will continue at {}",
                    format_utc(window_start_ms + HOUR_MS).unwrap_or_default()
                ));
            }

            if !queue.status.runs.prepare_start(*overlap, queue.plan) {
                return None;
            }
            let event_json = json!(fields).to_string();
            match (
                starter::build_run(run, bindings, &fields, EVENT_VARIABLE, event_json, view),
                &view.rejection,
            ) {
                // A run that cannot be built is a permanent failure (`true`). A rejection is
                // retried.
                (Err(error), _) => queue.record_failure(&event, &error, true),
                (_, Some(error)) => queue.record_failure(&event, error, false),
                (Ok(run), None) => {
                    let chain =
                        [&event.spec.chain[..], std::slice::from_ref(id)].concat().join(",");
                    let tags = [
                        (TRIGGER_TAG, &*id),
                        (EVENT_TAG, &event.spec.subject),
                        (CHAIN_TAG, &chain),
                    ];
                    let tags = tags.map(|(name, value)| (name.to_owned(), value.clone()));

                    queue.plan.actions.push(run.with_tags(tags.into()).into());
                    queue.status.runs.started_count += 1;
                    queue.status.hourly_runs = (window_start_ms, runs_in_window + 1);
                    queue.remove(key);
                }
            }
        }
    }
    None
}

impl EventQueue<'_> {
    fn remove(&mut self, key: &RecordKey) {
        self.plan.actions.push(ChildAction::Delete(key.clone()));
        self.status.retries.remove(&key.id);
        self.status.queued_events -= 1;
    }

    /// Schedules a retry of a failed event, or abandons it. `is_permanent` means that another
    /// attempt would fail too.
    fn record_failure(&mut self, event: &RecordOf<TriggerEvent>, error: &str, is_permanent: bool) {
        let attempts = self.status.retries.get(&event.id).map_or(0, |it| it.attempts) + 1;
        let subject = event.spec.subject.clone();
        let time_ms = self.now;
        let mut failure =
            EventFailure { event: subject, attempts, reason: truncate_for_record(error), time_ms };

        if !is_permanent && attempts < MAX_ATTEMPTS {
            failure.time_ms += (MIN_BACKOFF_MS << (attempts - 1).min(20)).min(MAX_BACKOFF_MS);
            self.status.retries.insert(event.id.clone(), failure);
            return;
        }

        self.remove(&RecordKey::new(TriggerEvent::NAME, &event.id));
        let reason = format!("the event from {} was dropped: {error}", quoted(&failure.event));
        self.status.runs.record_rejection(&reason, self.now);
        self.status.failures.insert(0, failure);
        self.status.failures.truncate(MAX_RECORDED_FAILURES);
    }
}
