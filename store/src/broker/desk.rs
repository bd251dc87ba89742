//! The broker's side: checks each request against the rights of one task, and carries it out.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use api::config::StoreSection;
use api::lock;
use api::protocol::tenant::Reach;
use nix::fcntl::OFlag;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tempfile::NamedTempFile;
use tokio::runtime::{Builder, Runtime};

use super::{Reply, Request};
use crate::buckets::is_path;
use crate::cloud::Cloud;
use crate::encryption::store_key::StoreKey;
use crate::objects::{UPLOADS, commit, content_type_of};
use crate::reach::without_links;
use crate::s3::Lender;
use crate::store::Store;
use crate::{local, nonce};

/// The folder of the store with the buckets of users.
const BUCKETS: &str = "buckets";
/// Only an administrator can put a link among so many first parts of a key, for example to keep a bucket on another disk.
const TRUSTED_PARTS: usize = 2;

/// What one task may use.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Rights {
    /// The keys of objects, and of folders with a slash at the end, each with whether it may be written.
    pub keys: Vec<(String, bool)>,
    /// The addresses of its project, of which it may read those in buckets.
    pub reach: Reach,
    /// Whether it may also write them.
    pub writes_buckets: bool,
    /// The files of the settings that it may read.
    pub settings: Vec<PathBuf>,
}

impl Rights {
    fn allow(&self, key: &str, is_write: bool) -> bool {
        let (object, folder) = (key.strip_prefix("buckets/"), format!("{key}/"));
        let fits = |own: &String| own == key || own.ends_with('/') && folder.starts_with(own);
        let in_bucket = object.is_some_and(|it| self.reach.contains(&format!("s3://{it}")));
        is_path(key)
            && (in_bucket && (self.writes_buckets || !is_write)
                || self
                    .keys
                    .iter()
                    .any(|(own, is_written)| fits(own) && (*is_written || !is_write)))
    }
}

/// A file that will become an object.
struct Staged {
    file: NamedTempFile,
    path: PathBuf,
    /// The number of folders that were created for it.
    new_folders: usize,
}

/// Answers the requests of one task. Its methods block.
pub struct Desk {
    section: StoreSection,
    rights: Rights,
    runtime: Runtime,
    staged: Mutex<BTreeMap<u64, Staged>>,
    /// By the names of buckets. They renew their credentials.
    lenders: Mutex<BTreeMap<String, Arc<Lender>>>,
    clouds: Mutex<BTreeMap<String, Arc<Cloud>>>,
}

impl Desk {
    /// `section`: the settings that the task has, too.
    ///
    /// # Errors
    /// If the process has too many open files.
    pub fn new(section: StoreSection, mut rights: Rights) -> io::Result<Self> {
        rights.keys.extend(section.mark.clone().map(|mark| (mark, false)));
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let (staged, lenders, clouds) = Default::default();
        Ok(Self { section, rights, runtime, staged, lenders, clouds })
    }

