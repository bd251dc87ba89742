//! Turns a trigger's queued events into runs or webhook deliveries, oldest first. A failed event is
//! retried later without blocking those behind it.

use api::records::{Desired, Phase};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::event::Event;
use super::{CHAIN_TAG, EVENT_TAG, Failure, TRIGGER_TAG, Target, Trigger, TriggerStatus};
use crate::decision::Millis;
use crate::kinds::kind::{Action, Kind, Plan, RecordOf};
use crate::kinds::schedule::in_utc;
use crate::kinds::starter::{self, LastRun, Overlap};
use crate::kinds::task::TaskType;
use crate::kinds::team::webhooks;
use crate::kinds::view::View;
use crate::text::{clip, quoted};
use crate::transaction::RecordKey;

/// The task that makes one attempt to deliver an event.
pub static DELIVER: TaskType<Delivery, ()> = TaskType::light("call a webhook");
/// The environment variable that gives a command its event's fields as JSON.
const EVENT_VARIABLE: &str = "CLUSTER_EVENT";
/// How many of the oldest events are attempted. This bounds the requests to a receiver that is
/// down.
const TRIED_MAX: usize = 20;
/// The delay after a failed attempt starts at the minimum and doubles up to the maximum.
const BACKOFF_MIN_MS: u64 = 1_000;
const BACKOFF_MAX_MS: u64 = 600_000;
/// With this backoff, using all attempts takes about a day.
const ATTEMPTS_MAX: u32 = 150;
/// How many abandoned events the status keeps.
const FAILURES_MAX: usize = 10;
/// Bounds the loops that the leader cannot see, such as a run that writes the objects for which its trigger waits.
const RUNS_PER_HOUR: u32 = 1_000;
const HOUR_MS: u64 = 3_600_000;

/// The input of [`DELIVER_TASK`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Delivery {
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
    pub rules: Option<Vec<String>>,
}

struct Queue<'a> {
    status: &'a mut TriggerStatus,
    plan: &'a mut Plan,
    now: u64,
}

