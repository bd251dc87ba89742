//! Reads the files that define a Python environment, and installs their packages with uv.
//!
//! A *list* is a file in requirements.txt format. A *project* is described by pyproject.toml,
//! uv.lock or setuptools files.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::{fs, io};

use api::offline::is_offline;
use api::provenance::PackageVersions;

use super::aws::{AwsImage, IMAGE_SPEC_DIR};
use super::bytecode::compile_bytecode;
use super::indexes::{self, package_folder};
use super::interpreter::{
    self, COMPILE_VARIABLE, CompilePolicy, InterpreterChoice, InterpreterConstraints,
};
use super::list::{self, PathContext, RequirementLine, RequirementsList};
use super::uv::{self, ResolvedPackage, Uv};
use super::versions::PythonVersionSet;
use super::{bundle, installed, pickles, torch};
use crate::exec::subprocess::run;

/// The key that declares the supported Python versions, in a project or in a list's comment.
pub(super) const REQUIRES_PYTHON_KEY: &str = "requires-python";
/// Config files that uv also reads from the requirements file's folder.
const UV_CONFIG_FILES: [&str; 3] = [".python-version", "pyproject.toml", "uv.toml"];

/// A file in the environment with a note about its Python, printed in each job's log.
pub(super) const NOTE_FILE: &str = "cohort-note.txt";

/// Logged when a rerun restores the original package versions.
pub(super) const RESTORING_MESSAGE: &str =
    "cluster: installing the versions that the original run used";

/// The parsed files that define an environment.
#[derive(Clone)]
pub(super) struct EnvironmentRequirements {
    file: PathBuf,
    /// The parsed list. For a project, this holds only the file's contents.
    pub(super) list: RequirementsList,
    /// The paths and contents of the [`UV_CONFIG_FILES`] that exist.
    pub(super) config_files: Vec<(PathBuf, String)>,
    /// Set if this environment substitutes for an AWS image.
    pub(super) image: Option<AwsImage>,
    /// The Python versions that the file allows.
    python_range: PythonVersionSet,
    /// Whether Cohort chose the package versions, rather than the user.
    is_pinned_by_cohort: bool,
}

impl EnvironmentRequirements {
    pub(super) fn read(file: &Path, path_context: &PathContext) -> io::Result<Self> {
        let read_with_path = |path: PathBuf| list::read_text(&path).map(|text| (path, text));
        let mut list = RequirementsList::default();
        match is_requirements_txt(file) {
            true => list = RequirementsList::read(file, path_context)?,
            false => list.files.push(read_with_path(file.to_owned())?),
        }

        let config_files = UV_CONFIG_FILES.iter().map(|name| file.with_file_name(name));
        let config_files =
            config_files.filter(|path| path.exists() && path != file).map(read_with_path);
        let image_dir = file.parent().filter(|folder| folder.ends_with(IMAGE_SPEC_DIR));
        let image = image_dir
            .map(|folder| AwsImage::read(folder, list.clone(), path_context))
            .transpose()?;

        let text = list.files.first().map_or("", |(_, text)| text.as_str());
        let may_declare_python =
            |line: &&str| is_requirements_txt(file) || !line.trim_start().starts_with('#');
        let python_range = text
            .lines()
            .filter(may_declare_python)
            .find_map(|line| PythonVersionSet::from_setting(line, REQUIRES_PYTHON_KEY));
        // Require a declared Python range. Image descriptions from earlier releases have none, and
        // must not count as pinned by Cohort, because their packages may need compiling.
        let is_pinned_by_cohort = python_range.is_some()
            && match &image {
                Some(image) => image.user_packages.lines().next().is_none(),
                None => builtin_list_name(text).is_some(),
            };

        let config_files = config_files.collect::<io::Result<_>>()?;
        let python_range = python_range.unwrap_or(PythonVersionSet::ANY);
        Ok(Self {
            file: file.to_owned(),
            list,
            config_files,
            image,
            python_range,
            is_pinned_by_cohort,
        })
    }

