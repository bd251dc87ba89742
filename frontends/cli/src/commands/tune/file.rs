//! Parses `[tune]` tables, and the job files that contain them.

use std::path::Path;

use api::job::JobError;
use api::{JobSpec, document};

use super::Tune;
use crate::args::{Global, Submit};
use crate::commands::job_file::CHECKED_BYTES_MAX;
use crate::commands::{job_file, run, table};
use crate::error::{CliError, Context, Result};

/// What `cluster submit` does with a file that has a table `[tune]`.
pub fn of_file(args: &Submit) -> Result<Tune> {
    let mut tune = of_table("", toml::Table::new())?;
    (tune.files, tune.overrides) = (vec![args.job.path.clone()], args.job.overrides.clone());
    (tune.run.local, tune.run.detach) = (args.local, !args.follow && !args.local);
    tune.run.experiment = args.experiment.clone();
    Ok(tune)
}

/// Parses a `[tune]` table, in which `command` is the program and `job` names one or more job
/// files. `origin` locates the table in error messages.
pub fn of_table(origin: &str, mut table: toml::Table) -> Result<Tune> {
    let files = match table.remove("job") {
        Some(toml::Value::Array(files)) => files,
        file => Vec::from_iter(file),
    };
    let files: Option<Vec<_>> = files.iter().map(|it| it.as_str().map(Into::into)).collect();
    let wrong = || CliError::usage(format!("{origin}: [tune]: expected job = \"job.toml\""));
    let (files, command) = (files.ok_or_else(wrong)?, run::command_in(origin, &mut table)?);
    Ok(Tune { files, ..table::options(origin, "tune", &table, command)? })
}

/// Reads a file's search options and its job. The job is `None` if the file runs a command.
pub(super) async fn read(
    global: &Global,
    path: &Path,
    overrides: &[String],
) -> Result<(Tune, Option<JobSpec>)> {
    let (name, origin) = (path.display().to_string(), format!("`{}`", path.display()));
    if path.extension().is_none_or(|ending| ending != "toml") {
        return Err(CliError::usage(format!("{origin} is not a job file: expected NAME.toml"))
            .with_hint("a command follows `--`, as in: -- python3 train.py --lr {lr}"));
    }

    let file = document::read_text(path).and_then(|text| document::parse(&text, &name));
    let mut file: toml::Table = file.map_err(JobError::from)?;
    api::job::apply(&mut file, overrides)?;

    let wrong = |problem: String| CliError::usage(format!("{origin}: {problem}"));
    let mut keys = toml::Table::new();
    for section in ["run", "tune"] {
        let Some(found) = file.remove(section) else { continue };
        let toml::Value::Table(found) = found else {
            return Err(wrong(format!("`{section}` must be a table: write [{section}]")));
        };
        if let Some(twice) = found.keys().find(|key| keys.contains_key(*key)) {
            return Err(wrong(format!("`{twice}` is in [run] and in [tune]: remove one")));
        }
        keys.extend(found);
    }

    let tune = of_table(&origin, keys)?;
    if !tune.files.is_empty() || tune.show.is_some() || !tune.overrides.is_empty() {
        return Err(wrong("`job`, `set` and `show` are no keys of a file's [tune]".into()));
    }

    if !tune.run.command.is_empty() || tune.run.image.is_some() {
        return match file.keys().next() {
            None => Ok((tune, None)),
            Some(other) => Err(wrong(format!(
                "a file with a command has only [run] and [tune]: move `{other}` there, or remove it"
            ))),
        };
    }

    // Validate the table first: errors from the serialized text below would cite the wrong lines.
    document::from_table::<JobSpec>(file.clone(), &name).map_err(JobError::from)?;
    let text = toml::to_string(&file).or_usage(origin)?;
    let folder = path.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut job = JobSpec::parse(&text, &name, folder, &[])?;

    job_file::resolve(global, &mut job, Some(folder)).await?;
    let mut job = job_file::check(job)?;
    crate::commands::data::read(&job, Some(CHECKED_BYTES_MAX))?;
    job.origin.git = store::git_state(folder).await;
    Ok((tune, Some(job)))
}
