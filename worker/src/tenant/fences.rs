//! A *fence* is the isolation that `--strict` adds to a task's jail (its Unix user and file system
//! view). It gives the project a private loopback, blocks the cloud metadata service, and limits
//! processes, shared memory and disk. A worker that cannot enforce all of these serves at most one
//! project.
//!
//! A [`ProjectGroup`] implements a fence, and a [`Tenant`] describes a task's project.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, Weak};

use api::config::WorkerSection;
use api::protocol::tenant::{IsolationSupport, Tenant};
use api::{Name, lock};
use axum::http::Uri;
use nix::sched::{CloneFlags, unshare};
use nix::unistd::geteuid;

use super::disk::{DiskLease, DiskQuotas};
use super::is_inherited;
use super::jail::Jail;
use super::memory::{SharedMemoryLease, remove_unused};
use crate::exec::namespace::is_real_root;
use crate::host::cgroup::{ProjectGroup, max_processes};
use crate::tasks::context::WorkerContext;
use crate::tasks::run_folder::RunFolders;

/// The lower bound of a project's default shared memory limit, which is a quarter of the host's
/// memory. If that is unknown it counts as 0, which the kernel would treat as unlimited.
const MIN_SHM_BYTES: u64 = 64 << 20;

/// The fences of a worker's projects.
#[derive(Default)]
pub(crate) struct ProjectFences {
    pub(crate) isolation: IsolationSupport,
    pub(crate) settings: WorkerSection,
    /// Each fence lives as long as its project has processes on this host.
    fences_by_uid: Mutex<BTreeMap<u32, Weak<ProjectGroup>>>,
    /// Resolved `HOST:PORT` strings, so that only the first task waits for DNS.
    dns_cache: Mutex<BTreeMap<String, Vec<SocketAddr>>>,
    disk_quotas: Option<Arc<DiskQuotas>>,
    /// Shared memory mounts by name, held until the worker exits. Used only if the worker is root
    /// but cannot create fences.
    unfenced_shm: Mutex<BTreeMap<String, SharedMemoryLease>>,
}

/// The fence and disk quota that a task holds while it runs.
pub(crate) struct FenceLease {
    pub(crate) fence: Arc<ProjectGroup>,
    pub(crate) disk: DiskLease,
}

impl ProjectFences {
    pub(crate) fn new(settings: &WorkerSection, folders: Arc<RunFolders>) -> Self {
        // A killed worker may have left shared memory mounts behind. Most hosts have none.
        let _ = remove_unused();

        let unsupported_reason = check_can_confine(settings.project.is_some()).err();
        let isolation = IsolationSupport {
            can_confine: unsupported_reason.is_none(),
            unsupported_reason: unsupported_reason.unwrap_or_default(),
            project: settings.project.as_ref().map(Name::to_string),
        };
        let disk_quotas = Some(Arc::new(DiskQuotas::new(folders, settings.project_disk)));
        Self { isolation, settings: settings.clone(), disk_quotas, ..Self::default() }
    }

    /// Admits a task, waiting while its project's files are being deleted. Returns `None` if the
    /// task needs no fence.
    pub(crate) async fn admit(
        context: Arc<WorkerContext>,
        tenant: Tenant,
        jail: Option<Jail>,
        workload: Name,
        is_cleanup_only: bool,
    ) -> io::Result<Option<FenceLease>> {
        let Self { isolation, disk_quotas, .. } = &context.fences;
        if !tenant.is_strict {
            return Ok(None);
        }

        // The leader may have scheduled the task before `--strict` was enabled.
        if !isolation.serves_project(&tenant.project) {
            return Err(io::Error::other(format!(
                "its worker {}",
                isolation.describe_restriction()
            )));
        }
        if !isolation.can_confine {
            if let Some(jail) = jail {
                let shm_lease = context.fences.acquire_shm(&jail, &context)?;
                lock(&context.fences.unfenced_shm).insert(jail.shm_name(), shm_lease);
            }
            return Ok(None);
        }

        let (Some(jail), Some(disk_quotas)) = (jail, disk_quotas.clone()) else {
            return Err(io::Error::other(
                "cannot confine it: its project has no user on this host",
            ));
        };

        let disk = disk_quotas.admit(&jail.home(), workload, is_cleanup_only).await?;
        let fence = tokio::task::spawn_blocking(move || {
            context.fences.get_or_create_fence(&jail, &tenant, disk_quotas.limit()?, &context)
        });
        Ok(Some(FenceLease { fence: fence.await.map_err(io::Error::other)??, disk }))
    }

    fn acquire_shm(&self, jail: &Jail, context: &WorkerContext) -> io::Result<SharedMemoryLease> {
        let default_bytes = context.resources.memory.0 / 4;
        let bytes = self.settings.project_shm.map_or(default_bytes.max(MIN_SHM_BYTES), |it| it.0);
        SharedMemoryLease::new(&jail.shm_name(), bytes).map_err(|error| {
            io::Error::other(format!(
                "cannot give the project its own /dev/shm: {error}; a worker running as root needs the capability SYS_ADMIN"
            ))
        })
    }

