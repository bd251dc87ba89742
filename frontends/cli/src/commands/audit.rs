//! `cluster audit` searches and verifies the hash-chained audit log. `cluster renew-key` rotates
//! the store's encryption key.

mod follow;

use std::path::PathBuf;

use api::ExitClass;
use api::audit::{AuditActor, AuditEntry, AuditEvent, AuditFilter, AuditOutcome, AuditPage};
use api::protocol::command::Command;
use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use serde_json::json;
use store::Store;

use self::follow::AuditFollower;
use super::logs::{EndTime, parse_time};
use crate::args::GlobalArgs;
use crate::context::{ClusterAccess, connect};
use crate::error::{CliError, Result};
use crate::output;
use crate::reader::RecordReader;

/// The maximum number of integrity problems to print.
const MAX_PRINTED_PROBLEMS: usize = 20;

/// Arguments of `cluster audit`.
#[derive(Debug, Args)]
pub struct AuditArgs {
    /// Only entries that have this text in any field.
    text: Option<String>,
    /// Only entries of this user, key or job.
    #[arg(long)]
    user: Option<String>,
    /// Only this action, such as `submit`, `delete` or `PutObject`.
    #[arg(long)]
    action: Option<String>,
    /// Only entries whose target contains this text, such as `job/digits` or `s3://data/`.
    #[arg(long)]
    target: Option<String>,
    /// Only changes, or only rejected requests.
    #[arg(long, value_parser = PossibleValuesParser::new(["changed", "refused"])
        .try_map(|name| AuditOutcome::from_name(&name).ok_or("no outcome")))]
    outcome: Option<AuditOutcome>,
    /// Start at this time: `10m` (ago), `14:30` or `2026-03-01T14:30`. Without an offset it is UTC,
    /// as in the output.
    #[arg(long, value_name = "TIME", value_parser = |text: &str| parse_time(text, api::now_ms()))]
    since: Option<u64>,
    /// End before this time.
    #[arg(long, value_name = "TIME", value_parser = |text: &str| EndTime::parse(text, api::now_ms()))]
    until: Option<EndTime>,
    /// Print the newest N entries that match.
    #[arg(long, short = 'n', value_name = "N", default_value_t = 100)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Keep printing new entries, even across leader changes.
    #[arg(long, short, conflicts_with = "until")]
    follow: bool,
    /// Print all entries since the last call with this file, and save the new position in it.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["until", "limit"])]
    cursor: Option<PathBuf>,
    /// Check that no entry of the whole log was changed or removed.
    #[arg(long, conflicts_with_all = ["text", "user", "action", "target", "outcome", "since", "until", "limit", "follow", "cursor"])]
    verify: bool,
}

