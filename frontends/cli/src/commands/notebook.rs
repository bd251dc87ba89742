//! `cluster notebook`: creates or starts a notebook, and opens its JupyterLab.

mod files;

use std::collections::BTreeMap;
use std::path::PathBuf;

use api::protocol::command::Precondition;
use api::records::Phase;
use api::units::TimeSpan;
use api::{ExitClass, Name};
use clap::Args;
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::notebook::{Notebook as Kind, NotebookSpec};
use coordinator_core::kinds::{Kind as _, RecordOf};
use serde_json::json;

use super::console::open_in_browser;
use super::run::{encrypt_secrets, parse_variable, read_secret};
use crate::args::{GlobalArgs, ResourceFlags};
use crate::context::ClusterAccess;
use crate::error::{CliError, Result};
use crate::{follow, http, output};

/// Words that users may type as a subcommand. These are rejected as notebook names.
const RESERVED_WORDS: [&str; 8] =
    ["create", "delete", "list", "ls", "open", "show", "start", "stop"];

/// Arguments of `cluster notebook`. A notebook keeps its settings until they are changed.
#[derive(Debug, Args)]
pub struct NotebookArgs {
    /// The notebook, which is created if necessary [default: USER-notebook].
    name: Option<Name>,
    #[command(flatten)]
    resources: ResourceFlags,
    /// Stop the notebook after this much idle time; 0s never stops it [default: 1h].
    #[arg(long, value_name = "TIME")]
    idle: Option<TimeSpan>,
    /// A script to run in the notebook's folder at every start, before JupyterLab.
    #[arg(long, value_name = "FILE")]
    start_script: Option<PathBuf>,
    /// Set an environment variable. KEY alone takes its value from this shell.
    #[arg(long, short, value_name = "KEY=VALUE")]
    env: Vec<String>,
    /// Pass a secret as an environment variable: NAME reads the value from this shell, NAME=FILE
    /// from a file.
    #[arg(long, value_name = "NAME")]
    secret: Vec<String>,
    /// Start a new notebook with a copy of this folder, honouring .gitignore and .clusterignore
    /// [default: the current folder, unless it is your home or very large].
    #[arg(long, value_name = "FOLDER")]
    files: Option<PathBuf>,
    /// Start a new notebook without files.
    #[arg(long, conflicts_with = "files")]
    empty: bool,
    /// Reset the notebook's settings to the defaults, keeping its files.
    #[arg(long)]
    defaults: bool,
    /// Only print the notebook's link, for a browser on another machine.
    #[arg(long)]
    print: bool,
    /// Print the link at once, without waiting for JupyterLab.
    #[arg(long, short)]
    detach: bool,
}

impl NotebookArgs {
    fn notebook_name(&self, user: &str) -> Result<Name> {
        match &self.name {
            Some(name) if RESERVED_WORDS.contains(&name.as_str()) => {
                Err(CliError::usage(format!("found `{name}`, expected the name of a notebook")).with_hint(
                    "`cluster get notebook` lists notebooks, `cluster stop NAME` stops one, and `cluster delete NAME \
                     --kind notebook` deletes one",
                ))
            }
            Some(name) => Ok(name.clone()),
            None => {
                let user = user.to_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "-");
                Ok(format!("{user}-notebook").parse::<Name>().or_else(|_| Kind::NAME.parse())?)
            }
        }
    }

    /// Applies the arguments to the `previous` spec, and returns the spec for the next start.
    async fn updated_spec(
        &self,
        previous: NotebookSpec,
        access: &ClusterAccess,
    ) -> Result<NotebookSpec> {
        let next_start_counter = previous.start_counter.wrapping_add(1);
        // Keep `files` even with --defaults: the store retains the notebook's initial files only
        // while the record refers to them.
        let base_spec = match self.defaults {
            true => NotebookSpec { files: previous.files, ..NotebookSpec::default() },
            false => previous,
        };
        let resources = self.resources.with_defaults(&base_spec.resources);
        let mut spec = NotebookSpec {
            start_counter: next_start_counter,
            resources,
            idle: self.idle.or(base_spec.idle),
            ..base_spec
        };
        if let Some(file) = &self.start_script {
            spec.start_script = Some(api::document::read_text(file)?);
        }

        let variables: Vec<_> =
            self.env.iter().map(|it| parse_variable(it)).collect::<Result<_>>()?;
        // A name is either a variable or a secret. The new setting replaces the old.
        spec.secrets
            .retain(|name, _| variables.iter().all(|(variable_name, _)| variable_name != name));
        spec.environment.extend(variables);

        let secrets: Vec<_> =
            self.secret.iter().map(|it| read_secret(it)).collect::<Result<_>>()?;
        spec.secrets.extend(encrypt_secrets(access, &secrets).await?);
        spec.environment.retain(|name, _| !spec.secrets.contains_key(name));
        Ok(spec)
    }
}

