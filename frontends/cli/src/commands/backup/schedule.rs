//! `cluster backup-schedule` configures the backups that a cluster makes automatically.

use std::collections::BTreeMap;
use std::path::PathBuf;

use api::protocol::command::Expected;
use api::records::Desired;
use api::units::Span;
use api::{ExitClass, Name};
use clap::{Args, Subcommand};
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::backup::{BackupSchedule, BackupSpec, KEY_NAME, Keep, Kept};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::json;
use store::StoreError;
use store::repository::read_key;

use super::folder::Folder;
use crate::args::Global;
use crate::context::connect;
use crate::error::{CliError, Context, Result};
use crate::output;

const NAME: &str = "nightly";

/// Subcommands of `cluster backup-schedule`.
#[derive(Debug, Subcommand)]
pub enum Schedule {
    /// Create or change a schedule of encrypted, incremental backups, and make a backup now.
    ///
    /// Options that you omit keep their values. A change deletes no backups, but lists those that
    /// the next backup will delete.
    Set(Set),
    /// Make a backup now. This also resumes a stopped schedule.
    Run {
        /// The schedule.
        #[arg(default_value = NAME)]
        name: String,
        /// Do not wait for the backup.
        #[arg(long)]
        detach: bool,
    },
}

/// Arguments of `cluster backup-schedule set`.
#[derive(Debug, Args)]
pub struct Set {
    /// A folder that all coordinators share, or s3://BUCKET/PREFIX. It must be empty at first.
    place: Option<String>,
    /// A file with the key, from `openssl rand -hex 32`. Keep it outside the cluster: nothing can be restored without it.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// The name of the schedule. A cluster can have several.
    #[arg(long, default_value = NAME)]
    name: Name,
    /// When to back up, as a cron expression [initially: "0 3 * * *"].
    #[arg(long, value_name = "EXPRESSION")]
    cron: Option<String>,
    /// The time between two backups, such as 6h. An alternative to --cron.
    #[arg(long, value_name = "TIME", conflicts_with = "cron")]
    every: Option<Span>,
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

impl Set {
    /// Creates or updates the schedule. Returns it with the backups known to exist at its location.
    async fn apply(self, client: &ClusterClient) -> Result<(RecordOf<BackupSchedule>, Vec<Kept>)> {
        let former = match client.record::<BackupSchedule>(self.name.as_str()).await {
            Err(ClientError::NotFound(_)) => None,
            found => Some(found?),
        };
        if former.is_none() && (self.place.is_none() || self.key_file.is_none()) {
            return Err(CliError::usage(format!(
                "there is no backup schedule `{}` yet: give its place and --key-file",
                self.name
            )));
        }

        let first = || BackupSpec {
            place: String::new(),
            key: String::new(),
            cron: Some("0 3 * * *".into()),
            every: None,
            time_zone: "UTC".into(),
            keep: Keep { last: 3, daily: 7, weekly: 4, monthly: 6 },
            without_store: false,
        };
        let mut spec = former.as_ref().map_or_else(first, |it| it.spec.clone());
        if let Some(place) = self.place {
            let place = match Folder::path(&place) {
                Some(path) => std::path::absolute(path).or_usage(&place)?.display().to_string(),
                None => place,
            };
            place.trim_end_matches('/').clone_into(&mut spec.place);
        }

        if let Some(file) = &self.key_file {
            let hint = |error: StoreError| {
                CliError::from(error).with_hint("`openssl rand -hex 32` makes a new one")
            };
            spec.key = client.seal(KEY_NAME, &read_key(file).map_err(hint)?).await?;
        }

        if self.cron.is_some() || self.every.is_some() {
            (spec.cron, spec.every) = (self.cron, self.every);
        }
        spec.time_zone = self.time_zone.unwrap_or(spec.time_zone);
        spec.without_store = self.without_store.unwrap_or(spec.without_store);
        spec.keep = Keep {
            last: self.keep_last.unwrap_or(spec.keep.last),
            daily: self.keep_daily.unwrap_or(spec.keep.daily),
            weekly: self.keep_weekly.unwrap_or(spec.keep.weekly),
            monthly: self.keep_monthly.unwrap_or(spec.keep.monthly),
        };

        let expected =
            former.as_ref().map_or(Expected::Absent, |it| Expected::Revision(it.revision));
        let applied = client.apply::<BackupSchedule>(self.name, &spec, BTreeMap::new(), expected);
        let known = former.filter(|it| it.spec.place == spec.place).map(|it| it.status.kept);
        Ok((applied.await?, known.unwrap_or_default()))
    }
}

/// Warns about the `backups` that will be deleted once backups have run at the `upcoming_times`.
/// Returns their numbers.
fn warn_of_deletions(spec: &BackupSpec, all: &[Kept], coming: &[u64]) -> Vec<u64> {
    let doomed = spec.doomed(all, coming);
    if let (Ok(times), Some(next), false) = (spec.times(), coming.last(), doomed.is_empty()) {
        let next = times.show(*next);
        eprintln!(
            "warning: nothing is deleted now, but the next backup, at {next}, deletes these, unless you raise a --keep option before:"
        );
        doomed
            .iter()
            .for_each(|it| eprintln!("  backup {} of {}", it.number, times.show(it.created_ms)));
    }

    doomed.iter().map(|it| it.number).collect()
}

/// Runs a `cluster backup-schedule` subcommand.
pub async fn execute(global: &Global, command: Schedule) -> Result<()> {
    let client = connect(global).await?.in_project("");
    // `known_backups` is `Some` only if the schedule may have changed.
    let (asked, known, is_detached) = match command {
        Schedule::Run { name, detach } => {
            (client.update::<BackupSchedule, CliError>(&name, |_| Ok(())).await?, None, detach)
        }
        Schedule::Set(set) => {
            let is_detached = set.detach;
            let (asked, known) = set.apply(&client).await?;
            let known = (!asked.status.is_settled).then_some(known);
            (asked, known, is_detached)
        }
    };

    let RecordOf::<BackupSchedule> { id, revision, spec, .. } = asked;
    let mut document = json!({ "name": id, "place": spec.place });
    // Warn before waiting for the backup, which can take a long time.
    if let Some(known) = known.as_ref().filter(|it| !it.is_empty()) {
        let now = api::now_ms();
        let next = spec.times().ok().and_then(|it| it.after(now)).unwrap_or(now);
        document["next_deletes"] = json!(warn_of_deletions(&spec, known, &[now, next]));
    }

    let begun = format!("making a backup in `{}`", output::cell(&spec.place));
    if is_detached {
        let text = format!("{begun}; `cluster backup-schedule list` says how it goes");
        output::result(global, &document, &text);
        return Ok(());
    }

    if !global.json {
        eprintln!("{begun}; it goes on if you interrupt this command");
    }

    let has_ended = |it: &RecordOf<BackupSchedule>| {
        it.status.answered >= revision || it.desired != Desired::Running
    };
    let ended = client.wait_until(BackupSchedule::NAME, &id, has_ended).await?;
    let Some(status) = ended.map(|it| it.status).filter(|it| it.answered >= revision) else {
        let text = format!("backup schedule `{id}` was stopped or deleted meanwhile");
        return Err(CliError::new(ExitClass::Conflict, text));
    };

    if known.is_some_and(|it| it.is_empty()) {
        let next = Vec::from_iter(status.next_ms);
        document["next_deletes"] = json!(warn_of_deletions(&spec, &status.kept, &next));
    }
    if let Some((found, advice)) = status.damage() {
        eprintln!("warning: {}; {advice}", output::cell(&found));
    }

    let Some(made) = status.newest().filter(|_| status.failure.is_none()) else {
        let hint = format!(
            "the schedule stays, and tries again; `cluster backup-schedule run {id}` does so at once"
        );
        let why = status.failure.as_deref().unwrap_or_default();
        return Err(CliError::new(ExitClass::Unavailable, output::cell(why)).with_hint(hint));
    };

    let next = status.next_ms.zip(spec.times().ok()).map(|(next, times)| times.show(next));
    let text = format!(
        "backup {} has {}, and wrote {}; {} kept, and the next is at {}",
        made.number,
        output::bytes(made.bytes),
        output::bytes(status.written),
        status.kept.len(),
        next.unwrap_or_else(|| "no time".into())
    );
    let Keep { last, daily, weekly, monthly } = spec.keep;
    let text = format!(
        "{text}\nits rules: --keep-last {last} --keep-daily {daily} --keep-weekly {weekly} --keep-monthly {monthly}"
    );

    (document["number"], document["bytes"]) = (json!(made.number), json!(made.bytes));
    (document["written"], document["kept"]) = (json!(status.written), json!(status.kept.len()));
    output::result(global, &document, &text);
    Ok(())
}