    /// Carries out any request but [`Request::Start`].
    ///
    /// # Errors
    /// `PermissionDenied` if the task has no right to it.
    pub fn answer(&self, request: Request) -> io::Result<Reply> {
        let value = match request {
            Request::Open(key) => return self.open(&key),
            Request::Create(key) => return self.create(&key),
            Request::List(key) => {
                self.path(&key, false)?;
                let store = Store::open(&StoreSection::default(), &self.section.uri);
                let store = store.map_err(io::Error::other)?;
                let listed = self.runtime.block_on(store.list(&key)).map_err(io::Error::other)?;
                let own = listed.iter().filter(|it| self.rights.allow(&it.key, false));
                own.map(|it| json!([it.key, it.bytes])).collect()
            }
            Request::Delete(key) => json!(fs::remove_file(self.path(&key, true)?)?),
            Request::Tidy(key) => json!(local::remove_leftovers(&self.path(&key, true)?)),
            Request::Commit { number, content_type, may_replace } => {
                let staged = lock(&self.staged).remove(&number);
                let Staged { file, path, new_folders } =
                    staged.ok_or_else(|| io::Error::other("there is no such new file"))?;
                let buckets = self.folder()?.join(BUCKETS);
                let content_type = content_type.filter(|_| path.starts_with(&buckets));
                commit(file, &buckets, &path, content_type, may_replace)?;
                let mut above = path.ancestors().skip(2).take(new_folders);
                json!(above.try_for_each(|folder| File::open(folder)?.sync_all())?)
            }
            Request::Discard(number) => json!(lock(&self.staged).remove(&number).is_some()),
            Request::ContentType(key) => {
                json!(content_type_of(&self.folder()?.join(BUCKETS), &self.path(&key, false)?))
            }
            Request::Setting(path) if self.rights.settings.contains(&path) => {
                json!(fs::read(path)?)
            }
            Request::Setting(path) => return Err(refusal(&path.to_string_lossy())),
            Request::StoreKey => {
                let loaded = StoreKey::load(&self.section.encryption).map_err(io::Error::other)?;
                let keys = loaded.iter().flat_map(|loaded| &loaded.keys);
                json!(String::from_iter(keys.map(|key| api::hex(key.bytes()) + "\n")))
            }
            Request::S3Keys(bucket) => {
                let open = || Lender::new(&self.section, &bucket).map_err(io::Error::other);
                self.runtime.block_on(known(&self.lenders, &bucket, open)?.keys())?
            }
            Request::Token(bucket) => {
                let open = || {
                    let cloud = Cloud::open(&self.section, &bucket).map_err(io::Error::other)?;
                    cloud.ok_or_else(|| refusal(&bucket))
                };
                json!(self.runtime.block_on(known(&self.clouds, &bucket, open)?.token())?)
            }
            Request::Start { .. } => return Err(refusal("a program")),
        };
        Ok(Reply { value, file: None })
    }

    fn folder(&self) -> io::Result<&Path> {
        let folder = self.section.uri.strip_prefix("file://").map(Path::new);
        folder.ok_or_else(|| io::Error::other("the store is no folder"))
    }

    /// The path of a key that the task may use.
    fn path(&self, key: &str, is_write: bool) -> io::Result<PathBuf> {
        if !self.rights.allow(key, is_write) {
            return Err(refusal(key));
        }
        let path = self.folder()?.join(key);
        self.check_links(key, &without_links(&path), is_write)?;
        Ok(path)
    }

    /// What programs publish can contain links. `real`: where the key leads.
    fn check_links(&self, key: &str, real: &Path, is_write: bool) -> io::Result<()> {
        let start = PathBuf::from_iter(key.split('/').take(TRUSTED_PARTS));
        let rest = real.strip_prefix(without_links(&self.folder()?.join(&start))).ok();
        let found = rest.map(|rest| PathBuf::from_iter(start.iter().chain(rest)));
        match found.as_deref().and_then(Path::to_str) {
            Some(found) if self.rights.allow(found, is_write) => Ok(()),
            _ => Err(refusal(&format!("what the link {key} leads to"))),
        }
    }

    fn open(&self, key: &str) -> io::Result<Reply> {
        // A pipe must not block it.
        let (path, flags) = (self.path(key, false)?, OFlag::O_NONBLOCK.bits());
        let file = File::options().read(true).custom_flags(flags).open(path)?;
        // From an open folder, `..` would lead out of the task's view.
        let found = file.metadata()?;
        if !found.is_file() {
            return Err(nix::errno::Errno::ENOENT.into());
        }
        // A link may have appeared since the first check.
        let real = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
        let text = real.to_string_lossy();
        self.check_links(key, Path::new(text.trim_end_matches(" (deleted)")), false)?;
        Ok(Reply { file: Some(file), ..Reply::default() })
    }

