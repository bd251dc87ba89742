//! The data channels in `/opt/ml`. On SageMaker, each instance has a copy. Here, small data are copied, too, and large data
//! are mounted, so that a job starts at once and needs no room for them.

use std::collections::BTreeSet;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::sys::stat::Mode;
use nix::unistd::mkfifo;

use super::mounts::Layer;

/// Data up to both limits are copied, which takes a fraction of a second.
const COPIED_BYTES_MAX: u64 = 64 << 20;
const COPIED_FILES_MAX: usize = 2_000;
/// Data that consist of links, as those of git-annex or Hugging Face's cache do, have one among so many files.
const FILES_BEFORE_LINK_MAX: usize = 10_000;

/// Writes all files that $0 lists to the pipe $1_0, then to $1_1 and so on. $1_0 is there already, and a pipe ends only when
/// the next one is there. If a file cannot be read, the program ($PPID) is ended, because it would take the rest for
/// everything; $2 says why. Stopping the program does not end this, because the program may still read then.
const FEED: &str = r#"
trap "" TERM INT
n=0
while mkfifo "$1_$((n + 1))"; do
    {
        xargs -0 cat < "$0"
        if [ $? -eq 123 ]; then
            echo "the data of $1 cannot be read" > "$2"
            kill -ABRT $PPID
            sleep 9
        fi
    } > "$1_$n"
    rm "$1_$n"
    n=$((n + 1))
done"#;

/// A channel of one process.
pub(super) struct Channel<'a> {
    /// A file or a folder.
    pub(super) from: &'a Path,
    /// The folder in which the process finds it.
    pub(super) to: PathBuf,
    /// For what only this process needs of it.
    pub(super) changes: PathBuf,
    /// Absent: it gets all files.
    pub(super) share: Option<Share>,
}

/// A process gets file number `own`, and from there one of every `all`.
#[derive(Clone, Copy)]
pub(super) struct Share {
    pub(super) own: usize,
    pub(super) all: usize,
}

/// Files and folders, by their relative paths. Links are followed.
type Entries = Vec<(PathBuf, Metadata)>;

impl Channel<'_> {
    /// The folder that contains the data.
    fn root(&self) -> &Path {
        self.from.parent().filter(|_| !self.from.is_dir()).unwrap_or(self.from)
    }

    /// Everything in the channel, in order. Fails if there is more than `limit`.
    fn entries(&self, limit: usize) -> io::Result<Entries> {
        let (root, mut entries) = (self.root(), Entries::new());
        let mut todo = vec![self.from.to_owned()];
        while let Some(path) = todo.pop() {
            let named = |error: io::Error| {
                io::Error::new(error.kind(), format!("`{}`: {error}", path.display()))
            };
            let found = fs::metadata(&path).map_err(named)?;
            if found.is_dir() {
                let inside = fs::read_dir(&path).map_err(named)?.take(limit);
                let inside = inside.map(|entry| entry.map(|entry| entry.path()));
                todo.extend(inside.collect::<io::Result<BTreeSet<_>>>()?.into_iter().rev());
            }
            entries.push((path.strip_prefix(root).unwrap_or(&path).to_owned(), found));
            if entries.len() + todo.len() > limit {
                return Err(io::Error::other("too many files"));
            }
        }
        Ok(entries)
    }

    /// What this process gets, and the files of the others.
    fn divide(&self, mut entries: Entries) -> (Entries, Entries) {
        let Some(Share { own, all }) = self.share else { return (entries, Entries::new()) };
        entries.retain(|(_, found)| !found.is_dir());
        let mut numbers = 0..;
        entries.into_iter().partition(|_| numbers.next().is_some_and(|at| at % all == own))
    }

    /// Begins to write the data to named pipes. `failure`: the file that says why this has failed.
    pub(super) fn feed(&self, failure: &Path) -> io::Result<()> {
        let (root, (own, _)) = (self.root(), self.divide(self.entries(usize::MAX)?));
        let files = own.iter().filter(|(_, found)| !found.is_dir());
        let files: Vec<_> =
            files.map(|(path, _)| root.join(path).into_os_string().into_vec()).collect();
        let list = self.changes.join("list");
        fs::create_dir_all(&self.changes)?;
        fs::write(&list, files.join(&0))?;
        let mut first = self.to.clone().into_os_string();
        first.push("_0");
        mkfifo(first.as_os_str(), Mode::S_IRUSR | Mode::S_IWUSR)?;
        let mut feed = Command::new("sh");
        feed.args(["-c", FEED]).arg(list).arg(&self.to).arg(failure);
        feed.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().map(drop)
    }

    /// Copies the data, or returns what must be mounted.
    pub(super) fn provide(self, must_copy: bool) -> io::Result<Option<Layer>> {
        fs::create_dir_all(&self.to)?;
        let (root, is_folder) = (self.root(), self.from.is_dir());
        let layer = |from: &Path| Layer::new(from, self.to.clone(), self.changes.clone());
        let whole = || Ok(Some(Layer { links: outer_links(root), ..layer(root) }));
        let is_whole = is_folder && self.share.is_none() && !must_copy;
        let (own, others) = match self.entries(if is_whole { COPIED_FILES_MAX } else { usize::MAX })
        {
            // The program may not need what cannot be read.
            Err(_) if is_whole => return whole(),
            entries => self.divide(entries?),
        };
        let bytes = own.iter().filter(|(_, found)| found.is_file()).map(|(_, found)| found.len());
        let is_small = own.len() <= COPIED_FILES_MAX && bytes.sum::<u64>() <= COPIED_BYTES_MAX;
        let is_plain = own.iter().all(|(_, found)| found.is_file() || found.is_dir());
        let is_readable = || own.iter().all(|(path, _)| File::open(root.join(path)).is_ok());
        let paths = |all: &Entries| all.iter().map(|(path, _)| path.clone()).collect::<Vec<_>>();
        let files = paths(&own);
        if must_copy || is_small && is_plain && is_readable() {
            return copy(root, &files, &self.to).map(|()| None);
        }
        if is_whole {
            return whole();
        }
        if is_folder {
            let hidden = hidden(&files, &paths(&others));
            return Ok(Some(Layer { hidden, files: Some(files), ..layer(root) }));
        }
        // A mount needs a folder with only this file.
        let folder = self.changes.join("lower");
        fs::create_dir_all(&folder)?;
        let name = self.from.file_name().unwrap_or_default();
        match fs::hard_link(self.from.canonicalize()?, folder.join(name)) {
            Ok(()) => Ok(Some(layer(&folder))),
            Err(_) => copy(root, &files, &self.to).map(|()| None),
        }
    }
}

