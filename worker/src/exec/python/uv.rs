//! Calls uv, which makes environments and installs packages.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::{fs, io};

use api::spec::command::GIT_SECRET;
use serde::Deserialize;

use super::indexes;
use super::list::{Line, List, address};
use super::versions::Python;
use crate::exec::cache::Recipe;
use crate::exec::cache::downloads::{DownloadCache, DownloadLease, UV_DOWNLOADS};
use crate::exec::subprocess::run;
use crate::exec::{ExecError, HostCache, file_error};

const UV: &str = "uv";
/// What a host without uv gets.
pub(super) const PINNED: &str = "uv==0.13.15";
/// Earlier versions do not say which packages lack a wheel for a Python.
const OLDEST: [u32; 2] = [0, 11];
const INDEX_STRATEGY: &str = "UV_INDEX_STRATEGY";
const LINK_MODE: &str = "UV_LINK_MODE";
/// Writes the program in the last wheel of uv in the folder $1 to $2. Unlike pip, this needs no python3-venv.
const UNPACK: &str = "import pathlib, sys, zipfile
wheels = list(pathlib.Path(sys.argv[1]).glob('uv-*.whl')) or sys.exit('the folder has no wheel of uv')
wheel = zipfile.ZipFile(max(wheels, key=lambda it: it.stat().st_mtime))
name = next(it for it in wheel.namelist() if it.endswith('/scripts/uv'))
pathlib.Path(sys.argv[2]).write_bytes(wheel.read(name))";

/// The program, and where it finds packages.
#[derive(Clone)]
pub(super) struct Uv<'a> {
    program: PathBuf,
    /// The credentials for private packages.
    git: &'a [(String, String)],
    /// The only source of packages.
    folder: Option<PathBuf>,
    /// What it gets besides the variables of this process.
    pub(super) variables: BTreeMap<&'static str, OsString>,
    /// Whether [`run`](Self::run) keeps its output out of the log.
    pub(super) is_quiet: bool,
    /// These two keep the program and its downloads from being evicted.
    _program_lock: Option<Arc<fs::File>>,
    _lease: Option<Arc<DownloadLease>>,
}

/// A package of a resolved list.
///
/// Source: "pylock.toml Specification" in the specifications of Python packaging.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Package {
    pub(super) name: String,
    version: String,
    sdist: Option<Download>,
    /// Only those that fit the Python and the host.
    wheels: Vec<Download>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Download {
    url: Option<String>,
    path: Option<String>,
    hashes: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct Lock {
    #[serde(default)]
    packages: Vec<Package>,
}

impl Package {
    pub(super) fn pin(&self) -> String {
        format!("{}=={}", self.name, self.version)
    }

    /// Whether it comes from an index, but as source code.
    pub(super) fn is_built(&self) -> bool {
        self.sdist.is_some() && self.wheels.is_empty()
    }

    /// Its file as pip names it, if it comes from an index.
    pub(super) fn location(&self) -> Option<String> {
        let Download { url, path, hashes } = self.wheels.last().or(self.sdist.as_ref())?;
        let hash = hashes.get("sha256").map(|hash| format!("#sha256={hash}")).unwrap_or_default();
        url.as_ref().map(|url| format!("{url}{hash}")).or_else(|| path.clone())
    }
}

/// Why a list has no packages, in the words of uv.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unresolved {
    /// No versions fit each other and the Python.
    #[error("{0}")]
    Conflict(String),
    #[error("{0}")]
    Failed(String),
}

impl<'a> Uv<'a> {
    /// Finds uv, and gives it a folder for downloads in `cache`.
    pub(super) fn find(cache: &HostCache, git: &'a [(String, String)]) -> Result<Self, ExecError> {
        let mut uv = Self::find_program(cache, git)?;
        // In uv's offline mode, the cache that the user has filled is the source of the packages.
        if !cache.is_persistent() || indexes::is_uv_offline() {
            return Ok(uv);
        }

        let downloads = DownloadCache(cache.0.join(UV_DOWNLOADS));
        let lease = downloads.lease().map_err(file_error(&downloads.0))?;
        uv.variables.insert("UV_CACHE_DIR", downloads.0.into());
        // An environment of symbolic links would break when the downloads are evicted.
        if indexes::variable(LINK_MODE).is_none_or(|mode| mode == "symlink") {
            uv.variables.insert(LINK_MODE, "hardlink".into());
        }
        Ok(Self { _lease: Some(Arc::new(lease)), ..uv })
    }

