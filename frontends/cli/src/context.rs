//! Finds the cluster that a command uses, from `--config cluster.toml`, or from the folder that
//! `cluster up` or `cluster login` wrote.

mod folder;
mod settings_file;

use std::path::{Path, PathBuf};

use api::config::{ClusterConfig, StoreSection, TlsSection};
use api::protocol::connect::read_token;
use api::protocol::members::AddressBook;
use api::{Address, ExitClass, Secret};
use client::ClusterClient;
use serde::{Deserialize, Serialize};
use store::Credential;

pub use self::folder::cluster_dir;
pub use self::settings_file::find_settings_file;
use crate::args::GlobalArgs;
use crate::error::{CliError, Result};
use crate::slow_cluster;

/// The file in a cluster's folder that describes how clients connect. It holds paths to secrets,
/// but no secrets.
pub const CLIENT_FILE: &str = "client.json";
/// The equivalent of [`CLIENT_FILE`] that `cluster login` writes. Takes precedence if both exist.
pub const LOGIN_FILE: &str = "login.json";
/// The environment variable whose API key overrides the token or the login.
pub const KEY_VARIABLE: &str = "COHORT_KEY";
/// The name of the cluster's folder if --dir is not given. [`cluster_dir`] finds the one in use.
pub const DEFAULT_DIR: &str = ".cohort";

/// The addresses, credentials and project with which the CLI reaches a cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ClusterAccess {
    /// Coordinators to try.
    pub coordinators: Vec<Address>,
    /// This client's certificates.
    pub tls: TlsSection,
    /// The file with the cluster token, an API key, or a job's credentials.
    pub token_file: PathBuf,
    /// The object store's URI.
    pub store_uri: String,
    /// The cluster.toml that the cluster was started with, which holds any S3 store settings.
    #[serde(default)]
    pub config: Option<PathBuf>,
    /// The id of the process that runs the cluster on this machine, or 0 for any other cluster.
    pub pid: u32,
    /// The selected project, or an empty string if there is none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub project: String,
    /// The cluster's HTTP URL. Inside a job, this is a tunnel that the job's worker provides. After
    /// a login, it is the URL from the time of the login, which may be stale.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub http: String,
    /// The key in [`KEY_VARIABLE`].
    #[serde(skip)]
    pub key: Option<Secret>,
    /// Persists the addresses of newly discovered coordinators.
    #[serde(skip)]
    pub address_book: AddressBook,
}

/// Returns the folder in which a login is kept if --dir is not given.
pub fn login_folder() -> Option<PathBuf> {
    let path_from_env =
        |name| std::env::var_os(name).filter(|it| !it.is_empty()).map(PathBuf::from);
    Some(
        path_from_env("XDG_CONFIG_HOME")
            .or_else(|| Some(path_from_env("HOME")?.join(".config")))?
            .join("cohort"),
    )
}

/// Parses an API key, ignoring surrounding whitespace, quotes and a byte order mark. `origin` names
/// its source in error messages.
pub fn parse_api_key(text: &str, origin: &str) -> Result<Credential> {
    let is_ignorable = |it: char| it.is_whitespace() || matches!(it, '\u{feff}' | '"' | '\'');
    Credential::parse(text.trim_matches(is_ignorable)).ok_or_else(|| {
        CliError::usage(format!("{origin} is not a valid key, or is incomplete"))
            .with_hint("expected the line that `cluster key create` prints: key-ID.SECRET")
    })
}

/// Returns the store URI as the cluster's hosts see it, and the project for new records. Never
/// fails, so that files can be checked without a cluster.
pub async fn store_and_project(global: &GlobalArgs) -> (String, String) {
    let access = ClusterAccess::find(global).map(|(access, _)| access).unwrap_or_default();
    if let Ok(Some(_)) = access.credential()
        && let Ok(client) = access.connect().await
        && let Ok(permissions) = client.whoami().await
    {
        return (permissions.store_uri.clone(), permissions.project().to_owned());
    }
    (access.store_uri, access.project)
}

/// Returns the URI prefix for files whose location the user has not specified.
pub async fn default_files_uri(global: &GlobalArgs) -> String {
    let (store_uri, project) = store_and_project(global).await;
    store::buckets::default_uri(&store_uri, &api::records::project_folder(&project, ""))
}

