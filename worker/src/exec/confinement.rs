//! Drops the worker's privileges before a user's program starts.
//!
//! With roles enabled, `cluster exec` runs in two stages. The first has the worker's permissions
//! and variables, and fetches data and models. It then replaces itself with a second stage that has
//! neither of those, nor the store keys. Only the second stage gets the user's variables, installs
//! packages and unpacks images.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs;
use std::io;
use std::os::unix::fs::{OpenOptionsExt, chown, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use api::Address;
use api::config::{StoreSection, TlsSection};
use api::protocol::environment::SCRATCH_VARIABLE;
use api::protocol::tenant::Reach;
use python::sdk_settings;
use serde::{Deserialize, Serialize};
use serde_json::json;
use store::StoreError;

use super::driver::DEVICE_VARIABLES;
use super::{ExecPlan, Fetched};
use crate::tasks::process::input_of;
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
    pub(crate) program: PathBuf,
    pub(crate) reach: Reach,
    /// `None` if the program runs as the worker's user.
    pub(crate) jail: Option<Jail>,
    /// The worker's variables that the program must not inherit.
    pub(crate) withheld: Vec<String>,
    /// The program's working folder.
    pub(crate) folder: Option<PathBuf>,
}

/// A task's credentials, written to a folder like the one that `cluster login` creates.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Client {
    pub(crate) folder: PathBuf,
    /// The path of the `cluster` binary.
    pub(crate) program: PathBuf,
    pub(crate) coordinators: Vec<Address>,
    /// The URL of the worker's tunnel to the coordinators.
    pub(crate) url: String,
    pub(crate) key: String,
    /// The cluster's certificate authority.
    pub(crate) ca: Option<String>,
    /// The URI for files for which the project specifies no location.
    pub(crate) files: String,
}

impl Confinement {
    /// Restricts this process to fetching from the project's own locations.
    pub(super) fn limit(&self, plan: &ExecPlan) -> Result<(), StoreError> {
        store::reach::limit(self.reach.clone());
        let store = plan.store.uri.strip_prefix("file://").map(Path::new);
        // Check local paths here, because the leader cannot see whether they are symlinks.
        let is_checked = |path: &str| !is_stored_data(Path::new(path), store);
        let uris = plan.channels.values();
        uris.filter(|uri| uri.strip_prefix("file://").is_some_and(is_checked))
            .try_for_each(|uri| store::reach::check(&self.reach, uri))
    }

    /// Replaces this process with the second stage.
    pub(super) fn hand_over(&self, plan: &ExecPlan, fetched: Fetched) -> io::Result<Infallible> {
        let mut command = Command::new(&self.program);
        command.arg("exec").env_remove(SCRATCH_VARIABLE);
        for name in &self.withheld {
            command.env_remove(name);
        }

        let mut folder = self.folder.clone();
        match &self.jail {
            Some(jail) => {
                self.become_user(jail, plan, &fetched)?;
                let name = &jail.user.name;
                command.env("HOME", jail.home()).env("USER", name).env("LOGNAME", name);
                folder.get_or_insert_with(|| jail.home());
            }
            None => {
                let own = ["HOME", "USER"].map(|name| Some((name, std::env::var_os(name)?)));
                command.envs(own.into_iter().flatten());
            }
        }

        // The user's variables must not override the worker's choice of GPUs.
        let is_free =
            |name: &str| !DEVICE_VARIABLES.contains(&name) || std::env::var_os(name).is_none();
        command.envs(plan.environment.iter().filter(|(name, _)| is_free(name)));
        command.envs(api::outside::variables(|name| plan.environment.contains_key(name)));

        if let Some(folder) = folder {
            let failed =
                |error: io::Error| io::Error::other(format!("`{}`: {error}", folder.display()));
            std::env::set_current_dir(&folder).map_err(failed)?;
        }

        let second = ExecPlan {
            confinement: None,
            store: StoreSection::default(),
            channels: BTreeMap::new(),
            selections: BTreeMap::new(),
            fetched: Some(fetched),
            ..plan.clone()
        };
        let error = command.stdin(input_of(&serde_json::to_vec(&second)?)?).exec();
        Err(io::Error::other(format!("`{}`: {error}", self.program.display())))
    }

    fn become_user(&self, jail: &Jail, plan: &ExecPlan, fetched: &Fetched) -> io::Result<()> {
        // Expose only data that the worker provides. Any other path was named by the user, who must
        // be able to open it.
        let is_ours = |name: &String, path: &Path| {
            let named = plan.channels.get(name).and_then(|uri| uri.strip_prefix("file://"));
            named.map(Path::new) != Some(path) || is_stored_data(path, jail.store.as_deref())
        };
        let data = fetched.channels.iter().filter(|(name, path)| is_ours(name, path));
        let data = data.map(|(_, path)| path).chain(&fetched.model).chain(&plan.models);
        let data: Vec<PathBuf> = data.chain([&self.program]).cloned().collect();

        jail.enter(&data)?;
        if jail.is_private() {
            hide_processes()?;
        }
        if let Some(network) = &plan.network {
            network.provide_device()?;
        }

        // Give these pipes to the user, because programs reopen them, for example as `/dev/stdout`.
        for pipe in [1, 2].into_iter().chain(plan.replica.as_ref().map(|replica| replica.pipe)) {
            let path = format!("/proc/self/fd/{pipe}");
            if is_unnamed_pipe(Path::new(&path)) {
                chown(path, Some(jail.user.id), None)?;
            }
        }

        jail.user.assume()
    }
}

/// Returns whether a descriptor is an anonymous pipe. A confined replica chooses its programs'
/// pipes, and could pass a named pipe from the host.
fn is_unnamed_pipe(descriptor: &Path) -> bool {
    fs::read_link(descriptor).is_ok_and(|it| it.to_string_lossy().starts_with("pipe:"))
}

impl Client {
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
        let _ = symlink(&self.program, self.folder.join("bin/cluster"));

        let tls = TlsSection { ca: self.ca_file().unwrap_or_default(), ..TlsSection::default() };
        let client = json!({
            "coordinators": self.coordinators, "tls": tls, "http": self.url, "store_uri": "", "pid": 0,
            "token_file": self.folder.join(KEY_FILE).to_string_lossy(),
        });
        let files = [
            (KEY_FILE, self.key.clone()),
            ("client.json", client.to_string()),
            (SDK_FILE, sdk_settings(Some(&self.files))),
        ];

        for (name, text) in files.into_iter().chain(self.ca.clone().map(|ca| (CA_FILE, ca))) {
            let draft = self.folder.join(format!("{name}.{}", std::process::id()));
            let file = fs::File::options()
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .open(&draft);
            io::Write::write_all(&mut file?, text.as_bytes())?;
            fs::rename(draft, self.folder.join(name))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;

    use super::*;
    use crate::paths::descriptor;

    #[test]
    fn a_user_is_given_no_named_pipe() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("pipe:[1]");
        nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU).expect("made");
        let named = fs::File::options().read(true).write(true).open(path).expect("opened");
        let unnamed = fs::File::from(OwnedFd::from(io::pipe().expect("a pipe").0));
        assert!(is_unnamed_pipe(&descriptor(&unnamed)) && !is_unnamed_pipe(&descriptor(&named)));
    }
}
