//! Writes what a command has saved, or the model of a job, to buckets.
//!
//! A task of a former leader may still be running. So a task first excludes all others, and only then reads what was saved:
//! whoever may write has the newest files. Buckets in a folder change only by renames from and to the task's own folder, which
//! its successor takes away. On an S3 server, a task checks before each change that the store still names it.

mod claim;

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use api::Name;
use api::config::StoreSection;
use api::spec::buckets::{Form, Output, Publication, When, is_object};
use futures::{StreamExt, TryStreamExt, stream};
use tempfile::TempDir;

use crate::SAVED_OUTPUT;
use crate::archive::{pack, unpack};
use crate::buckets::{Buckets, conflict, has_files, make_room, path_of, split};
use crate::confined::{self, Sandbox};
use crate::encryption::bucket_files::seal_for;
use crate::error::StoreError;
use crate::keys;
use crate::nonce::nonce;
use crate::store::{Store, with_retries};
use crate::trees::tree::{Entry, StoredFile, Tree};
use crate::upload::copy_file_if;

/// Objects that are written to a server at once.
const OBJECTS_AT_ONCE: usize = 8;
/// Bytes of a model that are read at once.
const PART_BYTES: u64 = 16 << 20;
/// This file is in the folder of a task until that is taken away.
const MARK: &str = "mark";

/// Publishes the newest files of a command. One output that cannot be written does not keep back the others. `staging`: a
/// folder for files on their way, on the disk of the buckets if these are folders. It blocks.
pub async fn publish(
    section: &StoreSection,
    staging: &Path,
    publication: &Publication,
) -> Result<(), StoreError> {
    let mut publisher = Publisher::begin(section, staging, &publication.command).await?;
    publisher.is_shared = publication.is_shared;
    let mut result = Ok(());
    for output in &publication.outputs {
        result = result.and(publisher.write(publication, output).await);
    }
    drop(publisher);
    // It stays if another task has begun.
    let _ = fs::remove_dir(staging.join(publication.command.as_str()));
    result
}

/// The only task that may publish a command's files, until another one begins.
struct Publisher {
    store: Store,
    section: StoreSection,
    buckets: Buckets,
    own: TempDir,
    /// The key that names the task, and its name.
    token: (String, String),
    saved: Tree,
    /// As in a [`Publication`].
    is_shared: bool,
}

impl Publisher {
    async fn begin(
        section: &StoreSection,
        staging: &Path,
        command: &Name,
    ) -> Result<Self, StoreError> {
        let (store, buckets) = (Store::open(section, &section.uri)?, Buckets::of(section));
        let all = staging.join(command.as_str());
        let own = take_over(&all).map_err(|error| StoreError::host(&all, &error))?;
        let token = (keys::files_publisher(command), nonce());
        if let Buckets::Server(_) = buckets {
            with_retries(|| store.put(&token.0, token.1.clone().into())).await?;
        }
        let saved = Tree::of_saved(&store, command).await?;
        Ok(Self { store, section: section.clone(), buckets, own, token, saved, is_shared: false })
    }

    /// Fails if another task has begun. If that one is a former leader's, this one is tried again.
    async fn check(&self) -> Result<(), StoreError> {
        let (key, name) = &self.token;
        let is_named = match self.buckets {
            Buckets::Folder(_) => true,
            Buckets::Server(_) => with_retries(|| self.store.get(key)).await? == name,
        };
        match is_named && self.own.path().join(MARK).exists() {
            true => Ok(()),
            false => Err(StoreError::host(
                self.own.path(),
                &io::Error::other("another task has taken over"),
            )),
        }
    }