/// Reads this process's cluster.toml. If the file sets `offline`, the process stays offline from
/// now on.
pub fn read_config(path: &Path) -> Result<ClusterConfig> {
    let config = ClusterConfig::load(path)?;
    if config.cluster.offline {
        api::offline::go_offline();
    }
    for setting in config.ignored_settings() {
        crate::ignored::warn_once(&setting.name, &format!("{}: {setting}", path.display()));
    }
    Ok(config)
}

/// Returns the configuration that `--config` names, or the defaults.
pub fn load_config(global: &GlobalArgs) -> Result<ClusterConfig> {
    match &global.config {
        Some(path) => read_config(path),
        None => Ok(ClusterConfig::default()),
    }
}

/// Connects to the cluster that the command line names.
pub async fn connect(global: &GlobalArgs) -> Result<ClusterClient> {
    let (access, _) = ClusterAccess::find(global)?;
    access.connect().await
}

impl ClusterAccess {
    /// Finds the cluster that the command line names, and waits for it if it is starting.
    pub fn find(global: &GlobalArgs) -> Result<(Self, StoreSection)> {
        slow_cluster::wait_while_starting(&cluster_dir(global))?;
        Self::find_without_waiting(global)
    }

    /// Like [`Self::find`], but for a starting cluster it returns what the previous run has left.
    pub fn find_without_waiting(global: &GlobalArgs) -> Result<(Self, StoreSection)> {
        let dir = cluster_dir(global);
        if let Some(path) = &global.config {
            let config = read_config(path)?;
            // If `cluster up` is running with this file, use the certificates that it generated.
            let canonicalize = |file: &Path| file.canonicalize().ok();
            if !config.tls.is_enabled()
                && let Ok(access) = Self::read(&dir)
                && access.is_local()
                && !access.is_stopped(global)
                && access.config.as_deref().and_then(canonicalize) == canonicalize(path)
            {
                let store = StoreSection { uri: access.store_uri.clone(), ..config.store };
                return Ok((access.with_overrides(global)?, store));
            }

            let access = Self {
                coordinators: config.coordinator.addresses(),
                tls: config.tls.clone(),
                token_file: config.cluster.token_file.clone(),
                store_uri: config.store_uri(),
                config: Some(path.clone()),
                pid: 0,
                ..Self::default()
            }
            .with_discovered_coordinators(&config.cluster.dir)
            .with_overrides(global)?;
            let store = StoreSection { uri: access.store_uri.clone(), ..config.store };
            return Ok((access, store));
        }

        let has_no_local_cluster = global.dir.is_none() && !dir.join(CLIENT_FILE).exists();
        let login_dirs = [Some(dir.clone()), login_folder().filter(|_| has_no_local_cluster)];
        let access = match login_dirs.into_iter().flatten().find(|it| it.join(LOGIN_FILE).exists())
        {
            Some(folder) => Self::read_file(&folder, LOGIN_FILE)?,
            None => Self::read(&dir)?,
        };

        let access = access.with_overrides(global)?;
        let store = access.store_config()?;
        Ok((access, store))
    }

    /// Returns this client's store settings. After a login, the store is reached through a
    /// coordinator, and otherwise directly.
    pub fn store_config(&self) -> Result<StoreSection> {
        // A login has no store URI.
        if self.store_uri.is_empty()
            && let Some(credential) = self.credential()?
        {
            return Ok(store::coordinator_store_config(&self.coordinators, &self.tls, &credential));
        }
        self.host_store_config()
    }

    /// Returns the store settings that the cluster's hosts use.
    fn host_store_config(&self) -> Result<StoreSection> {
        let config = self.config.as_deref().map(read_config).transpose()?.unwrap_or_default();
        Ok(StoreSection { uri: self.store_uri.clone(), ..config.store })
    }

    /// Finds the cluster, like [`Self::find`], and connects to it.
    pub async fn find_and_connect(
        global: &GlobalArgs,
    ) -> Result<(Self, StoreSection, ClusterClient)> {
        let (access, store) = Self::find(global)?;
        let client = access.connect().await?;
        Ok((access, store, client))
    }

    /// Reads the [`CLIENT_FILE`] in a cluster's folder.
    pub fn read(dir: &Path) -> Result<Self> {
        Ok(Self::read_file(dir, CLIENT_FILE)?.with_relocated_paths(dir))
    }

