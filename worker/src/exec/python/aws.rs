//! Builds a Python environment that substitutes for an AWS image. The coordinator describes the
//! image in a folder next to the user's files:
//!
//! ```text
//! requirements.txt  the image's packages
//! user              line 1: the user's folder; then what to install from it: `requirements.txt`, `setup.py`
//! toolkits.txt      AWS's toolkits, which are installed without their dependencies
//! site/             modules that replace other AWS libraries
//! bin/              executables
//! imports.py        legacy; still hashed, so that the environments of stored models keep their names
//! ```
//!
//! Only requirements.txt is required. Its comments can hold two settings. `preferred-python` lists
//! the Python versions on which the image's original package versions can be installed.
//! `preferred-for` lists the packages that get other versions on any other Python.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use api::provenance::PackageVersions;

use super::list::{PathContext, RequirementLine, RequirementsList};
use super::uv::{Uv, write_install_args};
use super::versions::{PythonVersion, PythonVersionSet, find_setting};
use crate::exec::subprocess::run;

/// The folder that describes the image.
pub(super) const IMAGE_SPEC_DIR: &str = ".cluster";
const SITE_DIR: &str = "site";
pub(super) const LEGACY_IMPORTS_FILE: &str = "imports.py";
/// Adds the folder $1 to Python's search path after all packages, and imports its SageMaker SDK
/// module at startup.
const ADD_SITE_SCRIPT: &str = "import pathlib, shutil, sys, sysconfig
packages = pathlib.Path(sysconfig.get_path('purelib'))
shutil.copytree(sys.argv[1], packages / 'cohort-site')
has_module = (packages / 'cohort-site/cohort_sdk.py').exists()
(packages / 'cohort-site.pth').write_text('cohort-site' + '\\nimport cohort_sdk' * has_module)";

/// The parsed description of an AWS image.
#[derive(Clone)]
pub(super) struct AwsImage {
    folder: PathBuf,
    packages: RequirementsList,
    pub(super) toolkits: RequirementsList,
    /// The packages that the user adds to the image.
    pub(super) user_packages: RequirementsList,
    /// The other files on which the environment depends.
    pub(super) files: Vec<(PathBuf, String)>,
}

impl AwsImage {
    /// Reads the description in `folder`. `packages` is its already parsed requirements.txt.
    pub(super) fn read(
        folder: &Path,
        packages: RequirementsList,
        path_context: &PathContext,
    ) -> io::Result<Self> {
        let toolkits = Some(folder.join("toolkits.txt")).filter(|path| path.exists());
        let toolkits =
            toolkits.map(|path| RequirementsList::read(&path, path_context)).transpose()?;
        let toolkits = toolkits.unwrap_or_default();

        let mut files = toolkits.files.clone();
        for name in [LEGACY_IMPORTS_FILE, SITE_DIR] {
            collect_files(&folder.join(name), &mut files)?;
        }

        let mut user_packages = read_user_packages(folder, path_context)?;
        // The real image already has these packages, so pip would skip them.
        let is_provided =
            |name: String| folder.join(SITE_DIR).join(name.replace('-', "_")).is_dir();
        user_packages.requirements.retain(|line| !line.package_name().is_some_and(is_provided));
        Ok(Self { folder: folder.to_owned(), packages, toolkits, user_packages, files })
    }

