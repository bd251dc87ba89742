//! From placed to running: start all ranks, compare their fingerprints, and send each the addresses of the
//! others. Or take over what an earlier leader was starting.

use std::net::SocketAddr;

use api::fingerprint::{Change, change};
use api::ids::{Generation, Name, Step};
use api::protocol::session::ExitCause;
use api::records::{Phase, Placement};

use super::Leader;
use super::engine::leave_gang;
use super::gang::Why;
use super::goodput::count_redone_steps;
use super::index::Job;
use super::presence::Presence;
use super::train::{LEADER_CHANGED, saved_at};
use super::workers::{Stage, Task};
use crate::draft::Draft;
use crate::text::trains_with;

impl Leader {
    /// A starting gang of an earlier leader goes on if every rank has the addresses of its peers. Otherwise it
    /// starts over, which is not a failure.
    pub(super) fn take_over(&mut self, draft: &mut Draft, job: Job<'_>, presence: &Presence) {
        if let Some(place) = presence.away.first() {
            let text = format!("waiting for `{}` to connect to the new leader", place.worker);
            return draft.waits(&job.id, &text);
        }
        // Peers of another generation do not count: the order to join this one was lost.
        let has_peers = |place: &Placement| {
            let task = self.workers.task(&job, place);
            task.is_some_and(|task| task.has_peers && task.generation == job.generation())
        };
        let all_known = presence.missing.is_empty() && presence.lost.is_empty();
        if all_known && presence.present.iter().all(has_peers) {
            return self.run_job(draft, job, None);
        }
        self.start_over(draft, job, LEADER_CHANGED);
    }

    /// Forms a new group from the ranks, or queues the job again if none of them holds a state.
    fn start_over(&mut self, draft: &mut Draft, job: Job<'_>, why: &str) {
        if self.regroup_job(draft, job, Why::Broken(why.to_owned())) {
            return;
        }
        let reason = match job.status.stop_asked {
            true => format!("{why}; stopped {}", saved_at(&job.status)),
            false => format!("{why}; the ranks are started again"),
        };
        let now = self.now;
        self.change(draft, &job, |status| leave_gang(status, Phase::Queued, reason.clone(), now));
        draft.note(&job.id, job.generation(), None, reason);
        self.forget_secret(draft, &job);
    }

    /// Moves a gang that this leader is starting one step further.
    pub(super) fn advance_start(&mut self, draft: &mut Draft, job: Job<'_>, presence: &Presence) {
        let now = self.now;
        // First: a worker that is ordered to start a rank ends what it has of older generations.
        self.repeat_regroup(draft, job);
        for place in &presence.unstarted {
            self.start(draft, &job, place);
        }
        if self.give_up_unresponsive(job, presence)
            || !presence.unstarted.is_empty()
            || !presence.away.is_empty()
        {
            return;
        }
        let tasks = presence.present.iter().map(|place| self.workers.task(&job, place));
        let Some(ranks) = tasks.collect::<Option<Vec<&Task>>>() else { return };
        if ranks.iter().all(|rank| rank.stage == Stage::Running) {
            let step = ranks.iter().filter_map(|rank| rank.step).max();
            return self.run_job(draft, job, step);
        }
        if ranks.len() < job.gang().len() || ranks.iter().all(|rank| rank.has_peers) {
            return;
        }
        let addresses: Vec<SocketAddr> = ranks.iter().filter_map(|rank| rank.address).collect();
        if addresses.len() < ranks.len() {
            let text = format!("{} of {} ranks are ready to connect", addresses.len(), ranks.len());
            return draft.waits(&job.id, &text);
        }
        let unfit = unfit_ranks(job, &presence.present, &ranks);
        let agreement = agree(job, &ranks);
        if !unfit.is_empty() {
            // The job goes on without them and their hosts.
            for (place, reason) in unfit {
                self.exclude(draft, &job.id, &place.worker, &reason);
                if let Some(gang) = self.gangs.get_mut(&job.id) {
                    let cause = ExitCause::NotStarted { reason };
                    gang.exited(place.rank, &place.worker, cause, now);
                }
            }
            return;
        }
        match agreement {
            Agreement::Refused(reason) => {
                self.change(draft, &job, |status| leave_gang(status, Phase::Failed, reason, now));
                self.forget_secret(draft, &job);
            }
            Agreement::Unknown => self.await_fingerprints(draft, job),
            Agreement::Reached { fingerprint, note } => {
                draft.decided(format!("`{}`: all ranks are ready to connect", job.id));
                if job.status.fingerprint.is_none() && !job.is_program() {
                    self.change(draft, &job, |status| status.fingerprint = Some(fingerprint));
                }
                if let Some(note) = note {
                    draft.note(&job.id, job.generation(), None, note);
                }
                self.workers.send_peers(draft, job, &presence.present, &addresses);
            }
        }
    }

