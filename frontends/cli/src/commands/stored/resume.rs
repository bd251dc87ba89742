//! `cluster resume` for a run that another cluster left in the store. This cluster *adopts* the
//! run: it copies the saved state and continues from there. A run of this cluster is only checked.

use std::time::Duration;

use api::job::RankCount;
use api::protocol::stored::{AdoptRequest, RunFilter, StoredRun};
use api::records::{DEFAULT_PROJECT, JobStatus, KIND_JOB, Phase};
use api::spec::command::{BINARY_COPY_VARIABLE, CommandSpec, KIND_COMMAND};
use api::{ExitClass, WorkloadSpec};
use client::{ClientError, ClusterClient, Optional};
use coordinator_core::kinds::team::Project;

use super::adopt::{LaunchedRun, adopt_run};
use super::{data, lookup};
use crate::args::{GlobalArgs, ResumeArgs};
use crate::commands::job_file::apply_resume_overrides;
use crate::commands::{binary, run, source};
use crate::context::{ClusterAccess, cluster_dir};
use crate::error::{CliError, Result};
use crate::output;

/// How long resuming one of this cluster's runs waits for the store's list of its copies.
const COPY_SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Adopts the run that `args` names. Returns `None` if this cluster has that run itself, or the
/// store does not have it.
pub async fn resume_from_store(
    global: &GlobalArgs,
    access: &ClusterAccess,
    client: &ClusterClient,
    args: &ResumeArgs,
) -> Result<Option<LaunchedRun>> {
    if has_record(client, &args.name).await? {
        if !args.secret.is_empty() || args.ranks.is_some() {
            let message = format!(
                "--secret and --ranks are for runs of other clusters, and `{}` belongs to this cluster",
                args.name
            );
            return Err(
                CliError::usage(message).with_hint("`cluster run --resume` can change both")
            );
        }
        check_no_further_copy(client, &args.name).await?;
        return Ok(None);
    }

    let Some(run) = find_stored_run(client, &args.name).await? else { return Ok(None) };
    check_resumable(&run, args)?;

    // Check the permission early. The leader would reject the request too, but only after the run's
    // code had been read.
    client
        .whoami()
        .await?
        .authorize_adoption()
        .map_err(|denied| CliError::new(ExitClass::Denied, denied.message))?;

    let access = &access_for_target_project(&run, global, access, client).await?;
    let client = &access.connect().await?;
    let spec = match &run.spec {
        WorkloadSpec::Job(job) if !args.overrides.is_empty() => {
            apply_resume_overrides(job, &args.overrides)?.into()
        }
        WorkloadSpec::Command(command) => {
            let mut command = command.clone();
            command.ranks = args.ranks.map_or(command.ranks, RankCount::Fixed);
            let secrets = args.secret.iter().map(|text| run::read_secret(text));
            command.secrets =
                run::encrypt_secrets(access, &secrets.collect::<Result<Vec<_>>>()?).await?;
            restore_code(global, access, client, &run, &mut command).await?;
            command.into()
        }
        spec => spec.clone(),
    };

    // A job's ranks reject changed training data themselves, and the leader checks a command's.
    if matches!(spec, WorkloadSpec::Job(_)) {
        let store_config = access.store_config()?;
        let changes = data::find_changes(&run.spec, &run.datasets, &spec, &store_config).await;
        for change in changes.changed {
            eprintln!("warning: {}", output::sanitize(&change));
        }
    }

    let request = AdoptRequest {
        allow_changed_data: args.allow_changed_data,
        allow_lost_checkpoints: args.allow_lost_checkpoints,
        ..AdoptRequest::new(store::nonce(), &run, spec)
    };
    adopt_run(client, &run, request).await.map(Some)
}

/// Returns `false` only if the leader reports "not found". A rejection, such as an ambiguous name,
/// surfaces when the record is resumed.
async fn has_record(client: &ClusterClient, name: &str) -> Result<bool> {
    for kind in [KIND_JOB, KIND_COMMAND] {
        match client.workload(kind, name).await {
            Err(ClientError::NotFound(_)) => {}
            // Returning `true` would skip the store, so a recovered leader would say "not found".
            Err(error) if error.exit_class() == ExitClass::Unavailable => return Err(error.into()),
            _ => return Ok(true),
        }
    }
    Ok(false)
}

/// Asks the user to choose if another cluster has come further with this cluster's run `name`. An
/// `@ID` is such a choice.
async fn check_no_further_copy(client: &ClusterClient, name: &str) -> Result<()> {
    if name.starts_with('@') {
        return Ok(());
    }

    for kind in [KIND_JOB, KIND_COMMAND] {
        let Ok(record) = client.workload(kind, name).await else { continue };
        if !record.status.phase.is_terminal() {
            break;
        }

        // The run must resume during a store outage too. That leaves any copy unchanged.
        let search = lookup::find_further_copy(client, &record);
        let Ok(Ok(copy)) = tokio::time::timeout(COPY_SEARCH_TIMEOUT, search).await else {
            eprintln!(
                "note: cannot search the store for copies of `{name}` from other clusters, so the \
                 run here continues"
            );
            break;
        };
        let Some(copy) = copy else { break };

        let message = format!(
            "another cluster has continued `{name}` as @{} ({}), and the run here is not ahead of it",
            copy.id,
            lookup::format_progress(&copy)
        );
        return Err(CliError::new(ExitClass::Conflict, message).with_hint(format!(
            "`cluster resume @{}` continues that run, and `cluster resume @{}` the one here",
            copy.id, record.id
        )));
    }
    Ok(())
}

