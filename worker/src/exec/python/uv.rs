//! Calls uv, which makes environments and installs packages.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{fs, io};

use api::spec::command::GIT_SECRET;

use super::list::{Line, List};
use crate::exec::subprocess::run;
use crate::exec::{ExecError, HostCache};

const UV: &str = "uv";
const INDEX_STRATEGY: &str = "UV_INDEX_STRATEGY";

/// The program, and the credentials for private packages.
pub(super) struct Uv<'a> {
    program: PathBuf,
    git: &'a [(String, String)],
}

impl<'a> Uv<'a> {
    /// The host's uv, or one that is installed with pip.
    pub(super) fn find(cache: &HostCache, git: &'a [(String, String)]) -> Result<Self, ExecError> {
        if Command::new(UV).arg("--version").output().is_ok() {
            return Ok(Self { program: UV.into(), git });
        }
        let has_uv = |folder: &Path| folder.join("bin").join(UV).exists();
        let (folder, _lock) = cache.ensure(UV, has_uv, |folder| {
            eprintln!("cluster: this host has no uv: getting it with pip");
            let mut create = Command::new("python3");
            create.args(["-m", "venv"]).arg(folder);
            let mut install = Command::new(folder.join("bin/python"));
            install.args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check", UV]);
            run(create).and_then(|()| run(install)).map_err(ExecError::NoUv)
        })?;
        Ok(Self { program: folder.join("bin").join(UV), git })
    }

    pub(super) fn command(&self, words: &[&str]) -> Command {
        let own = std::env::var("GIT_CONFIG_COUNT").ok().and_then(|count| count.parse().ok());
        let mut command = Command::new(&self.program);
        command.args(words).envs(git_settings(self.git, own.unwrap_or(0)));
        // Certificates of companies are in the system's store.
        command.env("UV_SYSTEM_CERTS", "true");
        if std::env::var_os(INDEX_STRATEGY).is_none() {
            // Like pip, it looks in the other indexes if the first one lacks the version.
            command.env(INDEX_STRATEGY, "unsafe-first-match");
        }
        command
    }

    /// Installs what `arguments` name in an environment.
    pub(super) fn install(&self, environment: &Path, arguments: &[impl AsRef<OsStr>]) -> Command {
        let mut command = self.command(&["pip", "install", "--python"]);
        command.arg(environment).args(arguments);
        command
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