    /// The host's uv, or else the [`PINNED`] one.
    fn find_program(cache: &HostCache, git: &'a [(String, String)]) -> Result<Self, ExecError> {
        let (folder, variables) = (indexes::package_folder(), indexes::installer_variables());
        let variables = variables.into_iter().collect();
        let mut uv = Self {
            program: UV.into(),
            git,
            folder,
            variables,
            is_quiet: false,
            _program_lock: None,
            _lease: None,
        };
        let own = Command::new(UV).arg("--version").output().ok().map(|output| {
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            Vec::from_iter(text.split([' ', '.']).filter_map(|it| it.parse::<u32>().ok()).take(2))
        });
        if own.as_ref().is_some_and(|version| version[..] >= OLDEST[..]) {
            return Ok(uv);
        }
        let program = |folder: &Path| folder.join("bin").join(UV);
        let get = |folder: &Path| {
            eprintln!("cluster: this host has no recent uv: getting {PINNED}");
            uv.get(folder).map_err(|problem| ExecError::NoUv(indexes::explained(problem)))
        };
        let has_program = |folder: &Path| program(folder).exists();
        let recipe = Recipe { is_usable: &has_program, ..Recipe::new(&get) };
        match cache.ensure(&PINNED.replace("==", "-"), &recipe) {
            Ok((folder, lock)) => {
                uv = Self { program: program(&folder), _program_lock: Some(Arc::new(lock)), ..uv };
            }
            Err(error) if own.is_some() => {
                eprintln!("cluster: {error}; the old uv may compile packages that have no wheel");
            }
            Err(error) => return Err(error),
        }
        Ok(uv)
    }

    /// Puts the program at `bin/uv` in a folder.
    fn get(&self, to: &Path) -> Result<(), String> {
        let mut python = Command::new("python3");
        if let Some(folder) = &self.folder {
            let program = to.join("bin").join(UV);
            fs::create_dir_all(to.join("bin")).map_err(|error| error.to_string())?;
            python.args(["-I", "-c", UNPACK]).arg(folder).arg(&program);
            run(python)?;
            let executable = fs::Permissions::from_mode(0o755);
            return fs::set_permissions(program, executable).map_err(|error| error.to_string());
        }
        python.args(["-m", "venv"]).arg(to);
        let mut install = Command::new(to.join("bin/python"));
        install.args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check"]);
        install.args(["--only-binary=:all:", PINNED]).envs(&self.variables);
        run(python).and_then(|()| run(install))
    }

    /// The same with a folder as the only source of packages.
    pub(super) fn with_folder(&self, folder: &Path) -> Self {
        Self { folder: Some(folder.to_owned()), ..self.clone() }
    }

    /// `words`: a command, and then options.
    pub(super) fn command(&self, words: &[&str]) -> Command {
        let own = std::env::var("GIT_CONFIG_COUNT").ok().and_then(|count| count.parse().ok());
        let mut command = Command::new(&self.program);
        let (name, options) =
            words.split_at(words.iter().take_while(|it| !it.starts_with('-')).count());
        command.args(name).envs(git_settings(self.git, own.unwrap_or(0))).envs(&self.variables);
        let needs_packages = !matches!(name, ["venv"] | ["pip", "uninstall"]);
        if let Some(folder) = self.folder.as_ref().filter(|_| needs_packages) {
            command.args(["--no-index", "--find-links"]).arg(address(folder));
            command.env_remove(super::torch::BACKEND);
        }
        // Certificates of companies are in the system's store.
        command.args(options).env("UV_SYSTEM_CERTS", "true");
        if std::env::var_os(INDEX_STRATEGY).is_none() {
            // Like pip, it looks in the other indexes if the first one lacks the version.
            command.env(INDEX_STRATEGY, "unsafe-first-match");
        }
        command
    }

