//! What `--strict` adds to the jail of a task: its project's own loopback, no metadata service, and limits of processes,
//! shared memory and disk. A worker that cannot do all this serves at most one project.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, Weak};

use api::config::WorkerSection;
use api::protocol::tenant::{Isolation, Tenant};
use api::{Name, lock};
use axum::http::Uri;
use nix::sched::{CloneFlags, unshare};
use nix::unistd::geteuid;

use super::disk::{DiskUse, Disks};
use super::is_inherited;
use super::jail::Jail;
use super::memory::{MemoryUse, remove_unused};
use crate::exec::namespace::is_real_root;
use crate::host::cgroup::{Fence, processes_max};
use crate::tasks::run_folder::RunFolders;
use crate::tasks::surroundings::Surroundings;

/// The shared memory of a project if the host's memory is unknown. To the kernel, 0 means no limit.
const MEMORY_MIN: u64 = 64 << 20;

/// The fences of a worker's projects.
#[derive(Default)]
pub(crate) struct Fences {
    pub(crate) isolation: Isolation,
    pub(crate) settings: WorkerSection,
    /// By the user. One lasts while its project has processes here.
    made: Mutex<BTreeMap<u32, Weak<Fence>>>,
    /// The addresses of hosts and ports, so that only the first task waits for a name server.
    resolved: Mutex<BTreeMap<String, Vec<SocketAddr>>>,
    disks: Option<Arc<Disks>>,
    /// That of the one project of a worker that is root but has no fences. It stays until the worker ends.
    memory: Mutex<BTreeMap<String, MemoryUse>>,
}

/// What a task holds while it runs.
pub(crate) struct Fenced {
    pub(crate) fence: Arc<Fence>,
    pub(crate) disk: DiskUse,
}

impl Fences {
    pub(crate) fn new(settings: &WorkerSection, folders: Arc<RunFolders>) -> Self {
        // A worker that was killed may have left some. Most hosts have none.
        let _ = remove_unused();
        let obstacle = probe(settings.project.is_some()).err();
        let isolation = Isolation {
            can_confine: obstacle.is_none(),
            obstacle: obstacle.unwrap_or_default(),
            project: settings.project.as_ref().map(Name::to_string),
        };
        let disks = Some(Arc::new(Disks::new(folders, settings.project_disk)));
        Self { isolation, settings: settings.clone(), disks, ..Self::default() }
    }

    /// `None`: the task needs no fence. It waits while its project's files are being deleted.
    pub(crate) async fn admit(
        shared: Arc<Surroundings>,
        tenant: Tenant,
        jail: Option<Jail>,
        workload: Name,
        only_cleans: bool,
    ) -> io::Result<Option<Fenced>> {
        let Self { isolation, disks, .. } = &shared.fences;
        if !tenant.is_strict {
            return Ok(None);
        }
        // The leader may have placed it before `--strict`.
        if !isolation.serves(&tenant.project) {
            return Err(io::Error::other(format!("its worker {}", isolation.limit())));
        }
        if !isolation.can_confine {
            if let Some(jail) = jail {
                let memory = shared.fences.memory_of(&jail, &shared)?;
                lock(&shared.fences.memory).insert(jail.memory_name(), memory);
            }
            return Ok(None);
        }
        let (Some(jail), Some(disks)) = (jail, disks.clone()) else {
            return Err(io::Error::other(
                "cannot confine it: its project has no user on this host",
            ));
        };
        let disk = disks.admit(&jail.home(), workload, only_cleans).await?;
        let fence = tokio::task::spawn_blocking(move || {
            shared.fences.of(&jail, &tenant, disks.limit()?, &shared)
        });
        Ok(Some(Fenced { fence: fence.await.map_err(io::Error::other)??, disk }))
    }

    fn memory_of(&self, jail: &Jail, shared: &Surroundings) -> io::Result<MemoryUse> {
        let usual = shared.resources.memory.0 / 4;
        let bytes = self.settings.project_shm.map_or(usual.max(MEMORY_MIN), |it| it.0);
        MemoryUse::new(&jail.memory_name(), bytes).map_err(|error| {
            io::Error::other(format!(
                "cannot give the project its own /dev/shm: {error}; a worker that is root needs the capability SYS_ADMIN"
            ))
        })
    }