    /// Installs the packages, toolkits and replacement modules. Writes the lists for uv to
    /// `scratch_dir`.
    pub(super) fn install(
        &self,
        uv: &Uv,
        environment: &Path,
        scratch_dir: &Path,
    ) -> io::Result<()> {
        self.install_packages(uv, environment, scratch_dir)?;

        let toolkits = self.without_user_packages(&self.toolkits);
        if !toolkits.requirements.is_empty() {
            let mut install = uv.install_command(
                environment,
                &write_install_args(&toolkits, &scratch_dir.join("aws"))?,
            );
            // The toolkits' only C code changes the host name for MPI. Replace the compiler and
            // linker with `true`, which does nothing, so that no compiler is needed.
            install.arg("--no-deps").env("CC", "true").env("LDSHARED", "true");
            // uv caches builds per config setting. This dummy setting keeps other environments from
            // reusing the incomplete build.
            install.arg("--config-setting=cohort=no-compiler");
            if let Err(problem) = run(install) {
                eprintln!("cluster: scripts cannot import the AWS toolkits: {problem}");
            }
        }

        if self.folder.join(SITE_DIR).is_dir() {
            let mut add_site = Command::new(environment.join("bin/python"));
            add_site.args(["-I", "-c", ADD_SITE_SCRIPT]).arg(self.folder.join(SITE_DIR));
            run(add_site).map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Returns the packages whose versions depend on the Python version, except those that the user
    /// lists.
    fn python_dependent_packages(&self) -> impl Iterator<Item = &str> {
        let names = find_setting(self.requirements_text(), "preferred-for")
            .into_iter()
            .flat_map(|it| it.split(", "));
        names.filter(|name| {
            self.user_packages.lines().all(|it| it.package_name().as_deref() != Some(*name))
        })
    }

    /// Returns the Python versions that support the package versions in the image's name.
    pub(super) fn preferred_pythons(&self) -> PythonVersionSet {
        let declared_range = self.python_dependent_packages().next().and_then(|_| {
            PythonVersionSet::from_setting(self.requirements_text(), "preferred-python")
        });
        declared_range.unwrap_or(PythonVersionSet::ANY)
    }

    /// Returns a log message if the environment's versions differ from the image's.
    pub(super) fn version_note(
        &self,
        python: PythonVersion,
        installed_packages: &PackageVersions,
    ) -> Option<String> {
        let actual_versions = self
            .python_dependent_packages()
            .filter_map(|name| Some(format!("{name} {}", installed_packages.get(name)?)));
        let actual_versions = Vec::from_iter(actual_versions).join(", ");
        let preferred_range = self.preferred_pythons();
        (!actual_versions.is_empty() && !preferred_range.contains(python)).then(|| {
            let preferred_range = preferred_range.intersection(PythonVersionSet::SUPPORTED_BY_COHORT);
            format!(
                "the package versions of this image need Python {preferred_range}; with {python}, it has {actual_versions}"
            )
        })
    }

    fn requirements_text(&self) -> &str {
        self.packages.files.first().map_or("", |(_, text)| text.as_str())
    }

    /// Returns uv argument lists in order of preference: the image's and the user's packages
    /// together, the same with the user's versions overriding the image's, and finally the user's
    /// packages alone.
    pub(super) fn alternatives(&self, scratch_dir: &Path) -> io::Result<Vec<Vec<OsString>>> {
        let image_args = write_install_args(&self.packages, &scratch_dir.join("image"))?;
        if self.user_packages.lines().next().is_none() {
            return Ok(vec![image_args]);
        }

        let user_args = write_install_args(&self.user_packages, &scratch_dir.join("user"))?;
        let remaining_args = write_install_args(
            &self.without_user_packages(&self.packages),
            &scratch_dir.join("rest"),
        )?;
        Ok(vec![
            [&image_args[..], &user_args].concat(),
            [&remaining_args[..], &user_args].concat(),
            user_args,
        ])
    }

    /// Installs the image's and the user's packages, together if possible. SageMaker installs them
    /// one after the other, which is the last resort here because it can download large packages
    /// twice and leave incompatible versions.
    fn install_packages(&self, uv: &Uv, environment: &Path, scratch_dir: &Path) -> io::Result<()> {
        let install = |args: &[OsString]| uv.run(uv.install_command(environment, args));
        let image_args = write_install_args(&self.packages, &scratch_dir.join("image"))?;
        let alternatives = self.alternatives(scratch_dir)?;
        let Some((user_args, combined_alternatives)) =
            alternatives.split_last().filter(|it| !it.1.is_empty())
        else {
            return install(&image_args);
        };

        if let Some(combined_args) = combined_alternatives
            .iter()
            .find(|combined_args| uv.can_install(environment, combined_args))
        {
            return install(combined_args);
        }

        install(&image_args)?;
        // A package's `setup.py` may import packages from the image.
        let unisolated_args = [&user_args[..], &["--no-build-isolation".into()]].concat();
        let needs_image = !uv.can_install(environment, user_args)
            && uv.can_install(environment, &unisolated_args);
        install(if needs_image { &unisolated_args } else { user_args })
    }

    fn without_user_packages(&self, list: &RequirementsList) -> RequirementsList {
        let user_names: BTreeSet<String> =
            self.user_packages.lines().filter_map(RequirementLine::package_name).collect();
        let mut list = list.clone();
        list.requirements
            .retain(|line| !line.package_name().is_some_and(|name| user_names.contains(&name)));
        list
    }
}

/// Returns the requirements that SageMaker would install from the user's folder.
fn read_user_packages(folder: &Path, path_context: &PathContext) -> io::Result<RequirementsList> {
    let description = fs::read_to_string(folder.join("user")).unwrap_or_default();
    let root = folder.parent().unwrap_or(folder);
    let mut names = description.lines();
    let code_dir = root.join(names.next().unwrap_or_default());
    let mut path_context =
        PathContext { working_dir: code_dir.components().collect(), ..path_context.clone() };
    path_context.mounts.push(("/opt/ml/code".into(), code_dir.clone()));

    let mut list = RequirementsList::default();
    for name in names {
        let path = code_dir.join(name);
        let is_inside =
            |canonical: PathBuf| root.canonicalize().is_ok_and(|it| canonical.starts_with(it));
        if !path.canonicalize().is_ok_and(is_inside) {
            eprintln!("cluster: {name} is ignored: it links to a file that is not in the archive");
        } else if name != "setup.py" {
            list = RequirementsList::read(&path, &path_context)?;
        } else if list.lines().all(|line| line.path() != Some(&path_context.working_dir)) {
            let (prefix, suffix) = Default::default();
            list.requirements.push(RequirementLine::Local {
                prefix,
                path: path_context.working_dir.clone(),
                suffix,
            });
        }
    }
    Ok(list)
}

/// Reads a file, or all files under a folder, into `files`.
fn collect_files(path: &Path, files: &mut Vec<(PathBuf, String)>) -> io::Result<()> {
    if path.is_file() {
        files.push((path.to_owned(), fs::read_to_string(path)?));
    } else if path.is_dir() {
        let paths = fs::read_dir(path)?.map(|entry| Ok(entry?.path()));
        for path in paths.collect::<io::Result<BTreeSet<_>>>()? {
            collect_files(&path, files)?;
        }
    }
    Ok(())
}