/// Runs `cluster audit`.
pub async fn audit(global: &GlobalArgs, args: AuditArgs) -> Result<()> {
    let until_ms = args.until.map(|until| until.resolve_ms(args.since));
    if args.since.zip(until_ms).is_some_and(|(since, until)| since >= until) {
        return Err(CliError::usage("--since must be earlier than --until"));
    }

    // Connect without --project, which may name a project that has been removed.
    let without_project = GlobalArgs { project: None, ..global.clone() };
    if args.verify {
        let client = RecordReader::find(&without_project).await?;
        // A request without a filter verifies the whole log.
        let AuditPage { head, problems, entries: notes, .. } = client.audit(None).await?;
        let format_note =
            |AuditEntry { event, .. }: &AuditEntry| format!("`{}`: {}", event.target, event.detail);
        let notes: Vec<String> = notes.iter().rev().map(format_note).collect();
        notes.iter().for_each(|note| eprintln!("note: {}", output::sanitize(note)));

        let entry_count = head.number;
        let hash = &head.hash;
        if global.json {
            let is_intact = problems.is_empty();
            output::print_json(
                &json!({ "ok": is_intact, "entries": entry_count, "hash": hash, "problems": problems, "notes": notes }),
            );
        } else if entry_count == 0 {
            output::print_line("the store has no entries of the audit log yet");
        } else if problems.is_empty() {
            output::print_line(&format!(
                "the audit log is intact up to entry {entry_count}, which has the hash {hash}"
            ));
        }
        return check_integrity(&problems).map_err(CliError::mark_reported_in_result);
    }

    let limit = args.limit as usize;
    let filter = AuditFilter {
        user: args.user.unwrap_or_default(),
        project: global.project.as_ref().map(ToString::to_string).unwrap_or_default(),
        action: args.action.unwrap_or_default(),
        target: args.target.unwrap_or_default(),
        text: args.text.unwrap_or_default(),
        outcome: args.outcome,
        since_ms: args.since.unwrap_or(0),
        until_ms,
        before: None,
        after: None,
        // One extra entry reveals whether there are older matches.
        limit: limit + 1,
    };
    let print_if_matching = |entry: &AuditEntry| {
        if filter.matches(entry) {
            output::print_result(global, entry, &output::sanitize(&format_row(entry).join("  ")));
        }
    };

    if args.follow {
        // Require a running cluster. Following a stopped cluster would keep its files open, so it
        // could not start.
        let client = connect(&without_project).await?;
        if let Some(cursor) = &args.cursor {
            return AuditFollower::from_cursor_file(&client, cursor)?
                .follow(print_if_matching)
                .await;
        }

        let newest_entry = client
            .audit(Some(AuditFilter { limit: 1, ..AuditFilter::default() }))
            .await?
            .entries
            .pop();
        let before = Some(newest_entry.as_ref().map_or(0, |it| it.number) + 1);
        let recent_page =
            client.audit(Some(AuditFilter { before, limit, ..filter.clone() })).await?;
        recent_page.entries.iter().rev().for_each(print_if_matching);
        check_integrity(&recent_page.problems)?;
        return AuditFollower::starting_after(&client, newest_entry)
            .follow(print_if_matching)
            .await;
    }

    let client = RecordReader::find(&without_project).await?;
    if let Some(cursor) = &args.cursor {
        return AuditFollower::from_cursor_file(&client, cursor)?.catch_up(print_if_matching).await;
    }

    let AuditPage { mut entries, problems, .. } = client.audit(Some(filter)).await?;
    if entries.len() > limit {
        eprintln!("older entries also match: raise --limit, or use --until");
    }
    entries.truncate(limit);
    entries.reverse();

    let header =
        ["entry", "time", "who", "project", "from", "action", "target", "outcome", "detail"];
    output::print_list(global, &entries, &header, format_row, "no entry matches");
    check_integrity(&problems)
}

fn format_row(AuditEntry { number, event }: &AuditEntry) -> Vec<String> {
    let time = jiff::Timestamp::from_second((event.time_ms / 1_000) as i64);
    vec![
        number.to_string(),
        time.map(|time| time.to_string()).unwrap_or_default(),
        event.actor.display_name(),
        event.actor.project.clone(),
        format!("{} {}", event.actor.frontend, event.actor.address),
        event.action.clone(),
        event.target.clone(),
        event.outcome.name().to_owned(),
        output::truncate(&event.detail_with_count(), 100),
    ]
}

fn check_integrity(problems: &[String]) -> Result<()> {
    if problems.is_empty() {
        return Ok(());
    }

    let mut summary = problems[..problems.len().min(MAX_PRINTED_PROBLEMS)].join("; ");
    if problems.len() > MAX_PRINTED_PROBLEMS {
        summary += &format!("; and {} more", problems.len() - MAX_PRINTED_PROBLEMS);
    }

    let error = CliError::new(ExitClass::Corrupt, format!("the audit log is damaged: {summary}"));
    Err(error.with_hint("compare the `audit` folder in the store with a backup, and restore it"))
}

/// Runs `cluster renew-key`.
pub async fn renew_key(global: &GlobalArgs) -> Result<()> {
    let (access, store_config) = ClusterAccess::find(global)?;
    access.cluster_token()?;

    // The renewal must be recorded in the audit log, so reach the cluster first.
    let client = RecordReader::open(global, &access).await?;
    let renewal = Store::open(&store_config, &store_config.uri)?.rotate_key().await?;

    let previous_key_id = &renewal.previous_key_id;
    let new_key_id = &renewal.key_id;
    let actor = AuditActor::from(client.caller());
    let detail = format!("from key {previous_key_id} to key {new_key_id}");
    let events = vec![AuditEvent::new(actor, AuditOutcome::Changed, "renew-key", "store", &detail)];

    let message = format!(
        "the store now encrypts with key `{new_key_id}`, and keeps key `{previous_key_id}` for \
         existing data; you can remove the previous key from the hosts"
    );
    output::print_result(global, &renewal, &message);
    Ok(client.execute(&Command::RecordAudit { events }).await?)
}