    /// Lets one of Cohort's own lists use PyTorch's last release for CUDA 12, if this host needs
    /// it. Returns whether the list has changed.
    pub(super) fn adapt_to_cuda_version(&mut self) -> bool {
        let has_default_pin = self.is_pinned_by_cohort && self.mentions_any(&[torch::DEFAULT_PIN]);
        if !has_default_pin || self.image.is_some() || !torch::needs_cuda_12() {
            return false;
        }

        for line in &mut self.list.requirements {
            if let RequirementLine::Text(text) = line {
                *text = text.replace(torch::DEFAULT_PIN, torch::CUDA_12_PIN);
            }
        }
        true
    }

    fn lists(&self) -> impl Iterator<Item = &RequirementsList> {
        [&self.list].into_iter().chain(self.image.iter().map(|image| &image.user_packages))
    }

    pub(super) fn files(&self) -> impl Iterator<Item = &(PathBuf, String)> {
        let image_files = self.image.iter().flat_map(|image| &image.files);
        self.lists().flat_map(|list| &list.files).chain(&self.config_files).chain(image_files)
    }

    /// Returns whether the environment depends on local files other than its
    /// [`files`](Self::files).
    pub(super) fn has_local_packages(&self) -> bool {
        if is_requirements_txt(&self.file) {
            return self
                .lists()
                .flat_map(RequirementsList::lines)
                .any(|line| line.path().is_some());
        }
        let is_setuptools_project =
            ["setup.py", "setup.cfg"].iter().any(|name| self.file.ends_with(name));
        is_setuptools_project
            || self.files().flat_map(|(_, text)| text.lines()).any(names_local_package)
    }

    /// Returns a copy with extra requirement lines for the library that pickled a model. Returns
    /// `None` for a project, or if the user has pinned that library.
    pub(super) fn with_pickle_pins(&self, lines: Vec<String>) -> Option<Self> {
        let python_range = self.python_range.intersection(PythonVersionSet::SUPPORTED_BY_SERVER);
        let mut pinned_spec = Self { python_range, is_pinned_by_cohort: true, ..self.clone() };
        let list = pinned_spec
            .image
            .as_mut()
            .map_or(&mut pinned_spec.list, |image| &mut image.user_packages);
        let is_pinned = list.lines().any(|line| {
            let is_exact = line.text().split(';').next().is_some_and(|it| it.contains("=="));
            is_exact && line.package_name().as_deref() == Some(pickles::SKLEARN_PACKAGE)
        });
        list.requirements.extend(lines.into_iter().map(RequirementLine::Text));
        (is_requirements_txt(&self.file) && !is_pinned).then_some(pinned_spec)
    }

    /// Returns the option lines of the lists, without the packages.
    fn options(&self) -> RequirementsList {
        let is_option = |line: &&RequirementLine| {
            let text = line.text();
            let package_options = ["--editable", "--require-hashes", "--requirement"];
            text.starts_with("--") && !package_options.iter().any(|it| text.starts_with(it))
        };
        let mut list = RequirementsList::default();
        list.requirements
            .extend(self.lists().flat_map(RequirementsList::lines).filter(is_option).cloned());
        list
    }

    /// Returns whether a list line or project file contains any of `words`.
    fn mentions_any(&self, words: &[&str]) -> bool {
        let contains_any = |text: &str| words.iter().any(|word| text.contains(word));
        match is_requirements_txt(&self.file) {
            true => self
                .lists()
                .flat_map(RequirementsList::lines)
                .any(|line| contains_any(&line.text())),
            false => self.files().any(|(_, text)| contains_any(text)),
        }
    }

