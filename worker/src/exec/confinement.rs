//! Drops the worker's privileges before a user's program starts.
//!
//! When the cluster has user roles enabled, `cluster exec` runs in two stages. The first has the
//! worker's permissions, environment variables and store keys, and fetches data and models. It then
//! replaces itself with a second stage that has none of these. Only the second stage gets the
//! user's variables, installs packages and unpacks images.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::{OpenOptionsExt, chown, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use api::Address;
use api::config::{StoreSection, TlsSection};
use api::exec::{MountAccess, StreamingSettings};
use api::protocol::environment::SCRATCH_VARIABLE;
use api::protocol::tenant::AccessScope;
use python::sdk_settings;
use serde::{Deserialize, Serialize};
use serde_json::json;
use store::StoreError;

use super::driver::DEVICE_VARIABLES;
use super::{ExecPlan, FetchedInputs, mount_access};
use crate::tasks::process::stdin_from_bytes;
use crate::tenant::jail::Jail;
use crate::tenant::paths::is_stored_data;
use crate::tenant::private::hide_processes;

const KEY_FILE: &str = "key";
const CA_FILE: &str = "ca.pem";
const SDK_FILE: &str = "sagemaker.yaml";

/// The settings for the first stage of `cluster exec`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Confinement {
    /// The path of the `cluster` binary.
    #[serde(rename = "program")]
    pub(crate) cluster_binary: PathBuf,
    #[serde(rename = "reach")]
    pub(crate) access_scope: AccessScope,
    /// `None` if the program runs as the worker's user.
    pub(crate) jail: Option<Jail>,
    /// The worker's variables that the program must not inherit.
    #[serde(rename = "withheld")]
    pub(crate) withheld_variables: Vec<String>,
    /// The program's working folder.
    pub(crate) folder: Option<PathBuf>,
}

/// A task's credentials, written to a folder like the one that `cluster login` creates.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ClientConfig {
    pub(crate) folder: PathBuf,
    /// The path of the `cluster` binary.
    #[serde(rename = "program")]
    pub(crate) cluster_binary: PathBuf,
    pub(crate) coordinators: Vec<Address>,
    /// The URL of the worker's tunnel to the coordinators.
    pub(crate) url: String,
    pub(crate) key: String,
    /// The cluster's certificate authority.
    pub(crate) ca: Option<String>,
    /// The default storage URI for the SageMaker SDK's files.
    #[serde(rename = "files")]
    pub(crate) default_files_uri: String,
}

impl Confinement {
    /// Restricts this process to fetching from the project's own locations.
    pub(super) fn restrict_fetching(&self, plan: &ExecPlan) -> Result<(), StoreError> {
        store::access_scope::restrict_process(self.access_scope.clone());
        let store = plan.store.uri.strip_prefix("file://").map(Path::new);
        // Check local paths here, because the leader cannot see whether they are symlinks.
        let needs_check = |path: &str| !is_stored_data(Path::new(path), store);
        let uris = plan.channels.values();
        uris.filter(|uri| uri.strip_prefix("file://").is_some_and(needs_check))
            .try_for_each(|uri| store::access_scope::check_uri(&self.access_scope, uri))
    }

    /// Replaces this process with the second stage.
    pub(super) fn exec_second_stage(
        &self,
        plan: &ExecPlan,
        fetched_inputs: FetchedInputs,
    ) -> io::Result<!> {
        let mut command = Command::new(&self.cluster_binary);
        command.arg("exec").env_remove(SCRATCH_VARIABLE);
        for name in &self.withheld_variables {
            command.env_remove(name);
        }

        let mut folder = self.folder.clone();
        let mut mount_access = None;
        match &self.jail {
            Some(jail) => {
                mount_access = self.become_user(jail, plan, &fetched_inputs)?;
                let name = &jail.user.name;
                command.env("HOME", jail.home()).env("USER", name).env("LOGNAME", name);
                folder.get_or_insert_with(|| jail.home());
            }
            None => {
                let worker_variables =
                    ["HOME", "USER"].map(|name| Some((name, std::env::var_os(name)?)));
                command.envs(worker_variables.into_iter().flatten());
            }
        }

        // The user's variables must not override the worker's choice of GPUs.
        let is_overridable =
            |name: &str| !DEVICE_VARIABLES.contains(&name) || std::env::var_os(name).is_none();
        command.envs(plan.environment.iter().filter(|(name, _)| is_overridable(name)));
        command.envs(api::offline::child_env(|name| plan.environment.contains_key(name)));

        if let Some(folder) = folder {
            let folder_error =
                |error: io::Error| io::Error::other(format!("`{}`: {error}", folder.display()));
            std::env::set_current_dir(&folder).map_err(folder_error)?;
        }

        let second_stage_plan = ExecPlan {
            confinement: None,
            store: StoreSection::default(),
            channels: BTreeMap::new(),
            selections: BTreeMap::new(),
            streaming: StreamingSettings { server: None, ..plan.streaming.clone() },
            fetched_inputs: Some(fetched_inputs),
            mount_access,
            ..plan.clone()
        };
        let error =
            command.stdin(stdin_from_bytes(&serde_json::to_vec(&second_stage_plan)?)?).exec();
        Err(io::Error::other(format!("`{}`: {error}", self.cluster_binary.display())))
    }

