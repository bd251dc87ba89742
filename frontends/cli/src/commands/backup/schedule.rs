//! `cluster backup-schedule` configures the backups that a cluster makes automatically.

use std::collections::BTreeMap;
use std::path::PathBuf;

use api::protocol::command::Precondition;
use api::records::DesiredState;
use api::units::TimeSpan;
use api::{ExitClass, Name};
use clap::{Args, Subcommand};
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::backup::{
    BackupInfo, BackupRetention, BackupSchedule, BackupSpec, KEY_NAME,
};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::json;
use store::StoreError;
use store::repository::read_key;

use super::folder::BackupFolder;
use crate::args::GlobalArgs;
use crate::context::connect;
use crate::error::{CliError, ErrorContext, Result};
use crate::output;

const DEFAULT_SCHEDULE_NAME: &str = "nightly";

/// Subcommands of `cluster backup-schedule`.
#[derive(Debug, Subcommand)]
pub enum BackupScheduleCommand {
    /// Create or change a schedule of encrypted, incremental backups, and make a backup now.
    ///
    /// Options that you omit keep their values. A change deletes no backups, but lists those that
    /// the next backup will delete.
    Set(SetScheduleArgs),
    /// Make a backup now. This also resumes a stopped schedule.
    Run {
        /// The schedule.
        #[arg(default_value = DEFAULT_SCHEDULE_NAME)]
        name: String,
        /// Do not wait for the backup.
        #[arg(long)]
        detach: bool,
    },
}

/// Arguments of `cluster backup-schedule set`.
#[derive(Debug, Args)]
pub struct SetScheduleArgs {
    /// A folder that all coordinators share, or s3://BUCKET/PREFIX. It must be empty at first.
    place: Option<String>,
    /// A file with the key, from `openssl rand -hex 32`. Keep it outside the cluster: nothing can be restored without it.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// The name of the schedule. A cluster can have several.
    #[arg(long, default_value = DEFAULT_SCHEDULE_NAME)]
    name: Name,
    /// When to back up, as a cron expression [initially: "0 3 * * *"].
    #[arg(long, value_name = "EXPRESSION")]
    cron: Option<String>,
    /// The time between two backups, such as 6h. An alternative to --cron.
    #[arg(long, value_name = "TIME", conflicts_with = "cron")]
    every: Option<TimeSpan>,
    /// The time zone for --cron and the --keep options [initially: UTC].
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// Keep the newest N backups [initially: 3].
    #[arg(long, value_name = "N")]
    keep_last: Option<u32>,
    /// Also keep each day's newest backup, for N days [initially: 7].
    #[arg(long, value_name = "N")]
    keep_daily: Option<u32>,
    /// Also keep each week's newest backup, for N weeks [initially: 4].
    #[arg(long, value_name = "N")]
    keep_weekly: Option<u32>,
    /// Also keep each month's newest backup, for N months [initially: 6].
    #[arg(long, value_name = "N")]
    keep_monthly: Option<u32>,
    /// Copy only the records, as `cluster backup --without-store` does.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    without_store: Option<bool>,
    /// Do not wait for the backup.
    #[arg(long)]
    detach: bool,
}

impl SetScheduleArgs {
    /// Creates or updates the schedule. Returns it with the backups known to exist at its location.
    async fn apply(
        self,
        client: &ClusterClient,
    ) -> Result<(RecordOf<BackupSchedule>, Vec<BackupInfo>)> {
        let existing_schedule = match client.record::<BackupSchedule>(self.name.as_str()).await {
            Err(ClientError::NotFound(_)) => None,
            result => Some(result?),
        };
        if existing_schedule.is_none() && (self.place.is_none() || self.key_file.is_none()) {
            return Err(CliError::usage(format!(
                "there is no backup schedule `{}` yet: specify its location and --key-file",
                self.name
            )));
        }

        let default_spec = || BackupSpec {
            destination: String::new(),
            key: String::new(),
            cron: Some("0 3 * * *".into()),
            every: None,
            time_zone: "UTC".into(),
            keep: BackupRetention { last: 3, daily: 7, weekly: 4, monthly: 6 },
            without_store: false,
        };
        let mut spec = existing_schedule.as_ref().map_or_else(default_spec, |it| it.spec.clone());
        if let Some(destination) = self.place {
            let destination = match BackupFolder::local_path(&destination) {
                Some(path) => {
                    std::path::absolute(path).or_usage(&destination)?.display().to_string()
                }
                None => destination,
            };
            destination.trim_end_matches('/').clone_into(&mut spec.destination);
        }

        if let Some(file) = &self.key_file {
            let add_hint = |error: StoreError| {
                CliError::from(error).with_hint("`openssl rand -hex 32` generates a new key")
            };
            spec.key = client.encrypt_secret(KEY_NAME, &read_key(file).map_err(add_hint)?).await?;
        }

        if self.cron.is_some() || self.every.is_some() {
            spec.cron = self.cron;
            spec.every = self.every;
        }
        spec.time_zone = self.time_zone.unwrap_or(spec.time_zone);
        spec.without_store = self.without_store.unwrap_or(spec.without_store);
        spec.keep = BackupRetention {
            last: self.keep_last.unwrap_or(spec.keep.last),
            daily: self.keep_daily.unwrap_or(spec.keep.daily),
            weekly: self.keep_weekly.unwrap_or(spec.keep.weekly),
            monthly: self.keep_monthly.unwrap_or(spec.keep.monthly),
        };

        let precondition = existing_schedule
            .as_ref()
            .map_or(Precondition::Absent, |it| Precondition::Revision(it.revision));
        let update =
            client.apply::<BackupSchedule>(self.name, &spec, BTreeMap::new(), precondition);
        let known_backups = existing_schedule
            .filter(|it| it.spec.destination == spec.destination)
            .map(|it| it.status.backups);
        Ok((update.await?, known_backups.unwrap_or_default()))
    }
}