/// Handles the next due event. Returns the reason if runs are being throttled.
pub(super) fn advance(
    trigger: &mut RecordOf<Trigger>,
    view: &View<'_>,
    plan: &mut Plan,
) -> Option<String> {
    let RecordOf::<Trigger> { id, spec, status, created_ms, revision, .. } = trigger;
    let (now, waiting) = (view.now.0, Event::waiting(view.records(), id));
    let tried = &waiting[..waiting.len().min(TRIED_MAX)];
    // An event that a user has deleted stays while the archive cannot be read. Deleting it again would not remove it.
    let read = |key: &RecordKey| {
        let event = view.get::<RecordOf<Event>>(&key.kind, &key.id);
        event.filter(|event| event.desired == Desired::Running)
    };

    status.waiting = waiting.len();
    status.retries.retain(|id, _| tried.iter().any(|key| key.id == *id));
    let lost = Event::key(id, Event::LOST);
    if let Some(counted) = read(&lost) {
        status.lost += counted.spec.lost.unwrap_or_default();
        plan.actions.push(Action::Delete(lost));
    }

    if spec.paused {
        return None;
    }

    let later = status.retries.values().map(|retry| retry.time_ms).filter(|time| *time > now);
    plan.wake = later.min().map(Millis);
    let retry = |key: &RecordKey| status.retries.get(&key.id);
    let task = |key: &RecordKey| {
        format!("deliver {} {revision} {}", key.id, retry(key).map_or(0, |it| it.attempts))
    };

    // A delivery in progress takes priority over an older event that is due again.
    let has_begun = |key: &&&RecordKey| {
        let task = task(key);
        view.result(&task).is_some() || view.running().any(|name| name == task)
    };
    let is_due = |key: &&&RecordKey| retry(key).is_none_or(|retry| retry.time_ms <= now);
    let key = *tried.iter().find(has_begun).or_else(|| tried.iter().find(is_due))?;
    let (event, name) = (read(key)?, task(key));

    let (facts, mut queue) = (Event::facts(&event), Queue { status, plan, now });
    match &spec.target {
        Target::Webhook { url, secret } => match DELIVER.result(view, &name) {
            Some(Ok(())) => {
                let (phase, reason) = (Phase::Succeeded, "delivered".to_owned());
                let id = Some(event.id.clone());
                queue.status.runs.last = Some(LastRun { id, phase, reason, ended_ms: now });
                queue.status.runs.started += 1;
                queue.remove(key);
            }
            Some(Err(why)) => queue.fail(&event, &why, false),
            None => {
                let hash = blake3::hash(format!("{created_ms} {}", event.id).as_bytes());
                let body =
                    json!({ "type": event.spec.of, "timestamp": facts["time"], "data": facts });
                let (id, body) = (format!("msg_{:.32}", hash.to_hex().as_str()), body.to_string());
                let rules = webhooks::rules(view.records());
                let input = Delivery { url: url.clone(), secret: secret.clone(), id, body, rules };
                queue.plan.tasks.push(DELIVER.task(name, &input));
            }
        },
        Target::Start { run, pass, overlap } => {
            let left_out = match overlap {
                Overlap::Skip if !queue.status.runs.has_room(*overlap) => tried.len(),
                Overlap::Replace => tried.len().min(waiting.len() - 1),
                _ => 0,
            };
            if tried[..left_out].iter().any(|key| read(key).is_none()) {
                return None;
            }
            tried[..left_out].iter().for_each(|key| queue.remove(key));
            queue.status.runs.overlapped += left_out as u64;
            if left_out > 0 {
                return None;
            }

            let hour = Some(queue.status.hour).filter(|(began, _)| now < began + HOUR_MS);
            let (began, started) = hour.unwrap_or((now, 0));
            if started >= RUNS_PER_HOUR {
                queue.plan.wake = Some(Millis(began + HOUR_MS));
                return Some(format!(
                    "it has started {RUNS_PER_HOUR} runs in an hour, and continues at {}",
                    in_utc(began + HOUR_MS).unwrap_or_default()
                ));
            }

            if !queue.status.runs.make_room(*overlap, queue.plan) {
                return None;
            }
            let event_json = json!(facts).to_string();
            match (starter::run(run, pass, &facts, EVENT_VARIABLE, event_json, view), &view.refusal) {
                (Err(why), _) => queue.fail(&event, &why, true),
                (_, Some(why)) => queue.fail(&event, why, false),
                (Ok(run), None) => {
                    let chain =
                        [&event.spec.chain[..], std::slice::from_ref(id)].concat().join(",");
                    let tags = [
                        (TRIGGER_TAG, &*id),
                        (EVENT_TAG, &event.spec.subject),
                        (CHAIN_TAG, &chain),
                    ];
                    let tags = tags.map(|(name, text)| (name.to_owned(), text.clone()));

                    queue.plan.actions.push(run.tagged(tags.into()).into());
                    queue.status.runs.started += 1;
                    queue.status.hour = (began, started + 1);
                    queue.remove(key);
                }
            }
        }
    }
    None
}

impl Queue<'_> {
    fn remove(&mut self, key: &RecordKey) {
        self.plan.actions.push(Action::Delete(key.clone()));
        self.status.retries.remove(&key.id);
        self.status.waiting -= 1;
    }

    /// Schedules a retry of a failed event, or abandons it. `is_final` means that another attempt
    /// would fail too.
    fn fail(&mut self, event: &RecordOf<Event>, why: &str, is_final: bool) {
        let attempts = self.status.retries.get(&event.id).map_or(0, |it| it.attempts) + 1;
        let (subject, time_ms) = (event.spec.subject.clone(), self.now);
        let mut failure = Failure { event: subject, attempts, reason: clip(why), time_ms };

        if !is_final && attempts < ATTEMPTS_MAX {
            failure.time_ms += (BACKOFF_MIN_MS << (attempts - 1).min(20)).min(BACKOFF_MAX_MS);
            self.status.retries.insert(event.id.clone(), failure);
            return;
        }

        self.remove(&RecordKey::new(Event::NAME, &event.id));
        let reason = format!("the event of {} was given up: {why}", quoted(&failure.event));
        self.status.runs.refuse(&reason, self.now);
        self.status.failures.insert(0, failure);
        self.status.failures.truncate(FAILURES_MAX);
    }
}
