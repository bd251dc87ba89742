//! Backup schedules, and the retention policy that decides which backups are kept.
//!
//! Invariant: a backup that has begun is in the status until its task has ended, so a new leader continues it.

use std::collections::BTreeSet;

use api::records::{Desired, Phase};
use api::units::Span;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::kind::{Kind, Plan, RecordOf, Row};
use super::schedule::{Times, Timing, TimingError, in_utc};
use super::task::TaskType;
use super::view::View;
use crate::decision::{Millis, Refusal};
use crate::records::Records;
use crate::text::quoted;
use crate::transaction::{RecordKey, Write};

/// Makes a backup for the schedule with this id, and deletes those that its rule does not keep.
pub static BACK_UP: TaskType<String, Made> = TaskType::light("make a backup");
/// The name under which the backup key is encrypted.
pub const KEY_NAME: &str = "BACKUP_KEY";
/// The delay before a failed backup is retried, unless the next scheduled time comes first.
const RETRY_MS: u64 = 15 * 60_000;
/// Maximum number of backups that one retention rule can keep, because the status lists them all.
const KEPT_MAX: u32 = 1_000;

/// The `backup-schedule` record kind. Its records belong to no project, and only administrators see
/// them.
#[derive(Debug)]
pub struct BackupSchedule;

/// Where backups go, and when. Applying the record also starts a backup.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupSpec {
    /// An absolute folder or a bucket URI.
    pub place: String,
    /// The backup key, itself encrypted.
    pub key: String,
    /// A cron expression.
    pub cron: Option<String>,
    /// The interval between backups, as an alternative to `cron`.
    pub every: Option<Span>,
    /// The time zone of the schedule, and of the days that `keep` counts.
    pub time_zone: String,
    /// The retention policy.
    pub keep: Keep,
    /// Whether backups contain only the records, without the object store.
    pub without_store: bool,
}

/// Keeps the `last` newest backups, plus the newest of each of the most recent days, weeks and
/// months that have any.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[allow(missing_docs, reason = "each is a number of backups")]
pub struct Keep {
    pub last: u32,
    pub daily: u32,
    pub weekly: u32,
    pub monthly: u32,
}

/// One backup.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Kept {
    /// The backup's sequence number at the destination.
    pub number: u64,
    /// When the backup was made.
    pub created_ms: u64,
    /// Number of bytes that a restore writes.
    pub bytes: u64,
    /// Whether the backup has everything that its records need.
    pub is_whole: bool,
    /// Why the backup cannot be read. If set, the other details are unknown and no rule deletes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<String>,
}

/// The output of [`BACK_UP`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Made {
    /// All backups at the destination, oldest first. The new one is last.
    pub kept: Vec<Kept>,
    /// Number of bytes written for the new backup.
    pub written: u64,
    /// A problem that occurred even though the backup was made.
    pub problem: Option<String>,
}

/// The state of a backup schedule.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupStatus {
    /// When the next backup is due.
    pub next_ms: Option<u64>,
    /// The backup in progress: its start time, and the record's revision at that time.
    pub running: Option<(u64, u64)>,
    /// The record revision of the last finished attempt.
    pub answered: u64,
    /// Why the last attempt failed.
    pub failure: Option<String>,
    /// The bytes that were written for the newest backup.
    pub written: u64,
    /// The backups at the destination, oldest first.
    pub kept: Vec<Kept>,
    /// Whether a backup was made since the spec last changed. The first one deletes no others, so
    /// that a mistake can be corrected.
    pub is_settled: bool,
}

impl BackupSpec {
    /// Returns the backups that would be deleted if new ones were made at the `upcoming` times.
    pub fn doomed<'a>(&self, all: &'a [Kept], coming: &[u64]) -> Vec<&'a Kept> {
        let Ok(times) = self.times() else { return Vec::new() };
        let mut then = all.to_vec();
        for (number, &created_ms) in (all.last().map_or(1, |it| it.number + 1)..).zip(coming) {
            then.push(Kept { number, created_ms, is_whole: true, ..Kept::default() });
        }

        let stay = self.keep.select(&then, &times);
        all.iter().filter(|it| it.damage.is_none() && !stay.contains(&it.number)).collect()
    }

    /// Parses the schedule. The error is a message for the user.
    pub fn times(&self) -> Result<Times, TimingError> {
        let (cron, zone) = (self.cron.as_deref(), self.time_zone.as_str());
        Times::parse(Timing { cron, every: self.every, zone, ..Timing::default() })
    }
}

