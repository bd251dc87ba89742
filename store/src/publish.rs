//! Publishes a job's model, or the files saved by a command (a workload that runs user code), to
//! user buckets.
//!
//! A previous leader's publishing task may still be running. Each task therefore revokes the
//! others' right to write before it reads the saved files. The task that may write then always has
//! the newest files.
//!
//! A task changes local buckets only by renaming files to and from its work folder. A new task
//! removes that folder, which makes the old task's renames fail. On S3, a task writes a unique
//! *fencing token* to the store, and checks before each change that no other task has replaced it.

mod claim;

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use api::Name;
use api::config::StoreSection;
use api::spec::buckets::{OutputFormat, OutputSpec, Publication, PublishTime, is_object_uri};
use futures::{StreamExt, TryStreamExt, stream};
use tempfile::TempDir;

use crate::SAVED_OUTPUT;
use crate::archive::{pack, unpack};
use crate::buckets::{
    BucketBackend, has_files, key_conflict_error, object_local_path, prepare_object_path, split_uri,
};
use crate::confined::{self, Sandbox};
use crate::encryption::bucket_files::encrypt_for_destination;
use crate::error::StoreError;
use crate::keys;
use crate::nonce::nonce;
use crate::store::{Store, with_retries};
use crate::trees::tree::{FileTree, StoredFile, TreeEntry};
use crate::upload::copy_file_checked;

/// Number of concurrent uploads to a server.
const UPLOAD_CONCURRENCY: usize = 8;
/// Bytes read from an object per request.
const READ_CHUNK_BYTES: u64 = 16 << 20;
/// This file exists in a task's work folder until a successor removes the folder.
const OWNERSHIP_FILE: &str = "mark";

/// Publishes a command's newest files. A failed output does not prevent the others.
///
/// `staging` holds files in transit, and should be on the same disk as any local buckets. This call
/// blocks.
pub async fn publish(
    config: &StoreSection,
    staging: &Path,
    publication: &Publication,
) -> Result<(), StoreError> {
    let mut publisher = Publisher::acquire(config, staging, &publication.command).await?;
    publisher.is_shared = publication.is_shared;

    let mut result = Ok(());
    for output in &publication.outputs {
        result = result.and(publisher.publish_output(publication, output).await);
    }

    drop(publisher);
    // This fails harmlessly if another task has started using the folder.
    let _ = fs::remove_dir(staging.join(publication.command.as_str()));
    result
}

/// The exclusive right to publish a command's files, held until another task acquires it.
struct Publisher {
    store: Store,
    config: StoreSection,
    buckets: BucketBackend,
    work_folder: TempDir,
    /// The token's key in the store, and this task's value for it.
    fencing_token: (String, String),
    saved_tree: FileTree,
    /// Whether files published to a local folder are made readable by all users.
    is_shared: bool,
}

impl Publisher {
    async fn acquire(
        config: &StoreSection,
        staging: &Path,
        command: &Name,
    ) -> Result<Self, StoreError> {
        let store = Store::open(config, &config.uri)?;
        let buckets = BucketBackend::from_config(config);
        let command_staging = staging.join(command.as_str());
        let work_folder = take_over_staging(&command_staging)
            .map_err(|error| StoreError::from_local_io(&command_staging, &error))?;

        let fencing_token = (keys::files_publisher(command), nonce());
        if let BucketBackend::Server(_) = buckets {
            with_retries(|| store.put(&fencing_token.0, fencing_token.1.clone().into())).await?;
        }

        let saved_tree = FileTree::load_saved(&store, command).await?;
        Ok(Self {
            store,
            config: config.clone(),
            buckets,
            work_folder,
            fencing_token,
            saved_tree,
            is_shared: false,
        })
    }

    /// Fails if another task has taken over. If a previous leader's task was the one that took
    /// over, the current leader retries this task.
    async fn check_still_owner(&self) -> Result<(), StoreError> {
        let (key, token) = &self.fencing_token;
        let holds_token = match self.buckets {
            BucketBackend::Folder(_) => true,
            BucketBackend::Server(_) => with_retries(|| self.store.get(key)).await? == token,
        };
        match holds_token && self.work_folder.path().join(OWNERSHIP_FILE).exists() {
            true => Ok(()),
            false => Err(StoreError::from_local_io(
                self.work_folder.path(),
                &io::Error::other("another task has taken over"),
            )),
        }
    }

