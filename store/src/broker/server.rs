//! The broker server, which accesses the store on behalf of an unprivileged task. Each request is
//! checked against the task's permissions before it is executed.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use api::config::StoreSection;
use api::lock;
use api::protocol::tenant::AccessScope;
use nix::fcntl::OFlag;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tempfile::NamedTempFile;
use tokio::runtime::{Builder, Runtime};

use super::{BrokerRequest, BrokerResponse};
use crate::access_scope::resolve_symlinks;
use crate::buckets::is_valid_path;
use crate::cloud::CloudBucket;
use crate::encryption::store_key::StoreKey;
use crate::objects::{UPLOADS_FOLDER, commit_staging_file, read_content_type};
use crate::s3::BrokerS3Credentials;
use crate::store::Store;
use crate::{local, nonce};

/// The store subfolder that holds user buckets.
const BUCKETS_FOLDER: &str = "buckets";
/// The number of leading key components, such as `buckets/NAME`, in which symlinks are trusted.
/// Only an administrator can create a symlink there, for example to put a bucket on another disk.
const TRUSTED_KEY_COMPONENTS: usize = 2;

/// The resources that one task may access.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TaskPermissions {
    /// Pairs of a key and whether it is writable. A key with a trailing slash covers a whole
    /// folder.
    pub keys: Vec<(String, bool)>,
    /// The locations that the task's project may access. The task may read those that are in
    /// buckets.
    pub reach: AccessScope,
    /// Whether the task may also write to those buckets.
    #[serde(rename = "writes_buckets")]
    pub can_write_buckets: bool,
    /// The configuration files, such as certificates, that the task may read.
    #[serde(rename = "settings")]
    pub config_files: Vec<PathBuf>,
}

impl TaskPermissions {
    fn allows(&self, key: &str, is_write: bool) -> bool {
        let bucket_path = key.strip_prefix("buckets/");
        let folder = format!("{key}/");
        let covers_key = |granted_key: &String| {
            granted_key == key || granted_key.ends_with('/') && folder.starts_with(granted_key)
        };
        let is_in_project_bucket =
            bucket_path.is_some_and(|it| self.reach.contains(&format!("s3://{it}")));

        is_valid_path(key)
            && (is_in_project_bucket && (self.can_write_buckets || !is_write)
                || self.keys.iter().any(|(granted_key, is_writable)| {
                    covers_key(granted_key) && (*is_writable || !is_write)
                }))
    }
}

/// A file that will become an object.
struct StagedFile {
    file: NamedTempFile,
    path: PathBuf,
    /// The number of parent folders created for the object, which must be synced on commit.
    created_folder_count: usize,
}

/// Handles the requests of one task. All methods block.
pub struct BrokerServer {
    config: StoreSection,
    permissions: TaskPermissions,
    runtime: Runtime,
    staged_files: Mutex<BTreeMap<u64, StagedFile>>,
    /// Self-refreshing credential providers, by bucket name.
    s3_providers: Mutex<BTreeMap<String, Arc<BrokerS3Credentials>>>,
    cloud_clients: Mutex<BTreeMap<String, Arc<CloudBucket>>>,
}

impl BrokerServer {
    /// Creates a server. `config` is the same store configuration that the task uses.
    ///
    /// # Errors
    /// If the process has too many open files.
    pub fn new(config: StoreSection, mut permissions: TaskPermissions) -> io::Result<Self> {
        // Every task may read the marker object that identifies the cluster in the store.
        permissions.keys.extend(config.mark.clone().map(|marker_key| (marker_key, false)));
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let (staged_files, s3_providers, cloud_clients) = Default::default();
        Ok(Self { config, permissions, runtime, staged_files, s3_providers, cloud_clients })
    }