impl BackupStatus {
    /// Returns the newest complete backup.
    pub fn newest(&self) -> Option<&Kept> {
        self.kept.iter().rfind(|it| it.is_whole)
    }

    /// Returns a message about the first unreadable backup, and advice on fixing it.
    pub fn damage(&self) -> Option<(String, String)> {
        let (number, why) =
            self.kept.iter().find_map(|it| Some((it.number, it.damage.as_ref()?)))?;
        let advice = format!(
            "repair it, or delete `backups/{number:010}` in its place, and run `cluster backup-schedule run`; until then, no piece that it may need is deleted"
        );
        Some((format!("backup {number} cannot be read: {why}"), advice))
    }

    /// Returns whether a backup is still running although the next one is due.
    pub fn is_overdue(&self, now: Millis) -> bool {
        self.running.is_some() && self.next_ms.is_some_and(|next| next < now.0)
    }
}

impl Keep {
    /// Returns the numbers of the backups to keep. `backups` must be sorted oldest first. An
    /// incomplete backup counts towards no rule, and is kept until there is a newer complete one.
    pub fn select(&self, all: &[Kept], times: &Times) -> BTreeSet<u64> {
        let unfinished = all.iter().rev().take_while(|it| !it.is_whole);
        let mut kept: BTreeSet<u64> = unfinished.map(|it| it.number).collect();

        let whole = || all.iter().rev().filter(|it| it.is_whole);
        kept.extend(whole().take(self.last.max(1) as usize).map(|it| it.number));

        for (count, period) in [(self.daily, "%F"), (self.weekly, "%G-%V"), (self.monthly, "%Y-%m")]
        {
            let mut seen = BTreeSet::new();
            let newest = whole().filter(|it| seen.insert(times.format(it.created_ms, period)));
            kept.extend(newest.take(count as usize).map(|it| it.number));
        }
        kept
    }
}

impl Kind for BackupSchedule {
    const NAME: &'static str = "backup-schedule";
    const COLUMNS: &'static [&'static str] = &["place", "newest", "kept", "next"];
    const IS_FOR_ADMINISTRATORS: bool = true;
    const FIRST: [&'static str; 2] = [
        "A backup schedule makes an encrypted, incremental backup of the cluster every night.",
        "openssl rand -hex 32 > backup.key\ncluster backup-schedule set /backups/nightly --key-file backup.key",
    ];
    type Spec = BackupSpec;
    type Status = BackupStatus;

    fn admit(
        record: &mut RecordOf<Self>,
        former: Option<&RecordOf<Self>>,
        view: &View<'_>,
    ) -> Result<(), Refusal> {
        let BackupSpec { place, keep, .. } = &record.spec;
        let refuse = |text: String| Err(Refusal::Invalid(text));
        if record
            .spec
            .times()
            .map_err(|error| Refusal::Invalid(error.to_string()))?
            .after(view.now.0)
            .is_none()
        {
            return refuse("the cron expression matches no time in the future".into());
        }
        if !(place.starts_with('/') || api::spec::buckets::is_object(place)) {
            let expected =
                "expected an absolute folder, or an address such as s3://backups/nightly";
            return refuse(format!("found the place {}, {expected}", quoted(place)));
        }
        if keep.last == 0 || keep.last.max(keep.daily).max(keep.weekly).max(keep.monthly) > KEPT_MAX
        {
            return refuse(format!(
                "each rule can keep up to {KEPT_MAX} backups, and --keep-last at least 1"
            ));
        }

        let all = all(view.records());
        if let Some(other) = all.iter().find(|it| it.id != record.id && it.spec.place == *place) {
            let (id, place) = (&other.id, quoted(place));
            return refuse(format!("backup schedule `{id}` uses {place}: choose another place"));
        }

        if let Some(former) = former.filter(|former| former.spec != record.spec) {
            // The known backups may belong to a different destination.
            let is_same = former.spec.place == *place && former.spec.key == record.spec.key;
            let kept = if is_same { former.status.kept.clone() } else { Vec::new() };
            record.status = BackupStatus { kept, ..BackupStatus::default() };
        }
        Ok(())
    }

    fn row(record: &RecordOf<Self>) -> Row {
        let status = &record.status;
        let (phase, reason) = match (record.desired, &status.failure, status.running) {
            (Desired::Running, Some(why), _) => (Phase::Running, format!("failed: {why}")),
            (Desired::Running, None, Some(_)) => (Phase::Running, "making a backup".into()),
            (Desired::Running, None, None) => (Phase::Running, "waiting for its time".into()),
            _ => (Phase::Stopped, "`cluster backup-schedule run` continues it".into()),
        };

        let times = [("newest", status.newest().map(|it| it.created_ms)), ("next", status.next_ms)];
        let times = times.into_iter().filter_map(|(name, ms)| Some((name, json!(in_utc(ms?)?))));
        Row::new(phase, &reason, record.created_ms, None)
            .with([("place", json!(record.spec.place)), ("kept", json!(status.kept.len()))])
            .with(times)
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &View<'_>) -> Plan {
        let (status, now) = (&mut record.status, view.now.0);
        let (Desired::Running, Ok(times)) = (record.desired, record.spec.times()) else {
            (status.running, status.next_ms) = (None, None);
            return Plan::default();
        };

        let name = |(began, revision): (u64, u64)| format!("{revision}-{began}");
        if let Some(running) = status.running
            && let Some(result) = BACK_UP.result(view, &name(running))
        {
            let (_, revision) = running;
            status.running = None;
            status.answered = revision;
            match result {
                Ok(Made { kept, written, problem }) => {
                    (status.kept, status.written, status.failure) = (kept, written, problem);
                    status.is_settled = true;
                }
                Err(why) => {
                    let retry = now + RETRY_MS;
                    status.next_ms = Some(status.next_ms.map_or(retry, |next| next.min(retry)));
                    status.failure = Some(why);
                }
            }
        }

        let is_due = status.next_ms.is_some_and(|next| next <= now);
        if status.running.is_none() && (is_due || status.answered < record.revision) {
            (status.running, status.next_ms) = (Some((now, record.revision)), times.after(now));
        }

        let tasks = Vec::from_iter(status.running.map(|it| BACK_UP.task(name(it), &record.id)));
        let wake = status.next_ms.filter(|_| tasks.is_empty()).map(Millis);
        Plan { tasks, wake, ..Plan::default() }
    }
}