/// Runs `cluster notebook`.
pub async fn notebook(global: &GlobalArgs, args: &NotebookArgs) -> Result<()> {
    let user = std::env::var("USER").unwrap_or_default();
    let name = args.notebook_name(&user)?;
    let (access, store, client) = ClusterAccess::find_and_connect(global).await?;
    let url = http::base_url(&access, &client).await?.ok_or_else(|| {
        CliError::usage(format!("{}: see http.listen in cluster.toml", http::NO_HTTP_MESSAGE))
    })?;

    let (previous, precondition) = match client.for_name_check().record::<Kind>(name.as_str()).await
    {
        Ok(existing) => (existing.spec, Precondition::Revision(existing.revision)),
        Err(ClientError::NotFound(_)) => (NotebookSpec::default(), Precondition::Absent),
        Err(error) => return Err(error.into()),
    };
    let is_new = matches!(precondition, Precondition::Absent);
    if !is_new && args.files.is_some() {
        let message = format!("notebook `{name}` exists, and --files would replace its files");
        let hint = "choose a new name, or upload the files in JupyterLab";
        return Err(CliError::new(ExitClass::Conflict, message).with_hint(hint));
    }

    let mut spec = args.updated_spec(previous, &access).await?;
    let mut notice = match is_new {
        true => format!("created notebook `{name}`"),
        false => format!(
            "notebook `{name}` keeps its own files; use a new name to start with a copy of this folder"
        ),
    };
    if is_new
        && !args.empty
        && let Some((id, description)) =
            files::upload_initial_files(global, args.files.as_deref(), &access, &store).await?
    {
        spec.files = Some(id);
        notice += &format!(
            " with a copy of {description}; `cluster download {name}` fetches your changes"
        );
    }

    let mut record =
        client.apply::<Kind>(name.clone(), &spec, BTreeMap::new(), precondition).await?;

    // Report a copy that the user did not request, even with --json.
    let is_implicit_copy = is_new && args.files.is_none() && spec.files.is_some();
    if !global.json || is_implicit_copy {
        eprintln!("{notice}");
    }

    if !args.detach {
        let bar = indicatif::ProgressBar::hidden();
        record = tokio::select! {
            result = wait_until_ready(global, &client, name.as_str()) => result?,
            never = follow::report_wait_reasons(&client, &bar, Kind::NAME, name.as_str(), false) => match never {},
        };
    }

    let phase = record.status.phase;
    if phase.is_terminal() {
        let class =
            if phase == Phase::Failed { ExitClass::JobFailed } else { ExitClass::JobStopped };
        let message =
            format!("notebook `{name}` {}", follow::format_status(phase, &record.status.reason));
        let error = CliError::new(class, message);
        return Err(match record.status.command {
            Some(_) => error.with_hint(format!(
                "its files are kept; `cluster logs {name}` shows its output, and `cluster notebook {name} --defaults` \
                 starts it without scripts"
            )),
            None => error,
        });
    }

    let minutes = console::LINK_MINUTES;
    let link_expires_ms = api::now_ms() + minutes * 60_000;
    let link = format!(
        "{url}{}",
        store::app_link(&access.token()?, &record.id, client.caller(), link_expires_ms)
    );

    output::make_stdout_private()?;
    let is_opened = !(args.print || args.detach || global.json)
        && open_in_browser(global, "notebook.html", console::forwarding_page(&link).as_bytes())?;

    let instruction = if is_opened { "if no browser appears, open" } else { "open" };
    let message = format!(
        "notebook `{name}` is {phase}; {instruction} this link within {minutes} minutes:\n{link}"
    );
    let url = format!("{url}/apps/{}", record.id);
    output::print_result(
        global,
        &json!({ "name": name, "state": phase, "url": url, "link": link }),
        &message,
    );
    Ok(())
}

/// Waits until JupyterLab responds or fails to start.
async fn wait_until_ready(
    global: &GlobalArgs,
    client: &ClusterClient,
    name: &str,
) -> Result<RecordOf<Kind>> {
    let mut last_message = String::new();
    let is_settled = |record: &RecordOf<Kind>| {
        let phase = record.status.phase;
        let is_settled = phase == Phase::Running || phase.is_terminal();
        let message = output::sanitize(&follow::format_status(phase, &record.status.reason));
        if !is_settled && !global.json && message != last_message {
            eprintln!("{message}");
            last_message = message;
        }
        is_settled
    };

    let deleted_error =
        || CliError::new(ExitClass::NotFound, format!("notebook `{name}` was deleted"));
    client.wait_until(Kind::NAME, name, is_settled).await?.ok_or_else(deleted_error)
}
