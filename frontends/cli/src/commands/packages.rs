//! `cluster packages`: downloads the Python packages that offline workers need into a folder.

use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;
use worker::DownloadReport;

use crate::args::GlobalArgs;
use crate::context::load_config;
use crate::error::{CliError, ErrorContext, Result};
use crate::output;

/// The AWS images whose packages are included unless --only excludes them.
const DEFAULT_IMAGES: [&str; 2] = ["sagemaker-scikit-learn:1.2-1", "sagemaker-xgboost:1.7-1"];

/// The prefixes of lists that only --only selects. vLLM, Spark and Ray are very large, and the first
/// two need more than Python.
const OPTIONAL_LISTS: [&str; 2] = ["serving/hub/gpu", "engines/"];

/// Arguments of `cluster packages`.
#[derive(Debug, Args)]
pub struct PackagesArgs {
    /// The destination folder, for use as worker.packages. Existing files are kept.
    folder: PathBuf,
    /// The workers' Python version, such as 3.12. May be repeated [default: this machine's
    /// version].
    #[arg(long, value_name = "VERSION")]
    python: Vec<String>,
    /// Include only this built-in package list, such as monitor or algorithms/xgboost, or `none`.
    /// May be repeated.
    #[arg(long, value_name = "LIST")]
    only: Vec<String>,
    /// Add the packages of a requirements.txt, pyproject.toml or uv.lock. May be repeated.
    #[arg(long, value_name = "FILE")]
    requirements: Vec<PathBuf>,
    /// Add the packages that replace an AWS image, such as pytorch-training:2.6.0. May be repeated.
    #[arg(long, value_name = "NAME:TAG")]
    image: Vec<String>,
    /// Only check that the packages have wheels for these Python versions.
    #[arg(long)]
    dry_run: bool,
}

/// Downloads the packages into the folder. Fails if any package list is left incomplete.
pub fn download_packages(global: &GlobalArgs, args: &PackagesArgs) -> Result<()> {
    // Called for its side effect of applying the `offline` setting. Offline, only a package index
    // that the user has configured is queried.
    load_config(global)?;

    let temp_dir = tempfile::tempdir().or_internal("cannot create a temporary folder")?;
    let lists = select_package_lists(args, temp_dir.path())?;
    let folder = (!args.dry_run).then_some(args.folder.as_path());
    let results = worker::download_packages(folder, &lists, &args.python)
        .or_usage(format!("cannot populate `{}`", args.folder.display()))?;

    let format_row = |result: &DownloadReport| {
        let state = match (&result.error, &result.skip_reason) {
            (Some(_), _) => "failed".to_owned(),
            (None, Some(reason)) => format!("skipped: {reason}"),
            (None, None) => output::format_count(result.packages.len(), "package"),
        };
        vec![result.list.clone(), result.python.clone(), state]
    };
    output::print_list(global, &results, &["list", "python", "result"], format_row, "");

    let problems = Vec::from_iter(results.iter().filter_map(
        |DownloadReport { list, python, error: problem, .. }| {
            Some(format!("`{list}` with Python {python}: {}", problem.as_ref()?))
        },
    ));
    match problems.is_empty() {
        true => Ok(()),
        false => Err(CliError::usage(problems.join("\n"))),
    }
}

/// Returns the name and path of each selected package list. The built-in lists and the images'
/// lists are first written to `temp_dir`.
fn select_package_lists(args: &PackagesArgs, temp_dir: &Path) -> Result<Vec<(String, PathBuf)>> {
    let names =
        Vec::from_iter(python::requirement_files().map(|(name, _)| name).chain(DEFAULT_IMAGES));
    if let Some(name) = args.only.iter().find(|it| *it != "none" && !names.contains(&it.as_str())) {
        let expected = names.join(", ");
        return Err(CliError::usage(format!("unknown list `{name}`; expected one of {expected}")));
    }

    let is_optional = |name: &str| OPTIONAL_LISTS.iter().any(|prefix| name.starts_with(prefix));
    let is_default = |name: &str| args.only.is_empty() && !is_optional(name);
    let is_selected = |name: &str| is_default(name) || args.only.iter().any(|it| it == name);
    let mut lists = Vec::new();
    // Write unselected lists too, because some lists include others.
    for (name, path) in python::requirement_files() {
        let file = temp_dir.join(path);
        fs::create_dir_all(file.with_file_name(""))
            .and_then(|()| fs::write(&file, python::file(path).unwrap_or_default()))
            .or_internal(format!("cannot write `{}`", file.display()))?;
        lists.extend(is_selected(name).then(|| (name.to_owned(), file)));
    }

    let images = DEFAULT_IMAGES.into_iter().filter(|name| is_selected(name));
    for (index, name) in images.chain(args.image.iter().map(String::as_str)).enumerate() {
        let file = sagemaker::write_image_environment(name, &temp_dir.join(index.to_string()));
        lists.push((name.to_owned(), file.or_usage(format!("image `{name}`"))?));
    }

    for file in &args.requirements {
        fs::metadata(file).or_usage(format!("cannot read `{}`", file.display()))?;
        lists.push((file.display().to_string(), file.clone()));
    }
    Ok(lists)
}
