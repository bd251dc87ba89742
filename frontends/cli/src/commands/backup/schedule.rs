//! `cluster backup-schedule`: has the cluster make its own backups.

use std::collections::BTreeMap;
use std::path::PathBuf;

use api::protocol::command::Expected;
use api::records::Desired;
use api::units::Span;
use api::{ExitClass, Name};
use clap::{Args, Subcommand};
use coordinator_core::kinds::backup::{BackupSchedule, BackupSpec, KEY_NAME, Keep};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::json;

use super::folder::Folder;
use crate::args::Global;
use crate::context::connect;
use crate::error::{CliError, Context, Result};
use crate::output;

/// The name of a schedule that is given none.
const NAME: &str = "nightly";

/// `cluster backup-schedule …`.
#[derive(Debug, Subcommand)]
pub enum Schedule {
    /// Create or replace a schedule of encrypted, incremental backups, and make the first one.
    Set(Set),
    /// Make a backup now. This also continues a schedule that was stopped.
    Run {
        /// The schedule.
        #[arg(default_value = NAME)]
        name: String,
        /// Do not wait for the backup.
        #[arg(long)]
        detach: bool,
    },
}

/// `cluster backup-schedule set`.
#[derive(Debug, Args)]
pub struct Set {
    /// A folder that all coordinators share, or s3://BUCKET/PREFIX. It must be empty at first.
    place: String,
    /// A file with the key, from `openssl rand -hex 32`. Keep it outside the cluster: nothing can be restored without it.
    #[arg(long, value_name = "FILE")]
    key_file: PathBuf,
    /// The name of the schedule. A cluster can have several.
    #[arg(long, default_value = NAME)]
    name: Name,
    /// The times, as in a crontab.
    #[arg(long, value_name = "EXPRESSION", default_value = "0 3 * * *")]
    cron: String,
    /// Or the time between two backups, such as 6h.
    #[arg(long, value_name = "TIME", conflicts_with = "cron")]
    every: Option<Span>,
    /// The time zone of the times, and of the days that are kept.
    #[arg(long, value_name = "ZONE", default_value = "UTC")]
    time_zone: String,
    /// Keep so many of the newest backups.
    #[arg(long, value_name = "N", default_value_t = 3)]
    keep_last: u32,
    /// Also keep the newest backup of so many days.
    #[arg(long, value_name = "N", default_value_t = 7)]
    keep_daily: u32,
    /// Also keep the newest backup of so many weeks.
    #[arg(long, value_name = "N", default_value_t = 4)]
    keep_weekly: u32,
    /// Also keep the newest backup of so many months.
    #[arg(long, value_name = "N", default_value_t = 6)]
    keep_monthly: u32,
    /// Copy only the records, as `cluster backup --without-store` does.
    #[arg(long)]
    without_store: bool,
    /// Do not wait for the first backup.
    #[arg(long)]
    detach: bool,
}

/// Runs a subcommand.
pub async fn execute(global: &Global, command: Schedule) -> Result<()> {
    let client = connect(global).await?.in_project("");
    let (asked, is_detached) = match command {
        Schedule::Run { name, detach } => {
            (client.update::<BackupSchedule, CliError>(&name, |_| Ok(())).await?, detach)
        }
        Schedule::Set(set) => {
            let place = match Folder::path(&set.place) {
                Some(path) => std::path::absolute(path).or_usage(&set.place)?.display().to_string(),
                None => set.place,
            };
            let (last, daily) = (set.keep_last, set.keep_daily);
            let spec = BackupSpec {
                place: place.trim_end_matches('/').to_owned(),
                key: client.seal(KEY_NAME, &store::repository::read_key(&set.key_file)?).await?,
                cron: Some(set.cron).filter(|_| set.every.is_none()),
                every: set.every,
                time_zone: set.time_zone,
                keep: Keep { last, daily, weekly: set.keep_weekly, monthly: set.keep_monthly },
                without_store: set.without_store,
            };
            let applied =
                client.apply::<BackupSchedule>(set.name, &spec, BTreeMap::new(), Expected::Any);
            (applied.await?, set.detach)
        }
    };
    let RecordOf::<BackupSchedule> { id, revision, spec, .. } = asked;
    let mut document = json!({ "name": id, "place": spec.place });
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
    (document["number"], document["bytes"]) = (json!(made.number), json!(made.bytes));
    (document["written"], document["kept"]) = (json!(status.written), json!(status.kept.len()));
    output::result(global, &document, &text);
    Ok(())
}
