//! `cluster audit` searches and verifies the hash-chained audit log. `cluster renew-key` rotates
//! the store's encryption key.

mod follow;

use std::path::PathBuf;

use api::ExitClass;
use api::audit::{Entry, Event, Outcome, Page, Search, Who};
use api::protocol::command::Command;
use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use serde_json::json;
use store::Store;

use self::follow::Follower;
use super::logs::{Until, parse_time};
use crate::args::Global;
use crate::context::{Access, connect};
use crate::error::{CliError, Result};
use crate::output;
use crate::reader::Reader;

/// The maximum number of integrity problems to print.
const PROBLEMS_MAX: usize = 20;

/// Arguments of `cluster audit`.
#[derive(Debug, Args)]
pub struct Audit {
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
    /// Only changes, or only refusals.
    #[arg(long, value_parser = PossibleValuesParser::new(["changed", "refused"])
        .try_map(|name| Outcome::named(&name).ok_or("no outcome")))]
    outcome: Option<Outcome>,
    /// Begin at this time: `10m` (ago), `14:30` or `2026-03-01T14:30`. Without an offset it is UTC, as in the output.
    #[arg(long, value_name = "TIME", value_parser = |text: &str| parse_time(text, api::now_ms()))]
    since: Option<u64>,
    /// End before this time.
    #[arg(long, value_name = "TIME", value_parser = |text: &str| Until::parse(text, api::now_ms()))]
    until: Option<Until>,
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

pub async fn audit(global: &Global, args: Audit) -> Result<()> {
    let until_ms = args.until.map(|until| until.after(args.since));
    if args.since.zip(until_ms).is_some_and(|(since, until)| since >= until) {
        return Err(CliError::usage("--since must be earlier than --until"));
    }

    // Connect without --project, which may name a project that has been removed.
    let whole = Global { project: None, ..global.clone() };
    if args.verify {
        let client = Reader::find(&whole).await?;
        let Page { head, problems, entries: notes, .. } = client.audit(None).await?;
        let note = |Entry { event, .. }: &Entry| format!("`{}`: {}", event.target, event.detail);
        let notes: Vec<String> = notes.iter().rev().map(note).collect();
        notes.iter().for_each(|note| eprintln!("note: {}", output::cell(note)));

        let (entries, hash) = (head.number, &head.hash);
        if global.json {
            let ok = problems.is_empty();
            output::json(
                &json!({ "ok": ok, "entries": entries, "hash": hash, "problems": problems, "notes": notes }),
            );
        } else if entries == 0 {
            output::line("the store has no entries of the audit log yet");
        } else if problems.is_empty() {
            output::line(&format!(
                "the audit log is intact up to entry {entries}, which has the hash {hash}"
            ));
        }
        return check(&problems).map_err(CliError::told_by_result);
    }

    let limit = args.limit as usize;
    let search = Search {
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
    let print = |entry: &Entry| {
        if search.matches(entry) {
            output::result(global, entry, &output::cell(&row(entry).join("  ")));
        }
    };

    if args.follow {
        // Require a running cluster: reading a stopped cluster's files would keep it from starting.
        let client = connect(&whole).await?;
        if let Some(cursor) = &args.cursor {
            return Follower::at(&client, cursor)?.follow(print).await;
        }

        let newest =
            client.audit(Some(Search { limit: 1, ..Search::default() })).await?.entries.pop();
        let before = Some(newest.as_ref().map_or(0, |it| it.number) + 1);
        let past = client.audit(Some(Search { before, limit, ..search.clone() })).await?;
        past.entries.iter().rev().for_each(print);
        check(&past.problems)?;
        return Follower::after(&client, newest).follow(print).await;
    }

    let client = Reader::find(&whole).await?;
    if let Some(cursor) = &args.cursor {
        return Follower::at(&client, cursor)?.catch_up(print).await;
    }

    let Page { mut entries, problems, .. } = client.audit(Some(search)).await?;
    if entries.len() > limit {
        eprintln!("older entries match, too: raise --limit, or use --until");
    }
    entries.truncate(limit);
    entries.reverse();

    let header =
        ["entry", "time", "who", "project", "from", "action", "target", "outcome", "detail"];
    output::list(global, &entries, &header, row, "no entry matches");
    check(&problems)
}

fn row(Entry { number, event }: &Entry) -> Vec<String> {
    let time = jiff::Timestamp::from_second((event.time_ms / 1_000) as i64);
    vec![
        number.to_string(),
        time.map(|time| time.to_string()).unwrap_or_default(),
        event.who.shown(),
        event.who.project.clone(),
        format!("{} {}", event.who.front, event.who.address),
        event.action.clone(),
        event.target.clone(),
        event.outcome.name().to_owned(),
        output::clip(&event.note(), 100),
    ]
}

fn check(problems: &[String]) -> Result<()> {
    if problems.is_empty() {
        return Ok(());
    }

    let mut text = problems[..problems.len().min(PROBLEMS_MAX)].join("; ");
    if problems.len() > PROBLEMS_MAX {
        text += &format!("; and {} more", problems.len() - PROBLEMS_MAX);
    }

    let error = CliError::new(ExitClass::Corrupt, format!("the audit log is damaged: {text}"));
    Err(error.with_hint("compare the folder `audit` of the store with a backup, and restore it"))
}

/// Runs `cluster renew-key`.
pub async fn renew_key(global: &Global) -> Result<()> {
    let (access, section) = Access::find(global)?;
    access.cluster_token()?;

    // The renewal must be recorded in the audit log, so reach the cluster first.
    let client = Reader::open(global, &access).await?;
    let renewal = Store::open(&section, &section.uri)?.renew_key().await?;

    let (former, new) = (&renewal.former_key_id, &renewal.key_id);
    let (who, detail) = (Who::from(client.caller()), format!("from key {former} to key {new}"));
    let events = vec![Event::new(who, Outcome::Changed, "renew-key", "store", &detail)];

    let text = format!(
        "the store now writes under key `{new}`, and keeps key `{former}` for what was written before; \
         you can remove the former key from the hosts"
    );
    output::result(global, &renewal, &text);
    Ok(client.execute(&Command::RecordAudit { events }).await?)
}
