//! Creates the Python environments of *commands* (workloads that run a user's program) with uv.
//! Commands with the same requirements share an environment.
//!
//! A *list* is a file in requirements.txt format. A *project* is described by pyproject.toml,
//! uv.lock or setuptools files.

mod aws;
mod bundle;
mod bytecode;
mod download;
mod extra_packages;
mod indexes;
mod installed;
mod integrity;
mod interpreter;
mod list;
mod pickles;
mod requirements;
mod support;
mod torch;
mod uv;
mod versions;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use api::provenance::PackageVersions;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::cache::downloads::{DownloadCache, PIP_DOWNLOADS};
use super::cache::{EntryRecipe, HostCache};
use super::subprocess::run;
use super::{ExecError, MODEL_CHANNEL, VIRTUAL_ENV_VARIABLE, file_error};
pub(crate) use bundle::bundle_requirements;
pub use download::{DownloadReport, download_packages};
pub(crate) use extra_packages::ExtraPackages;
pub(super) use indexes::installer_variables;
pub(crate) use indexes::{PACKAGE_FOLDER_VARIABLE, package_folder, set_package_folder};
pub(super) use installed::packages_for_program;
pub(crate) use interpreter::COMPILE_VARIABLE;
use list::PathContext;
pub use requirements::read_requirement_files;
use requirements::{EnvironmentRequirements, NOTE_FILE, RESTORING_MESSAGE, is_requirements_txt};
pub use support::{PythonSupport, check_python_support};
pub(super) use torch::needs_cuda_12;
use uv::{Uv, git_credential_env};

/// The path at which a replica finds its model.
const MODEL_FOLDER: &str = "/opt/ml/model";

/// Logged when a rerun cannot restore the original package versions.
const RESTORE_FAILED_MESSAGE: &str = "cluster: the packages differ from those of the original run";

/// A command's Python requirements, and the cache that holds the environment.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PythonEnvironment {
    /// The host's environments, and uv itself if the host has none.
    pub(crate) cache: HostCache,
    /// A requirements.txt, pyproject.toml or uv.lock.
    pub(crate) requirements: PathBuf,
    /// The command that uses the environment. With `is_fresh`, no other command shares it.
    pub(crate) command: String,
    /// Whether to build a new environment instead of reusing a shared one.
    pub(crate) is_fresh: bool,
}

impl PythonEnvironment {
    /// Makes all paths absolute, so that the process can change its working directory. `channels`
    /// maps channel names to their data.
    pub(super) fn resolve_paths(
        &self,
        channels: &BTreeMap<String, PathBuf>,
    ) -> Result<ResolvedEnvironment, ExecError> {
        let folder = std::env::current_dir().map_err(file_error(Path::new(".")))?;
        let requirements = folder.join(&self.requirements);
        let exported_file = Some(requirements.with_file_name(bundle::EXPORTED_FILE));
        let requirements = exported_file.filter(|path| path.exists()).unwrap_or(requirements);

        let data_dir = Path::new("/opt/ml/input/data");
        let mounts = channels.iter().map(|(name, path)| (data_dir.join(name), path.clone()));
        let model = channels.get(MODEL_CHANNEL).map(|path| (MODEL_FOLDER.into(), path.clone()));
        let path_context =
            PathContext { working_dir: folder, mounts: mounts.chain(model).collect() };
        Ok(ResolvedEnvironment { spec: Self { requirements, ..self.clone() }, path_context })
    }

    /// Returns the environment `name` from the host's cache, calling `install` if it is missing or
    /// damaged.
    fn get_or_create(
        &self,
        name: &str,
        install: impl Fn(&Path) -> Result<(), ExecError>,
    ) -> Result<PathBuf, ExecError> {
        let recipe = EntryRecipe {
            // A system upgrade may have removed the interpreter.
            is_usable: &|folder| folder.join("bin/python").exists(),
            verifies_size: self.is_fresh,
            build: &|folder| integrity::install_and_verify(&self.cache, folder, &install),
        };
        self.cache.ensure_and_pin(name, &recipe)
    }

