//! Backup schedules, and the retention policy that decides which backups are kept.
//!
//! Invariant: a backup that has begun is in the status until its task has ended, so a new leader continues it.

use std::collections::BTreeSet;

use api::records::{DesiredState, Phase};
use api::units::TimeSpan;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::kind::{Kind, ListRow, ReconcilePlan, RecordOf};
use super::schedule::{ScheduleTimes, ScheduleTiming, TimingError, format_utc};
use super::task::TaskType;
use super::view::ReconcileView;
use crate::decision::{Millis, Rejection};
use crate::records::Records;
use crate::text::quoted;
use crate::transaction::{RecordKey, RecordWrite};

/// Creates a backup for the schedule with this id, and deletes the backups that fall outside its
/// retention policy.
pub static BACK_UP: TaskType<String, BackupResult> = TaskType::light("make a backup");
/// The secret name used when the backup key is itself encrypted for storage.
pub const KEY_NAME: &str = "BACKUP_KEY";
/// The delay before a failed backup is retried, unless the next scheduled time comes first.
const RETRY_MS: u64 = 15 * 60_000;
/// Maximum number of backups that one retention rule can keep, because the status lists them all.
const MAX_RETAINED: u32 = 1_000;

/// The `backup-schedule` record kind. Its records belong to no project, and only administrators see
/// them.
#[derive(Debug)]
pub struct BackupSchedule;

/// Where backups go, and when. Applying the record also starts a backup.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupSpec {
    /// An absolute folder or a bucket URI.
    #[serde(rename = "place")]
    pub destination: String,
    /// The backup key, itself encrypted.
    pub key: String,
    /// A cron expression.
    pub cron: Option<String>,
    /// The interval between backups, as an alternative to `cron`.
    pub every: Option<TimeSpan>,
    /// The time zone of the schedule, and of the days that `keep` counts.
    pub time_zone: String,
    /// The retention policy.
    pub keep: BackupRetention,
    /// Whether backups contain only the records, without the object store.
    pub without_store: bool,
}

/// Keeps the `last` newest backups, plus the newest of each of the most recent days, weeks and
/// months that have any.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[allow(missing_docs, reason = "each is a number of backups")]
pub struct BackupRetention {
    pub last: u32,
    pub daily: u32,
    pub weekly: u32,
    pub monthly: u32,
}

/// One backup.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct BackupInfo {
    /// The backup's sequence number at the destination.
    pub number: u64,
    /// When the backup was made.
    pub created_ms: u64,
    /// Number of bytes that a restore writes.
    pub bytes: u64,
    /// Whether the backup contains all the stored files that its records refer to.
    #[serde(rename = "is_whole")]
    pub is_complete: bool,
    /// Why the backup cannot be read. If set, the other details are unknown and no rule deletes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<String>,
}

/// The output of [`BACK_UP`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BackupResult {
    /// All backups at the destination, oldest first. The new one is last.
    #[serde(rename = "kept")]
    pub backups: Vec<BackupInfo>,
    /// Number of bytes written for the new backup.
    #[serde(rename = "written")]
    pub bytes_written: u64,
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
    #[serde(rename = "answered")]
    pub completed_revision: u64,
    /// Why the last attempt failed.
    pub failure: Option<String>,
    /// The bytes that were written for the newest backup.
    #[serde(rename = "written")]
    pub bytes_written: u64,
    /// The backups at the destination, oldest first.
    #[serde(rename = "kept")]
    pub backups: Vec<BackupInfo>,
    /// Whether a backup was made since the spec last changed. The first backup after a change
    /// deletes no older ones, which leaves time to correct a mistaken retention policy.
    #[serde(rename = "is_settled")]
    pub has_run_since_change: bool,
}

impl BackupSpec {
    /// Returns the backups that would be deleted if new ones were made at the `upcoming` times.
    pub fn backups_to_delete<'a>(
        &self,
        backups: &'a [BackupInfo],
        upcoming: &[u64],
    ) -> Vec<&'a BackupInfo> {
        let Ok(times) = self.parse_schedule() else { return Vec::new() };
        let mut future_backups = backups.to_vec();
        for (number, &created_ms) in (backups.last().map_or(1, |it| it.number + 1)..).zip(upcoming)
        {
            future_backups.push(BackupInfo {
                number,
                created_ms,
                is_complete: true,
                ..BackupInfo::default()
            });
        }

        let retained = self.keep.select_retained(&future_backups, &times);
        backups.iter().filter(|it| it.damage.is_none() && !retained.contains(&it.number)).collect()
    }

    /// Parses the schedule. The error is a message for the user.
    pub fn parse_schedule(&self) -> Result<ScheduleTimes, TimingError> {
        let cron = self.cron.as_deref();
        let zone = self.time_zone.as_str();
        ScheduleTimes::parse(ScheduleTiming {
            cron,
            every: self.every,
            zone,
            ..ScheduleTiming::default()
        })
    }
}

