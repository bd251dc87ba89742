//! `cluster token` and `cluster signing-key`: replace the cluster's own secrets while it runs.

use std::path::PathBuf;

use api::protocol::command::Command;
use api::protocol::renewal::{Answer, Numbered, State, Step, Subject};
use clap::Subcommand;
use serde_json::json;

use crate::args::Global;
use crate::context::Access;
use crate::error::{Context, Result};
use crate::output;

/// `cluster token …`.
#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// List the tokens by number, with the hosts that still use a previous one.
    List,
    /// Create a new token, and save it here and on the coordinators. The previous token works until
    /// it is retired, and is kept for older backups.
    Renew {
        /// Save the token in this file [default: this host's token file].
        #[arg(long, short, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// Stop accepting the previous tokens.
    Retire {
        /// Retire tokens even if coordinators or workers still use them, which cuts those hosts
        /// off.
        #[arg(long)]
        force: bool,
    },
}

/// `cluster signing-key …`.
#[derive(Debug, Subcommand)]
pub enum SigningKeyCommand {
    /// List the signing keys by number, with the user keys and programs that still need a previous
    /// one.
    List,
    /// Create a new signing key. Credentials signed with a previous key work until that key is
    /// retired.
    Renew,
    /// Stop accepting credentials signed with the previous keys.
    Retire {
        /// Retire keys even if user keys or running programs need them. Those user keys are
        /// revoked, and the programs lose their credentials.
        #[arg(long)]
        force: bool,
    },
}

/// Runs a `cluster token` subcommand.
pub async fn token(global: &Global, command: TokenCommand) -> Result<()> {
    let (step, file) = match command {
        TokenCommand::List => (Step::List, None),
        TokenCommand::Renew { output } => (Step::Renew, output),
        TokenCommand::Retire { force } => (retire(force), None),
    };
    take(global, Subject::Token, step, file).await
}

/// Runs a `cluster signing-key` subcommand.
pub async fn signing_key(global: &Global, command: SigningKeyCommand) -> Result<()> {
    let step = match command {
        SigningKeyCommand::List => Step::List,
        SigningKeyCommand::Renew => Step::Renew,
        SigningKeyCommand::Retire { force } => retire(force),
    };
    take(global, Subject::SigningKey, step, None).await
}

fn retire(force: bool) -> Step {
    if force { Step::RetireAnyway } else { Step::Retire }
}

fn row(one: &Numbered) -> Vec<String> {
    let state = json!(one.state).as_str().unwrap_or_default().to_owned();
    let since = one.since_ms.map_or_else(|| "-".to_owned(), output::ago);
    vec![one.number.to_string(), state, since, one.needed_by.join(", ")]
}

async fn take(global: &Global, subject: Subject, step: Step, file: Option<PathBuf>) -> Result<()> {
    let (access, _, client) = Access::connected(global).await?;
    // Read the token now, before a coordinator on this host replaces it.
    let (former, client) = (access.token()?, client.in_project(""));
    let Answer { all, token, is_half_retired } =
        client.execute(&Command::Renewal { subject, step }).await?;

    let (noun, command) = (subject.noun(), subject.command());
    let number = all.iter().rfind(|it| it.state == State::Current).map_or(0, |it| it.number);
    let (mut saved, mut document) = (String::new(), json!({ "current": number, "all": all }));
    if let Some(token) = token {
        let file = file.unwrap_or_else(|| access.token_file.clone());
        let kept = coordinator::former_token_file(&file, &store::signing::token_id(&former));
        coordinator::replace_token(&file, &token, [former]).or_usage(format!(
            "the token is renewed, but cannot be saved in `{}`; copy that of a coordinator, or renew it again with --output",
            file.display()
        ))?;
        saved = format!(
            ", and saved in `{}`\nthe former one is in `{}`: keep it as long as the backups from its time",
            file.display(),
            kept.display()
        );
        document["former_token_file"] = json!(kept.to_string_lossy());
    }

    let text = match step {
        Step::List => None,
        Step::Renew => Some(format!(
            "{noun} {number} is in use{saved}\n\
             `cluster {command} list` shows what needs a former one, and `cluster {command} retire` ends them"
        )),
        Step::Retire | Step::RetireAnyway => Some(format!("only {noun} {number} is accepted now")),
    };
    match text {
        Some(text) => output::result(global, &document, &text),
        None => output::list(global, &all, &["number", "state", "since", "needed by"], row, ""),
    }

    let is_first_retired = all.first().is_some_and(|it| it.state == State::Retired);
    match (is_half_retired, subject == Subject::Token, is_first_retired) {
        (false, ..) => {}
        (true, true, true) | (true, false, false) => eprintln!(
            "warning: the first token is also signing key 0, so whoever has it can still forge users' keys: \
             renew and retire the signing key, too"
        ),
        _ => eprintln!("note: signing key 0 was also the first token, which is still accepted"),
    }
    Ok(())
}