async fn find_stored_run(client: &ClusterClient, name_or_id: &str) -> Result<Option<StoredRun>> {
    let Ok(name) = name_or_id.trim_start_matches('@').parse::<api::Name>() else { return Ok(None) };
    let mut runs = Vec::new();
    if !name_or_id.starts_with('@') {
        runs = lookup::find_candidates(client, RunFilter::Name(name.clone())).await?;
    }

    let may_be_id =
        name_or_id.starts_with('@') || name_or_id.ends_with(|last: char| last.is_ascii_digit());
    if runs.is_empty() && may_be_id {
        runs = lookup::find_candidates(client, RunFilter::Id(name)).await?;
    }

    let chosen_project = &client.caller().project;
    if runs.iter().any(|run| run.project == *chosen_project) {
        runs.retain(|run| run.project == *chosen_project);
    }
    lookup::require_unique(runs)
}

fn check_resumable(run: &StoredRun, args: &ResumeArgs) -> Result<()> {
    let name = &run.name;
    let is_job = matches!(run.spec, WorkloadSpec::Job(_));
    if is_job && (args.attach || args.ranks.is_some() || !args.secret.is_empty()) {
        let message =
            format!("--attach, --ranks and --secret are for commands, and `{name}` is a job");
        return Err(CliError::usage(message).with_hint("use --follow and --set resources.ranks=N"));
    }
    if !is_job && !args.overrides.is_empty() {
        let message = format!("--set is for jobs, and `{name}` is a command");
        return Err(CliError::usage(message).with_hint("--ranks changes the number of processes"));
    }

    let changes_model =
        |text: &String| ["stop.", "output."].iter().any(|table| text.trim().starts_with(table));
    if run.state == Phase::Succeeded && !args.overrides.iter().any(changes_model) {
        let mut message = format!("`{name}` has already succeeded on another cluster");
        if let Some(model_uri) = lookup::model_uri(run) {
            message.push_str(&format!(
                ": `cluster deploy {}` serves its model",
                output::sanitize(&model_uri)
            ));
        }
        return Err(CliError::new(ExitClass::Conflict, message));
    }
    Ok(())
}

/// Returns access to the project that receives the run: the one given with --project, or else the
/// run's original project.
async fn access_for_target_project(
    run: &StoredRun,
    global: &GlobalArgs,
    access: &ClusterAccess,
    client: &ClusterClient,
) -> Result<ClusterAccess> {
    if global.project.is_some() || run.project == DEFAULT_PROJECT {
        return Ok(access.clone());
    }
    if client.record::<Project>(&run.project).await.optional()?.is_some() {
        return Ok(ClusterAccess { project: run.project.clone(), ..access.clone() });
    }

    if client.whoami().await?.are_roles_on {
        return Err(CliError::usage(format!(
            "`{}` belongs to project `{}`, which does not exist in this cluster: create it, or choose another one with --project",
            run.name,
            output::sanitize(&run.project)
        )));
    }
    Ok(access.clone())
}

/// Restores the code that the command originally ran with, as a rerun does.
async fn restore_code(
    global: &GlobalArgs,
    access: &ClusterAccess,
    client: &ClusterClient,
    run: &StoredRun,
    command: &mut CommandSpec,
) -> Result<()> {
    let store_config = access.store_config()?;
    let status = JobStatus { provenance: run.provenance.clone(), ..JobStatus::default() };
    let mut git = run.provenance.git.clone();
    let id = run.id.as_str();
    let restored_source = requests::rerun::restore_source(
        client,
        command,
        id,
        &status,
        &mut git,
        access.is_local(),
        &store_config,
    )
    .await?;
    restored_source
        .warnings
        .iter()
        .for_each(|warning| eprintln!("warning: {}", output::sanitize(warning)));

    // A recorded shell environment means that the command ran on the machine that submitted it. A
    // remote cluster's hosts have neither that folder nor those search paths.
    if !access.is_local() && !command.shell.is_empty() {
        command.shell.clear();
        if let Some(folder) = command.folder.as_ref().filter(|_| command.source.is_none()) {
            let binary = binary::binary_to_upload(command);
            let source_id = source::upload_folder(
                global,
                folder,
                None,
                binary.as_deref(),
                access,
                &store_config,
            )
            .await?;
            command.source = Some(source_id);
        }
    }

    // The other cluster's copy of the binary may be lost with its folder.
    if command.source.is_none() && command.shell.contains_key(BINARY_COPY_VARIABLE) {
        binary::keep_local_copy(command, &cluster_dir(global));
    }
    Ok(())
}
