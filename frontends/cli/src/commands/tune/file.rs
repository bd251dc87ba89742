//! Parses `[tune]` tables, and the job files that contain them.

use std::path::Path;

use api::job::JobError;
use api::{JobSpec, document};

use super::TuneArgs;
use crate::args::{GlobalArgs, SubmitArgs};
use crate::commands::job_file::MAX_CHECKED_BYTES;
use crate::commands::{job_file, run, table};
use crate::error::{CliError, ErrorContext, Result};

/// Builds the `cluster tune` arguments for a submitted file that has a `[tune]` table.
pub fn args_from_file(args: &SubmitArgs) -> Result<TuneArgs> {
    let mut tune = args_from_table("", toml::Table::new())?;
    tune.files = vec![args.job.path.clone()];
    tune.overrides = args.job.overrides.clone();
    tune.run.local = args.local;
    tune.run.detach = !args.follow && !args.local;
    tune.run.experiment = args.experiment.clone();
    Ok(tune)
}

/// Parses a `[tune]` table, in which `command` is the program and `job` names one or more job
/// files. `origin` locates the table in error messages.
pub fn args_from_table(origin: &str, mut table: toml::Table) -> Result<TuneArgs> {
    let files = match table.remove("job") {
        Some(toml::Value::Array(files)) => files,
        file => Vec::from_iter(file),
    };
    let files: Option<Vec<_>> = files.iter().map(|it| it.as_str().map(Into::into)).collect();
    let usage_error = || CliError::usage(format!("{origin}: [tune]: expected job = \"job.toml\""));
    let files = files.ok_or_else(usage_error)?;
    let command = run::take_command(origin, &mut table)?;
    Ok(TuneArgs { files, ..table::parse_options(origin, "tune", &table, command)? })
}

/// Reads a file's search options and its job. The job is `None` if the file runs a command.
pub(super) async fn read_search_file(
    global: &GlobalArgs,
    path: &Path,
    overrides: &[String],
) -> Result<(TuneArgs, Option<JobSpec>)> {
    let name = path.display().to_string();
    let origin = format!("`{}`", path.display());
    if path.extension().is_none_or(|extension| extension != "toml") {
        return Err(CliError::usage(format!("{origin} is not a job file: expected NAME.toml"))
            .with_hint("put the command after `--`, as in: -- python3 train.py --lr {lr}"));
    }

    let file = document::read_text(path).and_then(|text| document::parse(&text, &name));
    let mut file: toml::Table = file.map_err(JobError::from)?;
    api::job::apply_overrides(&mut file, overrides)?;

    let usage_error = |problem: String| CliError::usage(format!("{origin}: {problem}"));
    let mut keys = toml::Table::new();
    for section in ["run", "tune"] {
        let Some(section_table) = file.remove(section) else { continue };
        let toml::Value::Table(section_table) = section_table else {
            return Err(usage_error(format!("`{section}` must be a table: write [{section}]")));
        };
        if let Some(duplicate_key) = section_table.keys().find(|key| keys.contains_key(*key)) {
            return Err(usage_error(format!(
                "`{duplicate_key}` is in [run] and in [tune]: remove one"
            )));
        }
        keys.extend(section_table);
    }

    // Without a program, the rest of the file is a job, and the name is the job's.
    if keys.contains_key("command") || keys.contains_key("image") {
        table::move_top_level_name(&mut file, &mut keys, "run").map_err(usage_error)?;
    }

    let tune = args_from_table(&origin, keys)?;
    if !tune.files.is_empty() || tune.show.is_some() || !tune.overrides.is_empty() {
        return Err(usage_error(
            "`job`, `set` and `show` are not allowed in a file's [tune]".into(),
        ));
    }

    if !tune.run.command.is_empty() || tune.run.image.is_some() {
        return match file.keys().next() {
            None => Ok((tune, None)),
            Some(other) => Err(usage_error(format!(
                "a file with a command can only have [run] and [tune]: move `{other}` there, or remove it"
            ))),
        };
    }

    // Validate the table first: errors from the serialized text below would cite the wrong lines.
    document::from_table::<JobSpec>(file.clone(), &name).map_err(JobError::from)?;
    let text = toml::to_string(&file).or_usage(origin)?;
    let folder = path.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut job = JobSpec::parse(&text, &name, folder, &[])?;

    job_file::apply_defaults(global, &mut job, Some(folder)).await?;
    let mut job = job_file::finalize_job(global, job).await?;
    crate::commands::data::check_local_data(&job, Some(MAX_CHECKED_BYTES))?;
    Box::pin(crate::commands::models::kept_base::keep_base_model(global, &mut job)).await?;
    job.origin.git = store::git_state(folder).await;
    Ok((tune, Some(job)))
}
