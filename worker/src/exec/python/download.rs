//! Downloads the packages of requirements lists into a folder, for offline workers. uv resolves the
//! lists as a worker would, and pip downloads the files, which uv cannot do.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use serde::Serialize;

use super::extra_packages::NO_DEPENDENCIES;
use super::indexes;
use super::interpreter::{COMPILE_VARIABLE, PackageResolver, create_venv};
use super::list::PathContext;
use super::requirements::EnvironmentRequirements;
use super::uv::{self, ResolvedPackage, Uv};
use super::versions::{PythonVersion, PythonVersionSet};
use crate::exec::HostCache;
use crate::exec::subprocess::run;

/// The tools besides uv that a worker needs to build the user's packages and AWS's toolkits.
const BUILD_TOOLS: &str = "setuptools\nwheel\nhatchling\neditables";

/// The result for one requirements list and one Python version.
#[derive(Debug, Default, Serialize)]
pub struct DownloadReport {
    /// The name of the list.
    pub list: String,
    /// The Python version, such as `3.12`.
    pub python: String,
    /// The resolved packages, as `name==version`.
    pub packages: Vec<String>,
    /// The packages that are published without a wheel.
    #[serde(rename = "sources")]
    pub source_packages: Vec<String>,
    /// Why the list does not apply to this Python version.
    #[serde(rename = "skipped")]
    pub skip_reason: Option<String>,
    /// Why resolving or downloading failed.
    #[serde(rename = "problem")]
    pub error: Option<String>,
}

/// Downloads uv and the packages of `lists` (pairs of name and file) into `folder`. Without a
/// folder, only resolves them.
///
/// `pythons` holds versions such as `3.12`. If it is empty, this machine's default Python is used.
///
/// # Errors
/// Fails if a version is invalid, or if this machine has no Python or cannot get uv.
pub fn download_packages(
    folder: Option<&Path>,
    lists: &[(String, PathBuf)],
    pythons: &[String],
) -> io::Result<Vec<DownloadReport>> {
    let parse = |text: &String| {
        let invalid_version =
            || io::Error::other(format!("Python `{text}`: expected a version such as 3.12"));
        PythonVersion::parse(text).map(Some).ok_or_else(invalid_version)
    };
    let mut pythons = pythons.iter().map(parse).collect::<io::Result<Vec<_>>>()?;
    if pythons.is_empty() {
        pythons.push(None);
    }

    let folder = folder.map(std::path::absolute).transpose()?;
    let temp_dir = tempfile::tempdir()?;
    let [environment, scratch_dir, tools] =
        ["environment", "lists", "tools.txt"].map(|name| temp_dir.path().join(name));
    let uv = Uv::find(&HostCache(temp_dir.path().into()), &[]).map_err(io::Error::other)?;
    fs::write(&tools, format!("{}\n{BUILD_TOOLS}", uv::PINNED_UV))?;
    let tools = [("tools".to_owned(), tools)];

    let mut reports = Vec::new();
    for python in pythons {
        // Fall back to any local Python, which can resolve and download packages for other versions
        // too.
        let local_python =
            python.and_then(|it| create_venv(&uv, &environment, Some(&it.to_string())));
        let local_python = local_python.or_else(|| create_venv(&uv, &environment, None));
        let local_python = local_python
            .ok_or_else(|| io::Error::other("uv cannot find Python: install Python 3"))?;

        if let Some(folder) = &folder {
            fs::create_dir_all(folder)?;
            run(uv.install_command(&environment, &["--quiet", "pip"])).map_err(io::Error::other)?;
        }

        let python = python.unwrap_or(local_python);
        let folder = folder.as_deref();
        let downloader = PackageDownloader {
            uv: &uv,
            environment: &environment,
            scratch_dir: &scratch_dir,
            python,
        };
        for (list, file) in tools.iter().chain(lists) {
            eprintln!("{list}, for Python {python}");
            let python = python.to_string();
            let mut report =
                DownloadReport { list: list.clone(), python, ..DownloadReport::default() };
            report.error =
                downloader.download_list(file, folder, &mut report).err().map(|it| it.to_string());
            reports.push(report);
        }
    }
    Ok(reports)
}

struct PackageDownloader<'a> {
    uv: &'a Uv<'a>,
    /// A virtual environment with pip installed.
    environment: &'a Path,
    scratch_dir: &'a Path,
    /// The workers' Python version.
    python: PythonVersion,
}

