//! `cluster catalogue` lists and describes the pretrained models that the coordinators offer.

use std::time::Duration;

use api::ExitClass;
use api::document::unknown_name_message;
use reqwest::Method;
use sagemaker::catalogue::{Catalogue, CatalogueEntry, PATH, SCHEME, untrained_model_message};

use crate::args::{self, GlobalArgs};
use crate::context::{ClusterAccess, load_config};
use crate::error::{CliError, Result};
use crate::hub::HubUri;
use crate::{http, output};

const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

async fn fetch_catalogue(access: &ClusterAccess) -> Result<Catalogue> {
    let url = http::url_for_programs(access, &access.connect().await?).await?;
    let url = url.ok_or_else(|| CliError::usage(http::NO_HTTP_MESSAGE))? + PATH;
    let request =
        http::request(Method::GET, &access.tls, &access.token()?, &url)?.timeout(FETCH_TIMEOUT);
    let entries =
        async { request.send().await?.error_for_status()?.json::<Vec<CatalogueEntry>>().await };
    Ok(Catalogue(entries.await.map_err(|error| http::no_response_error(&url, &error))?.into()))
}

/// Returns the running cluster's catalogue, or else the one in the cluster's configuration.
async fn load_catalogue(global: &GlobalArgs) -> Result<Catalogue> {
    let mut config = global.config.clone();
    match ClusterAccess::find(global) {
        Ok((access, _)) if access.is_stopped(global) => config = config.or(access.config),
        Ok((access, _)) => return fetch_catalogue(&access).await,
        Err(_) => {}
    }

    let config = load_config(&GlobalArgs { config, ..global.clone() })?;
    Catalogue::load(config.cluster.catalogue.as_deref()).map_err(CliError::usage)
}

async fn find_entry(global: &GlobalArgs, id: &str) -> Result<CatalogueEntry> {
    load_catalogue(global)
        .await?
        .entry(id)
        .cloned()
        .map_err(|message| CliError::new(ExitClass::NotFound, message))
}

/// Resolves `catalogue://ID` to a Hugging Face Hub model and its task. The task is `None` for a
/// model that generates text. Returns `None` if `uri` has a different scheme.
pub(super) async fn resolve_model(
    global: &GlobalArgs,
    uri: &str,
) -> Result<Option<(HubUri, Option<String>)>> {
    let Some(id) = uri.strip_prefix(SCHEME) else { return Ok(None) };
    let entry = find_entry(global, id).await?;
    if let Some(notice) = entry.untested_notice().filter(|_| entry.deploy) {
        eprintln!("note: {notice}");
    }

    let CatalogueEntry { id, model, task, deploy: is_deployable, .. } = entry;
    if !is_deployable {
        let hint = format!("`cluster catalogue {id}` shows instructions");
        return Err(CliError::usage(untrained_model_message(&model)).with_hint(hint));
    }

    let task = Some(task).filter(|task| !task.ends_with("-generation"));
    Ok(HubUri::parse(&format!("hf://{model}"))?.map(|hub_uri| (hub_uri, task)))
}

/// Lists entries, or describes one.
pub async fn show(global: &GlobalArgs, args: &args::CatalogueArgs) -> Result<()> {
    if let Some(id) = &args.id {
        return describe_entry(global, &find_entry(global, id).await?, args.job);
    }

    let catalogue = load_catalogue(global).await?;
    let task = args.task.as_deref();
    if let Some(task) = task.filter(|task| !catalogue.tasks().contains(task)) {
        return Err(CliError::usage(unknown_name_message("task", task, &catalogue.tasks())));
    }

    let entries =
        Vec::from_iter(catalogue.search(args.search.as_deref().unwrap_or_default(), task));
    let format_row = |entry: &&CatalogueEntry| {
        vec![entry.id.clone(), entry.task.clone(), entry.licence.clone(), entry.badges().join(", ")]
    };
    output::print_list(
        global,
        &entries,
        &["id", "task", "licence", "notes"],
        format_row,
        "no entry matches",
    );
    Ok(())
}

fn describe_entry(global: &GlobalArgs, entry: &CatalogueEntry, print_job_file: bool) -> Result<()> {
    let id = &entry.id;
    if print_job_file {
        let job = entry
            .fine_tune_job_file()
            .ok_or_else(|| CliError::usage(format!("`{id}` cannot be fine-tuned")))?;
        output::print_result(global, &serde_json::json!({ "job": job }), &job);
        return Ok(());
    }

    let shell_quote = |word: &str| output::sanitize(&shlex::try_quote(word).unwrap_or_default());
    let mut lines = vec![format!("{id}: {}\n", output::sanitize(&entry.description))];
    let model = format!("hf://{}", entry.model);
    let notes = entry.badges().join(", ");
    let fields =
        [("model", &model), ("task", &entry.task), ("licence", &entry.licence), ("notes", &notes)];
    let fields = fields.into_iter().filter(|(_, value)| !value.is_empty());
    lines.extend(fields.map(|(name, value)| format!("{name:9}{}", output::sanitize(value))));

    if entry.gated {
        lines.push("\nAccept its terms on the hub, and set HF_TOKEN.".into());
    }
    if entry.fine_tune {
        lines.push(format!(
            "\nFine-tune it after specifying your data in the job file:\n  cluster catalogue {id} \
             --job > job.toml\n  cluster submit job.toml --follow"
        ));
    }

    let commands = entry.example_commands(shell_quote).replace('\n', "\n  ");
    lines
        .push(format!("\nDeploy it, and send a request to the URL that is printed:\n  {commands}"));
    output::print_result(global, entry, &lines.join("\n"));
    Ok(())
}
