//! `cluster catalogue` lists and describes the pretrained models that the coordinators offer.

use std::time::Duration;

use api::ExitClass;
use api::document::unknown;
use reqwest::Method;
use sagemaker::catalogue::{Catalogue, Entry, PATH, SCHEME, untrained};

use crate::args::{self, Global};
use crate::context::{Access, load_config};
use crate::error::{CliError, Result};
use crate::hub::Address;
use crate::{http, output};

const TIMEOUT: Duration = Duration::from_secs(10);

async fn fetch(access: &Access) -> Result<Catalogue> {
    let url = http::url_for_programs(access, &access.connect().await?).await?;
    let url = url.ok_or_else(|| CliError::usage(http::NO_HTTP))? + PATH;
    let request = http::request(Method::GET, &access.tls, &access.token()?, &url)?.timeout(TIMEOUT);
    let entries = async { request.send().await?.error_for_status()?.json::<Vec<Entry>>().await };
    Ok(Catalogue(entries.await.map_err(|error| http::no_answer(&url, &error))?.into()))
}

/// Returns the running cluster's catalogue, or else the one in the cluster's configuration.
async fn find(global: &Global) -> Result<Catalogue> {
    let mut config = global.config.clone();
    match Access::find(global) {
        Ok((access, _)) if access.is_stopped(global) => config = config.or(access.config),
        Ok((access, _)) => return fetch(&access).await,
        Err(_) => {}
    }

    let config = load_config(&Global { config, ..global.clone() })?;
    Catalogue::load(config.cluster.catalogue.as_deref()).map_err(CliError::usage)
}

async fn entry(global: &Global, id: &str) -> Result<Entry> {
    find(global).await?.entry(id).cloned().map_err(|text| CliError::new(ExitClass::NotFound, text))
}

/// Resolves `catalogue://ID` to a hub model and, unless the model generates text, its task. Returns
/// `None` if `uri` has a different scheme.
pub(super) async fn model(
    global: &Global,
    text: &str,
) -> Result<Option<(Address, Option<String>)>> {
    let Some(id) = text.strip_prefix(SCHEME) else { return Ok(None) };
    let Entry { id, model, task, deploy, .. } = entry(global, id).await?;
    if !deploy {
        let hint = format!("`cluster catalogue {id}` says how");
        return Err(CliError::usage(untrained(&model)).with_hint(hint));
    }

    let task = Some(task).filter(|task| !task.ends_with("-generation"));
    Ok(Address::parse(&format!("hf://{model}"))?.map(|address| (address, task)))
}

/// Lists entries, or describes one.
pub async fn show(global: &Global, args: &args::Catalogue) -> Result<()> {
    if let Some(id) = &args.id {
        return describe(global, &entry(global, id).await?, args.job);
    }

    let (catalogue, task) = (find(global).await?, args.task.as_deref());
    if let Some(task) = task.filter(|task| !catalogue.tasks().contains(task)) {
        return Err(CliError::usage(unknown("task", task, &catalogue.tasks())));
    }

    let found = Vec::from_iter(catalogue.search(args.search.as_deref().unwrap_or_default(), task));
    let row = |it: &&Entry| {
        vec![it.id.clone(), it.task.clone(), it.licence.clone(), it.marks().join(", ")]
    };
    output::list(global, &found, &["id", "task", "licence", "notes"], row, "no entry matches");
    Ok(())
}

fn describe(global: &Global, entry: &Entry, wants_job: bool) -> Result<()> {
    let id = &entry.id;
    if wants_job {
        let job =
            entry.job().ok_or_else(|| CliError::usage(format!("`{id}` cannot be fine-tuned")))?;
        output::result(global, &serde_json::json!({ "job": job }), &job);
        return Ok(());
    }

    let quoted = |word: &str| output::cell(&shlex::try_quote(word).unwrap_or_default());
    let mut lines = vec![format!("{id}: {}\n", output::cell(&entry.description))];
    let (model, marks) = (format!("hf://{}", entry.model), entry.marks().join(", "));
    let facts =
        [("model", &model), ("task", &entry.task), ("licence", &entry.licence), ("notes", &marks)];
    let facts = facts.into_iter().filter(|(_, value)| !value.is_empty());
    lines.extend(facts.map(|(name, value)| format!("{name:9}{}", output::cell(value))));

    if entry.gated {
        lines.push("\nAccept its terms on the hub, and set HF_TOKEN.".into());
    }
    if entry.fine_tune {
        lines.push(format!(
            "\nFine-tune it, after you have named your data in the file:\n  \
             cluster catalogue {id} --job > job.toml\n  cluster submit job.toml --follow"
        ));
    }

    let commands = entry.commands(quoted).replace('\n', "\n  ");
    lines
        .push(format!("\nDeploy it, and send a request to the URL that is printed:\n  {commands}"));
    output::result(global, entry, &lines.join("\n"));
    Ok(())
}
