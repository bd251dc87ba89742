//! `cluster token` and `cluster signing-key`: replace the cluster's own secrets while it runs.

use std::path::PathBuf;

use api::protocol::command::Command;
use api::protocol::renewal::{
    NumberedSecret, RenewalAction, RenewalResponse, SecretKind, SecretState,
};
use clap::Subcommand;
use serde_json::json;

use crate::args::GlobalArgs;
use crate::context::ClusterAccess;
use crate::error::{ErrorContext, Result};
use crate::output;

/// Subcommands of `cluster token`.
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

/// Subcommands of `cluster signing-key`.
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
pub async fn run_token_command(global: &GlobalArgs, command: TokenCommand) -> Result<()> {
    let (action, file) = match command {
        TokenCommand::List => (RenewalAction::List, None),
        TokenCommand::Renew { output } => (RenewalAction::Renew, output),
        TokenCommand::Retire { force } => (retire_action(force), None),
    };
    run_renewal_action(global, SecretKind::Token, action, file).await
}

/// Runs a `cluster signing-key` subcommand.
pub async fn run_signing_key_command(
    global: &GlobalArgs,
    command: SigningKeyCommand,
) -> Result<()> {
    let action = match command {
        SigningKeyCommand::List => RenewalAction::List,
        SigningKeyCommand::Renew => RenewalAction::Renew,
        SigningKeyCommand::Retire { force } => retire_action(force),
    };
    run_renewal_action(global, SecretKind::SigningKey, action, None).await
}

fn retire_action(force: bool) -> RenewalAction {
    if force { RenewalAction::ForceRetire } else { RenewalAction::Retire }
}

fn format_row(secret: &NumberedSecret) -> Vec<String> {
    let state = json!(secret.state).as_str().unwrap_or_default().to_owned();
    let since = secret.since_ms.map_or_else(|| "-".to_owned(), output::format_ago);
    vec![secret.number.to_string(), state, since, secret.needed_by.join(", ")]
}

async fn run_renewal_action(
    global: &GlobalArgs,
    secret_kind: SecretKind,
    action: RenewalAction,
    file: Option<PathBuf>,
) -> Result<()> {
    let (access, _, client) = ClusterAccess::find_and_connect(global).await?;
    // Read the token now, before a coordinator on this host replaces it.
    let previous_token = access.token()?;
    let client = client.in_project("");
    let RenewalResponse { versions: secrets, token, is_half_retired } =
        client.execute(&Command::Renewal { subject: secret_kind, step: action }).await?;

    let noun = secret_kind.display_name();
    let command = secret_kind.subcommand_name();
    let current_number =
        secrets.iter().rfind(|it| it.state == SecretState::Current).map_or(0, |it| it.number);
    let mut saved_note = String::new();
    let mut document = json!({ "current": current_number, "all": secrets });
    if let Some(token) = token {
        let file = file.unwrap_or_else(|| access.token_file.clone());
        let previous_token_file =
            coordinator::previous_token_file(&file, &store::signing::token_id(&previous_token));
        coordinator::replace_token(&file, &token, [previous_token]).or_usage(format!(
            "the token was renewed, but cannot be saved in `{}`; copy it from a coordinator, or renew it again with --output",
            file.display()
        ))?;
        saved_note = format!(
            ", and saved in `{}`\nthe previous token is in `{}`: keep it as long as you keep backups made with it",
            file.display(),
            previous_token_file.display()
        );
        document["former_token_file"] = json!(previous_token_file.to_string_lossy());
    }

    let message = match action {
        RenewalAction::List => None,
        RenewalAction::Renew => Some(format!(
            "{noun} {current_number} is in use{saved_note}\n`cluster {command} list` shows what \
             still needs a previous one, and `cluster {command} retire` invalidates the previous \
             ones"
        )),
        RenewalAction::Retire | RenewalAction::ForceRetire => {
            Some(format!("only {noun} {current_number} is accepted now"))
        }
    };
    match message {
        Some(message) => output::print_result(global, &document, &message),
        None => output::print_list(
            global,
            &secrets,
            &["number", "state", "since", "needed by"],
            format_row,
            "",
        ),
    }

    // The first token doubles as signing key 0. "Half retired" means retired in only one of these
    // roles.
    let is_first_retired = secrets.first().is_some_and(|it| it.state == SecretState::Retired);
    match (is_half_retired, secret_kind == SecretKind::Token, is_first_retired) {
        (false, ..) => {}
        (true, true, true) | (true, false, false) => eprintln!(
            "warning: the first token is also signing key 0, so whoever has it can still forge users' keys: \
             renew and retire the signing key, too"
        ),
        _ => eprintln!("note: signing key 0 was also the first token, which is still accepted"),
    }
    Ok(())
}