    fn of(
        &self,
        jail: &Jail,
        tenant: &Tenant,
        file_bytes: u64,
        shared: &Surroundings,
    ) -> io::Result<Arc<Fence>> {
        let (user, open) = (jail.user.id, self.open(tenant, shared));
        let mut made = lock(&self.made);
        if let Some(fence) = made.get(&user).and_then(Weak::upgrade) {
            return Ok(fence);
        }
        let processes = self
            .settings
            .project_processes
            .map_or_else(|| processes_max() / 2, |it| it.get().into());
        let made_now = Fence::new(&shared.control_groups, user, &open, (processes, file_bytes));
        let mut fence = made_now.map_err(|error| {
            io::Error::other(format!(
                "cannot give the project its own loopback: {error}; allow the worker to load BPF programs and to create \
                 control groups, or start it with --project"
            ))
        })?;
        // The server for warm restarts has it mounted, and outlives the tasks.
        fence.keep(self.memory_of(jail, shared)?);
        let fence = Arc::new(fence);
        made.insert(user, Arc::downgrade(&fence));
        Ok(fence)
    }

    /// What the worker itself tells tasks to use, and what the administrator has opened.
    fn open(&self, tenant: &Tenant, shared: &Surroundings) -> Vec<SocketAddr> {
        // `NO_PROXY` often names the metadata service.
        let is_passed_on = |name: &str| {
            !name.eq_ignore_ascii_case("NO_PROXY")
                && (is_inherited(name) || name.starts_with("AWS_ENDPOINT_URL"))
        };
        let variables =
            std::env::vars_os().filter(|(name, _)| is_passed_on(&name.to_string_lossy()));
        let variables = Vec::from_iter(variables.filter_map(|(_, value)| value.into_string().ok()));
        let mut store = shared.store.clone();
        store::settle_s3(&mut store);
        let own = [&shared.tracking_url, &tenant.url, &store.s3.endpoint, &store.gcs.endpoint];
        let tunnel = shared.access.tunnel.as_ref().map(|tunnel| &tunnel.url);
        let urls = own.into_iter().chain([&store.azure.endpoint]).chain(tunnel).chain(&variables);
        let names = urls.flat_map(|text| text.split_whitespace()).filter_map(host_and_port);
        let coordinators = shared.access.coordinators().into_iter().map(|it| it.to_string());
        let resolve = |name: String| {
            let mut resolved = lock(&self.resolved);
            let found = resolved.entry(name).or_insert_with_key(|name| {
                name.to_socket_addrs().into_iter().flatten().filter(|it| it.port() > 0).collect()
            });
            found.clone()
        };
        let found = names.chain(coordinators).flat_map(resolve);
        found.chain(self.settings.reachable.iter().copied()).collect()
    }
}

/// Why this worker cannot confine tasks. `is_dedicated`: whether it has a project, whose tasks it also runs if it cannot.
fn probe(is_dedicated: bool) -> Result<(), String> {
    if !geteuid().is_root() {
        return Err("it is not root".into());
    }
    let trial = std::thread::Builder::new()
        .spawn(|| unshare(CloneFlags::CLONE_FS | CloneFlags::CLONE_NEWNS).is_ok());
    if !trial.is_ok_and(|thread| thread.join().unwrap_or(false)) {
        return Err("it lacks the capability SYS_ADMIN".into());
    }
    Fence::probe()?;
    if !is_real_root() {
        return Err("it is root only in a user namespace".into());
    }
    // Hosts audit the system call `bpf`, and some kill a service for it. Most clusters never need it.
    if is_dedicated { Fence::try_filter() } else { Ok(()) }
}

/// `HOST:PORT` of a URL. One of uv's indexes can begin with `NAME=`, and a proxy needs no scheme.
fn host_and_port(text: &str) -> Option<String> {
    let named = text.split_once('=').filter(|(name, _)| !name.contains('/'));
    let uri: Uri = named.map_or(text, |(_, url)| url).parse().ok()?;
    let usual = match uri.scheme_str() {
        Some("http") => Some(80),
        Some("https") => Some(443),
        _ => None,
    };
    Some(format!("{}:{}", uri.host()?, uri.port_u16().or(usual)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_urls_open_a_port() {
        for (text, expected) in [
            ("http://ann:secret@127.0.0.1:3128/", Some("127.0.0.1:3128")),
            ("own=https://localhost/simple?a=b", Some("localhost:443")),
            ("http://[::1]/?a=b", Some("[::1]:80")),
            ("localhost:3128", Some("localhost:3128")),
            ("169.254.169.254", None),
            ("/usr/bin:/bin", None),
            ("", None),
        ] {
            assert_eq!(host_and_port(text).as_deref(), expected, "{text}");
        }
    }
}
