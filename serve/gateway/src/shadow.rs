//! Sends copies of requests to the shadow variant of an endpoint, and compares its answers with those that the callers get.
//!
//! No caller waits for a copy. Copies have limits of their own, and what exceeds them is skipped and counted.

mod compare;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use api::config::TlsSection;
use api::protocol::tls::TlsError;
use axum::body::{Body, Bytes, HttpBody};
use axum::response::Response;
use futures::StreamExt;
use hyper::body::{Frame, SizeHint};
use tokio::sync::{Semaphore, oneshot};

use self::compare::{Answer, Outcome};
use crate::directory::Shadow;
use crate::forward::{Caller, Failure, Question};
use crate::load::Loads;
use crate::meter::Meter;
use crate::spread::Spread;

/// Copies that run at the same time. One with a larger body counts once for each MiB.
const COPIES_MAX: usize = 128;
/// A shadow that takes longer has failed.
const ANSWER_WAIT: Duration = Duration::from_secs(60);

/// What the copies of all endpoints share.
pub(crate) struct Shadows {
    caller: Caller,
    loads: Loads,
    room: Arc<Semaphore>,
    /// Chooses the requests that are copied.
    spread: Spread,
    meter: Meter,
}

/// A copy that waits for the answer to its original.
pub(crate) struct Copy {
    begun: Instant,
    original: oneshot::Sender<Answer>,
}

impl Shadows {
    pub(crate) fn new(tls: &TlsSection, meter: Meter) -> Result<Arc<Self>, TlsError> {
        let (caller, room) = (Caller::new(tls)?, Arc::new(Semaphore::new(COPIES_MAX)));
        Ok(Arc::new(Self {
            caller,
            loads: Loads::default(),
            room,
            spread: Spread::default(),
            meter,
        }))
    }

    /// Sends a copy of a request with so many bytes, if it is in the share of the shadow.
    pub(crate) fn copy(
        self: &Arc<Self>,
        shadow: Shadow,
        question: &Question,
        bytes: usize,
    ) -> Option<Copy> {
        if self.spread.next(&shadow.workload) >= shadow.share {
            return None;
        }
        let Ok(room) = Arc::clone(&self.room).try_acquire_many_owned(1 + (bytes >> 20) as u32)
        else {
            self.meter.note(&shadow.workload, |it| it.count(Outcome::Skipped.curve()));
            return None;
        };
        let (shadows, question, (original, answered)) =
            (Arc::clone(self), question.clone(), oneshot::channel::<Answer>());
        tokio::spawn(async move {
            let copy = tokio::time::timeout(ANSWER_WAIT, shadows.ask(&shadow, &question)).await;
            drop(question);
            let (outcome, times) = match (answered.await, copy.unwrap_or(Err(Outcome::Failed))) {
                (Err(_), _) => (Outcome::Skipped, None),
                (_, Err(outcome)) => (outcome, None),
                (Ok(original), Ok(copy)) => {
                    let times = [original.took, copy.took];
                    let compared =
                        tokio::task::spawn_blocking(move || original.compare(&copy)).await;
                    (compared.unwrap_or(Outcome::Different), Some(times))
                }
            };
            shadows.meter.note(&shadow.workload, |measures| {
                measures.count(outcome.curve());
                if let Some([original, copy]) = times.filter(|_| outcome != Outcome::Failed) {
                    measures.time("shadow:original", original);
                    measures.time("shadow:copy", copy);
                }
            });
            drop(room);
        });
        Some(Copy { begun: Instant::now(), original })
    }

    async fn ask(&self, shadow: &Shadow, question: &Question) -> Result<Answer, Outcome> {
        let begun = Instant::now();
        let place =
            self.loads.choose(&shadow.replicas, question.model(), begun).ok_or(Outcome::Failed)?;
        let response =
            self.caller.ask(place, question).await.map_err(|(_, failure)| match failure {
                Failure::Refused(_) => Outcome::Skipped,
                _ => Outcome::Failed,
            })?;
        let mut answer = Answer::new(response.status());
        let mut parts = response.into_body().into_data_stream();
        while let Some(part) = parts.next().await {
            answer.add(&part.map_err(|_| Outcome::Failed)?);
        }
        answer.took = begun.elapsed();
        Ok(answer)
    }
}

impl Copy {
    /// The same answer. It is compared when the caller has got all of it.
    pub(crate) fn beside(self, response: Response) -> Response {
        let answer = Answer::new(response.status());
        response
            .map(|inner| Body::new(Watched { inner, seen: Some((answer, self)), has_ended: false }))
    }
}

struct Watched {
    inner: Body,
    seen: Option<(Answer, Copy)>,
    has_ended: bool,
}

impl HttpBody for Watched {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(context));
        match (&frame, &mut self.seen) {
            (Some(Ok(frame)), Some((answer, _))) => {
                frame.data_ref().into_iter().for_each(|it| answer.add(it))
            }
            (Some(_), seen) => *seen = None,
            (None, _) => self.has_ended = true,
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// A body of a known length is not read to its end, only to its last byte.
impl Drop for Watched {
    fn drop(&mut self) {
        let is_whole = self.has_ended || self.inner.is_end_stream();
        if let Some((mut answer, copy)) = self.seen.take().filter(|_| is_whole) {
            answer.took = copy.begun.elapsed();
            // Nobody waits if the gateway stops.
            let _ = copy.original.send(answer);
        }
    }
}