    /// Returns a copy of `uv` configured for these requirements.
    pub(super) fn configure_uv<'a>(&self, uv: &Uv<'a>) -> Uv<'a> {
        let mut uv = uv.clone();
        // `UV_DEFAULT_INDEX` would override the list's `--index-url`, so set it to that URL.
        // Unsetting it instead would make the AWS image's packages come from PyPI.
        if let Some((index, custom_url)) =
            uv.variables.get_mut(indexes::UV_INDEX_VARIABLE).zip(self.custom_index())
        {
            *index = custom_url.into();
        }
        uv
    }

    /// Returns the index that a list uses instead of PyPI.
    fn custom_index(&self) -> Option<String> {
        let mut line_texts =
            self.lists().flat_map(RequirementsList::lines).map(RequirementLine::text);
        line_texts.find_map(|text| text.strip_prefix("--index-url ").map(str::to_owned))
    }

    /// Returns the constraints for choosing an interpreter. Writes the lists for uv to
    /// `scratch_dir`.
    pub(super) fn interpreter_constraints(
        &self,
        uv: &Uv,
        scratch_dir: &Path,
    ) -> io::Result<InterpreterConstraints> {
        let alternatives = match &self.image {
            Some(image) => image.alternatives(scratch_dir)?,
            None if is_requirements_txt(&self.file) => {
                vec![uv::write_install_args(&self.list, scratch_dir)?]
            }
            None if self.is_locked() => {
                fs::create_dir_all(scratch_dir)?;
                let list = bundle::export_project(uv, &self.file, &scratch_dir.join("locked.txt"))?;
                vec![
                    [uv::write_install_args(&list, scratch_dir)?, vec!["--no-deps".into()]]
                        .concat(),
                ]
            }
            None => vec![vec!["--requirement".into(), self.file.clone().into()]],
        };

        let pinned_version =
            self.config_files.iter().find(|(path, _)| path.ends_with(".python-version"));
        let is_version = |line: &&str| !line.is_empty() && !line.starts_with('#');
        let pinned_version =
            pinned_version.and_then(|(_, text)| text.lines().map(str::trim).find(is_version));

        Ok(InterpreterConstraints {
            allowed_pythons: self.python_range,
            preferred_pythons: self
                .image
                .as_ref()
                .map_or(PythonVersionSet::ANY, AwsImage::preferred_pythons),
            pinned_version: pinned_version.map(str::to_owned),
            alternatives,
            options: self.options(),
            compile_policy: CompilePolicy::from_env(self.is_pinned_by_cohort),
        })
    }

    fn is_locked(&self) -> bool {
        self.file.ends_with("uv.lock")
    }

    pub(super) fn install(&self, uv: &Uv, environment: &Path) -> io::Result<()> {
        eprintln!("cluster: installing the packages of {}", self.file.display());
        // Use a temporary folder, because variables expanded in the lists may be secrets.
        let scratch_dir = tempfile::tempdir_in(environment.with_file_name(""))?;
        let uv = self.configure_uv(uv);
        let scratch_dir = scratch_dir.path();

        let mut constraints = self.interpreter_constraints(&uv, scratch_dir)?;
        let mut choice =
            interpreter::create_compatible_venv(&uv, environment, &constraints, scratch_dir)?;
        let mut result = self.install_choice(&uv, environment, &constraints, &choice, scratch_dir);
        if result.is_err() && choice.is_last_resort {
            // Building from source failed, so look for an older Python that has wheels. If none is
            // installed, the error says which version to install.
            constraints.compile_policy = CompilePolicy::AlreadyFailed;
            choice =
                interpreter::create_compatible_venv(&uv, environment, &constraints, scratch_dir)?;
            result = self.install_choice(&uv, environment, &constraints, &choice, scratch_dir);
        }

        result.map_err(|error| {
            let name = self.list.files.first().and_then(|(_, text)| builtin_list_name(text));
            let name =
                name.map(|name| format!("Cohort's package list `{name}`: ")).unwrap_or_default();
            io::Error::other(name + &indexes::add_source_hint(error))
        })?;

        compile_bytecode(environment);
        choice.note.map_or(Ok(()), |note| fs::write(environment.join(NOTE_FILE), note))
    }

    fn install_choice(
        &self,
        uv: &Uv,
        environment: &Path,
        constraints: &InterpreterConstraints,
        choice: &InterpreterChoice,
        scratch_dir: &Path,
    ) -> io::Result<()> {
        let mut uv = uv.clone();
        if choice.packages.iter().any(|package| package.name == "torch") {
            uv = self.configure_torch_backend(uv, environment, constraints, &choice.packages)?;
        }

        let source_builds = choice.packages.iter().filter(|package| package.needs_build());
        let source_builds = Vec::from_iter(source_builds.map(ResolvedPackage::pin)).join(", ");
        let forbids_compiling = constraints.compile_policy == CompilePolicy::Never;
        if forbids_compiling {
            // Pure Python packages can still be built.
            uv.variables.extend(["CC", "CXX"].map(|name| (name, OsString::from("false"))));
        }

        // Try the build even without a compiler, since some packages build without their C
        // extensions. Hide its output, because a one-line error is clearer if it fails.
        uv.is_quiet = choice.is_last_resort && !interpreter::has_compiler();
        let build_message = format!(
            "cluster: there is no wheel of {source_builds} here: building from source code"
        );
        match forbids_compiling {
            _ if source_builds.is_empty() || uv.is_quiet => {}
            true => eprintln!("{build_message}, without a compiler"),
            false => eprintln!("{build_message}; {COMPILE_VARIABLE}=0 disables compiling"),
        }

        match self.install_packages(&uv, environment, constraints, scratch_dir) {
            Ok(()) if uv.is_quiet => eprintln!("{build_message} succeeded without a compiler"),
            Err(error) if forbids_compiling && !source_builds.is_empty() => {
                let advice =
                    format!("if {source_builds} needs a compiler, set {COMPILE_VARIABLE}=1");
                return Err(io::Error::other(format!("{error} ({advice})")));
            }
            result => return result,
        }
        Ok(())
    }

    fn install_packages(
        &self,
        uv: &Uv,
        environment: &Path,
        constraints: &InterpreterConstraints,
        scratch_dir: &Path,
    ) -> io::Result<()> {
        if let Some(image) = &self.image {
            return image.install(uv, environment, scratch_dir);
        }

        // A lock file has fixed URLs, so `uv sync` only works if they are reachable.
        let lock_urls_unreachable =
            package_folder().is_some() || is_offline() && self.mentions_any(&["pythonhosted.org"]);
        let mut command;
        if self.is_locked() && !lock_urls_unreachable {
            command = uv.command(&["sync", "--frozen", "--no-install-project", "--project"]);
            command.arg(self.file.with_file_name(".")).arg("--python").arg(environment);
            command.env("UV_PROJECT_ENVIRONMENT", environment);
        } else {
            command = uv.install_command(environment, &constraints.alternatives.concat());
        }

        let has_refresh_flag = command.get_args().any(|word| word == "--refresh");
        command.args((self.has_local_packages() && !has_refresh_flag).then_some("--refresh"));
        uv.run(command)
    }

    /// Returns whether the requirements leave PyTorch's source unspecified.
    fn can_choose_torch_build(&self) -> bool {
        let words = ["index-url", "--no-index", "--find-links", "--hash", "tool.uv"];
        !self.is_locked() && !self.mentions_any(&words) && torch::can_choose_backend()
    }

    /// Configures uv for the PyTorch build that matches this host, if available. `default_packages`
    /// is the resolution without that build.
    fn configure_torch_backend<'a>(
        &self,
        uv: Uv<'a>,
        environment: &Path,
        constraints: &InterpreterConstraints,
        default_packages: &[ResolvedPackage],
    ) -> io::Result<Uv<'a>> {
        if self.can_choose_torch_build() {
            // With `auto`, uv could prefer the newer release's CPU build.
            let backend = if self.mentions_any(&[torch::CUDA_12_PIN]) {
                torch::CUDA_12_BACKEND
            } else {
                torch::detect_backend()
            };
            let mut uv_with_backend = uv.clone();
            eprintln!("cluster: trying download.pytorch.org for the `{backend}` build of PyTorch");
            uv_with_backend.variables.insert(torch::BACKEND_VARIABLE, backend.into());
            // Skip the third alternative, which holds only the user's packages.
            let mut alternatives = constraints.alternatives.iter().take(2);
            if alternatives
                .any(|arguments| uv_with_backend.resolve(environment, None, arguments).is_ok())
            {
                return torch::record_host_kind(environment).map(|()| uv_with_backend);
            }
            eprintln!("cluster: that failed, so PyTorch is installed from PyPI");
        }

        if torch::cuda_major_version() == Some(12)
            && default_packages.iter().any(|it| it.name.ends_with("-cu13"))
        {
            eprintln!(
                "cluster: warning: this PyTorch needs CUDA 13, but the driver supports CUDA 12, \
                 so it cannot use the GPUs: install driver 580, or provide the `cu126` build of \
                 PyTorch 2.14.1 or older"
            );
        }
        Ok(uv)
    }

    /// Prints a note if the package versions differ from those of the AWS image.
    pub(super) fn print_version_note(&self, environment: &Path) {
        let note = self.image.as_ref().and_then(|image| {
            image.version_note(
                installed::python_version(environment)?,
                &installed::environment_packages(environment),
            )
        });
        if let Some(note) = note {
            eprintln!("cluster: {note}");
        }
    }

    /// Changes an environment's packages to match the original run, using the same indexes.
    pub(super) fn restore_packages(
        &self,
        uv: &Uv,
        environment: &Path,
        original_packages: &PackageVersions,
    ) -> io::Result<()> {
        eprintln!("{RESTORING_MESSAGE}");
        let current_packages = installed::environment_packages(environment);
        let mut uv = self.configure_uv(uv);
        let mut list = self.options();

        // A build such as `2.15.0+cpu` exists only in PyTorch's index.
        let build = original_packages.get("torch").and_then(|version| version.split_once('+'));
        if let Some((_, build)) = build.filter(|_| self.can_choose_torch_build()) {
            uv.variables.insert(torch::BACKEND_VARIABLE, build.into());
        }

        list.requirements.extend(
            installed::missing_pins(original_packages, &current_packages)
                .into_iter()
                .map(RequirementLine::Text),
        );
        let scratch_dir = environment.join("lists");
        let mut install =
            uv.install_command(environment, &uv::write_install_args(&list, &scratch_dir)?);
        install.arg("--no-deps");
        run(install).map_err(io::Error::other)?;
        fs::remove_dir_all(scratch_dir)?;
        compile_bytecode(environment);

        let extra_packages: Vec<&String> =
            current_packages.keys().filter(|name| !original_packages.contains_key(*name)).collect();
        if extra_packages.is_empty() {
            return Ok(());
        }

        let mut uninstall = uv.command(&["pip", "uninstall", "--python"]);
        uninstall.arg(environment).args(extra_packages);
        run(uninstall).map_err(io::Error::other)
    }
}