    async fn publish_output(
        &self,
        publication: &Publication,
        output: &OutputSpec,
    ) -> Result<(), StoreError> {
        if let Some(model) = &publication.model {
            return self.write_model(model, output).await;
        }

        let tree = self.saved_tree.subtree(&output.folder);
        let uri = &output.uri;
        let is_empty = tree.entries.values().all(|entry| *entry == TreeEntry::Folder);
        match output.form {
            OutputFormat::Archive if is_empty && output.when != PublishTime::UnlessFailed => {
                return Ok(());
            }
            OutputFormat::Archive => return self.write_archive(&tree, uri).await,
            // The command has not started yet, so the missing folder is not a deletion.
            OutputFormat::Mirror if !self.saved_tree.entries.contains_key(&output.folder) => {
                return Ok(());
            }
            OutputFormat::Mirror | OutputFormat::Objects => {}
        }

        // The worker has already copied the targets of symlinks that leave the folder, and reported
        // the links that are skipped here.
        let (current_tree, skipped_links) = tree.dereference_links();
        // Reject dangling links in an output that later pipeline steps read. Skipping the links
        // would make an incomplete output look complete.
        let feeds_later_steps =
            output.folder == SAVED_OUTPUT && output.when == PublishTime::UnlessFailed;
        let is_dangling = |link: &&String| {
            !tree
                .resolve(link)
                .is_some_and(|target| target.is_empty() || tree.entries.contains_key(&target))
        };
        let mut candidate_links = skipped_links
            .iter()
            .filter(|link| feeds_later_steps && tree.entries.contains_key(*link));
        if let Some(link) = candidate_links.find(is_dangling) {
            return Err(StoreError::InvalidAddress(format!(
                "{uri}: `{link}` in the output is a broken link: point it to a file, or delete it"
            )));
        }

        if output.form == OutputFormat::Objects && publication.is_last {
            return self.write_objects(&current_tree, uri).await;
        }

        let key = keys::published_files_tree(&publication.command, &output.folder);
        let initial_checkpoints =
            publication.checkpoints.as_ref().filter(|_| output.form == OutputFormat::Mirror);
        let previous_tree = match (FileTree::read(&self.store, &key).await, initial_checkpoints) {
            (Err(error), Some(initial_checkpoints)) if error.is_not_found() => {
                FileTree::load_source(&self.store, initial_checkpoints).await
            }
            (result, _) => result,
        };
        let previous_tree = previous_tree
            .or_else(|error| error.is_not_found().then(FileTree::default).ok_or(error))?;
        if current_tree == previous_tree {
            return Ok(());
        }

        // First record the changed files as placeholders without a content key. After an
        // interruption, the next task then knows that these files may exist, but does not treat
        // them as up to date.
        let changed_files = current_tree.changes_since(&previous_tree);
        let mut in_progress_tree = previous_tree.clone();
        for (path, file) in changed_files.files() {
            let placeholder = StoredFile { key: String::new(), ..file.clone() };
            in_progress_tree.entries.insert(path.clone(), TreeEntry::File(placeholder));
        }

        self.check_still_owner().await?;
        in_progress_tree.write(&self.store, &key).await?;
        self.write_objects(&changed_files, uri).await?;
        if output.form == OutputFormat::Mirror {
            self.delete_removed(&previous_tree, &current_tree, uri).await?;
        }

        self.check_still_owner().await?;
        current_tree.write(&self.store, &key).await
    }

    async fn write_archive(&self, tree: &FileTree, uri: &str) -> Result<(), StoreError> {
        let staging_folder = self.stage(tree).await?;
        let files = staging_folder.path().join("files");
        let archive = staging_folder.path().join("archive");
        pack(&files, &archive).map_err(|error| StoreError::from_local_io(&archive, &error))?;
        self.move_archive(&archive, uri).await
    }

    /// Publishes the model that is stored under the key `model_folder`.
    async fn write_model(&self, model_folder: &str, output: &OutputSpec) -> Result<(), StoreError> {
        let key = format!("{model_folder}/{}", keys::MODEL_ARCHIVE);
        let staging_folder = self.create_temp_folder()?;
        let files = staging_folder.path().join("files");
        let archive = staging_folder.path().join("archive");
        let to_store_error = |error| StoreError::from_local_io(&archive, &error);

        let bytes = with_retries(|| self.store.size(&key)).await?;
        crate::model_files::check_free_space(staging_folder.path(), bytes, "publishing the model")?;

        let mut archive_file = File::create(&archive).map_err(to_store_error)?;
        for offset in (0..bytes).step_by(READ_CHUNK_BYTES as usize) {
            let end = bytes.min(offset + READ_CHUNK_BYTES);
            let chunk = with_retries(|| self.store.get_range(&key, offset..end, bytes)).await?;
            archive_file.write_all(&chunk).map_err(to_store_error)?;
        }

        if output.form == OutputFormat::Archive {
            return self.move_archive(&archive, &output.uri).await;
        }
        unpack(archive.clone(), files.clone()).await.map_err(to_store_error)?;
        self.move_objects(&FileTree::scan_folder(&files)?, &staging_folder, &output.uri).await
    }