    async fn write(&self, publication: &Publication, output: &Output) -> Result<(), StoreError> {
        if let Some(model) = &publication.model {
            return self.write_model(model, output).await;
        }
        let (tree, uri) = (self.saved.folder(&output.folder), &output.uri);
        let is_empty = tree.entries.values().all(|entry| *entry == Entry::Folder);
        match output.form {
            Form::Archive if is_empty && output.when != When::UnlessFailed => return Ok(()),
            Form::Archive => return self.write_archive(&tree, uri).await,
            // A command that has not started has deleted nothing.
            Form::Mirror if !self.saved.entries.contains_key(&output.folder) => return Ok(()),
            Form::Mirror | Form::Objects => {}
        }
        // The worker has copied the targets of links that leave the folder, and named those that are left out here.
        let (now, left_out) = tree.without_links();
        // Later steps would take what is there for everything.
        let is_passed_on = output.folder == SAVED_OUTPUT && output.when == When::UnlessFailed;
        let is_lost = |link: &&String| {
            !tree.resolve(link).is_some_and(|to| to.is_empty() || tree.entries.contains_key(&to))
        };
        let mut lost =
            left_out.iter().filter(|link| is_passed_on && tree.entries.contains_key(*link));
        if let Some(link) = lost.find(is_lost) {
            return Err(StoreError::Address(format!(
                "{uri}: `{link}` in the output is a link without content: let it lead to a file, or delete it"
            )));
        }
        if output.form == Form::Objects && publication.is_last {
            return self.write_objects(&now, uri).await;
        }
        let key = keys::files_published(&publication.command, &output.folder);
        let first = publication.checkpoints.as_ref().filter(|_| output.form == Form::Mirror);
        let before = match (Tree::read(&self.store, &key).await, first) {
            (Err(error), Some(first)) if error.is_not_found() => {
                Tree::of_source(&self.store, first).await
            }
            (read, _) => read,
        };
        let before =
            before.or_else(|error| error.is_not_found().then(Tree::default).ok_or(error))?;
        if now == before {
            return Ok(());
        }
        // If this task is interrupted, the next one must know what may be there, but not rely on its content.
        let (new, mut begun) = (now.since(&before), before.clone());
        for (path, file) in new.files() {
            let unknown = StoredFile { key: String::new(), ..file.clone() };
            begun.entries.insert(path.clone(), Entry::File(unknown));
        }
        self.check().await?;
        begun.write(&self.store, &key).await?;
        self.write_objects(&new, uri).await?;
        if output.form == Form::Mirror {
            self.delete(&before, &now, uri).await?;
        }
        self.check().await?;
        now.write(&self.store, &key).await
    }

    async fn write_archive(&self, tree: &Tree, uri: &str) -> Result<(), StoreError> {
        let staged = self.stage(tree).await?;
        let (files, archive) = (staged.path().join("files"), staged.path().join("archive"));
        pack(&files, &archive).map_err(|error| StoreError::host(&archive, &error))?;
        self.move_archive(&archive, uri).await
    }

    /// `model`: the key of its folder.
    async fn write_model(&self, model: &str, output: &Output) -> Result<(), StoreError> {
        let (key, staged) = (format!("{model}/{}", keys::MODEL_ARCHIVE), self.folder()?);
        let (files, archive) = (staged.path().join("files"), staged.path().join("archive"));
        let failed = |error| StoreError::host(&archive, &error);
        let bytes = with_retries(|| self.store.size(&key)).await?;
        let mut copy = File::create(&archive).map_err(failed)?;
        for begin in (0..bytes).step_by(PART_BYTES as usize) {
            let end = bytes.min(begin + PART_BYTES);
            let part = with_retries(|| self.store.get_range(&key, begin..end, bytes)).await?;
            copy.write_all(&part).map_err(failed)?;
        }
        if output.form == Form::Archive {
            return self.move_archive(&archive, &output.uri).await;
        }
        unpack(archive.clone(), files.clone()).await.map_err(failed)?;
        self.move_objects(&Tree::of_folder(&files)?, &staged, &output.uri).await
    }

    async fn move_archive(&self, archive: &Path, uri: &str) -> Result<(), StoreError> {
        match self.locate(uri)? {
            Target::Folder(to, _) => {
                let failed = |error| StoreError::host(&to, &error);
                let sandbox = self.sandbox(to.parent().unwrap_or(&to))?;
                if sandbox.call(|| Ok(has_files(&to))).map_err(failed)? {
                    return Err(conflict(uri));
                }
                self.check().await?;
                sandbox
                    .call(|| make_room(&to).and_then(|()| move_file(archive, &to)))
                    .map_err(failed)
            }
            Target::Server(bucket, key) => {
                copy_file_if(&bucket, &key, archive, &|_| (), || self.check()).await
            }
        }
    }

