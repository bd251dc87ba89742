//! Reads a job file, adds its defaults and checks it.

use std::ffi::OsStr;
use std::path::Path;

use api::JobSpec;
use api::ignored::IgnoredSetting;
use api::job::UnsetSettings;
use api::resources::JobCapacity;
use requests::{NativeAlgorithms, job};

use super::check::requirements;
use super::{data, models, plan};
use crate::args::{GlobalArgs, JobFileArgs};
use crate::error::{CliError, Result};
use crate::native_algorithms::LinkedAlgorithms;
use crate::output;

/// Data up to this size is checked before a job is submitted, which takes well under a second.
pub(super) const MAX_CHECKED_BYTES: u64 = 64 << 20;

/// Reads and checks a job file without choosing settings for GPUs, for commands that measure a job
/// or vary its ranks themselves. Also checks the data if it is small.
pub async fn load_job(global: &GlobalArgs, file: &JobFileArgs) -> Result<JobSpec> {
    let spec = read_job(global, file).await?;
    data::check_local_data(&spec, Some(MAX_CHECKED_BYTES))?;
    Ok(spec)
}

/// Like [`load_job`], but does not read the data.
pub async fn read_job(global: &GlobalArgs, file: &JobFileArgs) -> Result<JobSpec> {
    reject_other_files(file)?;
    let spec = JobSpec { unset: UnsetSettings::default(), ..resolve_job(global, file).await? };
    finalize_job_file(global, file, spec).await
}

/// Reads and checks a job file, and chooses its unset settings for the cluster's hardware.
pub async fn read_job_to_submit(global: &GlobalArgs, file: &JobFileArgs) -> Result<JobSpec> {
    reject_other_files(file)?;
    finalize_job_file(global, file, resolve_job(global, file).await?).await
}

fn reject_other_files(file: &JobFileArgs) -> Result<()> {
    let interpreter = match file.path.extension().and_then(OsStr::to_str) {
        Some("py") => Some("python3"),
        Some("sh") => Some("bash"),
        _ => None,
    };
    if let Some(interpreter) = interpreter {
        let path = file.path.display();
        return Err(CliError::usage(format!("`{path}` is a program, not a job file"))
            .with_hint(format!("`cluster run -- {interpreter} {path}` runs it")));
    }

    if file.path.is_dir() {
        let path = file.path.display();
        let hint = format!(
            "give a job file, such as job.toml; `cluster data check {path}` reads data without one"
        );
        return Err(
            CliError::usage(format!("`{path}` is a folder, not a job file")).with_hint(hint)
        );
    }
    Ok(())
}

async fn finalize_job_file(
    global: &GlobalArgs,
    file: &JobFileArgs,
    spec: JobSpec,
) -> Result<JobSpec> {
    let mut spec = finalize_job(global, spec).await?;
    crate::ignored::warn_about_ignored(&spec.origin.ignored_settings);
    spec.origin.git = store::git_state(&Path::new(".").join(folder_of(file))).await;
    Ok(spec)
}

fn folder_of(file: &JobFileArgs) -> &Path {
    file.path.parent().unwrap_or(Path::new(""))
}

/// Prints notes about the settings that were chosen for a job.
pub(super) fn print_notes(notes: impl IntoIterator<Item = String>) {
    for note in notes {
        eprintln!("note: {}", output::sanitize(&note));
    }
}

/// Chooses the job's device and how it is split across its ranks, and prints the choices.
async fn plan_job(global: &GlobalArgs, spec: JobSpec) -> Result<JobSpec> {
    let capacity = match LinkedAlgorithms.depends_on_capacity(&spec) {
        true => plan::hosts::find_capacity(global).await?,
        false => JobCapacity::default(),
    };
    let mut planned = spec.clone();
    let mut notes = job::plan_and_validate(&LinkedAlgorithms, &mut planned, &capacity)?;

    // A host may have a GPU, but not NVIDIA's libraries. A Python library installs its own.
    if global.is_local
        && spec.unset.device
        && requests::library::for_job(&spec).is_none()
        && let Some(problem) = requirements::find_gpu_problem(&planned).await
    {
        planned = spec;
        notes = job::plan_and_validate(&LinkedAlgorithms, &mut planned, &JobCapacity::default())?;
        notes.push(format!("the job runs on the CPU: {problem}"));
    }

    print_notes(notes);
    Ok(planned)
}

