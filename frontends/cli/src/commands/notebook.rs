//! `cluster notebook`: creates or starts a notebook, and opens its JupyterLab.

mod files;

use std::collections::BTreeMap;
use std::path::PathBuf;

use api::protocol::command::Expected;
use api::records::Phase;
use api::units::Span;
use api::{ExitClass, Name};
use clap::Args;
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::notebook::{Notebook as Kind, NotebookSpec};
use coordinator_core::kinds::{Kind as _, RecordOf};
use serde_json::json;

use super::console::browse;
use super::run::{encrypt, secret, variable};
use crate::args::{Global, Resources};
use crate::context::Access;
use crate::error::{CliError, Result};
use crate::{follow, http, output};

/// Words that users may type as a subcommand. These are rejected as notebook names.
const VERBS: [&str; 8] = ["create", "delete", "list", "ls", "open", "show", "start", "stop"];

/// Arguments of `cluster notebook`. A notebook keeps its settings until they are changed.
#[derive(Debug, Args)]
pub struct Notebook {
    /// The notebook, which is created if necessary [default: USER-notebook].
    name: Option<Name>,
    #[command(flatten)]
    resources: Resources,
    /// Stop the notebook after this much idle time; 0s never stops it [default: 1h].
    #[arg(long, value_name = "TIME")]
    idle: Option<Span>,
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

impl Notebook {
    fn name(&self, user: &str) -> Result<Name> {
        match &self.name {
            Some(name) if VERBS.contains(&name.as_str()) => {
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
    async fn changed(&self, former: NotebookSpec, access: &Access) -> Result<NotebookSpec> {
        let starts = former.starts.wrapping_add(1);
        // The store keeps the notebook's initial files only while the record refers to them.
        let kept = match self.defaults {
            true => NotebookSpec { files: former.files, ..NotebookSpec::default() },
            false => former,
        };
        let resources = self.resources.over(&kept.resources);
        let mut spec = NotebookSpec { starts, resources, idle: self.idle.or(kept.idle), ..kept };
        if let Some(file) = &self.start_script {
            spec.start_script = Some(api::document::read_text(file)?);
        }

        let variables: Vec<_> = self.env.iter().map(|it| variable(it)).collect::<Result<_>>()?;
        spec.secrets.retain(|name, _| variables.iter().all(|(new, _)| new != name));
        spec.environment.extend(variables);

        let secrets: Vec<_> = self.secret.iter().map(|it| secret(it)).collect::<Result<_>>()?;
        spec.secrets.extend(encrypt(access, &secrets).await?);
        spec.environment.retain(|name, _| !spec.secrets.contains_key(name));
        Ok(spec)
    }
}

/// `cluster notebook`.
pub async fn notebook(global: &Global, args: &Notebook) -> Result<()> {
    let user = std::env::var("USER").unwrap_or_default();
    let name = args.name(&user)?;
    let (access, store, client) = Access::connected(global).await?;
    let url = http::url(&access, &client).await?.ok_or_else(|| {
        CliError::usage(format!("{}: see http.listen in cluster.toml", http::NO_HTTP))
    })?;

    let (former, expected) = match client.probing().record::<Kind>(name.as_str()).await {
        Ok(found) => (found.spec, Expected::Revision(found.revision)),
        Err(ClientError::NotFound(_)) => (NotebookSpec::default(), Expected::Absent),
        Err(error) => return Err(error.into()),
    };
    let is_new = matches!(expected, Expected::Absent);
    if !is_new && args.files.is_some() {
        let text = format!("notebook `{name}` exists, and --files would replace its files");
        let hint = "choose a new name, or upload the files in JupyterLab";
        return Err(CliError::new(ExitClass::Conflict, text).with_hint(hint));
    }

    let mut spec = args.changed(former, &access).await?;
    let mut news = match is_new {
        true => format!("created notebook `{name}`"),
        false => format!(
            "notebook `{name}` keeps its own files; one with a new name starts with those of this folder"
        ),
    };
    if is_new
        && !args.empty
        && let Some((id, what)) =
            files::send(global, args.files.as_deref(), &access, &store).await?
    {
        spec.files = Some(id);
        news += &format!(" with a copy of {what}; `cluster download {name}` fetches your changes");
    }

    let mut record =
        match client.apply::<Kind>(name.clone(), &spec, BTreeMap::new(), expected).await {
            // The coordinators run an earlier release.
            Err(ClientError::Invalid(why)) if args.files.is_none() && why.contains("`files`") => {
                (spec.files, news) = (None, format!("created notebook `{name}` without files"));
                client.apply::<Kind>(name.clone(), &spec, BTreeMap::new(), Expected::Absent).await?
            }
            applied => applied?,
        };

    // Report a copy that the user did not request, even with --json.
    let is_implicit_copy = is_new && args.files.is_none() && spec.files.is_some();
    if !global.json || is_implicit_copy {
        eprintln!("{news}");
    }

    if !args.detach {
        let bar = indicatif::ProgressBar::hidden();
        record = tokio::select! {
            settled = wait(global, &client, name.as_str()) => settled?,
            never = follow::tell_wait(&client, &bar, Kind::NAME, name.as_str(), false) => match never {},
        };
    }

    let phase = record.status.phase;
    if phase.is_terminal() {
        let class =
            if phase == Phase::Failed { ExitClass::JobFailed } else { ExitClass::JobStopped };
        let text = format!("notebook `{name}` {}", follow::sentence(phase, &record.status.reason));
        let error = CliError::new(class, text);
        return Err(match record.status.command {
            Some(_) => error.with_hint(format!(
                "its files are kept; `cluster logs {name}` shows its output, and `cluster notebook {name} --defaults` \
                 starts it without scripts"
            )),
            None => error,
        });
    }

    let minutes = console::LINK_MINUTES;
    let until_ms = api::now_ms() + minutes * 60_000;
    let link = format!(
        "{url}{}",
        store::app_link(&access.token()?, &record.id, client.caller(), until_ms)
    );

    output::keep_private();
    let is_opened = !(args.print || args.detach || global.json)
        && browse(global, "notebook.html", console::forwarding_page(&link).as_bytes())?;

    let how = if is_opened { "if no browser shows it, open" } else { "open" };
    let text =
        format!("notebook `{name}` is {phase}; {how} this link within {minutes} minutes:\n{link}");
    let url = format!("{url}/apps/{}", record.id);
    output::result(
        global,
        &json!({ "name": name, "state": phase, "url": url, "link": link }),
        &text,
    );
    Ok(())
}

/// Waits until JupyterLab responds or fails to start.
async fn wait(global: &Global, client: &ClusterClient, name: &str) -> Result<RecordOf<Kind>> {
    let mut said = String::new();
    let is_settled = |found: &RecordOf<Kind>| {
        let phase = found.status.phase;
        let is_settled = phase == Phase::Running || phase.is_terminal();
        let text = output::cell(&follow::sentence(phase, &found.status.reason));
        if !is_settled && !global.json && text != said {
            eprintln!("{text}");
            said = text;
        }
        is_settled
    };

    let deleted = || CliError::new(ExitClass::NotFound, format!("notebook `{name}` was deleted"));
    client.wait_until(Kind::NAME, name, is_settled).await?.ok_or_else(deleted)
}
