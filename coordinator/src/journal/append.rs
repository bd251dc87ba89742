//! Checks the requests that wait, writes them as one object, and acknowledges them.

use std::collections::HashMap;
use std::time::Duration;

use api::lock;
use api::pb;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tonic::Status;

use super::runs::Admission;
use super::{APPENDS_MAX, Journal, objects};
use crate::leader::attempts::in_time;
use crate::leader::leadership::Leadership;
use crate::rpc::status::leadership_lost;

/// With so many bytes in the journal, it is flushed before its time.
pub(super) const FLUSH_BYTES: usize = 16 << 20;
/// With so many, further points are refused until a flush has succeeded.
const BYTES_MAX: usize = 128 << 20;
/// Longest write of an object.
const WRITE_WAIT: Duration = Duration::from_secs(10);
/// What is known about runs is forgotten after this time, so that it does not grow.
const KNOWN_FOR: Duration = Duration::from_secs(10);

/// A request, and who waits for the answer.
pub(super) struct Append {
    request: pb::LogPointsRequest,
    reply: oneshot::Sender<Result<pb::LogPointsReply, Status>>,
}

impl Journal {
    /// Returns when the points that are not refused are in the store.
    pub(crate) async fn append(
        &self,
        request: pb::LogPointsRequest,
    ) -> Result<pb::LogPointsReply, Status> {
        self.replayed().await?;
        let busy =
            || Status::unavailable("points are logged faster than the store takes them: try again");
        if lock(&self.pending).bytes() >= BYTES_MAX {
            return Err(busy());
        }
        let (reply, answer) = oneshot::channel();
        self.appends.try_send(Append { request, reply }).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => busy(),
            mpsc::error::TrySendError::Closed(_) => leadership_lost(),
        })?;
        answer.await.map_err(|_| leadership_lost())?
    }

    /// Takes points that may be lost with this leader. Readers see them at once, and the store gets them later.
    pub(crate) fn hold(&self, points: pb::RunPoints) {
        lock(&self.pending).hold(points, api::now_ms());
    }

    fn admit(
        &self,
        known: &mut HashMap<String, Admission>,
        points: &pb::RunPoints,
    ) -> Result<(), Status> {
        let run = &points.run;
        // Before the record, to which the latest values may move meanwhile.
        let new = || Admission::new(lock(&self.pending).latest_of(run));
        let admission = known.entry(run.clone()).or_insert_with(new);
        admission.follow(&self.raft.records(), run)?;
        admission.admit(points)
    }

    async fn write(
        &self,
        leadership: &Leadership,
        points: pb::LogPointsRequest,
    ) -> Result<(), Status> {
        let folder = || objects::folder(&self.raft.records());
        if folder().is_none() {
            leadership.name_journal().await?;
        }
        let key = objects::new_key(&folder().ok_or_else(leadership_lost)?, self.term);
        let object = objects::encode(&points);
        let bytes = object.len();
        let written = in_time(WRITE_WAIT, self.store.put(&key, object.into())).await;
        written
            .map_err(|error| Status::unavailable(format!("cannot store the points: {error}")))?;
        lock(&self.pending).add(key, bytes, points.runs);
        if lock(&self.pending).bytes() >= FLUSH_BYTES {
            self.is_large.notify_one();
        }
        // The next leader may have read the journal already. The client then repeats the request there.
        self.raft.confirm().await.map_err(|_| leadership_lost())?;
        let status = self.raft.status();
        (status.is_leader && status.term == self.term).then_some(()).ok_or_else(leadership_lost)
    }
}

/// Answers requests, for ever.
pub(super) async fn run(leadership: Leadership, mut appends: mpsc::Receiver<Append>) {
    let journal = &*leadership.journal;
    let (mut known, mut known_since) = (HashMap::new(), Instant::now());
    let mut waiting = Vec::new();
    while appends.recv_many(&mut waiting, APPENDS_MAX).await > 0 {
        if known_since.elapsed() > KNOWN_FOR {
            (known, known_since) = (HashMap::new(), Instant::now());
        }
        let (mut runs, mut answers) = (Vec::new(), Vec::new());
        for Append { request, reply } in waiting.drain(..) {
            let mut answer = pb::LogPointsReply::default();
            for (place, points) in (0..).zip(request.runs) {
                match journal.admit(&mut known, &points) {
                    Ok(()) if points.points.is_empty() => {}
                    Ok(()) => runs.push(points),
                    Err(status) => {
                        let (code, message) = (status.code().into(), status.message().to_owned());
                        answer.refusals.insert(place, pb::Refusal { code, message });
                    }
                }
            }
            answers.push((reply, answer));
        }
        let written = match runs.is_empty() {
            true => Ok(()),
            false => journal.write(&leadership, pb::LogPointsRequest { runs }).await,
        };
        for (reply, answer) in answers {
            // The caller may have left.
            let _ = reply.send(written.clone().map(|()| answer));
        }
    }
}