    /// Points the token and store paths into `dir` if the cluster's folder has been moved or copied
    /// since `cluster up` last ran.
    fn with_relocated_paths(mut self, dir: &Path) -> Self {
        let previous_dir = self.token_file.parent().map(Path::to_owned).unwrap_or_default();
        let Ok(dir) = std::path::absolute(dir) else { return self };
        let is_same = previous_dir.canonicalize().ok() == dir.canonicalize().ok();
        if self.is_local() && !is_same && dir.join("raft").is_dir() && dir.join("token").is_file() {
            let store_uri_in = |folder: &Path| format!("file://{}", folder.join("store").display());
            if self.store_uri == store_uri_in(&previous_dir) {
                self.store_uri = store_uri_in(&dir);
            }
            self.token_file = dir.join("token");
        }
        self
    }

    /// Applies the key in [`KEY_VARIABLE`] and the `--project` option.
    pub fn with_overrides(mut self, global: &GlobalArgs) -> Result<Self> {
        if let Some(text) = std::env::var_os(KEY_VARIABLE).filter(|text| !text.is_empty()) {
            let key = parse_api_key(&text.to_string_lossy(), KEY_VARIABLE)?;
            self.project = key.caller().project;
            self.key = Some(key.to_token());
        }
        if let Some(project) = &global.project {
            self.project = project.to_string();
        }
        Ok(self)
    }

    fn read_file(dir: &Path, name: &str) -> Result<Self> {
        let path = dir.join(name);
        let bytes = std::fs::read(&path).map_err(|error| {
            let message = format!("no cluster in `{}`: `{name}`: {error}", dir.display());
            let hint = match dir.join("runs").is_dir() {
                true => "the local runs are in the folder `runs` there: select one with --dir",
                false => {
                    "start a cluster with `cluster up`, or choose another one with --dir FOLDER or \
                     --config cluster.toml; `cluster submit --local` needs no cluster"
                }
            };
            CliError::new(ExitClass::Unavailable, message).with_hint(hint)
        })?;

        let access = serde_json::from_slice(&bytes)
            .map(|access: Self| access.with_discovered_coordinators(dir));
        access.map_err(|error| {
            CliError::usage(format!("`{}` is damaged: {error}", path.display())).with_hint(
                match name {
                    LOGIN_FILE => "`cluster login` recreates the file",
                    _ => "`cluster up` with the same --dir recreates the file",
                },
            )
        })
    }

    /// Adds the coordinators that this host has discovered. A `cluster up` cluster needs none,
    /// because its coordinators never change.
    fn with_discovered_coordinators(mut self, dir: &Path) -> Self {
        if !self.is_local() {
            self.address_book = AddressBook::new(dir, &self.coordinators);
            self.coordinators = self.address_book.addresses();
        }
        self
    }

    /// Returns whether this is a `cluster up` cluster on this machine.
    pub fn is_local(&self) -> bool {
        self.pid != 0
    }

    /// Returns whether this is a `cluster up` cluster that is not running.
    pub fn is_stopped(&self, global: &GlobalArgs) -> bool {
        self.is_local() && !is_running(&cluster_dir(global))
    }

    /// Returns the cluster token, or the key that is used in its place.
    pub fn token(&self) -> Result<Secret> {
        Ok(self.key.clone().map_or_else(|| read_token(&self.token_file), Ok)?)
    }

    /// Returns the API key or job credential, scoped to the selected project. Returns `None` when
    /// using the cluster token.
    pub fn credential(&self) -> Result<Option<Credential>> {
        Ok(Credential::parse(self.token()?.reveal()).map(|key| key.in_project(&self.project)))
    }

    /// Returns the cluster token, for operations that no key may perform. Fails if this client has
    /// only a key.
    pub fn cluster_token(&self) -> Result<Secret> {
        match self.credential()? {
            None if store::WorkerKey::parse(self.token()?.reveal()).is_none() => self.token(),
            _ => Err(CliError::new(ExitClass::Denied, "this needs the cluster's token, not a key")
                .with_hint("run it on a coordinator host, with --config cluster.toml")),
        }
    }