    /// A worker's hello says that a rank is ready to connect, but not its fingerprint. The rank reports it
    /// again, unless it did so in a session that is unknown now.
    fn await_fingerprints(&mut self, draft: &mut Draft, job: Job<'_>) {
        let now = self.now;
        let Some(gang) = self.gangs.get_mut(&job.id) else { return };
        let since = *gang.unknown_since.get_or_insert(now);
        if now.since(since) < self.options.lease_ms {
            return draft.waits(&job.id, "waiting for the numeric fingerprint of a rank");
        }
        self.start_over(draft, job, "the numeric fingerprint of a rank was lost");
    }

    /// Repeats orders to join this generation that were lost with a worker's session.
    fn repeat_regroup(&mut self, draft: &mut Draft, job: Job<'_>) {
        for place in job.gang().iter().filter(|place| place.started_as.is_some()) {
            let has_session = self.workers.get(&place.worker).is_some_and(|w| w.session.is_some());
            let task = self.workers.task(&job, place).filter(|_| has_session);
            if task.is_some_and(|task| task.generation != job.generation()) {
                self.order_regroup(draft, job, place, &job.status.reason);
            }
        }
    }

    /// Gives up a member that is still not ready to connect long after the order to join: it hangs, because
    /// ranks look for orders between the blocks of their model. True when there was one.
    fn give_up_unresponsive(&mut self, job: Job<'_>, presence: &Presence) -> bool {
        let now = self.now;
        let min = job.recovery().hang_min.as_millis();
        let Some(gang) = self.gangs.get(&job.id) else { return false };
        let waited = gang.placed_at.map_or(0, |placed| now.since(placed));
        if min == 0 || waited < gang.pace.limit_of_orders(min, job.is_program()) {
            return false;
        }
        let hangs = |place: &&Placement| {
            let task = self.workers.task(&job, place).filter(|_| place.started_as.is_some());
            task.is_some_and(|task| task.stage < Stage::Listening && task.holds_state)
        };
        let Some(place) = presence.present.iter().find(hangs) else { return false };
        let reason = format!("it did not follow the order to reconnect for {} s", waited / 1000);
        if let Some(gang) = self.gangs.get_mut(&job.id) {
            gang.exited(place.rank, &place.worker, ExitCause::Killed { reason }, now);
        }
        true
    }

    /// The job no longer uses this worker, and its followers are told why.
    pub(super) fn exclude(&mut self, draft: &mut Draft, job: &Name, worker: &Name, why: &str) {
        let Some(gang) = self.gangs.get_mut(job) else { return };
        if gang.excluded.exclude(worker) {
            let text = format!("`{worker}` is no longer used for this job: {why}");
            draft.note(job, gang.generation, None, text);
        }
    }