    /// The packages that [`install`](Self::install) would choose, with the Python of the environment or with another one.
    pub(super) fn resolve(
        &self,
        environment: &Path,
        python: Option<Python>,
        arguments: &[OsString],
    ) -> Result<Vec<Package>, Unresolved> {
        let mut command = self.command(&["pip", "compile", "--format=pylock.toml", "--no-header"]);
        // As if it were the last patch release.
        command.args(python.map(|python| format!("--python-version={python}.99")));
        let only_to_install = ["--requirement", "--require-hashes", "--refresh"];
        command.args(arguments.iter().filter(|word| !only_to_install.iter().any(|it| *word == it)));
        command.arg("--python").arg(environment).env("NO_COLOR", "1").stdin(Stdio::null());
        let output = command.output().map_err(|error| Unresolved::Failed(error.to_string()))?;
        if output.status.success() {
            let lock = toml::from_str::<Lock>(&String::from_utf8_lossy(&output.stdout));
            return lock.map(|it| it.packages).map_err(|it| Unresolved::Failed(it.to_string()));
        }
        let text = String::from_utf8_lossy(&output.stderr);
        let text = Vec::from_iter(text.split_whitespace()).join(" ");
        match text.find("No solution found") {
            Some(start) => Err(Unresolved::Conflict(text[start..].to_owned())),
            None => Err(Unresolved::Failed(text)),
        }
    }

    /// Installs what `arguments` name in an environment.
    pub(super) fn install(&self, environment: &Path, arguments: &[impl AsRef<OsStr>]) -> Command {
        let mut command = self.command(&["pip", "install", "--python"]);
        command.arg(environment).args(arguments);
        command
    }

    /// Runs one of its commands.
    pub(super) fn run(&self, mut command: Command) -> io::Result<()> {
        if !self.is_quiet {
            return run(command).map_err(io::Error::other);
        }
        let status = command.stdin(Stdio::null()).output()?.status;
        status.success().then_some(()).ok_or_else(|| io::Error::other(format!("uv: {status}")))
    }

    /// Whether these packages can be installed together.
    pub(super) fn can_install(&self, environment: &Path, arguments: &[OsString]) -> bool {
        let mut command = self.install(environment, arguments);
        command.arg("--dry-run").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        command.status().is_ok_and(|status| status.success())
    }
}

/// Writes a list to `folder`, and returns the arguments with which uv installs it.
pub(super) fn arguments(list: &List, folder: &Path) -> io::Result<Vec<OsString>> {
    let mut options = BTreeSet::<String>::new();
    let mut requirements = Vec::new();
    for text in list.requirements.iter().map(Line::text) {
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
        // uv would use the wheel that it has built before, unless the package's metadata have changed.
        options.insert("--refresh".into());
    }
    let mut arguments: Vec<OsString> = options.into_iter().map(Into::into).collect();
    fs::create_dir_all(folder)?;
    let constraints = list.constraints.iter().map(Line::text).collect();
    for (name, lines) in [("requirements", requirements), ("constraints", constraints)] {
        if name == "requirements" || !lines.is_empty() {
            let file = folder.join(name).with_extension("txt");
            fs::write(&file, lines.join("\n"))?;
            arguments.extend([format!("--{}", name.trim_end_matches('s')).into(), file.into()]);
        }
    }
    Ok(arguments)
}

/// The variables with which git replaces addresses by those with credentials. It stores neither. `own`: the number of
/// settings that are there already.
pub(super) fn git_settings(git: &[(String, String)], own: usize) -> BTreeMap<String, String> {
    let count = ("GIT_CONFIG_COUNT".to_owned(), (own + git.len()).to_string());
    let settings = git.iter().zip(own..).flat_map(|((name, address), number)| {
        let plain = name.trim_start_matches(GIT_SECRET).to_owned();
        [
            (format!("GIT_CONFIG_KEY_{number}"), format!("url.{address}.insteadOf")),
            (format!("GIT_CONFIG_VALUE_{number}"), plain),
        ]
    });
    settings.chain([count]).collect()
}