impl BackupStatus {
    /// Returns the newest complete backup.
    pub fn newest_complete(&self) -> Option<&BackupInfo> {
        self.backups.iter().rfind(|it| it.is_complete)
    }

    /// Returns a message about the first unreadable backup, and advice on fixing it.
    pub fn damage_report(&self) -> Option<(String, String)> {
        let (number, error) =
            self.backups.iter().find_map(|it| Some((it.number, it.damage.as_ref()?)))?;
        let advice = format!(
            "repair it, or delete `backups/{number:010}` at the backup destination, and run `cluster backup-schedule run`; until then, no chunk that it may need is deleted"
        );
        Some((format!("backup {number} cannot be read: {error}"), advice))
    }

    /// Returns whether a backup is still running although the next one is due.
    pub fn is_overdue(&self, now: Millis) -> bool {
        self.running.is_some() && self.next_ms.is_some_and(|next| next < now.0)
    }
}

impl BackupRetention {
    /// Returns the numbers of the backups to keep. `backups` must be sorted oldest first. An
    /// incomplete backup counts towards no rule, and is kept until there is a newer complete one.
    pub fn select_retained(&self, backups: &[BackupInfo], times: &ScheduleTimes) -> BTreeSet<u64> {
        let incomplete = backups.iter().rev().take_while(|it| !it.is_complete);
        let mut retained: BTreeSet<u64> = incomplete.map(|it| it.number).collect();

        let complete_backups = || backups.iter().rev().filter(|it| it.is_complete);
        retained.extend(complete_backups().take(self.last.max(1) as usize).map(|it| it.number));

        // These `strftime` formats identify a day, an ISO week and a month.
        for (count, period_format) in
            [(self.daily, "%F"), (self.weekly, "%G-%V"), (self.monthly, "%Y-%m")]
        {
            let mut seen_periods = BTreeSet::new();
            let newest = complete_backups()
                .filter(|it| seen_periods.insert(times.format(it.created_ms, period_format)));
            retained.extend(newest.take(count as usize).map(|it| it.number));
        }
        retained
    }
}

impl Kind for BackupSchedule {
    const NAME: &'static str = "backup-schedule";
    const COLUMNS: &'static [&'static str] = &["place", "newest", "kept", "next"];
    const IS_FOR_ADMINISTRATORS: bool = true;
    const EMPTY_LIST_HELP: [&'static str; 2] = [
        "A backup schedule creates an encrypted, incremental backup of the cluster every night.",
        "openssl rand -hex 32 > backup.key\ncluster backup-schedule set /backups/nightly --key-file backup.key",
    ];
    type Spec = BackupSpec;
    type Status = BackupStatus;

    fn admit(
        record: &mut RecordOf<Self>,
        previous: Option<&RecordOf<Self>>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        let BackupSpec { destination, keep, .. } = &record.spec;
        let reject = |text: String| Err(Rejection::Invalid(text));
        if record
            .spec
            .parse_schedule()
            .map_err(|error| Rejection::Invalid(error.to_string()))?
            .next_after(view.now.0)
            .is_none()
        {
            return reject("the cron expression matches no time in the future".into());
        }
        if !(destination.starts_with('/') || api::spec::buckets::is_object_uri(destination)) {
            let expected =
                "expected an absolute folder path, or a URI such as s3://backups/nightly";
            return reject(format!("found the destination {}, {expected}", quoted(destination)));
        }
        if keep.last == 0
            || keep.last.max(keep.daily).max(keep.weekly).max(keep.monthly) > MAX_RETAINED
        {
            return reject(format!(
                "each rule can keep up to {MAX_RETAINED} backups, and --keep-last at least 1"
            ));
        }

        let schedules = list_schedules(view.records());
        if let Some(other) =
            schedules.iter().find(|it| it.id != record.id && it.spec.destination == *destination)
        {
            let id = &other.id;
            let destination = quoted(destination);
            return reject(format!(
                "backup schedule `{id}` uses {destination}: choose another destination"
            ));
        }

        if let Some(previous) = previous.filter(|previous| previous.spec != record.spec) {
            // The known backups may belong to a different destination.
            let is_same_destination =
                previous.spec.destination == *destination && previous.spec.key == record.spec.key;
            let backups =
                if is_same_destination { previous.status.backups.clone() } else { Vec::new() };
            record.status = BackupStatus { backups, ..BackupStatus::default() };
        }
        Ok(())
    }

    fn row(record: &RecordOf<Self>) -> ListRow {
        let status = &record.status;
        let (phase, reason) = match (record.desired_state, &status.failure, status.running) {
            (DesiredState::Running, Some(error), _) => (Phase::Running, format!("failed: {error}")),
            (DesiredState::Running, None, Some(_)) => (Phase::Running, "creating a backup".into()),
            (DesiredState::Running, None, None) => {
                (Phase::Running, "waiting for the next scheduled time".into())
            }
            _ => (Phase::Stopped, "`cluster backup-schedule run` resumes it".into()),
        };

        let times = [
            ("newest", status.newest_complete().map(|it| it.created_ms)),
            ("next", status.next_ms),
        ];
        let times =
            times.into_iter().filter_map(|(name, ms)| Some((name, json!(format_utc(ms?)?))));
        ListRow::new(phase, &reason, record.created_ms, None)
            .with_columns([
                ("place", json!(record.spec.destination)),
                ("kept", json!(status.backups.len())),
            ])
            .with_columns(times)
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &ReconcileView<'_>) -> ReconcilePlan {
        let status = &mut record.status;
        let now = view.now.0;
        let (DesiredState::Running, Ok(times)) =
            (record.desired_state, record.spec.parse_schedule())
        else {
            status.running = None;
            status.next_ms = None;
            return ReconcilePlan::default();
        };

        let task_name = |(started_ms, revision): (u64, u64)| format!("{revision}-{started_ms}");
        if let Some(running) = status.running
            && let Some(result) = BACK_UP.result(view, &task_name(running))
        {
            let (_, revision) = running;
            status.running = None;
            status.completed_revision = revision;
            match result {
                Ok(BackupResult { backups, bytes_written, problem }) => {
                    status.backups = backups;
                    status.bytes_written = bytes_written;
                    status.failure = problem;
                    status.has_run_since_change = true;
                }
                Err(error) => {
                    let retry_ms = now + RETRY_MS;
                    status.next_ms =
                        Some(status.next_ms.map_or(retry_ms, |next| next.min(retry_ms)));
                    status.failure = Some(error);
                }
            }
        }

        let is_due = status.next_ms.is_some_and(|next| next <= now);
        // Applying the record raises its revision, which also starts a backup.
        if status.running.is_none() && (is_due || status.completed_revision < record.revision) {
            status.running = Some((now, record.revision));
            status.next_ms = times.next_after(now);
        }

        let tasks =
            Vec::from_iter(status.running.map(|it| BACK_UP.task(task_name(it), &record.id)));
        let wake = status.next_ms.filter(|_| tasks.is_empty()).map(Millis);
        ReconcilePlan { tasks, wake_at: wake, ..ReconcilePlan::default() }
    }
}