    async fn move_archive(&self, archive: &Path, uri: &str) -> Result<(), StoreError> {
        match self.resolve_target(uri)? {
            PublishTarget::Folder(destination, _) => {
                let to_store_error = |error| StoreError::from_local_io(&destination, &error);
                let sandbox = self.write_sandbox(destination.parent().unwrap_or(&destination))?;
                if sandbox.run_blocking(|| Ok(has_files(&destination))).map_err(to_store_error)? {
                    return Err(key_conflict_error(uri));
                }
                self.check_still_owner().await?;
                sandbox
                    .run_blocking(|| {
                        prepare_object_path(&destination)
                            .and_then(|()| move_file(archive, &destination))
                    })
                    .map_err(to_store_error)
            }
            PublishTarget::Server(bucket, key) => {
                copy_file_checked(&bucket, &key, archive, &|_| (), || self.check_still_owner())
                    .await
            }
        }
    }

    async fn write_objects(&self, tree: &FileTree, uri: &str) -> Result<(), StoreError> {
        if tree.files().next().is_none() {
            return Ok(());
        }

        // A project's processes create private files. Make them world-readable if the output is
        // shared or goes to a bucket, because objects have no owner.
        let mut readable_tree = tree.clone();
        let is_shared = self.is_shared || is_object_uri(uri);
        for entry in readable_tree.entries.values_mut().filter(|_| is_shared) {
            if let TreeEntry::File(file) = entry {
                file.mode |= 0o444;
            }
        }

        let staging_folder = self.stage(&readable_tree).await?;
        self.publish_staged(tree, &staging_folder, uri).await
    }

    async fn move_objects(
        &self,
        tree: &FileTree,
        staging_folder: &TempDir,
        uri: &str,
    ) -> Result<(), StoreError> {
        let target = self.open_target(uri)?;
        let files = staging_folder.path().join("files");
        let trash = staging_folder.path().join("replaced");
        let write = async |path: &String| match &target {
            PublishTarget::Folder(root, _) if root.is_file() => Err(key_conflict_error(uri)),
            PublishTarget::Folder(root, sandbox) => {
                self.check_still_owner().await?;
                let destination = root.join(path);
                let result = sandbox.run_blocking(|| {
                    remove_conflicting_paths(root, path, &trash)
                        .and_then(|()| prepare_object_path(&destination))?;
                    move_file(&files.join(path), &destination)
                });
                result.map_err(|error| StoreError::from_local_io(&destination, &error))
            }
            PublishTarget::Server(bucket, key) => {
                let key = join_key(key, path);
                let file = files.join(path);
                copy_file_checked(bucket, &key, &file, &|_| (), || self.check_still_owner()).await
            }
        };

        let writes = stream::iter(tree.files()).map(|(path, _)| write(path));
        writes.buffer_unordered(UPLOAD_CONCURRENCY).try_collect().await
    }

    /// Deletes the entries at `uri` that are in `previous_tree` but not in `current_tree`.
    async fn delete_removed(
        &self,
        previous_tree: &FileTree,
        current_tree: &FileTree,
        uri: &str,
    ) -> Result<(), StoreError> {
        let is_file = |entry: &TreeEntry| matches!(entry, TreeEntry::File(_));
        let target = self.open_target(uri)?;
        let mut removed_paths = Vec::new();
        // Iterate in reverse, so that a folder's contents are deleted before the folder.
        for (path, entry) in previous_tree.entries.iter().rev() {
            if current_tree.entries.get(path).map(is_file) != Some(is_file(entry)) {
                removed_paths.push((path.clone(), is_file(entry)));
            }
        }

        self.delete_paths(&target, removed_paths).await
    }