    /// Encrypts a command's or webhook's secret. The cluster does the encryption if this client
    /// lacks the token or has selected a project.
    pub async fn encrypt_secret(&self, name: &str, value: &Secret) -> Result<String> {
        if self.credential()?.is_some() || !self.project.is_empty() {
            return Ok(self.connect().await?.encrypt_secret(name, value).await?);
        }

        let too_long_error =
            || CliError::usage(format!("--secret {name}: it has more than 64 KiB"));
        store::seal_secret(&self.token()?, name, value).ok_or_else(too_long_error)
    }

    /// Connects to the cluster, in the selected project. The client waits for slow coordinators.
    pub async fn connect(&self) -> Result<ClusterClient> {
        let patience = match self.pid == std::process::id() {
            true => slow_cluster::unlimited_patience(),
            false => slow_cluster::patience()?,
        };
        let client = ClusterClient::new(&self.coordinators, &self.tls, &self.token()?)?;
        Ok(self.configure(client.with_patience(patience).connected().await?))
    }

    /// Like [`Self::connect`], for a command that reports a slow coordinator instead of waiting.
    pub async fn connect_without_waiting(&self) -> Result<ClusterClient> {
        let client = ClusterClient::connect(&self.coordinators, &self.tls, self.token()?).await?;
        Ok(self.configure(client))
    }

    fn configure(&self, client: ClusterClient) -> ClusterClient {
        let client = if self.is_local() {
            client
        } else {
            client.with_member_discovery(self.address_book.clone())
        };
        let client = client.with_notices();

        // This process may be part of a run that has a private view of its folder. The client must
        // know this if the cluster is in another mount namespace. A cluster that the run started
        // itself is in the same namespace, and sees the same files.
        let mount_namespace =
            |process: &str| std::fs::read_link(format!("/proc/{process}/ns/mnt")).ok();
        let client = match std::env::var_os(api::protocol::environment::PRIVATE_DIR_VARIABLE) {
            Some(run_folder)
                if mount_namespace(&self.pid.to_string()) != mount_namespace("self") =>
            {
                client.with_isolated_folder(Path::new(&run_folder))
            }
            _ => client,
        };

        if self.project.is_empty() { client } else { client.in_project(&self.project) }
    }
}

/// Returns an unused folder for a local run: `.cohort/runs/NAME`, with a number appended if that
/// exists.
pub(crate) fn free_run_folder(name: &str) -> PathBuf {
    run_folders(name).find(|folder| !folder.exists()).unwrap_or_default()
}

/// Returns a local run's folder: the --dir folder if given, else the latest folder for this name if
/// resuming, else a new one.
pub(crate) fn local_run_folder(global: &GlobalArgs, name: &str, resume: bool) -> PathBuf {
    let existing_folders = run_folders(name).take_while(|folder| resume && folder.exists());
    // The folder `a-2` could belong to a run named `a-2`, rather than to the second run of `a`.
    let belongs_to_other_name = |folder: &PathBuf| {
        let runs = folder.join("store").join(store::keys::RUNS_FOLDER);
        runs.exists() && !runs.join(name).exists()
    };
    let latest_folder = existing_folders.filter(|folder| !belongs_to_other_name(folder)).last();
    global.dir.clone().or(latest_folder).unwrap_or_else(|| free_run_folder(name))
}

fn run_folders(name: &str) -> impl Iterator<Item = PathBuf> {
    let numbered_names = (2u32..).map(move |number| format!("{name}-{number}"));
    let names = std::iter::once(name.to_owned()).chain(numbered_names);
    names.map(|name| Path::new(DEFAULT_DIR).join("runs").join(name))
}

/// The process that runs the cluster holds a lock on this file.
pub const LOCK_FILE: &str = "cluster.lock";
/// That process also holds a lock on this file, until it has written the [`CLIENT_FILE`]. The file
/// contains its process id.
pub const STARTING_LOCK_FILE: &str = "starting.lock";

/// Returns whether a cluster is starting in `dir`, and has not yet written its addresses.
pub fn is_starting(dir: &Path) -> bool {
    store::LockFile::is_locked_exclusively(&dir.join(STARTING_LOCK_FILE)).unwrap_or(false)
}

/// Returns whether a cluster is running in `dir`.
pub fn is_running(dir: &Path) -> bool {
    // No cluster can start in a folder whose lock file is missing or cannot be locked.
    store::LockFile::is_locked_exclusively(&dir.join(LOCK_FILE)).unwrap_or(false)
}
