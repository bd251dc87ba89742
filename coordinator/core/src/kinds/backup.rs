//! Schedules of backups, and the rule that says which backups are kept.
//!
//! Invariant: a backup that has begun is in the status until its task has ended, so a new leader continues it.

use std::collections::BTreeSet;

use api::records::{Desired, Phase};
use api::units::Span;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::kind::{Kind, Plan, RecordOf, Row};
use super::schedule::{Times, Timing, in_utc};
use super::task::TaskType;
use super::view::View;
use crate::decision::{Millis, Refusal};
use crate::records::Records;
use crate::text::quoted;
use crate::transaction::{RecordKey, Write};

/// Makes a backup for the schedule with this id, and deletes those that its rule does not keep.
pub static BACK_UP: TaskType<String, Made> = TaskType::light("make a backup");
/// The name under which the key of the backups is encrypted.
pub const KEY_NAME: &str = "BACKUP_KEY";
/// After a failure, it is tried again so much later, unless the next time comes first.
const RETRY_MS: u64 = 15 * 60_000;
/// Backups that one rule can keep. The status lists them.
const KEPT_MAX: u32 = 1_000;

/// The kind. Its records belong to no project, and only administrators see them.
#[derive(Debug)]
pub struct BackupSchedule;

/// Where backups go, and when. Each request for the record starts one, too.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupSpec {
    /// An absolute folder, or an address in a bucket.
    pub place: String,
    /// The key of the backups, encrypted.
    pub key: String,
    /// A cron expression.
    pub cron: Option<String>,
    /// Or the time between two backups.
    pub every: Option<Span>,
    /// That of the times, and of the days that `keep` counts.
    pub time_zone: String,
    /// Which ones stay.
    pub keep: Keep,
    /// They have only the records.
    pub without_store: bool,
}

/// A backup stays if it is one of the newest, or the newest of one of the last days, weeks or months that have any.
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
    /// Its number in the place.
    pub number: u64,
    /// When it was made.
    pub created_ms: u64,
    /// What a restore writes.
    pub bytes: u64,
    /// False: it lacks something that its records need.
    pub is_whole: bool,
    /// Why it cannot be read. Then nothing else is known of it, and no rule deletes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<String>,
}

/// The output of [`BACK_UP`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Made {
    /// All in the place, the oldest first. The new one is the last.
    pub kept: Vec<Kept>,
    /// The bytes that were written for it.
    pub written: u64,
    /// What has gone wrong all the same.
    pub problem: Option<String>,
}

/// What has become of the schedule.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupStatus {
    /// The next time.
    pub next_ms: Option<u64>,
    /// The backup that is being made: when it began, and the revision of the record then.
    pub running: Option<(u64, u64)>,
    /// The revision for which the last attempt has ended.
    pub answered: u64,
    /// Why that has failed.
    pub failure: Option<String>,
    /// The bytes that were written for the newest backup.
    pub written: u64,
    /// The backups in the place, the oldest first.
    pub kept: Vec<Kept>,
    /// Whether a backup was made since the last change. The first one deletes no other, so that a mistake can be corrected.
    pub is_settled: bool,
}

impl BackupSpec {
    /// Those of `all` that are deleted if backups are made at the `coming` times.
    pub fn doomed<'a>(&self, all: &'a [Kept], coming: &[u64]) -> Vec<&'a Kept> {
        let Ok(times) = self.times() else { return Vec::new() };
        let mut then = all.to_vec();
        for (number, &created_ms) in (all.last().map_or(1, |it| it.number + 1)..).zip(coming) {
            then.push(Kept { number, created_ms, is_whole: true, ..Kept::default() });
        }
        let stay = self.keep.select(&then, &times);
        all.iter().filter(|it| it.damage.is_none() && !stay.contains(&it.number)).collect()
    }

    /// The error is a message for the user.
    pub fn times(&self) -> Result<Times, String> {
        let (cron, zone) = (self.cron.as_deref(), self.time_zone.as_str());
        Times::parse(Timing { cron, every: self.every, zone, ..Timing::default() })
    }
}

impl BackupStatus {
    /// The newest backup that lacks nothing.
    pub fn newest(&self) -> Option<&Kept> {
        self.kept.iter().rfind(|it| it.is_whole)
    }

    /// Which backup cannot be read, and what to do.
    pub fn damage(&self) -> Option<(String, String)> {
        let (number, why) =
            self.kept.iter().find_map(|it| Some((it.number, it.damage.as_ref()?)))?;
        let advice = format!(
            "repair it, or delete `backups/{number:010}` in its place, and run `cluster backup-schedule run`; until then, no piece that it may need is deleted"
        );
        Some((format!("backup {number} cannot be read: {why}"), advice))
    }

    /// Whether a backup is still being made, although it is time for the next.
    pub fn is_overdue(&self, now: Millis) -> bool {
        self.running.is_some() && self.next_ms.is_some_and(|next| next < now.0)
    }
}

impl Keep {
    /// The numbers of the backups that stay, of `all`, the oldest first. One that is not whole counts for no rule, and stays until
    /// there is a newer whole one.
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
        if record.spec.times().map_err(Refusal::Invalid)?.after(view.now.0).is_none() {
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
            // What is known may be that of another place.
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
            (status.running, status.answered) = (None, running.1);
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

/// All of them. They never leave Raft.
pub fn all(records: &Records) -> Vec<RecordOf<BackupSchedule>> {
    let all = records.live(BackupSchedule::NAME, "");
    all.filter_map(|(_, found)| serde_json::from_slice(&found.json).ok()).collect()
}

/// Stops those that run, for a restore. A cluster that is restored as a test would otherwise replace the real backups.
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