impl PackageDownloader<'_> {
    fn download_list(
        &self,
        file: &Path,
        folder: Option<&Path>,
        report: &mut DownloadReport,
    ) -> io::Result<()> {
        let Self { environment, scratch_dir, python, .. } = *self;
        let path_context =
            PathContext { working_dir: std::env::current_dir()?, mounts: Vec::new() };
        let mut requirements =
            EnvironmentRequirements::read(&std::path::absolute(file)?, &path_context)?;
        requirements.adapt_to_cuda_version();
        let uv = requirements.configure_uv(self.uv);
        let constraints = requirements.interpreter_constraints(&uv, scratch_dir)?;
        if !constraints.allowed_pythons.contains(python) {
            report.skip_reason = Some(format!("it needs Python {}", constraints.allowed_pythons));
            return Ok(());
        }

        let omits_dependencies = fs::read_to_string(file)?.lines().any(|it| it == NO_DEPENDENCIES);
        let resolve = |uv: &Uv| {
            if omits_dependencies {
                let arguments = ["--no-deps".into(), file.into()];
                return uv.resolve(environment, Some(python), &arguments).map_err(io::Error::other);
            }

            let mut resolver = PackageResolver::new(uv, environment, &constraints, scratch_dir);
            let resolution = resolver.resolve_for(Some(python)).map_err(io::Error::other)?;
            if resolution.avoidable_builds.is_empty() {
                return Ok(resolution.packages);
            }

            let mut other_pythons = constraints
                .allowed_pythons
                .intersection(PythonVersionSet::SUPPORTED_BY_ALL_LISTS)
                .candidates()
                .into_iter()
                .rev();
            let has_all_wheels = |candidate: &PythonVersion| {
                resolver
                    .resolve_for(Some(*candidate))
                    .is_ok_and(|it| it.avoidable_builds.is_empty())
            };
            let advice = other_pythons.find(has_all_wheels).map_or(
                "choose other versions".into(),
                |other| {
                    format!("install Python {other} on the workers and pass `--python {other}`")
                },
            );
            Err(io::Error::other(format!(
                "there is no wheel of {} for Python {python}: {advice}, or set {COMPILE_VARIABLE}=1 to compile",
                resolution.avoidable_builds.join(", ")
            )))
        };

        let (packages, unlocated_packages): (Vec<ResolvedPackage>, Vec<ResolvedPackage>) =
            resolve(&uv)?.into_iter().partition(|it| it.location().is_some());
        let mut toolkits = Vec::new();
        if let Some(image) =
            requirements.image.as_ref().filter(|it| it.toolkits.lines().count() > 0)
        {
            let mut arguments = uv::write_install_args(&image.toolkits, &scratch_dir.join("aws"))?;
            arguments.push("--no-deps".into());
            toolkits =
                uv.resolve(environment, Some(python), &arguments).map_err(io::Error::other)?;
        }

        let all_packages = || packages.iter().chain(&toolkits);
        report.packages = all_packages().map(ResolvedPackage::pin).collect();
        report.source_packages =
            all_packages().filter(|it| it.needs_build()).map(ResolvedPackage::pin).collect();
        for ResolvedPackage { name, .. } in unlocated_packages {
            eprintln!("warning: `{name}` is skipped: workers get it from its folder or URL");
        }

        let Some(folder) = folder else { return Ok(()) };
        let (source_packages, wheels): (Vec<_>, Vec<_>) =
            packages.iter().partition(|it| it.needs_build());
        // Workers build the toolkits themselves, without their C code.
        let wheels = Vec::from_iter(wheels.into_iter().chain(&toolkits));
        let version = format!("--python-version={python}");
        self.run_pip(
            &["download", &version, "--ignore-requires-python", "--dest"],
            folder,
            &wheels,
        )?;
        self.run_pip(&["wheel", "--wheel-dir"], folder, &source_packages)?;

        // Verify that the list now resolves from the folder alone.
        resolve(&uv.with_package_folder(folder)).map(drop)
    }

    fn run_pip(
        &self,
        arguments: &[&str],
        folder: &Path,
        packages: &[&ResolvedPackage],
    ) -> io::Result<()> {
        if packages.is_empty() {
            return Ok(());
        }

        let mut pip = Command::new(self.environment.join("bin/python"));
        pip.args(["-I", "-m", "pip", "--quiet", "--disable-pip-version-check", "--no-cache-dir"]);
        pip.args(arguments).arg(folder).arg("--no-deps");
        pip.args(packages.iter().filter_map(|it| it.location()).map(OsString::from));
        // pip takes its credentials from the index URL.
        pip.envs(indexes::configured_index().map(|index| (indexes::PIP_INDEX_VARIABLE, index)));
        pip.envs(indexes::installer_variables());
        run(pip).map_err(io::Error::other)
    }
}