    /// Deletes `paths`, given as `(path, is_file)` pairs.
    async fn delete_paths(
        &self,
        target: &PublishTarget,
        paths: Vec<(String, bool)>,
    ) -> Result<(), StoreError> {
        match target {
            PublishTarget::Server(bucket, key) => {
                let files = paths.iter().filter(|(_, is_file)| *is_file);
                let keys: Vec<String> = files.map(|(path, _)| join_key(key, path)).collect();
                for batch in keys.chunks(crate::store::DELETE_BATCH_SIZE) {
                    self.check_still_owner().await?;
                    bucket.delete_all(batch.to_vec()).await?;
                }
            }
            PublishTarget::Folder(root, sandbox) => {
                for (path, is_file) in paths {
                    self.check_still_owner().await?;
                    let path = root.join(path);
                    let trash = self.work_folder.path().join("deleted");
                    confined::check_path(path.parent().unwrap_or(root))?;
                    let delete = || match is_file {
                        true if path.is_file() => remove_via_trash(&path, &trash),
                        true => Ok(()),
                        // The folder stays if others have written to it.
                        false => fs::remove_dir(&path).or(Ok(())),
                    };
                    sandbox
                        .run_blocking(delete)
                        .map_err(|error| StoreError::from_local_io(&path, &error))?;
                }
            }
        }
        Ok(())
    }

    /// Creates an empty folder inside the work folder.
    fn create_temp_folder(&self) -> Result<TempDir, StoreError> {
        let work_folder = self.work_folder.path();
        tempfile::tempdir_in(work_folder)
            .map_err(|error| StoreError::from_local_io(work_folder, &error))
    }

    /// Restores `tree` into the `files` subfolder of a new temporary folder.
    async fn stage(&self, tree: &FileTree) -> Result<TempDir, StoreError> {
        let staging_folder = self.create_temp_folder()?;
        tree.restore(&self.store, &staging_folder.path().join("files"), false).await?;
        Ok(staging_folder)
    }

    fn write_sandbox(&self, folder: &Path) -> Result<Sandbox, StoreError> {
        Sandbox::for_writing(folder, Some(self.work_folder.path()))
    }

    /// Opens the destination for files under `uri`.
    fn open_target(&self, uri: &str) -> Result<PublishTarget, StoreError> {
        Ok(match self.resolve_target(uri)? {
            PublishTarget::Folder(root, ()) => {
                confined::check_path(&root)?;
                // A write sandbox would create the folder, which is impossible where a file exists.
                let sandbox = match root.is_file() {
                    true => Sandbox::for_listing(&root)?,
                    false => self.write_sandbox(&root)?,
                };
                PublishTarget::Folder(root, sandbox)
            }
            PublishTarget::Server(bucket, key) => PublishTarget::Server(bucket, key),
        })
    }

    fn resolve_target(&self, uri: &str) -> Result<PublishTarget<()>, StoreError> {
        if let Some(folder) = uri.strip_prefix("file://") {
            return Ok(PublishTarget::Folder(folder.into(), ()));
        }

        let missing_bucket_error =
            || StoreError::InvalidAddress(format!("{uri}: the bucket no longer exists"));
        match BucketBackend::for_uri(&self.config, uri) {
            BucketBackend::Folder(buckets_root) => {
                match object_local_path(&buckets_root, uri).ok_or_else(missing_bucket_error)? {
                    destination if destination.ancestors().skip(1).any(Path::is_file) => {
                        Err(key_conflict_error(uri))
                    }
                    destination => Ok(PublishTarget::Folder(destination, ())),
                }
            }
            BucketBackend::Server(config) => {
                let (name, key) = split_uri(uri).ok_or_else(missing_bucket_error)?;
                Ok(PublishTarget::Server(Store::open_bucket(&config, name)?, key.to_owned()))
            }
        }
    }
}

/// A resolved destination. A local folder is modified only through its sandbox.
enum PublishTarget<Guard = Sandbox> {
    Folder(PathBuf, Guard),
    Server(Store, String),
}

pub(crate) fn join_key(folder: &str, path: &str) -> String {
    format!("{folder}/{path}").trim_start_matches('/').to_owned()
}

/// Creates a work folder in `command_staging` and deletes all others there, including those of
/// killed tasks.
fn take_over_staging(command_staging: &Path) -> io::Result<TempDir> {
    fs::create_dir_all(command_staging)?;
    let work_folder = tempfile::tempdir_in(command_staging)?;
    File::create(work_folder.path().join(OWNERSHIP_FILE))?;

    for entry in fs::read_dir(command_staging)? {
        let other_folder = entry?.path();
        if other_folder.file_name() != work_folder.path().file_name() {
            remove_via_trash(&other_folder, &work_folder.path().join("former"))?;
        }
    }
    Ok(work_folder)
}