    async fn write_objects(&self, tree: &Tree, uri: &str) -> Result<(), StoreError> {
        if tree.files().next().is_none() {
            return Ok(());
        }
        // Objects have no owner, and the programs of a project close their files to others.
        let (mut readable, is_shared) = (tree.clone(), self.is_shared || is_object(uri));
        for entry in readable.entries.values_mut().filter(|_| is_shared) {
            if let Entry::File(file) = entry {
                file.mode |= 0o444;
            }
        }
        let staged = self.stage(&readable).await?;
        self.apply_claim(tree, &staged.path().join("files"), uri).await?;
        self.move_objects(tree, &staged, uri).await
    }

    async fn move_objects(
        &self,
        tree: &Tree,
        staged: &TempDir,
        uri: &str,
    ) -> Result<(), StoreError> {
        let target = self.open(uri)?;
        let (files, replaced) = (staged.path().join("files"), staged.path().join("replaced"));
        let write = async |path: &String| match &target {
            Target::Folder(root, _) if root.is_file() => Err(conflict(uri)),
            Target::Folder(root, sandbox) => {
                self.check().await?;
                let to = root.join(path);
                let moved = sandbox.call(|| {
                    clear_way(root, path, &replaced).and_then(|()| make_room(&to))?;
                    move_file(&files.join(path), &to)
                });
                moved.map_err(|error| StoreError::host(&to, &error))
            }
            Target::Server(bucket, key) => {
                let (key, file) = (below(key, path), files.join(path));
                copy_file_if(bucket, &key, &file, &|_| (), || self.check()).await
            }
        };
        let writes = stream::iter(tree.files()).map(|(path, _)| write(path));
        writes.buffer_unordered(OBJECTS_AT_ONCE).try_collect().await
    }

    /// Deletes what `before` has at an address and `now` has not.
    async fn delete(&self, before: &Tree, now: &Tree, uri: &str) -> Result<(), StoreError> {
        let is_file = |entry: &Entry| matches!(entry, Entry::File(_));
        let target = self.open(uri)?;
        let mut gone = Vec::new();
        // What is in a folder goes before it.
        for (path, entry) in before.entries.iter().rev() {
            if now.entries.get(path).map(is_file) != Some(is_file(entry)) {
                gone.push((path.clone(), is_file(entry)));
            }
        }
        self.delete_paths(&target, gone).await
    }

    /// `paths`: each with whether it is a file.
    async fn delete_paths(
        &self,
        at: &Target,
        paths: Vec<(String, bool)>,
    ) -> Result<(), StoreError> {
        match at {
            Target::Server(bucket, key) => {
                let files = paths.iter().filter(|(_, is_file)| *is_file);
                let keys: Vec<String> = files.map(|(path, _)| below(key, path)).collect();
                for batch in keys.chunks(crate::store::DELETED_AT_ONCE) {
                    self.check().await?;
                    bucket.delete_all(batch.to_vec()).await?;
                }
            }
            Target::Folder(root, sandbox) => {
                for (path, is_file) in paths {
                    self.check().await?;
                    let (path, deleted) = (root.join(path), self.own.path().join("deleted"));
                    confined::check_path(path.parent().unwrap_or(root))?;
                    let delete = || match is_file {
                        true if path.is_file() => remove(&path, &deleted),
                        true => Ok(()),
                        // It stays if others have written to it.
                        false => fs::remove_dir(&path).or(Ok(())),
                    };
                    sandbox.call(delete).map_err(|error| StoreError::host(&path, &error))?;
                }
            }
        }
        Ok(())
    }

    /// An empty folder in that of the task.
    fn folder(&self) -> Result<TempDir, StoreError> {
        let own = self.own.path();
        tempfile::tempdir_in(own).map_err(|error| StoreError::host(own, &error))
    }