    fn run_job(&mut self, draft: &mut Draft, job: Job<'_>, step: Option<Step>) {
        let now = self.now;
        let must_stop = job.status.stop_asked;
        self.change(draft, &job, |status| {
            status.phase = if must_stop { Phase::Stopping } else { Phase::Running };
            status.reason = match (&status.fails_with, must_stop) {
                (Some(_), _) => {
                    "too many failures; saving a checkpoint before the job fails".into()
                }
                (None, true) => job.last_work().into(),
                (None, false) => trains_with(status.gang.len()),
            };
            if let Some(step) = step {
                count_redone_steps(status, step);
            }
            if let Some(step) = step.filter(|step| *step > status.furthest) {
                // There was progress before the last failure.
                status.furthest = step;
                status.failures = 0;
            }
            status.started_ms.get_or_insert(now.0);
            status.running_since_ms = Some(now.0);
        });
        if job.generation() > Generation(1) {
            // The ranks of the generation before have stopped writing. What they left incomplete needs room.
            draft.collect_garbage(&job.id);
        }
        if must_stop {
            self.repeat_stop(draft, &job);
        }
    }
}

/// Joining ranks whose fingerprint differs from that of the ranks that hold the job's state, and why they
/// cannot take part.
fn unfit_ranks<'a>(
    job: Job<'_>,
    present: &'a [Placement],
    ranks: &[&Task],
) -> Vec<(&'a Placement, String)> {
    let is_strict = job.is_strict();
    let is_new = ranks.iter().all(|task| !task.holds_state);
    let Some(expected) = job.status.fingerprint.as_ref().filter(|_| is_strict && !is_new) else {
        return Vec::new();
    };
    let reason = |(place, task): (&'a Placement, &&Task)| {
        let found = task.fingerprint.as_ref().filter(|_| !task.holds_state);
        let found = found.filter(|found| change(expected, found) == Change::Other)?;
        Some((place, other_fingerprint(found, expected)))
    };
    present.iter().zip(ranks).filter_map(reason).collect()
}

/// Why a process cannot be a rank of a job.
pub(super) fn other_fingerprint(found: &str, expected: &str) -> String {
    format!(
        "its numeric fingerprint is `{found}`, but the job began with `{expected}`: the result would no \
         longer be bit-identical"
    )
}

/// Whether ranks may compute together.
enum Agreement {
    Reached { fingerprint: String, note: Option<String> },
    Refused(String),
    Unknown,
}

/// Compares the ranks' numeric fingerprints with each other and with the job's: results are bit-identical only
/// within one fingerprint.
fn agree(job: Job<'_>, ranks: &[&Task]) -> Agreement {
    let fingerprints = ranks.iter().map(|rank| rank.fingerprint.as_deref());
    let Some(fingerprints) = fingerprints.collect::<Option<Vec<&str>>>() else {
        return Agreement::Unknown;
    };
    let Some(first) = fingerprints.first().copied() else { return Agreement::Unknown };
    let difference = |kind: Change| {
        let differing = fingerprints.iter().zip(0..).find(|(it, _)| change(first, it) == kind);
        let former = job.status.fingerprint.as_deref().filter(|it| change(it, first) == kind);
        match (differing, former) {
            (Some((other, rank)), _) => Some(format!(
                "the numeric fingerprints of ranks 0 and {rank} differ: `{first}` and `{other}`"
            )),
            (None, former) => former.map(|former| {
                format!("the numeric fingerprint is `{first}`, but the job began with `{former}`")
            }),
        }
    };
    let Some(difference) = difference(Change::Other) else {
        let note = difference(Change::Upgrade)
            .map(|it| format!("{it}; an upgrade has changed the last bits of the result"));
        return Agreement::Reached { fingerprint: first.to_owned(), note };
    };
    match job.is_strict() {
        false => Agreement::Reached {
            fingerprint: first.to_owned(),
            note: Some(format!("{difference}; the result is no longer bit-identical")),
        },
        true => Agreement::Refused(format!(
            "{difference}; the result would not be bit-identical: use hosts of one kind, or set \
             parallel.determinism = \"relaxed\""
        )),
    }
}