    /// Returns pip's download cache for installs into container images.
    pub(crate) fn pip_cache(&self) -> PathBuf {
        self.cache.0.join(PIP_DOWNLOADS)
    }
}

/// An environment whose paths are absolute.
pub(super) struct ResolvedEnvironment {
    spec: PythonEnvironment,
    path_context: PathContext,
}

impl ResolvedEnvironment {
    /// Creates the environment if necessary, and returns the variables that activate it.
    ///
    /// `git_credentials` give access to private packages. `original_packages` are the versions to
    /// restore for a rerun.
    pub(super) fn prepare(
        &self,
        git_credentials: &[(String, String)],
        original_packages: Option<&PackageVersions>,
    ) -> Result<BTreeMap<String, OsString>, ExecError> {
        let PythonEnvironment { cache, requirements, .. } = &self.spec;
        let to_error = |error: io::Error| self.install_error(error.to_string());
        let mut package_spec =
            EnvironmentRequirements::read(requirements, &self.path_context).map_err(to_error)?;
        let is_for_cuda_12 = package_spec.adapt_to_cuda_version();
        let install = |folder: &Path| {
            package_spec.install(&Uv::find(cache, git_credentials)?, folder).map_err(to_error)
        };

        let mut name = self.cache_key(&package_spec);
        if is_for_cuda_12 && torch::can_choose_backend() {
            // Earlier releases cached a build for CUDA 13 under the plain name.
            name = format!("{name}-{}", torch::CUDA_12_BACKEND);
        }
        let mut folder = self.spec.get_or_create(&name, install)?;
        // The cached environment may hold a PyTorch build for other hardware. If so, use a separate
        // entry for this kind of host.
        if torch::is_for_other_host(&folder) {
            name = format!("{name}-{}", torch::host_kind());
            folder = self.spec.get_or_create(&name, install)?;
        }

        let package_sets = original_packages
            .map(|original_packages| (original_packages, installed::environment_packages(&folder)));
        if let Some((original_packages, _)) = package_sets
            .filter(|(original, current)| !installed::missing_pins(original, current).is_empty())
        {
            let restore = |folder: &Path| {
                install(folder)?;
                package_spec
                    .restore_packages(&Uv::find(cache, git_credentials)?, folder, original_packages)
                    .map_err(to_error)
            };
            let versions_hash = api::hex(&Sha256::digest(format!("{original_packages:?}"))[..8]);
            match self.spec.get_or_create(&format!("{name}-{versions_hash}"), restore) {
                Ok(restored_folder) => folder = restored_folder,
                Err(error) => eprintln!("{RESTORE_FAILED_MESSAGE}: {error}"),
            }
        }

        match self.environment_for_pickles(&package_spec, &name, &folder, git_credentials) {
            Some(pickle_environment) => folder = pickle_environment,
            None => package_spec.print_version_note(&folder),
        }
        if let Ok(note) = fs::read_to_string(folder.join(NOTE_FILE)) {
            eprintln!("cluster: {note}");
        }

        let prepend_to_variable = |path: PathBuf, name: &str| {
            let mut search_path = OsString::from(path);
            if let Some(existing) = std::env::var_os(name).filter(|existing| !existing.is_empty()) {
                search_path.push(":");
                search_path.push(existing);
            }
            (name.to_owned(), search_path)
        };

        let mut bin_dirs = OsString::new();
        let image_bin_dir = requirements.with_file_name("bin");
        if package_spec.image.is_some() && image_bin_dir.is_dir() {
            // This folder comes first because AWS's toolkit also installs a `train` executable.
            bin_dirs.push(image_bin_dir);
            bin_dirs.push(":");
        }
        bin_dirs.push(folder.join("bin"));

        let mut variables = BTreeMap::from([
            prepend_to_variable(bin_dirs.into(), "PATH"),
            (VIRTUAL_ENV_VARIABLE.into(), folder.into()),
        ]);

        // The project's own packages are not installed, but imported from the command's folder.
        let source_dir = requirements.with_file_name("src");
        if !is_requirements_txt(requirements) && source_dir.is_dir() {
            variables.extend([prepend_to_variable(source_dir, "PYTHONPATH")]);
        }
        Ok(variables)
    }