/// Plans the job for the cluster's hardware, and checks that its local data exists.
pub(super) async fn finalize_job(global: &GlobalArgs, spec: JobSpec) -> Result<JobSpec> {
    let spec = Box::pin(plan_job(global, spec)).await?;

    for (name, channel) in &spec.channels {
        let Some(path) = channel.uri.strip_prefix("file://").map(Path::new) else { continue };
        // A token file can have a recipe next to it, which says how to pack it from text. Such a
        // token file is built if it is missing, and rejected if it is out of date.
        if ::data::build_pack_from_recipe(path, &mut pack_progress())? || path.exists() {
            continue;
        }

        let message = format!("channels.{name}.uri: `{}` does not exist", path.display());
        let hint = match path.with_added_extension("idx").exists() {
            true => ::data::MEGATRON_HINT,
            false => store::glob_hint(&channel.uri)
                .unwrap_or("relative paths are resolved from the job file's folder"),
        };
        return Err(CliError::usage(message).with_hint(hint));
    }

    Ok(spec)
}

/// Loads a job file, and fills in its defaults and the dimensions of its base model.
pub async fn resolve_job(global: &GlobalArgs, file: &JobFileArgs) -> Result<JobSpec> {
    let mut spec = JobSpec::load(&file.path, &file.overrides).map_err(job::explain_parse_error)?;
    apply_defaults(global, &mut spec, Some(folder_of(file))).await?;
    warn_if_sharded_is_ignored(&mut spec, Some(&file.path), &file.overrides);
    Ok(spec)
}

/// Applies `--set` to a job that is being resumed, and warns about a value that has no effect.
pub(super) fn apply_resume_overrides(old_spec: &JobSpec, overrides: &[String]) -> Result<JobSpec> {
    let mut spec = job::apply_resume_overrides(&LinkedAlgorithms, old_spec, overrides)?;
    warn_if_sharded_is_ignored(&mut spec, None, overrides);
    crate::ignored::warn_about_ignored(&spec.origin.ignored_settings);
    Ok(spec)
}

/// Warns if the user wrote `output.sharded = false`, but another setting selects shards.
fn warn_if_sharded_is_ignored(spec: &mut JobSpec, file: Option<&Path>, overrides: &[String]) {
    if spec.output.sharded || !spec.output.requests_shards() {
        return;
    }

    // In `spec`, an explicit `false` looks like the default.
    let settings = crate::ignored::explicit_settings(file, overrides);
    if settings.get("output").is_some_and(|section| section.get("sharded").is_some()) {
        let reason = "a single file needs output.dtype = \"f32\" and no output.shard_size";
        let message = format!("output.sharded = false has no effect on `{}`: {reason}", spec.name);
        crate::ignored::warn_once("output.sharded", &message);
        spec.origin.ignored_settings.push(IgnoredSetting::new("output.sharded", reason));
    }
}

/// Fills in a job's defaults. The base model's path is relative to `folder`; pass `None` if that
/// model is already resolved.
pub(super) async fn apply_defaults(
    global: &GlobalArgs,
    spec: &mut JobSpec,
    folder: Option<&Path>,
) -> Result<()> {
    let uses_base_model = job::accepts_base_model(&LinkedAlgorithms, spec)?;
    let base = match spec.model.as_mut().zip(folder).filter(|_| uses_base_model) {
        Some((model, folder)) => Some(models::resolve_base_model(global, folder, model).await?),
        None => None,
    };
    Ok(job::resolve(&LinkedAlgorithms, spec, base)?)
}

/// Returns a callback that shows a progress bar while text is packed into tokens. The bar stays
/// hidden without a terminal.
pub fn pack_progress() -> impl FnMut(u64, u64) {
    let bar = output::progress_bar("packing");
    move |position, total| {
        bar.set_length(total);
        bar.set_position(position);
        if position >= total {
            bar.finish_and_clear();
        }
    }
}