    /// Executes any request except [`BrokerRequest::Start`].
    ///
    /// # Errors
    /// Returns `PermissionDenied` if the task lacks permission.
    pub fn handle_request(&self, request: BrokerRequest) -> io::Result<BrokerResponse> {
        let value = match request {
            BrokerRequest::Open(key) => return self.open_object(&key),
            BrokerRequest::Create(key) => return self.create_staging_file(&key),
            BrokerRequest::List(key) => {
                self.authorize_path(&key, false)?;
                let store = Store::open(&StoreSection::default(), &self.config.uri);
                let store = store.map_err(io::Error::other)?;
                let objects = self.runtime.block_on(store.list(&key)).map_err(io::Error::other)?;
                let readable_objects =
                    objects.iter().filter(|it| self.permissions.allows(&it.key, false));
                readable_objects.map(|it| json!([it.key, it.bytes])).collect()
            }
            BrokerRequest::Delete(key) => json!(fs::remove_file(self.authorize_path(&key, true)?)?),
            BrokerRequest::RemoveEmptyFolder(key) => {
                json!(local::remove_leftovers(&self.authorize_path(&key, true)?))
            }
            BrokerRequest::Commit { staging_id, content_type, may_replace } => {
                let staged_file = lock(&self.staged_files).remove(&staging_id);
                let StagedFile { file, path, created_folder_count } =
                    staged_file.ok_or_else(|| io::Error::other("there is no such new file"))?;

                let buckets = self.store_folder()?.join(BUCKETS_FOLDER);
                let content_type = content_type.filter(|_| path.starts_with(&buckets));
                commit_staging_file(file, &buckets, &path, content_type, may_replace)?;

                // Sync the parent of each new folder. Skip the file itself and its own folder.
                let mut ancestors = path.ancestors().skip(2).take(created_folder_count);
                json!(ancestors.try_for_each(|folder| File::open(folder)?.sync_all())?)
            }
            BrokerRequest::Discard(staging_id) => {
                json!(lock(&self.staged_files).remove(&staging_id).is_some())
            }
            BrokerRequest::ContentType(key) => {
                json!(read_content_type(
                    &self.store_folder()?.join(BUCKETS_FOLDER),
                    &self.authorize_path(&key, false)?
                ))
            }
            BrokerRequest::ReadConfigFile(path)
                if self.permissions.config_files.contains(&path) =>
            {
                json!(fs::read(path)?)
            }
            BrokerRequest::ReadConfigFile(path) => {
                return Err(permission_denied(&path.to_string_lossy()));
            }
            BrokerRequest::StoreKey => {
                let store_key =
                    StoreKey::load(&self.config.encryption).map_err(io::Error::other)?;
                let keys = store_key.iter().flat_map(|store_key| &store_key.keys);
                json!(String::from_iter(keys.map(|key| api::hex(key.bytes()) + "\n")))
            }
            BrokerRequest::S3Keys(bucket) => {
                let open =
                    || BrokerS3Credentials::new(&self.config, &bucket).map_err(io::Error::other);
                self.runtime.block_on(
                    get_or_open(&self.s3_providers, &bucket, open)?.current_credentials(),
                )?
            }
            BrokerRequest::Token(bucket) => {
                let open = || {
                    let cloud =
                        CloudBucket::open(&self.config, &bucket).map_err(io::Error::other)?;
                    cloud.ok_or_else(|| permission_denied(&bucket))
                };
                json!(
                    self.runtime.block_on(
                        get_or_open(&self.cloud_clients, &bucket, open)?.current_token()
                    )?
                )
            }
            BrokerRequest::Start { .. } => return Err(permission_denied("a program")),
        };

        Ok(BrokerResponse { value, file: None })
    }

    fn store_folder(&self) -> io::Result<&Path> {
        let folder = self.config.uri.strip_prefix("file://").map(Path::new);
        folder.ok_or_else(|| io::Error::other("the store is not a folder"))
    }

    /// Checks that the task may access `key` and returns its path.
    fn authorize_path(&self, key: &str, is_write: bool) -> io::Result<PathBuf> {
        if !self.permissions.allows(key, is_write) {
            return Err(permission_denied(key));
        }
        let path = self.store_folder()?.join(key);
        self.check_symlink_target(key, &resolve_symlinks(&path), is_write)?;
        Ok(path)
    }

    /// Checks that the task may also access `resolved_path`, the real location of `key`. Job
    /// outputs can contain symlinks.
    fn check_symlink_target(
        &self,
        key: &str,
        resolved_path: &Path,
        is_write: bool,
    ) -> io::Result<()> {
        let trusted_prefix = PathBuf::from_iter(key.split('/').take(TRUSTED_KEY_COMPONENTS));
        let rest = resolved_path
            .strip_prefix(resolve_symlinks(&self.store_folder()?.join(&trusted_prefix)))
            .ok();
        let resolved_key = rest.map(|rest| PathBuf::from_iter(trusted_prefix.iter().chain(rest)));
        match resolved_key.as_deref().and_then(Path::to_str) {
            Some(resolved_key) if self.permissions.allows(resolved_key, is_write) => Ok(()),
            _ => Err(permission_denied(&format!("the target of the link {key}"))),
        }
    }

    fn open_object(&self, key: &str) -> io::Result<BrokerResponse> {
        // Without `O_NONBLOCK`, opening a FIFO would hang the broker.
        let path = self.authorize_path(key, false)?;
        let flags = OFlag::O_NONBLOCK.bits();
        let file = File::options().read(true).custom_flags(flags).open(path)?;

        // Never hand out a folder descriptor: `..` would let the task escape its view of the file
        // system.
        let metadata = file.metadata()?;
        if !metadata.is_file() {
            return Err(nix::errno::Errno::ENOENT.into());
        }

        // A link may have appeared since the first check.
        let resolved_path = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
        let resolved_name = resolved_path.to_string_lossy();
        self.check_symlink_target(
            key,
            Path::new(resolved_name.trim_end_matches(" (deleted)")),
            false,
        )?;
        Ok(BrokerResponse { file: Some(file), ..BrokerResponse::default() })
    }