    /// Returns an environment with the scikit-learn version that pickled the model, if
    /// `default_environment` has a different one. `name` is the default environment's cache key.
    fn environment_for_pickles(
        &self,
        package_spec: &EnvironmentRequirements,
        name: &str,
        default_environment: &Path,
        git_credentials: &[(String, String)],
    ) -> Option<PathBuf> {
        let (_, model) = self
            .path_context
            .mounts
            .iter()
            .find(|(mount_point, _)| mount_point == Path::new(MODEL_FOLDER))?;
        let installed_version = installed::environment_packages(default_environment)
            .remove(pickles::SKLEARN_PACKAGE)?;
        let pickled_versions = pickles::find_sklearn_versions(model);
        let pickle_note = format!(
            "the model was pickled with {} {}",
            pickles::SKLEARN_PACKAGE,
            pickled_versions.join(" and ")
        );

        let pickled_version = match &pickled_versions[..] {
            [pickled_version]
                if pickles::major_minor(pickled_version)
                    != pickles::major_minor(&installed_version) =>
            {
                pickled_version
            }
            [] | [_] => return None,
            _ => {
                // Do not pick one of several versions, since some of the pickle files may be unused
                // leftovers.
                eprintln!(
                    "cluster: warning: {pickle_note}, but runs with {installed_version}, so its predictions may be wrong"
                );
                return None;
            }
        };

        let cache = &self.spec.cache;
        let pickle_environment = pickles::pins_for_version(pickled_version)
            .and_then(|lines| package_spec.with_pickle_pins(lines))
            .map(|pinned_spec| {
                self.spec.get_or_create(&format!("{name}-{pickled_version}"), |folder| {
                    pinned_spec
                        .install(&Uv::find(cache, git_credentials)?, folder)
                        .map_err(|error| self.install_error(error.to_string()))
                })
            });

        let advice = match pickle_environment {
            Some(Ok(folder)) => {
                eprintln!(
                    "cluster: {pickle_note}, so it uses that version instead of {installed_version}"
                );
                return Some(folder);
            }
            Some(Err(error)) => error.to_string(),
            None => "retrain it, or pin that version in its requirements".to_owned(),
        };
        eprintln!(
            "cluster: warning: {pickle_note}, but runs with {installed_version}, so its predictions may be wrong: {advice}"
        );
        None
    }

    /// Installs the packages into the container image that this process runs in.
    pub(super) fn install_in_image(
        &self,
        argv: &[String],
        environment: &BTreeMap<String, OsString>,
        git_credentials: &[(String, String)],
        original_packages: Option<&PackageVersions>,
    ) -> Result<(), ExecError> {
        let to_error = |problem| self.install_error(problem);
        if !is_requirements_txt(&self.spec.requirements) {
            return Err(to_error("images need a requirements.txt".into()));
        }

        // Use the same interpreter as the user's command.
        let is_python = |program: &&String| {
            let name = Path::new(program).file_name().and_then(OsStr::to_str);
            let version = name.and_then(|name| name.strip_prefix("python"));
            version.is_some_and(|text| text.chars().all(|c| c.is_ascii_digit() || c == '.'))
        };
        let python = argv.first().filter(is_python).map_or("python3", String::as_str);

        // Without a writable cache, pip downloads everything.
        let _lease = DownloadCache(self.spec.pip_cache()).lease();
        let pip = |arguments: Vec<OsString>| {
            let mut pip = Command::new(python);
            pip.args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check"]);
            pip.args(arguments)
                .env_clear()
                .envs(environment)
                .envs(git_credential_env(git_credentials, 0));
            pip.env("PIP_CACHE_DIR", self.spec.pip_cache()).env("PIP_ROOT_USER_ACTION", "ignore");
            // Safe, because no other command uses this container.
            pip.env("PIP_BREAK_SYSTEM_PACKAGES", "1");
            run(pip)
        };

        eprintln!(
            "cluster: installing the packages of {} in the image",
            self.spec.requirements.display()
        );
        pip(vec!["--requirement".into(), self.spec.requirements.clone().into()])
            .map_err(|problem| to_error(indexes::add_source_hint(problem)))?;

        let installed_packages =
            || packages_for_program(python, |name| environment.get(name).cloned());
        let missing = original_packages
            .map(|original_packages| {
                installed::missing_pins(original_packages, &installed_packages())
            })
            .unwrap_or_default();
        if !missing.is_empty() {
            eprintln!("{RESTORING_MESSAGE}");
            let arguments = ["--no-deps".into()].into_iter().chain(missing);
            if let Err(problem) = pip(arguments.map(OsString::from).collect()) {
                eprintln!("{RESTORE_FAILED_MESSAGE}: {problem}");
            }
        }
        Ok(())
    }