/// Warns about the `backups` that will be deleted once backups have run at the `upcoming_times`.
/// Returns their numbers.
fn warn_about_deletions(
    spec: &BackupSpec,
    backups: &[BackupInfo],
    upcoming_times: &[u64],
) -> Vec<u64> {
    let expiring_backups = spec.backups_to_delete(backups, upcoming_times);
    if let (Ok(timetable), Some(next_run), false) =
        (spec.parse_schedule(), upcoming_times.last(), expiring_backups.is_empty())
    {
        let next_run = timetable.format_local(*next_run);
        eprintln!(
            "warning: nothing is deleted now, but the next backup, at {next_run}, will delete the following unless you raise a --keep option first:"
        );
        expiring_backups.iter().for_each(|it| {
            eprintln!("  backup {} from {}", it.number, timetable.format_local(it.created_ms))
        });
    }

    expiring_backups.iter().map(|it| it.number).collect()
}

/// Runs a `cluster backup-schedule` subcommand.
pub async fn execute(global: &GlobalArgs, command: BackupScheduleCommand) -> Result<()> {
    // An empty project name means that no project is selected.
    let client = connect(global).await?.in_project("");
    // `known_backups` is `Some` only if the schedule may have changed.
    let (schedule, known_backups, is_detached) = match command {
        BackupScheduleCommand::Run { name, detach } => {
            // An update that changes nothing still creates a new revision, which triggers a backup.
            (client.update::<BackupSchedule, CliError>(&name, |_| Ok(())).await?, None, detach)
        }
        BackupScheduleCommand::Set(args) => {
            let is_detached = args.detach;
            let (schedule, known_backups) = args.apply(&client).await?;
            let known_backups = (!schedule.status.has_run_since_change).then_some(known_backups);
            (schedule, known_backups, is_detached)
        }
    };

    let RecordOf::<BackupSchedule> { id, revision, spec, .. } = schedule;
    let mut json_result = json!({ "name": id, "place": spec.destination });
    // Warn before waiting for the backup, which can take a long time.
    if let Some(known_backups) = known_backups.as_ref().filter(|it| !it.is_empty()) {
        let now = api::now_ms();
        let next_run = spec.parse_schedule().ok().and_then(|it| it.next_after(now)).unwrap_or(now);
        json_result["next_deletes"] =
            json!(warn_about_deletions(&spec, known_backups, &[now, next_run]));
    }

    let progress_message =
        format!("creating a backup in `{}`", output::sanitize(&spec.destination));
    if is_detached {
        let message =
            format!("{progress_message}; `cluster backup-schedule list` shows its progress");
        output::print_result(global, &json_result, &message);
        return Ok(());
    }

    if !global.json {
        eprintln!("{progress_message}; it continues if you interrupt this command");
    }

    let has_finished = |record: &RecordOf<BackupSchedule>| {
        record.status.completed_revision >= revision
            || record.desired_state != DesiredState::Running
    };
    let final_record = client.wait_until(BackupSchedule::NAME, &id, has_finished).await?;
    let Some(status) =
        final_record.map(|it| it.status).filter(|it| it.completed_revision >= revision)
    else {
        let message = format!("backup schedule `{id}` was stopped or deleted in the meantime");
        return Err(CliError::new(ExitClass::Conflict, message));
    };

    // If no backups were known at this location before, the warning could not be given until now.
    if known_backups.is_some_and(|it| it.is_empty()) {
        let next_run = Vec::from_iter(status.next_ms);
        json_result["next_deletes"] =
            json!(warn_about_deletions(&spec, &status.backups, &next_run));
    }
    if let Some((damage, advice)) = status.damage_report() {
        eprintln!("warning: {}; {advice}", output::sanitize(&damage));
    }

    let Some(newest_backup) = status.newest_complete().filter(|_| status.failure.is_none()) else {
        let hint = format!(
            "the schedule is kept and will retry; `cluster backup-schedule run {id}` retries immediately"
        );
        let reason = status.failure.as_deref().unwrap_or_default();
        return Err(CliError::new(ExitClass::Unavailable, output::sanitize(reason)).with_hint(hint));
    };

    let next_run = status
        .next_ms
        .zip(spec.parse_schedule().ok())
        .map(|(next_run, timetable)| timetable.format_local(next_run));
    let message = format!(
        "backup {} has {}, and wrote {}; {} kept, and the next is at {}",
        newest_backup.number,
        output::format_bytes(newest_backup.bytes),
        output::format_bytes(status.bytes_written),
        status.backups.len(),
        next_run.unwrap_or_else(|| "no time".into())
    );
    let BackupRetention { last, daily, weekly, monthly } = spec.keep;
    let message = format!(
        "{message}\nretention: --keep-last {last} --keep-daily {daily} --keep-weekly {weekly} --keep-monthly {monthly}"
    );

    (json_result["number"], json_result["bytes"]) =
        (json!(newest_backup.number), json!(newest_backup.bytes));
    (json_result["written"], json_result["kept"]) =
        (json!(status.bytes_written), json!(status.backups.len()));
    output::print_result(global, &json_result, &message);
    Ok(())
}