    fn create_staging_file(&self, key: &str) -> io::Result<BrokerResponse> {
        let path = self.authorize_path(key, true)?;
        let uploads = self.store_folder()?.join(BUCKETS_FOLDER).join(UPLOADS_FOLDER);
        let (folder, name) =
            path.parent().zip(path.file_name()).ok_or_else(|| permission_denied(key))?;
        let created_folder_count = folder.ancestors().take_while(|it| !it.is_dir()).count();
        fs::create_dir_all(folder)?;

        // Users can see every file under `buckets/` and `pipelines/`, including staging files left
        // by a killed process. Stage in the uploads folder instead, if it is on the same file
        // system.
        let is_user_visible = key.starts_with("buckets/") || key.starts_with("pipelines/");
        let use_uploads_folder = is_user_visible
            && fs::create_dir_all(&uploads).is_ok()
            && uploads.metadata()?.dev() == folder.metadata()?.dev();

        let staging_id = u64::from_str_radix(&nonce(), 16).unwrap_or_default();
        // `object_store` omits files named `NAME#NUMBER` from listings.
        let name = if use_uploads_folder {
            format!(".tmp{staging_id}")
        } else {
            format!("{}#{staging_id}", name.display())
        };
        let file = tempfile::Builder::new()
            .prefix(&name)
            .rand_bytes(0)
            .permissions(Permissions::from_mode(0o666))
            .tempfile_in(if use_uploads_folder { uploads.as_path() } else { folder })?;

        let response =
            BrokerResponse { value: json!(staging_id), file: Some(file.as_file().try_clone()?) };
        lock(&self.staged_files)
            .insert(staging_id, StagedFile { file, path, created_folder_count });
        Ok(response)
    }
}

fn permission_denied(resource: &str) -> io::Error {
    io::Error::new(
        ErrorKind::PermissionDenied,
        format!("this task is not allowed to access {resource}"),
    )
}

fn get_or_open<T>(
    cache: &Mutex<BTreeMap<String, Arc<T>>>,
    name: &str,
    open: impl FnOnce() -> io::Result<T>,
) -> io::Result<Arc<T>> {
    let mut cache = lock(cache);
    if let Some(cached) = cache.get(name) {
        return Ok(Arc::clone(cached));
    }

    let client = Arc::new(open()?);
    cache.insert(name.to_owned(), Arc::clone(&client));
    Ok(client)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use api::protocol::tenant::Tenant;

    use super::*;

    #[test]
    fn task_can_access_only_its_own_objects() {
        let root = tempfile::tempdir().expect("a folder");
        let allowed_keys = ["jobs/a/checkpoints/x", "jobs/b/model/g1/x", "buckets/mine/x"];
        let forbidden_keys = ["jobs/ab/checkpoints/x", "jobs/a/logs/x", "buckets/theirs/x"];
        for key in allowed_keys.iter().chain(&forbidden_keys) {
            fs::create_dir_all(root.path().join(key).with_file_name("")).expect("created");
            fs::write(root.path().join(key), key).expect("written");
        }
        symlink("../theirs", root.path().join("buckets/mine/link")).expect("linked");

        let uri = format!("file://{}", root.path().display());
        let tenant =
            Tenant { project: "p".into(), buckets: vec!["mine".into()], ..Tenant::default() };
        let permissions = TaskPermissions {
            keys: vec![("jobs/a/checkpoints/".into(), true), ("jobs/b/model/g1/".into(), false)],
            reach: crate::access_scope::for_project(&tenant, &uri, &[]),
            ..TaskPermissions::default()
        };
        let server = BrokerServer::new(StoreSection { uri, ..Default::default() }, permissions)
            .expect("made");

        let error_kind = |request| server.handle_request(request).err().map(|error| error.kind());
        let denied = Some(ErrorKind::PermissionDenied);
        for (key, is_writable) in allowed_keys.into_iter().zip([true, false, false]) {
            assert_eq!(error_kind(BrokerRequest::Open(key.into())), None, "{key}");
            assert_eq!(
                error_kind(BrokerRequest::Create(key.into())),
                denied.filter(|_| !is_writable),
                "{key}"
            );
        }

        let escape_attempts =
            ["jobs/a/checkpoints/../logs/x", "buckets/mine/link/x", "/etc/passwd", "jobs"];
        for key in forbidden_keys.into_iter().chain(escape_attempts) {
            for request in [
                BrokerRequest::Open,
                BrokerRequest::List,
                BrokerRequest::Create,
                BrokerRequest::Delete,
            ] {
                assert_eq!(error_kind(request(key.into())), denied, "{key}");
            }
        }

        assert_eq!(
            error_kind(BrokerRequest::Open("jobs/a/checkpoints".into())),
            Some(ErrorKind::NotFound)
        );
        assert_eq!(error_kind(BrokerRequest::ReadConfigFile("/etc/passwd".into())), denied);
    }
}