    /// A folder with these files in `files`.
    async fn stage(&self, tree: &Tree) -> Result<TempDir, StoreError> {
        let staged = self.folder()?;
        tree.restore(&self.store, &staged.path().join("files"), false).await?;
        Ok(staged)
    }

    fn sandbox(&self, folder: &Path) -> Result<Sandbox, StoreError> {
        Sandbox::writing(folder, Some(self.own.path()))
    }

    /// The place for the files below an address.
    fn open(&self, uri: &str) -> Result<Target, StoreError> {
        Ok(match self.locate(uri)? {
            Target::Folder(root, ()) => {
                confined::check_path(&root)?;
                // No folder can be created in the place of a file.
                let sandbox = match root.is_file() {
                    true => Sandbox::listing(&root)?,
                    false => self.sandbox(&root)?,
                };
                Target::Folder(root, sandbox)
            }
            Target::Server(bucket, key) => Target::Server(bucket, key),
        })
    }

    fn locate(&self, uri: &str) -> Result<Target<()>, StoreError> {
        if let Some(folder) = uri.strip_prefix("file://") {
            return Ok(Target::Folder(folder.into(), ()));
        }
        let gone = || StoreError::Address(format!("{uri}: the bucket is gone"));
        match Buckets::at(&self.section, uri) {
            Buckets::Folder(all) => match path_of(&all, uri).ok_or_else(gone)? {
                to if to.ancestors().skip(1).any(Path::is_file) => Err(conflict(uri)),
                to => Ok(Target::Folder(to, ())),
            },
            Buckets::Server(section) => {
                let (name, key) = split(uri).ok_or_else(gone)?;
                Ok(Target::Server(Store::bucket(&section, name)?, key.to_owned()))
            }
        }
    }
}

/// Where an address is. The files of a folder are changed only in its sandbox.
enum Target<Within = Sandbox> {
    Folder(PathBuf, Within),
    Server(Store, String),
}

pub(crate) fn below(folder: &str, path: &str) -> String {
    format!("{folder}/{path}").trim_start_matches('/').to_owned()
}

/// A new folder in `all`. The others there, also those of tasks that were killed, are deleted.
fn take_over(all: &Path) -> io::Result<TempDir> {
    fs::create_dir_all(all)?;
    let own = tempfile::tempdir_in(all)?;
    File::create(own.path().join(MARK))?;
    for entry in fs::read_dir(all)? {
        let other = entry?.path();
        if other.file_name() != own.path().file_name() {
            remove(&other, &own.path().join("former"))?;
        }
    }
    Ok(own)
}

/// Deletes a file or a folder by way of `trash`, so that it is gone at once, and stays if the task's folder is gone.
fn remove(path: &Path, trash: &Path) -> io::Result<()> {
    let left = match fs::rename(path, trash) {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => path,
        Err(_) if path.symlink_metadata().is_err() => return Ok(()),
        renamed => renamed.map(|()| trash)?,
    };
    if left.symlink_metadata()?.is_dir() { fs::remove_dir_all(left) } else { fs::remove_file(left) }
}

/// Deletes a folder in the place of a file below `root`, or a file in the place of one of its folders.
fn clear_way(root: &Path, file: &str, trash: &Path) -> io::Result<()> {
    let folders = file.match_indices('/').map(|(end, _)| (&file[..end], true));
    for (path, is_folder) in folders.chain([(file, false)]) {
        let path = root.join(path);
        if path.symlink_metadata().is_ok_and(|found| found.is_dir() != is_folder) {
            remove(&path, trash)?;
        }
    }
    Ok(())
}

/// Readers never see a part of the file. It is encrypted if its bucket is.
pub(crate) fn move_file(from: &Path, to: &Path) -> io::Result<()> {
    seal_for(from, to)?;
    File::open(from)?.sync_all()?;
    match fs::rename(from, to) {
        // A bucket can be a mount point.
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {
            let copy = tempfile::NamedTempFile::new_in(to.parent().unwrap_or(to))?;
            fs::copy(from, &copy)?;
            copy.as_file().sync_all()?;
            fs::remove_file(from)?;
            Ok(copy.persist(to).map(drop)?)
        }
        renamed => renamed,
    }
}

