//! Checks the reports of a user's program that is a rank. They are its input, so the program must not be able to name a key
//! of the store, send the leader numbers that it cannot compute with, or crowd out the reports of other tasks.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use api::diagnosis::flight::FLIGHT_ENTRIES_MAX;
use api::protocol::events::{StepMetrics, StepTime};
use api::protocol::session::{FLIGHT_LAST, RankLine, RankReport};
use api::{Generation, Rank, Step};
use tokio::time::{Instant, sleep_until};

use super::exit::clip;
use super::link::Link;

/// Longest line.
pub(super) const LINE_BYTES_MAX: usize = 512 << 10;
/// Reports in one generation that the worker must keep until the leader has them. A rank sends about five.
const FACTS_MAX: u32 = 64;
/// The status of a command has only the first warning.
const WARNINGS_MAX: u32 = 8;
/// Process groups in a flight log.
const GROUPS_MAX: usize = 16;
/// The worker reads at most 10,000 lines or 20 MB a second in the long run. A faster program waits.
const LINE_TIME: Duration = Duration::from_micros(100);
const BYTE_TIME: Duration = Duration::from_nanos(50);
const BURST: Duration = Duration::from_secs(1);
/// Sums and products of such steps and seconds do not overflow.
const STEPS_MAX: u64 = 1 << 40;
const SECONDS_MAX: f64 = 1e6;

/// Checks the reports of one process.
pub(super) struct Screen {
    link: Arc<Link>,
    /// The present generation, and the number of facts in it.
    facts: (Generation, u32),
    warnings: u32,
    /// Until when the lines so far have used up the time for reading.
    used: Instant,
}

impl Screen {
    pub(super) fn new(link: Arc<Link>) -> Self {
        Self { facts: (link.now.generation(), 0), warnings: 0, used: Instant::now(), link }
    }

    /// Waits if the program sends too much. `bytes`: the length of its last line.
    pub(super) async fn pace(&mut self, bytes: usize) {
        let now = Instant::now();
        self.used = self.used.max(now) + LINE_TIME + BYTE_TIME * bytes as u32;
        if self.used > now + BURST {
            sleep_until(self.used - BURST).await;
        }
    }

    /// Limits a report. Returns whether it is of use, or how it violates the protocol.
    pub(super) fn check(&mut self, line: &mut RankLine) -> Result<bool, String> {
        let RankLine { generation, report } = line;
        let (link, now) = (&*self.link, self.link.now.subject());
        if *generation > now.generation {
            return Err(format!("it sent a report of {generation}, but is in {}", now.generation));
        }
        let world_size = link.now.world_size();
        let known = |rank: &Rank| rank.0 < world_size;
        let is_first = now.rank == Rank(0) || *generation < now.generation;
        match report {
            RankReport::Step(metrics) => return limit(metrics, known).map(|()| is_first),
            RankReport::Evaluation(points) | RankReport::Points(points) => {
                return check(points.step).map(|()| true);
            }
            RankReport::Busy { what } => {
                *what = clip(what);
                // A program must not suspend its own time limits.
                if what == RankReport::BUSY_WITH_STORE {
                    what.push_str(" (says the program)");
                }
                return Ok(true);
            }
            RankReport::Warning { text } => {
                (*text, self.warnings) = (clip(text), self.warnings.saturating_add(1));
                return Ok(self.warnings <= WARNINGS_MAX);
            }
            RankReport::Stacks { absent, .. } => {
                *absent = clip(absent);
                return Ok(true);
            }
            RankReport::Flight { request, log } => {
                if let Some(log) = log {
                    // Its key in the store is made of these.
                    (log.generation, log.rank) = (now.generation, now.rank);
                    log.world_size = world_size;
                    // The leader compares each of them with all others.
                    let surplus = log.entries.len().saturating_sub(FLIGHT_ENTRIES_MAX);
                    log.entries.drain(..surplus);
                    log.groups.truncate(GROUPS_MAX);
                    for group in &mut log.groups {
                        group.members.retain(known);
                        group.members.truncate(world_size as usize);
                    }
                }
                if *request != FLIGHT_LAST {
                    let (order, one_less) = (Ordering::Relaxed, |open: u32| open.checked_sub(1));
                    return Ok(link.questions.fetch_update(order, order, one_less).is_ok());
                }
            }
            RankReport::Listening { address, .. } if address.ip() != link.offer.host => {
                let (found, host) = (address.ip(), link.offer.host);
                return Err(format!("it listens on {found}, but must on {host}"));
            }
            RankReport::Listening { fingerprint, .. } | RankReport::Ready { fingerprint } => {
                *fingerprint = clip(fingerprint);
            }
            RankReport::Broken { step, message, blames }
            | RankReport::Failed { damaged: step, message, blames, .. } => {
                step.map(check).transpose()?;
                (*message, *blames) = (clip(message), blames.filter(known));
            }
            RankReport::Running { step } | RankReport::Paused { step } => check(*step)?,
            RankReport::Stopped { step, .. } => {
                check(*step)?;
                link.is_stopped.store(true, Ordering::Relaxed);
            }
            RankReport::Released { step } => {
                check(*step)?;
                link.is_released.store(true, Ordering::Relaxed);
                link.end();
            }
            RankReport::Data { .. }
            | RankReport::Found { .. }
            | RankReport::Measured { .. }
            | RankReport::Answered(_)
            | RankReport::Judged { .. }
            | RankReport::Checkpoint(_)
            | RankReport::Progressed
            | RankReport::Finished(_) => {
                return Err("it sent a report that only its worker may send".into());
            }
        }
        let before = if self.facts.0 == now.generation { self.facts.1 } else { 0 };
        self.facts = (now.generation, before + 1);
        match before < FACTS_MAX {
            true => Ok(true),
            false => {
                Err(format!("it sent more than {FACTS_MAX} reports of its state in {generation}"))
            }
        }
    }
}

fn check(step: Step) -> Result<(), String> {
    match step.0 <= STEPS_MAX {
        true => Ok(()),
        false => Err(format!("it reported step {}, but the limit is {STEPS_MAX}", step.0)),
    }
}

fn limit(metrics: &mut StepMetrics, known: impl Fn(&Rank) -> bool) -> Result<(), String> {
    let StepTime {
        total,
        data,
        compute,
        communication,
        communication_mean,
        communication_total,
        checkpoint,
    } = &mut metrics.time;
    let times = [total, data, compute, communication, communication_total, checkpoint];
    for seconds in times.into_iter().chain(communication_mean) {
        *seconds = seconds.clamp(0.0, SECONDS_MAX);
    }
    metrics.slowest = metrics.slowest.filter(|slowest| known(&slowest.rank));
    check(metrics.step).and(check(metrics.last_step))
}