    fn get_or_create_fence(
        &self,
        jail: &Jail,
        tenant: &Tenant,
        max_file_bytes: u64,
        context: &WorkerContext,
    ) -> io::Result<Arc<ProjectGroup>> {
        let user = jail.user.id;
        let allowed_addresses = self.allowed_addresses(tenant, context);
        let mut fences_by_uid = lock(&self.fences_by_uid);
        if let Some(fence) = fences_by_uid.get(&user).and_then(Weak::upgrade) {
            return Ok(fence);
        }

        let process_limit = self
            .settings
            .project_processes
            .map_or_else(|| max_processes() / 2, |it| it.get().into());
        let new_fence = ProjectGroup::new(
            &context.control_groups,
            user,
            &allowed_addresses,
            process_limit,
            max_file_bytes,
        );
        let mut fence = new_fence.map_err(|error| {
            io::Error::other(format!(
                "cannot give the project its own loopback: {error}; allow the worker to load BPF programs and to create \
                 control groups, or start it with --project"
            ))
        })?;

        // The fence holds the shared memory, because it can stay in use after the tasks exit: the
        // process that preloads Python libraries for restarts (`tasks::warm`) has it mounted.
        fence.hold_guard(self.acquire_shm(jail, context)?);
        let fence = Arc::new(fence);
        fences_by_uid.insert(user, Arc::downgrade(&fence));
        Ok(fence)
    }

    /// Returns the addresses that tasks may reach: those the worker gives them, and those the
    /// administrator allowed.
    fn allowed_addresses(&self, tenant: &Tenant, context: &WorkerContext) -> Vec<SocketAddr> {
        // Skip `NO_PROXY`, which often names the metadata service and would make it reachable.
        let is_forwarded = |name: &str| {
            !name.eq_ignore_ascii_case("NO_PROXY")
                && (is_inherited(name) || name.starts_with("AWS_ENDPOINT_URL"))
        };
        let variables =
            std::env::vars_os().filter(|(name, _)| is_forwarded(&name.to_string_lossy()));
        let variables = Vec::from_iter(variables.filter_map(|(_, value)| value.into_string().ok()));

        let mut store = context.store.clone();
        store::resolve_s3_config(&mut store);
        let service_urls =
            [&context.tracking_url, &tenant.url, &store.s3.endpoint, &store.gcs.endpoint];
        let tunnel = context.cluster_access.tunnel.as_ref().map(|tunnel| &tunnel.url);
        let urls =
            service_urls.into_iter().chain([&store.azure.endpoint]).chain(tunnel).chain(&variables);
        let names = urls.flat_map(|text| text.split_whitespace()).filter_map(host_and_port);
        let coordinators =
            context.cluster_access.coordinators().into_iter().map(|it| it.to_string());

        let resolve = |name: String| {
            let mut dns_cache = lock(&self.dns_cache);
            let addresses = dns_cache.entry(name).or_insert_with_key(|name| {
                name.to_socket_addrs().into_iter().flatten().filter(|it| it.port() > 0).collect()
            });
            addresses.clone()
        };
        let addresses = names.chain(coordinators).flat_map(resolve);
        addresses.chain(self.settings.reachable.iter().copied()).collect()
    }
}

/// Checks that this worker can confine tasks, and returns the reason if not. `is_dedicated` means
/// that the worker belongs to one project, whose tasks it runs even without confinement.
fn check_can_confine(is_dedicated: bool) -> Result<(), String> {
    if !geteuid().is_root() {
        return Err("it is not root".into());
    }

    let probe_thread = std::thread::Builder::new()
        .spawn(|| unshare(CloneFlags::CLONE_FS | CloneFlags::CLONE_NEWNS).is_ok());
    if !probe_thread.is_ok_and(|thread| thread.join().unwrap_or(false)) {
        return Err("it lacks the capability SYS_ADMIN".into());
    }

    ProjectGroup::check_host_support()?;
    if !is_real_root() {
        return Err("it is root only in a user namespace".into());
    }

    // Probe BPF only on a dedicated worker. Some hosts audit the `bpf` system call or kill services
    // that use it, and most clusters never need it.
    if is_dedicated { ProjectGroup::check_bpf_support() } else { Ok(()) }
}

/// Extracts `HOST:PORT` from a URL. A uv index may start with `NAME=`, and a proxy may omit the
/// scheme.
fn host_and_port(text: &str) -> Option<String> {
    let name_and_url = text.split_once('=').filter(|(name, _)| !name.contains('/'));
    let uri: Uri = name_and_url.map_or(text, |(_, url)| url).parse().ok()?;
    let default_port = match uri.scheme_str() {
        Some("http") => Some(80),
        Some("https") => Some(443),
        _ => None,
    };
    Some(format!("{}:{}", uri.host()?, uri.port_u16().or(default_port)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_and_port_needs_a_scheme_or_a_port() {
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