#[cfg(test)]
mod tests {
    use api::Generation;

    use super::*;

    struct Fixture {
        folder: TempDir,
        section: StoreSection,
        publication: Publication,
    }

    impl Fixture {
        fn new() -> Self {
            let folder = tempfile::tempdir().expect("a folder");
            fs::create_dir_all(folder.path().join("buckets/mine")).expect("created");
            let uri = format!("file://{}", folder.path().display());
            let (form, when) = (Form::Mirror, When::Continuously);
            let mirror =
                Output { folder: "checkpoints".into(), uri: "s3://mine".into(), form, when };
            let command = "a".parse().expect("a name");
            let publication = Publication {
                command,
                outputs: vec![mirror],
                is_last: false,
                checkpoints: None,
                model: None,
                is_shared: false,
            };
            Self { folder, section: StoreSection { uri, ..StoreSection::default() }, publication }
        }

        /// Saves "a=1 d/b=2" as the checkpoints of the command.
        async fn save(&self, files: &str) {
            let (saved, command) =
                (tempfile::tempdir().expect("a folder"), &self.publication.command);
            for (path, content) in files.split(' ').filter_map(|file| file.split_once('=')) {
                let path = saved.path().join("checkpoints").join(path);
                make_room(&path).and_then(|()| fs::write(path, content)).expect("written");
            }
            let store = Store::open(&self.section, &self.section.uri).expect("opens");
            let mut tree = Tree::of_folder(saved.path()).expect("readable");
            tree.identify(saved.path(), &keys::files_content(command)).await.expect("readable");
            tree.upload(&store, saved.path(), |_| false, &mut |_| ()).await.expect("sent");
            tree.write(&store, &keys::files_base(command, Generation(1))).await.expect("written");
        }

        async fn begin(&self) -> Publisher {
            let staging = self.folder.path().join("published");
            Publisher::begin(&self.section, &staging, &self.publication.command)
                .await
                .expect("begins")
        }

        /// Returns the objects afterwards, and whether it has succeeded.
        async fn finish(&self, publisher: Publisher) -> (String, bool) {
            let written = publisher.write(&self.publication, &self.publication.outputs[0]).await;
            let bucket = self.folder.path().join("buckets/mine");
            let read = |path| fs::read_to_string(bucket.join(path)).expect("readable");
            let tree = Tree::of_folder(&bucket).expect("readable");
            let found = tree.files().map(|(path, _)| format!("{path}={}", read(path)));
            (found.collect::<Vec<_>>().join(" "), written.is_ok())
        }
    }

    #[tokio::test]
    async fn a_mirror_follows_the_command_and_keeps_the_objects_of_others() {
        let fixture = Fixture::new();
        fs::write(fixture.folder.path().join("buckets/mine/z"), "0").expect("written");
        for files in ["a=1 d/x=2", "a=3 d/x=2", "a=3 d/x=2", "a/y=4 d=5", "b=6"] {
            fixture.save(files).await;
            assert_eq!(fixture.finish(fixture.begin().await).await, (format!("{files} z=0"), true));
        }
    }

    #[tokio::test]
    async fn a_task_of_a_former_leader_changes_nothing() {
        let fixture = Fixture::new();
        fixture.save("a=old gone=old").await;
        let former = fixture.begin().await;
        // It has passed its last check.
        let staged = former.stage(&former.saved).await.expect("staged");
        fixture.save("a=new b=new").await;
        assert_eq!(fixture.finish(fixture.begin().await).await, ("a=new b=new".into(), true));
        let bucket = fixture.folder.path().join("buckets/mine");
        assert!(move_file(&staged.path().join("files/checkpoints/a"), &bucket.join("a")).is_err());
        assert!(remove(&bucket.join("b"), &former.own.path().join("deleted")).is_err());
        assert_eq!(fixture.finish(former).await, ("a=new b=new".into(), false));
    }
}
