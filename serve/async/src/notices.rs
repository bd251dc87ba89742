//! Notifications: SageMaker's messages for SNS, which go to the webhooks of the triggers that listen to their topic. A notice
//! stays in the store until all of these have it, so each gets it at least once.

use std::collections::{BTreeSet, HashMap};
use std::sync::Mutex;

use api::lock;
use api::now_ms;
use futures::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use store::StoreError;
use tokio::sync::watch;
use tracing::warn;

use crate::cluster::Leader;
use crate::header::{ATTRIBUTES, INFERENCE_ID};
use crate::stored::Queue;
use crate::ticket::{Id, Input, Outcome, Payload, Ticket};

/// Notices that are sent at the same time, and in one round.
const AT_ONCE: usize = 8;
const ROUND_MAX: usize = 1_000;
/// After so many failures, a webhook is not called again in this round.
const FAILURES_MAX: u32 = 20;
/// As for the events of triggers, the pause after a failure doubles from the first to the longest one.
const PAUSES_MS: (u64, u64) = (1_000, 600_000);
/// After this time a notice is given up.
const AGE_MAX_MS: u64 = 24 * 3_600_000;

/// A notification that waits.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Notice {
    topic: String,
    time_ms: u64,
    message: Value,
    /// The triggers whose webhooks have it.
    delivered: BTreeSet<String>,
    /// Why it still waits.
    pub(crate) problem: Option<String>,
}

impl Notice {
    /// `None`: there is no topic for such an outcome.
    pub(crate) fn of(ticket: &Ticket, outcome: &Outcome) -> Option<Self> {
        let (topics, header) = (&ticket.topics, |name: &str| ticket.headers.get(name));
        let (topic, has_body, status, location) = match outcome.reason {
            None => (
                &topics.success,
                topics.with_output,
                "Completed",
                ("outputLocation", &ticket.output),
            ),
            Some(_) => {
                (&topics.error, topics.with_failure, "Failed", ("failureLocation", &ticket.failure))
            }
        };
        let topic = topic.clone()?;
        let body = has_body.then(|| match &outcome.body {
            Payload::Inline(content) => json!({ "content": content, "encoding": "BASE64" }),
            Payload::Pieces { .. } => {
                json!({ "message": "The answer is too large for a notification." })
            }
        });
        let input = if let Input::Location(uri) = &ticket.input { Some(uri) } else { None };
        let time = |ms: u64| {
            jiff::Timestamp::from_millisecond(ms.cast_signed()).map(|it| format!("{it:.3}")).ok()
        };
        let request = present(json!({
            "accept": header("accept"), "contentType": header("content-type"), "customAttributes": header(ATTRIBUTES),
            "endpointName": ticket.endpoint, "inputLocation": input,
        }));
        let message = present(json!({
            "awsRegion": ticket.region,
            "eventTime": time(outcome.time_ms),
            "receivedTime": time(ticket.id.received_ms()),
            "invocationStatus": status,
            "failureReason": outcome.reason,
            "requestParameters": request,
            "responseParameters": present(json!({ "contentType": outcome.content_type, location.0: location.1 })),
            "responseBody": body,
            "inferenceId": header(INFERENCE_ID),
            "eventVersion": "1.0",
            "eventSource": "aws:sagemaker",
            "eventName": "InferenceResult",
        }));
        Some(Self { topic, time_ms: outcome.time_ms, message, delivered: [].into(), problem: None })
    }
}

/// An object without its members that are `null`.
fn present(mut object: Value) -> Value {
    object.as_object_mut().into_iter().for_each(|all| all.retain(|_, member| !member.is_null()));
    object
}

/// Sends the notices of each listing.
pub(crate) async fn deliver(
    leader: &dyn Leader,
    queue: &Queue,
    mut listed: watch::Receiver<Vec<Id>>,
) {
    // The attempts so far, and when the next one is due.
    let mut retries = HashMap::<Id, (u32, u64)>::new();
    while listed.changed().await.is_ok() {
        let mut due = listed.borrow_and_update().clone();
        retries.retain(|id, _| due.binary_search(id).is_ok());
        let (now, retry) = (now_ms(), |id: &Id| retries.get(id).copied().unwrap_or_default());
        due.retain(|id| retry(id).1 <= now);
        due.sort_by_key(retry);
        due.truncate(ROUND_MAX);
        let round = Round { leader, queue, failures: Mutex::default() };
        let attempts = stream::iter(due).map(|id| round.attempt(id)).buffer_unordered(AT_ONCE);
        for id in attempts.collect::<Vec<_>>().await.into_iter().flatten() {
            let (attempts, time_ms) = retries.entry(id).or_default();
            *time_ms = now_ms() + (PAUSES_MS.0 << (*attempts).min(20)).min(PAUSES_MS.1);
            *attempts += 1;
        }
    }
}

struct Round<'a> {
    leader: &'a dyn Leader,
    queue: &'a Queue,
    /// By trigger: their number, and the last one.
    failures: Mutex<HashMap<String, (u32, String)>>,
}

impl Round<'_> {
    /// Returns the notice if it still waits.
    async fn attempt(&self, id: Id) -> Option<Id> {
        let is_over =
            self.send(id).await.inspect_err(|error| warn!(%error, "cannot send a notification"));
        (is_over != Ok(true)).then_some(id)
    }

    async fn send(&self, id: Id) -> Result<bool, StoreError> {
        let key = self.queue.notice(id);
        let Some(stored) = self.queue.get::<Notice>(&key).await? else { return Ok(true) };
        let (mut notice, mut is_held) = (Notice { problem: None, ..stored.clone() }, false);
        let failures = || lock(&self.failures);
        for to in self.leader.subscribers(&notice.topic) {
            let known = failures().get(&to.name).filter(|it| it.0 >= FAILURES_MAX).cloned();
            let problem = match known {
                _ if notice.delivered.contains(&to.name) => continue,
                _ if to.is_paused => "it is paused".to_owned(),
                Some((_, problem)) => problem,
                None => {
                    let body = notice.message.to_string();
                    let Err(problem) = self.leader.deliver(&to, format!("msg_{id}"), body).await
                    else {
                        notice.delivered.insert(to.name);
                        continue;
                    };
                    let mut failures = failures();
                    let failed = failures.entry(to.name.clone()).or_default();
                    *failed = (failed.0 + 1, problem.clone());
                    problem
                }
            };
            is_held |= to.is_paused;
            notice.problem = Some(format!("trigger `{}`: {problem}", to.name));
        }
        match &notice.problem {
            Some(_) if is_held || now_ms() < notice.time_ms + AGE_MAX_MS => {
                if notice != stored {
                    self.queue.put(&key, &notice).await?;
                }
                return Ok(false);
            }
            Some(problem) => warn!(%id, "a notification was given up after a day: {problem}"),
            None => {}
        }
        self.queue.store().delete(&key).await.map(|()| true)
    }
}