/// Deletes a file or folder by renaming it to `trash` first. The removal is atomic, and fails if
/// the task has lost its work folder.
fn remove_via_trash(path: &Path, trash: &Path) -> io::Result<()> {
    let path_to_delete = match fs::rename(path, trash) {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => path,
        Err(_) if path.symlink_metadata().is_err() => return Ok(()),
        result => result.map(|()| trash)?,
    };
    if path_to_delete.symlink_metadata()?.is_dir() {
        crate::nfs::remove_dir_all(path_to_delete)
    } else {
        fs::remove_file(path_to_delete)
    }
}

/// Deletes whatever blocks `file` under `root`: a folder at its path, or a file at the path of one
/// of its parents.
fn remove_conflicting_paths(root: &Path, file: &str, trash: &Path) -> io::Result<()> {
    let folders = file.match_indices('/').map(|(end, _)| (&file[..end], true));
    for (path, is_folder) in folders.chain([(file, false)]) {
        let path = root.join(path);
        if path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir() != is_folder) {
            remove_via_trash(&path, trash)?;
        }
    }
    Ok(())
}

/// Moves a file atomically, encrypting it if the destination bucket is encrypted.
pub(crate) fn move_file(source: &Path, destination: &Path) -> io::Result<()> {
    encrypt_for_destination(source, destination)?;
    File::open(source)?.sync_all()?;

    match fs::rename(source, destination) {
        // A bucket can be a mount point.
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {
            let temp_file =
                tempfile::NamedTempFile::new_in(destination.parent().unwrap_or(destination))?;
            fs::copy(source, &temp_file)?;
            temp_file.as_file().sync_all()?;
            fs::remove_file(source)?;
            Ok(temp_file.persist(destination).map(drop)?)
        }
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use api::Generation;
    use api::config::EncryptionSection;

    use super::*;
    use crate::encryption::bucket_files::register_root;

    struct Fixture {
        folder: TempDir,
        config: StoreSection,
        publication: Publication,
    }

    impl Fixture {
        fn new() -> Self {
            let folder = tempfile::tempdir().expect("a folder");
            fs::create_dir_all(folder.path().join("buckets/mine")).expect("created");
            let uri = format!("file://{}", folder.path().display());
            let form = OutputFormat::Mirror;
            let when = PublishTime::Continuously;
            let mirror =
                OutputSpec { folder: "checkpoints".into(), uri: "s3://mine".into(), form, when };
            let command = "a".parse().expect("a name");
            let publication = Publication {
                command,
                outputs: vec![mirror],
                is_last: false,
                checkpoints: None,
                model: None,
                is_shared: false,
            };
            Self { folder, config: StoreSection { uri, ..StoreSection::default() }, publication }
        }

        /// Saves files, written as "a=1 d/b=2", as the command's checkpoints.
        async fn save(&self, files: &str) {
            let saved_folder = tempfile::tempdir().expect("a folder");
            let command = &self.publication.command;
            for (path, content) in files.split(' ').filter_map(|file| file.split_once('=')) {
                let path = saved_folder.path().join("checkpoints").join(path);
                prepare_object_path(&path)
                    .and_then(|()| fs::write(path, content))
                    .expect("written");
            }

            let store = Store::open(&self.config, &self.config.uri).expect("opens");
            let mut tree = FileTree::scan_folder(saved_folder.path()).expect("readable");
            tree.compute_keys(saved_folder.path(), &keys::files_content(command))
                .await
                .expect("readable");
            tree.upload(&store, saved_folder.path(), |_| false, &mut |_| ()).await.expect("sent");
            tree.write(&store, &keys::base_files_tree(command, Generation(1)))
                .await
                .expect("written");
        }

        async fn new_publisher(&self) -> Publisher {
            let staging = self.folder.path().join("published");
            Publisher::acquire(&self.config, &staging, &self.publication.command)
                .await
                .expect("begins")
        }

        /// Publishes, then returns the bucket's contents and whether publishing succeeded.
        async fn publish_and_list(&self, publisher: Publisher) -> (String, bool) {
            let result =
                publisher.publish_output(&self.publication, &self.publication.outputs[0]).await;
            let bucket = self.folder.path().join("buckets/mine");
            let read = |path| fs::read_to_string(bucket.join(path)).expect("readable");
            let tree = FileTree::scan_folder(&bucket).expect("readable");
            let objects = tree.files().map(|(path, _)| format!("{path}={}", read(path)));
            (objects.collect::<Vec<_>>().join(" "), result.is_ok())
        }
    }

    #[tokio::test]
    async fn mirror_tracks_saved_files_and_preserves_unrelated_objects() {
        let fixture = Fixture::new();
        fs::write(fixture.folder.path().join("buckets/mine/z"), "0").expect("written");
        for files in ["a=1 d/x=2", "a=3 d/x=2", "a=3 d/x=2", "a/y=4 d=5", "b=6"] {
            fixture.save(files).await;
            assert_eq!(
                fixture.publish_and_list(fixture.new_publisher().await).await,
                (format!("{files} z=0"), true)
            );
        }
    }

    #[tokio::test]
    async fn claim_removes_stale_outputs_from_an_encrypted_bucket() {
        let mut fixture = Fixture::new();
        fixture.publication.outputs[0].form = OutputFormat::Objects;
        fixture.publication.is_last = true;
        let key_file = fixture.folder.path().join("key");
        fs::write(&key_file, "5a".repeat(32)).expect("written");
        let encryption = EncryptionSection { key_file, ..EncryptionSection::default() };
        register_root(&fixture.folder.path().join("buckets"), &encryption);

        let bucket = fixture.folder.path().join("buckets/mine");
        let publication = &fixture.publication;
        for (files, has_b) in [
            (r#"a=1 b=2 .published.json={"name":"flow","files":["a","b"],"kept":[]}"#, true),
            (r#"a=1 .published.json={"name":"flow","files":["a"],"kept":[]}"#, false),
        ] {
            fixture.save(files).await;
            let publisher = fixture.new_publisher().await;
            publisher
                .publish_output(publication, &publication.outputs[0])
                .await
                .expect("published");
            assert!(fs::read(bucket.join("a")).expect("readable").starts_with(b"COHORT"));
            assert_eq!(bucket.join("b").exists(), has_b, "{files}");
        }
    }

    #[tokio::test]
    async fn claim_deletes_stale_outputs_only_after_the_new_ones_are_published() {
        let mut fixture = Fixture::new();
        fixture.publication.outputs[0].form = OutputFormat::Objects;
        fixture.publication.is_last = true;
        let bucket = fixture.folder.path().join("buckets/mine");
        let bucket_has = |name: &str| bucket.join(name).exists();
        fixture.save(r#"old=1 .published.json={"name":"flow","files":["old"],"kept":[]}"#).await;
        fixture.publish_and_list(fixture.new_publisher().await).await;

        // Publishing fails, because the staged file is missing.
        fixture.save(r#"new=2 .published.json={"name":"flow","files":["new"],"kept":[]}"#).await;
        let publisher = fixture.new_publisher().await;
        let tree = publisher.saved_tree.subtree("checkpoints");
        let staging_folder = publisher.stage(&tree).await.expect("staged");
        fs::remove_file(staging_folder.path().join("files/new")).expect("removed");
        assert!(publisher.publish_staged(&tree, &staging_folder, "s3://mine").await.is_err());
        assert_eq!(["old", "new"].map(bucket_has), [true, false]);

        fixture.publish_and_list(fixture.new_publisher().await).await;
        assert_eq!(["old", "new"].map(bucket_has), [false, true]);

        // A run that has read the whole folder deletes nothing.
        fixture.save(r#"old=3 .published.json={"name":"flow","files":["old"],"kept":[""]}"#).await;
        fixture.publish_and_list(fixture.new_publisher().await).await;
        assert_eq!(["old", "new"].map(bucket_has), [true, true]);
    }

    #[tokio::test]
    async fn publisher_of_a_previous_leader_is_fenced_off() {
        let fixture = Fixture::new();
        fixture.save("a=old gone=old").await;
        let stale_publisher = fixture.new_publisher().await;
        // Simulate a publisher that has already passed its last ownership check.
        let staging_folder =
            stale_publisher.stage(&stale_publisher.saved_tree).await.expect("staged");

        fixture.save("a=new b=new").await;
        assert_eq!(
            fixture.publish_and_list(fixture.new_publisher().await).await,
            ("a=new b=new".into(), true)
        );

        let bucket = fixture.folder.path().join("buckets/mine");
        assert!(
            move_file(&staging_folder.path().join("files/checkpoints/a"), &bucket.join("a"))
                .is_err()
        );
        assert!(
            remove_via_trash(
                &bucket.join("b"),
                &stale_publisher.work_folder.path().join("deleted")
            )
            .is_err()
        );
        assert_eq!(fixture.publish_and_list(stale_publisher).await, ("a=new b=new".into(), false));
    }
}
