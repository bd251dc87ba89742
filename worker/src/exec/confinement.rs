//! With roles on, `cluster exec` runs twice. First it has the rights and the variables of the worker, and fetches data and
//! models. Then it replaces itself by one that has neither, nor the keys of the store. Only that one gets the user's
//! variables, installs packages and unpacks images.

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

/// What the first `cluster exec` needs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Confinement {
    /// The file of `cluster`.
    pub(crate) program: PathBuf,
    pub(crate) reach: Reach,
    /// Absent: the program has the worker's user.
    pub(crate) jail: Option<Jail>,
    /// The variables of the worker that the program does not inherit.
    pub(crate) withheld: Vec<String>,
    /// Where it runs.
    pub(crate) folder: Option<PathBuf>,
}

/// A folder like that of `cluster login`, with the credentials of a task.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Client {
    pub(crate) folder: PathBuf,
    /// The file of `cluster`.
    pub(crate) program: PathBuf,
    pub(crate) coordinators: Vec<Address>,
    /// That of the worker's tunnel to the coordinators.
    pub(crate) url: String,
    pub(crate) key: String,
    /// The cluster's certificate authority.
    pub(crate) ca: Option<String>,
    /// The address of the files for which its project names no place.
    pub(crate) files: String,
}

impl Confinement {
    /// Keeps what this process fetches to the addresses of the project.
    pub(super) fn limit(&self, plan: &ExecPlan) -> Result<(), StoreError> {
        store::reach::limit(self.reach.clone());
        let store = plan.store.uri.strip_prefix("file://").map(Path::new);
        // The leader cannot see whether a path is a link.
        let is_checked = |path: &str| !is_stored_data(Path::new(path), store);
        let uris = plan.channels.values();
        uris.filter(|uri| uri.strip_prefix("file://").is_some_and(is_checked))
            .try_for_each(|uri| store::reach::check(&self.reach, uri))
    }

    /// Replaces this process by the second one.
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
        // The worker has chosen the GPUs.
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
        // Any other path is one that the user has named, and must be able to open.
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
        // Programs open these pipes again, for example as `/dev/stdout`.
        for pipe in [1, 2].into_iter().chain(plan.replica.as_ref().map(|replica| replica.pipe)) {
            let path = format!("/proc/self/fd/{pipe}");
            if is_unnamed_pipe(Path::new(&path)) {
                chown(path, Some(jail.user.id), None)?;
            }
        }
        jail.user.assume()
    }
}

/// A confined replica chooses the pipes of its programs, and could pass a named pipe of the host.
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

    /// `client.json` is read by `frontends/cli/src/context.rs`.
    pub(super) fn write(&self) -> io::Result<()> {
        fs::create_dir_all(self.folder.join("bin"))?;
        // The processes of a replica share the folder.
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