    /// Enters the jail and gives up root. Returns the means by which the user can still mount.
    fn become_user(
        &self,
        jail: &Jail,
        plan: &ExecPlan,
        fetched_inputs: &FetchedInputs,
    ) -> io::Result<Option<MountAccess>> {
        // Expose only data that the worker provides. Any other path was named by the user, who must
        // be able to open it.
        let is_worker_provided = |name: &String, path: &Path| {
            let requested_path =
                plan.channels.get(name).and_then(|uri| uri.strip_prefix("file://"));
            requested_path.map(Path::new) != Some(path)
                || is_stored_data(path, jail.store_dir.as_deref())
        };
        let exposed_channels =
            fetched_inputs.paths_to_expose().filter(|(name, path)| is_worker_provided(name, path));
        let exposed_paths =
            exposed_channels.map(|(_, path)| path).chain(&fetched_inputs.model).chain(&plan.models);
        let exposed_paths: Vec<PathBuf> =
            exposed_paths.chain([&self.cluster_binary]).cloned().collect();

        jail.enter(&exposed_paths)?;
        if jail.is_private() {
            hide_processes()?;
        }
        if let Some(network) = &plan.network {
            network.provide_tun_device()?;
        }

        // Give these pipes to the user, because programs reopen them, for example as `/dev/stdout`.
        for pipe in [1, 2].into_iter().chain(plan.replica.as_ref().map(|replica| replica.pipe)) {
            let path = format!("/proc/self/fd/{pipe}");
            if is_anonymous_pipe(Path::new(&path)) {
                chown(path, Some(jail.user.id), None)?;
            }
        }

        let access = mount_access::prepare(plan, fetched_inputs, &jail.user)?;
        jail.user.switch_process_to()?;
        Ok(access)
    }
}

/// Returns whether a descriptor is an anonymous pipe. A sandboxed model server chooses its
/// programs' pipes. It could pass a named pipe from the host, whose owner must not be changed.
fn is_anonymous_pipe(descriptor: &Path) -> bool {
    fs::read_link(descriptor).is_ok_and(|it| it.to_string_lossy().starts_with("pipe:"))
}

impl ClientConfig {
    fn ca_file(&self) -> Option<PathBuf> {
        self.ca.as_ref().map(|_| self.folder.join(CA_FILE))
    }

    pub(crate) fn sdk_file(&self) -> PathBuf {
        self.folder.join(SDK_FILE)
    }

    /// Writes the folder. `frontends/cli/src/context.rs` reads the `client.json` in it.
    pub(super) fn write(&self) -> io::Result<()> {
        fs::create_dir_all(self.folder.join("bin"))?;
        // The link may already exist, because a replica's processes share the folder.
        let _ = symlink(&self.cluster_binary, self.folder.join("bin/cluster"));

        let tls = TlsSection { ca: self.ca_file().unwrap_or_default(), ..TlsSection::default() };
        let client = json!({
            "coordinators": self.coordinators, "tls": tls, "http": self.url, "store_uri": "", "pid": 0,
            "token_file": self.folder.join(KEY_FILE).to_string_lossy(),
        });
        let files = [
            (KEY_FILE, self.key.clone()),
            ("client.json", client.to_string()),
            (SDK_FILE, sdk_settings(Some(&self.default_files_uri))),
        ];

        for (name, text) in files.into_iter().chain(self.ca.clone().map(|ca| (CA_FILE, ca))) {
            let temp_path = self.folder.join(format!("{name}.{}", std::process::id()));
            let file = fs::File::options()
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .open(&temp_path);
            io::Write::write_all(&mut file?, text.as_bytes())?;
            fs::rename(temp_path, self.folder.join(name))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;

    use super::*;
    use crate::paths::fd_path;

    #[test]
    fn named_pipe_is_not_mistaken_for_an_anonymous_one() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("pipe:[1]");
        nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU).expect("made");
        let named_pipe = fs::File::options().read(true).write(true).open(path).expect("opened");
        let anonymous_pipe = fs::File::from(OwnedFd::from(io::pipe().expect("a pipe").0));
        assert!(
            is_anonymous_pipe(&fd_path(&anonymous_pipe))
                && !is_anonymous_pipe(&fd_path(&named_pipe))
        );
    }
}