    fn install_error(&self, problem: String) -> ExecError {
        let file = self.spec.requirements.file_name().unwrap_or_default().into();
        ExecError::Install { file, problem }
    }

    /// Returns the environment's name: a hash of the requirement files. Local packages can change
    /// while those files stay the same, so an environment with local packages is not shared between
    /// commands or models.
    fn cache_key(&self, package_spec: &EnvironmentRequirements) -> String {
        let mut hasher = Sha256::new();
        for (path, text) in package_spec.files() {
            let name = path.file_name().unwrap_or_default().display();
            match package_spec.image.is_some() && path.ends_with(aws::LEGACY_IMPORTS_FILE) {
                // Hash this file without its name. Changing how it is hashed would change the cache
                // keys of already stored models.
                true => hasher.update(text),
                false => hasher.update(format!("{name}\n{}\0", list::expand_variables(text))),
            }
        }

        if self.spec.is_fresh || package_spec.has_local_packages() {
            hasher.update(format!(
                "{}\0{}",
                self.spec.command,
                self.path_context.working_dir.display()
            ));
        }
        api::hex(&hasher.finalize()[..16])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_requirements_share_an_environment() {
        let folder = tempfile::tempdir().expect("a folder");
        let write =
            |name: &str, text: &str| fs::write(folder.path().join(name), text).expect("written");
        let hash_of = |file: &str, command: &str, working_dir: &str, is_fresh| {
            let requirements = folder.path().join(file);
            let command = command.to_owned();
            let path_context = PathContext { working_dir: working_dir.into(), mounts: Vec::new() };
            let package_spec =
                EnvironmentRequirements::read(&requirements, &path_context).expect("readable");
            let cache = HostCache(PathBuf::new());
            let spec = PythonEnvironment { cache, requirements, command, is_fresh };
            ResolvedEnvironment { spec, path_context }.cache_key(&package_spec)
        };
        let hash = |command: &str, is_fresh| hash_of("requirements.txt", command, "/", is_fresh);

        write("requirements.txt", "numpy\n-r more.txt\n");
        write("more.txt", "six");
        let initial_hash = hash("a", false);
        assert_eq!(initial_hash, hash("b", false));
        assert_ne!(initial_hash, hash("b", true));

        write("more.txt", "six==1.16");
        assert_ne!(initial_hash, hash("a", false));
        write("more.txt", "six # comment\n-c https://host/constraints.txt\n");
        assert_eq!(hash("a", false), hash("b", false));

        // A local package may change, for example when an endpoint gets a new model.
        for local in ["-e ./library", "mine @ ./mine", "mine-1.whl", "lib/mine", "-f wheels"] {
            write("more.txt", local);
            assert_ne!(hash("a", false), hash("b", false), "{local}");
            assert_ne!(hash("a", false), hash_of("requirements.txt", "a", "/new", false));
        }

        for (text, is_shared) in [
            ("source = { editable = \".\" }", true),
            ("mine = { path = '../mine' }", false),
            ("dependencies = { file = [\"more.txt\"] }", false),
        ] {
            write("pyproject.toml", text);
            let [a, b] = ["a", "b"].map(|name| hash_of("pyproject.toml", name, "/", false));
            assert_eq!(a == b, is_shared, "{text}");
        }
    }
}