/// Returns all backup schedules, which are never archived.
pub fn list_schedules(records: &Records) -> Vec<RecordOf<BackupSchedule>> {
    let entries = records.list_live(BackupSchedule::NAME, "");
    entries.filter_map(|(_, entry)| serde_json::from_slice(&entry.json).ok()).collect()
}

/// Returns the writes that stop all running schedules after a restore. Otherwise a cluster restored
/// as a test would overwrite the real backups.
pub fn stop_all(records: &Records) -> Vec<RecordWrite> {
    let stop = |mut record: RecordOf<BackupSchedule>| {
        record.desired_state = DesiredState::Stopped;
        let json = json!(record).to_string().into_bytes();
        RecordWrite::Put { key: RecordKey::new(BackupSchedule::NAME, record.id), json }
    };
    list_schedules(records)
        .into_iter()
        .filter(|it| it.desired_state == DesiredState::Running)
        .map(stop)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_backup_of_each_period_is_retained() {
        const HOUR: u64 = 3_600_000;
        // Twice a day from Thursday 2026-01-01 to Tuesday 2026-03-10, at 11:30 and 23:30 UTC.
        let backup = |number: u64| BackupInfo {
            number,
            created_ms: 1_767_225_600_000 + number * 12 * HOUR - HOUR / 2,
            is_complete: true,
            ..BackupInfo::default()
        };
        let mut backups = Vec::from_iter((1..=138).map(backup));
        let select = |backups: &[BackupInfo], zone, [last, daily, weekly, monthly]: [u32; 4]| {
            let timing = ScheduleTiming { cron: Some("@daily"), zone, ..ScheduleTiming::default() };
            let times = ScheduleTimes::parse(timing).expect("valid");
            Vec::from_iter(
                BackupRetention { last, daily, weekly, monthly }.select_retained(backups, &times),
            )
        };

        assert_eq!(select(&backups, "UTC", [3, 0, 0, 0]), [136, 137, 138]);
        assert_eq!(select(&backups, "UTC", [1, 3, 0, 0]), [134, 136, 138]);
        assert_eq!(select(&backups, "Europe/Berlin", [1, 3, 0, 0]), [135, 137, 138]);
        assert_eq!(select(&backups, "UTC", [1, 0, 3, 9]), [62, 118, 120, 134, 138]);

        (backups[135].is_complete, backups[137].is_complete) = (false, false);
        assert_eq!(select(&backups, "UTC", [2, 0, 0, 0]), [135, 137, 138]);
    }
}