    fn create(&self, key: &str) -> io::Result<Reply> {
        let (path, uploads) = (self.path(key, true)?, self.folder()?.join(BUCKETS).join(UPLOADS));
        let (folder, name) = path.parent().zip(path.file_name()).ok_or_else(|| refusal(key))?;
        let new_folders = folder.ancestors().take_while(|it| !it.is_dir()).count();
        fs::create_dir_all(folder)?;
        // Users see all files in these folders, also one that a killed process has left.
        let is_seen = key.starts_with("buckets/") || key.starts_with("pipelines/");
        let is_apart = is_seen
            && fs::create_dir_all(&uploads).is_ok()
            && uploads.metadata()?.dev() == folder.metadata()?.dev();
        let number = u64::from_str_radix(&nonce(), 16).unwrap_or_default();
        // The library lists no file with such a name.
        let name =
            if is_apart { format!(".tmp{number}") } else { format!("{}#{number}", name.display()) };
        let file = tempfile::Builder::new()
            .prefix(&name)
            .rand_bytes(0)
            .permissions(Permissions::from_mode(0o666))
            .tempfile_in(if is_apart { uploads.as_path() } else { folder })?;
        let reply = Reply { value: json!(number), file: Some(file.as_file().try_clone()?) };
        lock(&self.staged).insert(number, Staged { file, path, new_folders });
        Ok(reply)
    }
}

fn refusal(what: &str) -> io::Error {
    io::Error::new(ErrorKind::PermissionDenied, format!("this task may not use {what}"))
}

fn known<T>(
    all: &Mutex<BTreeMap<String, Arc<T>>>,
    name: &str,
    open: impl FnOnce() -> io::Result<T>,
) -> io::Result<Arc<T>> {
    let mut all = lock(all);
    if let Some(known) = all.get(name) {
        return Ok(Arc::clone(known));
    }
    let opened = Arc::new(open()?);
    all.insert(name.to_owned(), Arc::clone(&opened));
    Ok(opened)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use api::protocol::tenant::Tenant;

    use super::*;

    #[test]
    fn a_task_gets_only_its_own_objects() {
        let root = tempfile::tempdir().expect("a folder");
        let own = ["jobs/a/checkpoints/x", "jobs/b/model/g1/x", "buckets/mine/x"];
        let others = ["jobs/ab/checkpoints/x", "jobs/a/logs/x", "buckets/theirs/x"];
        for key in own.iter().chain(&others) {
            fs::create_dir_all(root.path().join(key).with_file_name("")).expect("created");
            fs::write(root.path().join(key), key).expect("written");
        }
        symlink("../theirs", root.path().join("buckets/mine/link")).expect("linked");
        let uri = format!("file://{}", root.path().display());
        let tenant =
            Tenant { project: "p".into(), buckets: vec!["mine".into()], ..Tenant::default() };
        let rights = Rights {
            keys: vec![("jobs/a/checkpoints/".into(), true), ("jobs/b/model/g1/".into(), false)],
            reach: crate::reach::of(&tenant, &uri, &[]),
            ..Rights::default()
        };
        let desk = Desk::new(StoreSection { uri, ..Default::default() }, rights).expect("made");
        let kind = |request| desk.answer(request).err().map(|error| error.kind());
        let denied = Some(ErrorKind::PermissionDenied);
        for (key, is_written) in own.into_iter().zip([true, false, false]) {
            assert_eq!(kind(Request::Open(key.into())), None, "{key}");
            assert_eq!(kind(Request::Create(key.into())), denied.filter(|_| !is_written), "{key}");
        }
        let tricks = ["jobs/a/checkpoints/../logs/x", "buckets/mine/link/x", "/etc/passwd", "jobs"];
        for key in others.into_iter().chain(tricks) {
            for request in [Request::Open, Request::List, Request::Create, Request::Delete] {
                assert_eq!(kind(request(key.into())), denied, "{key}");
            }
        }
        assert_eq!(kind(Request::Open("jobs/a/checkpoints".into())), Some(ErrorKind::NotFound));
        assert_eq!(kind(Request::Setting("/etc/passwd".into())), denied);
    }
}
