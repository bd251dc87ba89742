//! Runs uv to create environments and install packages.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::{fs, io};

use api::spec::command::GIT_SECRET_PREFIX;
use serde::Deserialize;

use super::indexes;
use super::list::{RequirementLine, RequirementsList, file_url};
use super::versions::PythonVersion;
use crate::exec::cache::EntryRecipe;
use crate::exec::cache::downloads::{DownloadCache, DownloadLease, UV_DOWNLOADS};
use crate::exec::subprocess::run;
use crate::exec::{ExecError, HostCache, file_error};

const UV: &str = "uv";
/// The version installed on hosts without a recent uv.
pub(super) const PINNED_UV: &str = "uv==0.13.15";
/// As [major, minor]. Earlier versions of uv do not report which packages lack a wheel.
const MIN_UV_VERSION: [u32; 2] = [0, 11];
const INDEX_STRATEGY_VARIABLE: &str = "UV_INDEX_STRATEGY";
const LINK_MODE_VARIABLE: &str = "UV_LINK_MODE";
/// Extracts the uv binary from the newest uv wheel in folder $1 to $2. Unlike pip, this does not
/// need python3-venv.
const UNPACK_SCRIPT: &str = "import pathlib, sys, zipfile
wheels = list(pathlib.Path(sys.argv[1]).glob('uv-*.whl')) or sys.exit('the folder has no wheel of uv')
wheel = zipfile.ZipFile(max(wheels, key=lambda it: it.stat().st_mtime))
name = next(it for it in wheel.namelist() if it.endswith('/scripts/uv'))
pathlib.Path(sys.argv[2]).write_bytes(wheel.read(name))";

/// A uv binary and its package sources.
#[derive(Clone)]
pub(super) struct Uv<'a> {
    binary: PathBuf,
    /// The credentials for private packages, as (secret name, URL with credentials).
    git_credentials: &'a [(String, String)],
    /// If set, the only source of packages.
    package_folder: Option<PathBuf>,
    /// Environment variables for uv, in addition to the inherited ones.
    pub(super) variables: BTreeMap<&'static str, OsString>,
    /// Whether [`run`](Self::run) keeps its output out of the log.
    pub(super) is_quiet: bool,
    /// This lock and `_lease` keep the binary and its downloads from being evicted.
    _binary_lock: Option<Arc<store::LockFile>>,
    _lease: Option<Arc<DownloadLease>>,
}