/// Returns the name of the built-in requirements list whose contents equal `text`.
fn builtin_list_name(text: &str) -> Option<&'static str> {
    python::requirement_files()
        .find(|(_, path)| python::file(path) == Some(text))
        .map(|(name, _)| name)
}

/// Returns whether a file is in requirements.txt format, as opposed to a project file.
pub(super) fn is_requirements_txt(file: &Path) -> bool {
    let extension = file.extension().and_then(OsStr::to_str);
    !matches!(extension, Some("toml" | "lock" | "py" | "cfg"))
}

/// Returns the paths and contents of a requirements file, the files it includes and the project
/// files next to it.
///
/// # Errors
/// Fails if a file cannot be read.
pub fn read_requirement_files(file: &Path) -> io::Result<Vec<(PathBuf, String)>> {
    Ok(EnvironmentRequirements::read(file, &PathContext::default())?.files().cloned().collect())
}

/// Returns whether a pyproject.toml or uv.lock line refers to a local package or dependency file.
fn names_local_package(line: &str) -> bool {
    let line = line.split('#').next().unwrap_or(line).replace(' ', "").replace('\'', "\"");
    let local_markers = ["@file:", "@.", "@/", "workspace=true", "dependencies={file="];
    let is_path = |key: &str| {
        // `.` is the project itself, which is not installed.
        let value = line.split_once(key).map(|(_, value)| value);
        value.is_some_and(|value| !value.starts_with(".\""))
    };
    local_markers.iter().any(|marker| line.contains(marker))
        || ["path=\"", "editable=\"", "directory=\""].into_iter().any(is_path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_index_url_option_sets_custom_index() {
        let folder = tempfile::tempdir().expect("a folder");
        for (name, text, expected) in [
            ("a.txt", "six\n-i http://a/simple\n", Some("http://a/simple")),
            ("b.txt", "--extra-index-url http://a\n", None),
            ("pyproject.toml", "# pip install --index-url http://a\n", None),
        ] {
            let file = folder.path().join(name);
            fs::write(&file, text).expect("written");
            let package_spec =
                EnvironmentRequirements::read(&file, &PathContext::default()).expect("readable");
            assert_eq!(package_spec.custom_index().as_deref(), expected, "{text}");
        }
    }
}
