//! Facts that a coordinator, a worker or the CLI collects about its host. Only `cluster doctor`
//! evaluates them.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api_tls::Certificates;
use nix::sys::statvfs::statvfs;
use serde::{Deserialize, Serialize};

use super::settings::RedactedSettings;
use crate::config::{ClusterConfig, TlsSection};

/// A certificate that expires within this many days should be renewed.
pub const EXPIRY_WARNING_DAYS: u64 = 30;
/// The timeout for a host's test of the object store.
pub const STORE_TEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The facts about one host.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostFacts {
    /// The name of the worker that collected the facts. Empty if the process is not a worker.
    pub worker: String,
    /// The version of that worker.
    pub version: String,
    /// Whether the process runs as root.
    pub is_root: bool,
    /// Whether the host is a coordinator whose kernel lacks Landlock, and therefore cannot sandbox
    /// the leader's background tasks.
    pub lacks_landlock: bool,
    /// Which projects the worker can serve under strict isolation (`cluster roles on --strict`).
    pub isolation: crate::protocol::tenant::IsolationSupport,
    /// The capabilities that a worker lacks on this host. `None` if they were not checked.
    pub missing_capabilities: Option<Vec<crate::protocol::capabilities::MissingCapability>>,
    /// How far the host's clock is ahead of the clock of the process that receives these facts.
    /// That process fills in this field.
    #[serde(rename = "ahead_ms")]
    pub clock_offset_ms: i64,
    /// The disks of the cluster's folder and of the store.
    pub disks: Vec<Disk>,
    /// The state of the host's certificate. `None` if TLS is disabled.
    pub certificate: Option<CertificateState>,
    /// The files with secrets that every user of the host can read.
    #[serde(rename = "open_files")]
    pub world_readable_files: Vec<PathBuf>,
    /// The store's URI. Empty if the store was not tested.
    pub store_uri: String,
    /// Why the store test failed.
    pub store_error: Option<String>,
    /// The Python interpreters on the host. Coordinators need none.
    pub pythons: Vec<String>,
    /// The features that no interpreter supports, each with the Python version to install.
    pub python_problems: Vec<String>,
}

/// A file system.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Disk {
    /// A folder on the file system.
    pub folder: PathBuf,
    /// The space available to unprivileged users.
    pub free_bytes: u64,
}

/// The state of the files configured in `[tls]`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CertificateState {
    /// Valid for more than [`EXPIRY_WARNING_DAYS`].
    Valid,
    /// Valid now, but expiring within [`EXPIRY_WARNING_DAYS`].
    Expiring,
    /// Unusable, for the given reason.
    Invalid(String),
}

impl HostFacts {
    /// Collects the facts that come from the settings and the file system. This call blocks.
    /// `store_error` is the result of the caller's store test.
    pub fn gather(config: &ClusterConfig, store_uri: &str, store_error: Option<String>) -> Self {
        let store = store_uri.strip_prefix("file://").map(Path::new);
        let mut disks = Vec::from_iter(
            [Some(config.cluster.dir.as_path()), store]
                .into_iter()
                .flatten()
                .filter_map(inspect_disk),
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
            certificate: config.tls.is_enabled().then(|| certificate_state(&config.tls)),
            world_readable_files: secrets
                .into_iter()
                .filter(|it| is_world_readable(it))
                .map(Path::to_owned)
                .collect(),
            store_uri: store_uri.to_owned(),
            // Redact here, because no other host knows this host's secrets.
            store_error: store_error
                .map(|text| RedactedSettings::from_config(config).redact(&text)),
            ..Self::default()
        }
    }

    /// Adds cluster.toml to the world-readable files if everyone can read it and it contains a
    /// secret.
    pub fn check_config_file(&mut self, config: &ClusterConfig, file: Option<&Path>) {
        let s3 = &config.store.s3;
        let azure = &config.store.azure;
        let secrets = [
            &s3.secret_access_key,
            &azure.access_key,
            &azure.sas_token,
            &azure.client_secret,
            &config.openid.client_secret,
            &config.features.valkey,
        ];

        let has_secret = secrets.iter().any(|secret| secret.is_some());
        self.world_readable_files
            .extend(file.filter(|it| has_secret && is_world_readable(it)).map(Path::to_owned));
    }
}

/// Returns the device id and free space of the disk on which a folder is, or would be created.
fn inspect_disk(folder: &Path) -> Option<(u64, Disk)> {
    let folder = std::path::absolute(folder).ok()?;
    let existing_ancestor = folder.ancestors().find(|it| it.exists())?;
    let device = existing_ancestor.metadata().ok()?.dev();
    let space = statvfs(existing_ancestor).ok()?;
    let free_bytes = space.blocks_available().saturating_mul(space.fragment_size());
    Some((device, Disk { folder, free_bytes }))
}

fn certificate_state(tls: &TlsSection) -> CertificateState {
    // A user who signs in with a key has only the CA certificate.
    let has_certificate = !tls.certificate.as_os_str().is_empty();
    let check_valid_in_days = |days: u64| {
        let certificates = Certificates::load(tls)?;
        if has_certificate {
            certificates.check_valid_after(Duration::from_secs(days * 86_400))
        } else {
            Ok(())
        }
    };

    match (check_valid_in_days(0), check_valid_in_days(EXPIRY_WARNING_DAYS)) {
        (Err(error), _) => CertificateState::Invalid(error.to_string()),
        (Ok(()), Err(_)) => CertificateState::Expiring,
        (Ok(()), Ok(())) => CertificateState::Valid,
    }
}

/// Returns whether every user can enter the folders above a file, and read it.
fn is_world_readable(file: &Path) -> bool {
    let allows = |path: &Path, bit: u32| path.metadata().is_ok_and(|it| it.mode() & bit != 0);
    file.canonicalize().is_ok_and(|file| {
        // 0o004 lets other users read the file, and 0o001 lets them enter a folder.
        allows(&file, 0o004) && file.ancestors().skip(1).all(|folder| allows(folder, 0o001))
    })
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn secret_is_world_readable_only_if_its_folders_are() {
        let folder = tempfile::tempdir_in("/tmp").expect("a folder");
        let mut config = ClusterConfig::default();
        config.cluster.token_file = folder.path().join("token");
        config.cluster.dir = folder.path().join("not/yet");
        fs::write(&config.cluster.token_file, "a").expect("written");

        for (folder_mode, file_mode, expected_count) in
            [(0o755, 0o644, 1), (0o700, 0o644, 0), (0o755, 0o640, 0)]
        {
            for (path, mode) in
                [(folder.path(), folder_mode), (&*config.cluster.token_file, file_mode)]
            {
                fs::set_permissions(path, Permissions::from_mode(mode)).expect("changed");
            }

            let mut facts = HostFacts::gather(&config, &config.store_uri(), None);
            // Reuse the token file as cluster.toml. It is reported a second time only if the config
            // contains a secret.
            let mut other_config = config.clone();
            let file = Some(config.cluster.token_file.as_path());
            facts.check_config_file(&other_config, file);
            assert_eq!(
                (facts.world_readable_files.len(), facts.disks.len()),
                (expected_count, 1),
                "{facts:?}"
            );

            other_config.openid.client_secret = Some(crate::Secret::new("a"));
            facts.check_config_file(&other_config, file);
            assert_eq!(facts.world_readable_files.len(), 2 * expected_count, "{facts:?}");
        }
    }
}