/// A package that uv selected when resolving a requirements list.
///
/// Source: "pylock.toml Specification" in the specifications of Python packaging.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct ResolvedPackage {
    pub(super) name: String,
    version: String,
    sdist: Option<PackageFile>,
    /// Only the wheels that match the Python version and platform.
    wheels: Vec<PackageFile>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct PackageFile {
    url: Option<String>,
    path: Option<String>,
    hashes: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct LockFile {
    #[serde(default)]
    packages: Vec<ResolvedPackage>,
}

impl ResolvedPackage {
    pub(super) fn pin(&self) -> String {
        format!("{}=={}", self.name, self.version)
    }

    /// Returns whether the index has the package only as a source distribution.
    pub(super) fn needs_build(&self) -> bool {
        self.sdist.is_some() && self.wheels.is_empty()
    }

    /// Returns the URL or path to pass to pip, if the package comes from an index.
    pub(super) fn location(&self) -> Option<String> {
        let PackageFile { url, path, hashes } = self.wheels.last().or(self.sdist.as_ref())?;
        let hash = hashes.get("sha256").map(|hash| format!("#sha256={hash}")).unwrap_or_default();
        url.as_ref().map(|url| format!("{url}{hash}")).or_else(|| path.clone())
    }
}

/// A failed resolution, with uv's message.
#[derive(Debug, thiserror::Error)]
pub(super) enum ResolveError {
    /// No set of versions satisfies both the requirements and the Python version.
    #[error("{0}")]
    Conflict(String),
    #[error("{0}")]
    Failed(String),
}

impl<'a> Uv<'a> {
    /// Finds uv, and gives it a folder for downloads in `cache`.
    pub(super) fn find(
        cache: &HostCache,
        git_credentials: &'a [(String, String)],
    ) -> Result<Self, ExecError> {
        let mut uv = Self::find_binary(cache, git_credentials)?;
        // In offline mode, uv installs from the user's pre-filled cache, so its cache folder must
        // not be changed.
        if !cache.is_persistent() || indexes::is_uv_offline() {
            return Ok(uv);
        }

        let downloads = DownloadCache(cache.0.join(UV_DOWNLOADS));
        let lease = downloads.lease().map_err(file_error(&downloads.0))?;
        uv.variables.insert("UV_CACHE_DIR", downloads.0.into());
        // An environment of symbolic links would break when the downloads are evicted.
        if indexes::non_empty_env(LINK_MODE_VARIABLE).is_none_or(|mode| mode == "symlink") {
            uv.variables.insert(LINK_MODE_VARIABLE, "hardlink".into());
        }
        Ok(Self { _lease: Some(Arc::new(lease)), ..uv })
    }

    /// Finds the host's uv, or installs [`PINNED_UV`].
    fn find_binary(
        cache: &HostCache,
        git_credentials: &'a [(String, String)],
    ) -> Result<Self, ExecError> {
        let folder = indexes::package_folder();
        let variables = indexes::installer_variables();
        let variables = variables.into_iter().collect();
        let mut uv = Self {
            binary: UV.into(),
            git_credentials,
            package_folder: folder,
            variables,
            is_quiet: false,
            _binary_lock: None,
            _lease: None,
        };

        let host_version = Command::new(UV).arg("--version").output().ok().map(|output| {
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            Vec::from_iter(text.split([' ', '.']).filter_map(|it| it.parse::<u32>().ok()).take(2))
        });
        if host_version.as_ref().is_some_and(|version| version[..] >= MIN_UV_VERSION[..]) {
            return Ok(uv);
        }

        let binary_path = |folder: &Path| folder.join("bin").join(UV);
        let install_into = |folder: &Path| {
            eprintln!("cluster: this host has no recent uv: fetching {PINNED_UV}");
            uv.install_binary(folder)
                .map_err(|problem| ExecError::NoUv(indexes::add_source_hint(problem)))
        };
        let has_binary = |folder: &Path| binary_path(folder).exists();
        let recipe = EntryRecipe { is_usable: &has_binary, ..EntryRecipe::new(&install_into) };

        match cache.ensure(&PINNED_UV.replace("==", "-"), &recipe) {
            Ok((folder, lock)) => {
                uv =
                    Self { binary: binary_path(&folder), _binary_lock: Some(Arc::new(lock)), ..uv };
            }
            Err(error) if host_version.is_some() => {
                eprintln!("cluster: {error}; the old uv may compile packages that have no wheel");
            }
            Err(error) => return Err(error),
        }
        Ok(uv)
    }

    /// Installs uv as `bin/uv` under `destination`.
    fn install_binary(&self, destination: &Path) -> Result<(), String> {
        let mut python = Command::new("python3");
        if let Some(folder) = &self.package_folder {
            let binary = destination.join("bin").join(UV);
            fs::create_dir_all(destination.join("bin")).map_err(|error| error.to_string())?;
            python.args(["-I", "-c", UNPACK_SCRIPT]).arg(folder).arg(&binary);
            run(python)?;
            let executable = fs::Permissions::from_mode(0o755);
            return fs::set_permissions(binary, executable).map_err(|error| error.to_string());
        }

        python.args(["-m", "venv"]).arg(destination);
        let mut install = Command::new(destination.join("bin/python"));
        install.args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check"]);
        install.args(["--only-binary=:all:", PINNED_UV]).envs(&self.variables);
        run(python).and_then(|()| run(install))
    }

    /// Returns a copy that uses `folder` as its only package source.
    pub(super) fn with_package_folder(&self, folder: &Path) -> Self {
        Self { package_folder: Some(folder.to_owned()), ..self.clone() }
    }

    /// Builds a uv command. `args` is a subcommand followed by options.
    pub(super) fn command(&self, args: &[&str]) -> Command {
        let existing_count =
            std::env::var("GIT_CONFIG_COUNT").ok().and_then(|count| count.parse().ok());
        let mut command = Command::new(&self.binary);
        let (subcommand, options) =
            args.split_at(args.iter().take_while(|it| !it.starts_with('-')).count());
        command
            .args(subcommand)
            .envs(git_credential_env(self.git_credentials, existing_count.unwrap_or(0)))
            .envs(&self.variables);

        let needs_packages = !matches!(subcommand, ["venv"] | ["pip", "uninstall"]);
        if let Some(folder) = self.package_folder.as_ref().filter(|_| needs_packages) {
            command.args(["--no-index", "--find-links"]).arg(file_url(folder));
            command.env_remove(super::torch::BACKEND_VARIABLE);
        }

        // Corporate certificates are in the system store.
        command.args(options).env("UV_SYSTEM_CERTS", "true");
        if std::env::var_os(INDEX_STRATEGY_VARIABLE).is_none() {
            // Like pip, fall back to the other indexes if the first lacks the version.
            command.env(INDEX_STRATEGY_VARIABLE, "unsafe-first-match");
        }
        command
    }

    /// Returns the packages that [`install_command`](Self::install_command) would install, for
    /// `python` or else the environment's interpreter.
    pub(super) fn resolve(
        &self,
        environment: &Path,
        python: Option<PythonVersion>,
        arguments: &[OsString],
    ) -> Result<Vec<ResolvedPackage>, ResolveError> {
        let mut command = self.command(&["pip", "compile", "--format=pylock.toml", "--no-header"]);
        // `.99` stands for the latest patch release.
        command.args(python.map(|python| format!("--python-version={python}.99")));
        let install_only_flags = ["--requirement", "--require-hashes", "--refresh"];
        command.args(
            arguments
                .iter()
                .filter(|argument| !install_only_flags.iter().any(|it| *argument == it)),
        );
        command.arg("--python").arg(environment).env("NO_COLOR", "1").stdin(Stdio::null());

        let output = command.output().map_err(|error| ResolveError::Failed(error.to_string()))?;
        if output.status.success() {
            let lock = toml::from_str::<LockFile>(&String::from_utf8_lossy(&output.stdout));
            return lock.map(|it| it.packages).map_err(|it| ResolveError::Failed(it.to_string()));
        }

        let text = String::from_utf8_lossy(&output.stderr);
        let text = Vec::from_iter(text.split_whitespace()).join(" ");
        match text.find("No solution found") {
            Some(start) => Err(ResolveError::Conflict(text[start..].to_owned())),
            None => Err(ResolveError::Failed(text)),
        }
    }

    /// Builds the command that installs the packages in `arguments` into an environment.
    pub(super) fn install_command(
        &self,
        environment: &Path,
        arguments: &[impl AsRef<OsStr>],
    ) -> Command {
        let mut command = self.command(&["pip", "install", "--python"]);
        command.arg(environment).args(arguments);
        command
    }

    /// Runs a uv command to completion.
    pub(super) fn run(&self, mut command: Command) -> io::Result<()> {
        if !self.is_quiet {
            return run(command).map_err(io::Error::other);
        }
        let status = command.stdin(Stdio::null()).output()?.status;
        status.success().then_some(()).ok_or_else(|| io::Error::other(format!("uv: {status}")))
    }

    /// Returns whether these packages can be installed together.
    pub(super) fn can_install(&self, environment: &Path, arguments: &[OsString]) -> bool {
        let mut command = self.install_command(environment, arguments);
        command.arg("--dry-run").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        command.status().is_ok_and(|status| status.success())
    }
}

/// Writes a list to `folder`, and returns the arguments with which uv installs it.
pub(super) fn write_install_args(
    list: &RequirementsList,
    folder: &Path,
) -> io::Result<Vec<OsString>> {
    let mut options = BTreeSet::<String>::new();
    let mut requirements = Vec::new();
    for text in list.requirements.iter().map(RequirementLine::text) {
        // uv ignores these options in a file.
        match text.split_once(' ').unwrap_or((&text, "")) {
            ("--pre", _) => options.extend(["--prerelease=allow".into()]),
            ("--trusted-host", host) => options.extend([format!("--allow-insecure-host={host}")]),
            ("--require-hashes", _) => options.extend([text.clone()]),
            ("--prefer-binary" | "--use-feature", _) => {}
            _ => requirements.push(text.clone()),
        }
    }

    if list.lines().any(|line| line.path().is_some()) {
        // Otherwise uv reuses a previously built wheel unless the package's metadata has changed.
        options.insert("--refresh".into());
    }

    let mut arguments: Vec<OsString> = options.into_iter().map(Into::into).collect();
    fs::create_dir_all(folder)?;
    let constraints = list.constraints.iter().map(RequirementLine::text).collect();
    for (name, lines) in [("requirements", requirements), ("constraints", constraints)] {
        if name == "requirements" || !lines.is_empty() {
            let file = folder.join(name).with_extension("txt");
            fs::write(&file, lines.join("\n"))?;
            arguments.extend([format!("--{}", name.trim_end_matches('s')).into(), file.into()]);
        }
    }
    Ok(arguments)
}

/// Returns variables that make git rewrite URLs to include credentials, without storing them.
/// `existing_count` is the number of `GIT_CONFIG_*` entries already set.
pub(super) fn git_credential_env(
    git_credentials: &[(String, String)],
    existing_count: usize,
) -> BTreeMap<String, String> {
    let count =
        ("GIT_CONFIG_COUNT".to_owned(), (existing_count + git_credentials.len()).to_string());
    let settings = git_credentials.iter().zip(existing_count..).flat_map(
        |((name, credential_url), number)| {
            let plain_url = name.trim_start_matches(GIT_SECRET_PREFIX).to_owned();
            [
                (format!("GIT_CONFIG_KEY_{number}"), format!("url.{credential_url}.insteadOf")),
                (format!("GIT_CONFIG_VALUE_{number}"), plain_url),
            ]
        },
    );
    settings.chain([count]).collect()
}