/// Returns all backup schedules, which are never archived.
pub fn all(records: &Records) -> Vec<RecordOf<BackupSchedule>> {
    let all = records.live(BackupSchedule::NAME, "");
    all.filter_map(|(_, found)| serde_json::from_slice(&found.json).ok()).collect()
}

/// Returns the writes that stop all running schedules after a restore. Otherwise a cluster restored
/// as a test would overwrite the real backups.
pub fn stop_all(records: &Records) -> Vec<Write> {
    let stop = |mut record: RecordOf<BackupSchedule>| {
        record.desired = Desired::Stopped;
        let json = json!(record).to_string().into_bytes();
        Write::Put { key: RecordKey::new(BackupSchedule::NAME, record.id), json }
    };
    all(records).into_iter().filter(|it| it.desired == Desired::Running).map(stop).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_of_each_period_stays() {
        const HOUR: u64 = 3_600_000;
        // Twice a day from Thursday 2026-01-01 to Tuesday 2026-03-10, at 11:30 and 23:30 UTC.
        let backup = |number: u64| Kept {
            number,
            created_ms: 1_767_225_600_000 + number * 12 * HOUR - HOUR / 2,
            is_whole: true,
            ..Kept::default()
        };
        let mut all = Vec::from_iter((1..=138).map(backup));
        let select = |all: &[Kept], zone, [last, daily, weekly, monthly]: [u32; 4]| {
            let timing = Timing { cron: Some("@daily"), zone, ..Timing::default() };
            let times = Times::parse(timing).expect("valid");
            Vec::from_iter(Keep { last, daily, weekly, monthly }.select(all, &times))
        };

        assert_eq!(select(&all, "UTC", [3, 0, 0, 0]), [136, 137, 138]);
        assert_eq!(select(&all, "UTC", [1, 3, 0, 0]), [134, 136, 138]);
        assert_eq!(select(&all, "Europe/Berlin", [1, 3, 0, 0]), [135, 137, 138]);
        assert_eq!(select(&all, "UTC", [1, 0, 3, 9]), [62, 118, 120, 134, 138]);

        (all[135].is_whole, all[137].is_whole) = (false, false);
        assert_eq!(select(&all, "UTC", [2, 0, 0, 0]), [135, 137, 138]);
    }
}