/// Copies some files and folders of `root`.
pub(super) fn copy(root: &Path, paths: &[PathBuf], to: &Path) -> io::Result<()> {
    for path in paths {
        let (from, to) = (root.join(path), to.join(path));
        let found = fs::metadata(&from)?;
        if found.is_dir() {
            fs::create_dir_all(to)?;
            continue;
        }
        fs::create_dir_all(to.parent().unwrap_or(&to))?;
        // It may be there if the folder is an output, too.
        let _ = fs::remove_file(&to);
        fs::copy(from, &to)?;
        // Caches of data sets depend on the time.
        let _ = File::open(to).and_then(|file| file.set_modified(found.modified()?));
    }
    Ok(())
}

/// The files of others, or the folders that contain nothing else.
fn hidden(own: &[PathBuf], others: &[PathBuf]) -> BTreeSet<PathBuf> {
    let needed: BTreeSet<&Path> = own.iter().flat_map(|path| path.ancestors()).collect();
    let top = |path: &PathBuf| {
        path.ancestors().take_while(|above| !needed.contains(above)).last().map(Path::to_owned)
    };
    others.iter().filter_map(top).collect()
}

/// The links that lead out of a folder by `..`, with absolute targets. They would not find them from another place.
fn outer_links(root: &Path) -> Vec<(PathBuf, PathBuf)> {
    let Ok(root) = root.canonicalize() else { return Vec::new() };
    let (mut links, mut todo, mut left) = (Vec::new(), vec![root.clone()], FILES_BEFORE_LINK_MAX);
    while let Some(folder) = todo.pop() {
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            let (path, Ok(kind)) = (entry.path(), entry.file_type()) else { continue };
            left = if kind.is_symlink() { usize::MAX } else { left - 1 };
            if left == 0 {
                return links;
            } else if kind.is_dir() {
                todo.push(path);
            } else if kind.is_symlink()
                && fs::read_link(&path).is_ok_and(|target| target.starts_with(".."))
                && let Ok(target) = path.canonicalize()
                && !target.starts_with(&root)
                && let Ok(link) = path.strip_prefix(&root)
            {
                links.push((link.to_owned(), target));
            }
        }
    }
    links
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_has_no_folders_of_others() {
        let paths = |text: &str| text.split(' ').map(PathBuf::from).collect::<Vec<_>>();
        let found = hidden(&paths("a/1 c"), &paths("a/2 a/x/3 b/4 b/5 d"));
        assert_eq!(Vec::from_iter(found), paths("a/2 a/x b d"));
    }
}
