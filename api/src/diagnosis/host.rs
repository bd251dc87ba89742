//! What a coordinator, a worker or the command line finds on its host for `cluster doctor`, which alone judges it.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api_tls::Certificates;
use nix::sys::statvfs::statvfs;
use serde::{Deserialize, Serialize};

use super::settings::Settings;
use crate::config::{ClusterConfig, TlsSection};

/// A certificate that expires within so many days should be renewed.
pub const EXPIRY_DAYS: u64 = 30;
/// How long a host waits for the store when it is examined.
pub const STORE_WAIT: Duration = Duration::from_secs(10);

/// The facts about one host.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostFacts {
    /// The name of the worker that has found them; empty: it is no worker.
    pub worker: String,
    /// The version of that worker.
    pub version: String,
    /// Whether the process runs as root.
    pub is_root: bool,
    /// Whether it is a coordinator whose kernel cannot confine the leader's tasks.
    pub lacks_landlock: bool,
    /// Which projects that worker can serve with `--strict`.
    pub isolation: crate::protocol::tenant::Isolation,
    /// How far its clock is ahead of that of the receiver, which fills this in.
    pub ahead_ms: i64,
    /// The disks of the cluster's folder and of the store.
    pub disks: Vec<Disk>,
    /// Absent: it has no TLS.
    pub certificate: Option<Certificate>,
    /// The files with secrets that every user of the host can read.
    pub open_files: Vec<PathBuf>,
    /// The address of the store; empty: it was not tested.
    pub store_uri: String,
    /// Why the test of the store has failed.
    pub store_error: Option<String>,
    /// The Pythons of the host. Coordinators need none.
    pub pythons: Vec<String>,
    /// The features that none of them fits, each with the Python to install.
    pub python_problems: Vec<String>,
}

/// A file system.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Disk {
    /// A folder on it.
    pub folder: PathBuf,
    /// What is left for ordinary users.
    pub free_bytes: u64,
}

/// The state of the files of `[tls]`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Certificate {
    /// They can be used for more than [`EXPIRY_DAYS`].
    Valid,
    /// They can be used for less.
    Expiring,
    /// They cannot be used, for this reason.
    Invalid(String),
}

impl HostFacts {
    /// What follows from the settings and the files. It blocks. `store_error`: the result of the caller's test of the store.
    pub fn gather(config: &ClusterConfig, store_uri: &str, store_error: Option<String>) -> Self {
        let store = store_uri.strip_prefix("file://").map(Path::new);
        let mut disks = Vec::from_iter(
            [Some(config.cluster.dir.as_path()), store].into_iter().flatten().filter_map(disk),
        );
        disks.dedup_by_key(|(device, _)| *device);
        let secrets = [
            config.cluster.token_file.as_path(),
            config.tls.key.as_path(),
            config.store.encryption.key_file.as_path(),
            config.store.gcs.credentials_file.as_path(),
        ];
        Self {
            is_root: nix::unistd::geteuid().is_root(),
            disks: disks.into_iter().map(|(_, disk)| disk).collect(),
            certificate: config.tls.is_enabled().then(|| certificate(&config.tls)),
            open_files: secrets.into_iter().filter(|it| is_open(it)).map(Path::to_owned).collect(),
            store_uri: store_uri.to_owned(),
            // No other host knows this one's secrets.
            store_error: store_error.map(|text| Settings::of(config).hide(&text)),
            ..Self::default()
        }
    }

    /// Adds the cluster.toml to the open files, if it has a secret itself.
    pub fn check_file(&mut self, config: &ClusterConfig, file: Option<&Path>) {
        let (s3, azure) = (&config.store.s3, &config.store.azure);
        let secrets = [
            &s3.secret_access_key,
            &azure.access_key,
            &azure.sas_token,
            &azure.client_secret,
            &config.openid.client_secret,
            &config.features.valkey,
        ];
        let has_secret = secrets.iter().any(|secret| secret.is_some());
        self.open_files.extend(file.filter(|it| has_secret && is_open(it)).map(Path::to_owned));
    }
}

/// The device and the disk on which a folder is, or would be created.
fn disk(folder: &Path) -> Option<(u64, Disk)> {
    let folder = std::path::absolute(folder).ok()?;
    let existing = folder.ancestors().find(|it| it.exists())?;
    let (device, space) = (existing.metadata().ok()?.dev(), statvfs(existing).ok()?);
    let free_bytes = space.blocks_available().saturating_mul(space.fragment_size());
    Some((device, Disk { folder, free_bytes }))
}

fn certificate(tls: &TlsSection) -> Certificate {
    // A user with a key has only the authority.
    let has_own = !tls.certificate.as_os_str().is_empty();
    let check = |days: u64| {
        let found = Certificates::load(tls)?;
        if has_own { found.check_after(Duration::from_secs(days * 86_400)) } else { Ok(()) }
    };
    match (check(0), check(EXPIRY_DAYS)) {
        (Err(error), _) => Certificate::Invalid(error.to_string()),
        (Ok(()), Err(_)) => Certificate::Expiring,
        (Ok(()), Ok(())) => Certificate::Valid,
    }
}

/// Whether every user can enter the folders above a file, and read it.
fn is_open(file: &Path) -> bool {
    let allows = |path: &Path, bit: u32| path.metadata().is_ok_and(|it| it.mode() & bit != 0);
    file.canonicalize().is_ok_and(|file| {
        allows(&file, 0o004) && file.ancestors().skip(1).all(|folder| allows(folder, 0o001))
    })
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_secret_is_open_only_if_its_folders_are() {
        let folder = tempfile::tempdir_in("/tmp").expect("a folder");
        let mut config = ClusterConfig::default();
        config.cluster.token_file = folder.path().join("token");
        config.cluster.dir = folder.path().join("not/yet");
        fs::write(&config.cluster.token_file, "a").expect("written");
        for (of_folder, of_file, count) in [(0o755, 0o644, 1), (0o700, 0o644, 0), (0o755, 0o640, 0)]
        {
            for (path, mode) in [(folder.path(), of_folder), (&*config.cluster.token_file, of_file)]
            {
                fs::set_permissions(path, Permissions::from_mode(mode)).expect("changed");
            }
            let mut found = HostFacts::gather(&config, &config.store_uri(), None);
            // As a cluster.toml, the same file counts only with a secret in it.
            let (mut other, file) = (config.clone(), Some(config.cluster.token_file.as_path()));
            found.check_file(&other, file);
            assert_eq!((found.open_files.len(), found.disks.len()), (count, 1), "{found:?}");
            other.openid.client_secret = Some(crate::Secret::new("a"));
            found.check_file(&other, file);
            assert_eq!(found.open_files.len(), 2 * count, "{found:?}");
        }
    }
}
