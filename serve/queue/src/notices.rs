//! Delivers notifications, in the format of SageMaker's SNS messages, to webhooks. A *trigger* is a
//! record that subscribes a webhook to a topic. A pending notification (a *notice*) stays in the
//! store until every webhook has received it, so delivery is at least once.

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

use crate::cluster::LeaderView;
use crate::header::{ATTRIBUTES, INFERENCE_ID};
use crate::storage::Queue;
use crate::ticket::{Payload, RequestId, RequestInput, RequestOutcome, Ticket};

const MAX_CONCURRENT_DELIVERIES: usize = 8;
const MAX_NOTICES_PER_ROUND: usize = 1_000;
/// After this many failures, a webhook is skipped for the rest of the round.
const MAX_FAILURES_PER_ROUND: u32 = 20;
/// The retry delay doubles from this value up to `MAX_RETRY_DELAY_MS`, as it does for other trigger
/// events.
const INITIAL_RETRY_DELAY_MS: u64 = 1_000;
const MAX_RETRY_DELAY_MS: u64 = 600_000;
/// An undelivered notice is dropped after this time.
const MAX_NOTICE_AGE_MS: u64 = 24 * 3_600_000;

/// A notification awaiting delivery.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Notice {
    topic: String,
    time_ms: u64,
    message: Value,
    /// The triggers whose webhooks have received the message.
    #[serde(rename = "delivered")]
    delivered_to: BTreeSet<String>,
    /// The reason why delivery is incomplete.
    pub(crate) problem: Option<String>,
}

impl Notice {
    /// Builds the notification for an outcome. Returns `None` if no topic is configured for it.
    pub(crate) fn for_outcome(ticket: &Ticket, outcome: &RequestOutcome) -> Option<Self> {
        let topics = &ticket.topics;
        let header = |name: &str| ticket.headers.get(name);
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
                json!({ "message": "The response is too large for a notification." })
            }
        });
        let input = if let RequestInput::Location(uri) = &ticket.input { Some(uri) } else { None };
        let format_time = |ms: u64| {
            jiff::Timestamp::from_millisecond(ms.cast_signed()).map(|it| format!("{it:.3}")).ok()
        };

        let request = without_nulls(json!({
            "accept": header("accept"), "contentType": header("content-type"), "customAttributes": header(ATTRIBUTES),
            "endpointName": ticket.endpoint, "inputLocation": input,
        }));
        let message = without_nulls(json!({
            "awsRegion": ticket.region,
            "eventTime": format_time(outcome.time_ms),
            "receivedTime": format_time(ticket.id.received_ms()),
            "invocationStatus": status,
            "failureReason": outcome.reason,
            "requestParameters": request,
            "responseParameters": without_nulls(json!({ "contentType": outcome.content_type, location.0: location.1 })),
            "responseBody": body,
            "inferenceId": header(INFERENCE_ID),
            "eventVersion": "1.0",
            "eventSource": "aws:sagemaker",
            "eventName": "InferenceResult",
        }));
        Some(Self {
            topic,
            time_ms: outcome.time_ms,
            message,
            delivered_to: [].into(),
            problem: None,
        })
    }
}

/// Removes the `null` members of a JSON object.
fn without_nulls(mut object: Value) -> Value {
    object
        .as_object_mut()
        .into_iter()
        .for_each(|members| members.retain(|_, member| !member.is_null()));
    object
}

/// Runs a delivery round each time `listings` provides the IDs of the stored notices.
pub(crate) async fn deliver(
    leader: &dyn LeaderView,
    queue: &Queue,
    mut listings: watch::Receiver<Vec<RequestId>>,
) {
    // For each notice, the number of attempts so far and when the next one is due.
    let mut retries = HashMap::<RequestId, (u32, u64)>::new();
    while listings.changed().await.is_ok() {
        let mut due_ids = listings.borrow_and_update().clone();
        retries.retain(|id, _| due_ids.binary_search(id).is_ok());
        let now = now_ms();
        let retry_state = |id: &RequestId| retries.get(id).copied().unwrap_or_default();
        due_ids.retain(|id| retry_state(id).1 <= now);
        due_ids.sort_by_key(retry_state);
        due_ids.truncate(MAX_NOTICES_PER_ROUND);

        let round = DeliveryRound { leader, queue, failures: Mutex::default() };
        let attempts = stream::iter(due_ids)
            .map(|id| round.attempt(id))
            .buffer_unordered(MAX_CONCURRENT_DELIVERIES);
        for id in attempts.collect::<Vec<_>>().await.into_iter().flatten() {
            let (attempts, time_ms) = retries.entry(id).or_default();
            *time_ms =
                now_ms() + (INITIAL_RETRY_DELAY_MS << (*attempts).min(20)).min(MAX_RETRY_DELAY_MS);
            *attempts += 1;
        }
    }
}

struct DeliveryRound<'a> {
    leader: &'a dyn LeaderView,
    queue: &'a Queue,
    /// For each trigger, the failure count and the last error.
    failures: Mutex<HashMap<String, (u32, String)>>,
}

impl DeliveryRound<'_> {
    /// Attempts delivery, and returns the ID if the notice is still pending.
    async fn attempt(&self, id: RequestId) -> Option<RequestId> {
        let is_finished =
            self.send(id).await.inspect_err(|error| warn!(%error, "cannot send a notification"));
        (is_finished != Ok(true)).then_some(id)
    }

    /// Sends a notice to the webhooks that have not received it. Returns whether it needs no
    /// further attempts.
    async fn send(&self, id: RequestId) -> Result<bool, StoreError> {
        let key = self.queue.notice_key(id);
        let Some(stored_notice) = self.queue.get::<Notice>(&key).await? else { return Ok(true) };
        let mut notice = Notice { problem: None, ..stored_notice.clone() };
        let mut has_paused_subscriber = false;
        let failures = || lock(&self.failures);

        for subscriber in self.leader.subscribers(&notice.topic) {
            let repeated_failure = failures()
                .get(&subscriber.name)
                .filter(|it| it.0 >= MAX_FAILURES_PER_ROUND)
                .cloned();
            let problem = match repeated_failure {
                _ if notice.delivered_to.contains(&subscriber.name) => continue,
                _ if subscriber.is_paused => "it is paused".to_owned(),
                Some((_, problem)) => problem,
                None => {
                    let body = notice.message.to_string();
                    let Err(problem) =
                        self.leader.deliver(&subscriber, format!("msg_{id}"), body).await
                    else {
                        notice.delivered_to.insert(subscriber.name);
                        continue;
                    };
                    let mut failures = failures();
                    let entry = failures.entry(subscriber.name.clone()).or_default();
                    *entry = (entry.0 + 1, problem.clone());
                    problem
                }
            };
            has_paused_subscriber |= subscriber.is_paused;
            notice.problem = Some(format!("trigger `{}`: {problem}", subscriber.name));
        }

        match &notice.problem {
            Some(_) if has_paused_subscriber || now_ms() < notice.time_ms + MAX_NOTICE_AGE_MS => {
                if notice != stored_notice {
                    self.queue.put(&key, &notice).await?;
                }
                return Ok(false);
            }
            Some(problem) => warn!(%id, "gave up on a notification after a day: {problem}"),
            None => {}
        }
        self.queue.store().delete(&key).await.map(|()| true)
    }
}
