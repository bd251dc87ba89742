//! Packs, unpacks and copies the sources of jobs and the files of models.

use std::cell::Cell;
use std::fs::{self, File, Permissions};
use std::io::{self, BufRead, BufReader, ErrorKind, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::bufread::MultiGzDecoder;
use flate2::write::GzEncoder;
use tracing::warn;

use crate::{Entry, Tree};

/// Largest unpacked archive.
const ARCHIVE_BYTES_MAX: u64 = 256 << 30;
/// The long names and attributes of one entry. `tar` reads them into memory, however long they are.
const HEADER_BYTES_MAX: u64 = 16 << 20;

/// The content of a file, without its compression by gzip.
fn open(path: &Path) -> io::Result<Box<dyn Read>> {
    let mut file = BufReader::with_capacity(1 << 16, File::open(path)?);
    Ok(match file.fill_buf()?.starts_with(&[0x1f, 0x8b]) {
        true => Box::new(MultiGzDecoder::new(file)),
        false => Box::new(file),
    })
}

/// Whether a file begins as a `.tar` or a `.tar.gz` does.
pub fn is_archive(path: &Path) -> bool {
    let mut header = tar::Header::new_old();
    let is_read = open(path).and_then(|mut file| file.read_exact(header.as_mut_bytes())).is_ok();
    let written = header.cksum().ok();
    header.set_cksum();
    is_read && written == header.cksum().ok()
}

/// Fails after as many bytes as the cell allows.
struct Limited<'a, R>(R, &'a Cell<u64>);

impl<R: Read> Read for Limited<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.0.read(buffer)?;
        let long =
            || io::Error::other("the name of a file is far too long: the archive is damaged");
        self.1.set(self.1.get().checked_sub(length as u64).ok_or_else(long)?);
        Ok(length)
    }
}

/// Calls `each` for the entries of a tar file without compression.
///
/// # Errors
/// Those of `each`, and if it is damaged.
pub fn each_entry(
    file: impl Read,
    mut each: impl FnMut(tar::Entry<'_, &mut dyn Read>) -> io::Result<()>,
) -> io::Result<()> {
    let left = Cell::new(HEADER_BYTES_MAX);
    let file: &mut dyn Read = &mut Limited(file, &left);
    for entry in tar::Archive::new(file).entries()? {
        let entry = entry?;
        // The size of a sparse file includes its holes.
        let is_sparse = entry.header().entry_type().is_gnu_sparse();
        let stored = if is_sparse { entry.header().entry_size()? } else { entry.size() };
        left.set(stored.saturating_add(HEADER_BYTES_MAX));
        each(entry)?;
    }
    Ok(())
}

/// Writes a `.tar.gz` with what is in a folder.
///
/// # Errors
/// If a file cannot be read or written.
pub fn pack(files: &Path, archive: &Path) -> io::Result<()> {
    let mut builder =
        tar::Builder::new(GzEncoder::new(File::create(archive)?, Compression::fast()));
    builder.follow_symlinks(false);
    builder.append_dir_all("", files)?;
    builder.into_inner()?.finish().map(drop)
}

/// Unpacks a `.tar.gz` or a `.tar`. Its links stay links, and nothing is written through one that leaves the folder.
///
/// # Errors
/// If it is damaged, or cannot be written.
pub async fn unpack(archive: PathBuf, folder: PathBuf) -> io::Result<()> {
    unpack_within(archive, folder, ARCHIVE_BYTES_MAX, None).await.map(drop)
}

/// The same with a limit. Returns the bytes of its files. A file that is named `.` goes to `unnamed`, or is left out.
///
/// # Errors
/// Also [`ErrorKind::FileTooLarge`].
pub async fn unpack_within(
    archive: PathBuf,
    folder: PathBuf,
    bytes_max: u64,
    unnamed: Option<PathBuf>,
) -> io::Result<u64> {
    let unpacking = tokio::task::spawn_blocking(move || {
        fs::create_dir_all(&folder)?;
        // An archive without files has only zeros.
        let mut start = Vec::new();
        open(&archive)?.take(512).read_to_end(&mut start)?;
        if start != [0; 512] && !is_archive(&archive) {
            return Err(io::Error::other("it is no archive of tar: pack it with `tar czf`"));
        }
        let mut bytes = 0_u64;
        each_entry(open(&archive)?, |mut entry| {
            bytes = bytes.saturating_add(entry.size());
            if bytes > bytes_max {
                let text = format!("its files have more than {bytes_max} bytes");
                return Err(io::Error::new(ErrorKind::FileTooLarge, text));
            }
            let path = entry.path()?.into_owned();
            let is_folder = entry.header().entry_type().is_dir();
            let to = folder.join(path.strip_prefix("/").unwrap_or(&path));
            let refused = |why| io::Error::other(format!("`{}` {why}", path.display()));
            if is_folder && to.components().collect::<PathBuf>().is_symlink() {
                return Err(refused("is both a link and a folder; pack it as one of them"));
            }
            if entry.header().entry_type().is_file() && to == folder {
                match &unnamed {
                    Some(file) => drop(entry.unpack(file)?),
                    None => warn!("left out a file of an archive: its name is `.`"),
                }
            } else if !entry.unpack_in(&folder)? {
                return Err(refused("contains `..`; pack the files from inside their folder"));
            }
            if is_folder {
                // Files may follow in it.
                fs::set_permissions(to, Permissions::from_mode(0o700))?;
            }
            Ok(())
        })?;
        Ok(bytes)
    });
    unpacking.await.map_err(io::Error::other)?
}

/// Copies a folder. Links to its own files become copies of them. Links in `to` are replaced, not followed.
///
/// # Errors
/// If a file cannot be read or written.
pub fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    let (tree, left_out) = Tree::of_folder(from).map_err(io::Error::other)?.without_links();
    for link in left_out {
        warn!(folder = %from.display(), link, "left out a link: its target is not in the folder");
    }
    // A folder comes before what is in it.
    for (path, entry) in tree.entries {
        if to.join(&path).is_symlink() {
            fs::remove_file(to.join(&path))?;
        }
        match entry {
            Entry::Folder => fs::create_dir_all(to.join(path))?,
            _ => drop(fs::copy(from.join(&path), to.join(path))?),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_copy_does_not_follow_the_links_of_a_model() {
        let folder = tempfile::tempdir().expect("a folder");
        let script = "mkdir -p from/d to outside; echo 1 | tee from/f > from/d/x; \
                      ln -s ../outside to/d; ln -s ../outside/f to/f";
        let made = Command::new("sh").args(["-ec", script]).current_dir(&folder).status();
        assert!(made.expect("runs").success());
        let at = |path: &str| folder.path().join(path);
        copy(&at("from"), &at("to")).expect("copied");
        assert!(at("to/f").is_file() && at("to/d/x").is_file());
        assert_eq!(fs::read_dir(at("outside")).expect("listed").count(), 0);
    }

    #[tokio::test]
    async fn an_archive_is_unpacked_whole_and_only_into_its_folder() {
        let both = "mkdir d; ln -s ../../outside e; tar cf ../a e; rm e; mkdir e; touch e/x";
        for (script, problem) in [
            // Two members of gzip, a read-only folder, and a link.
            (
                "mkdir d; echo 1 > d/x; ln -s d/x l; tar cf ../a --mode=555 d l; \
                 (head -c 512 ../a | gzip; tail -c +513 ../a | gzip) > ../a.gz",
                "",
            ),
            ("echo 1 > l; tar cf ../a.gz l", ""),
            ("echo 1 | gzip > ../a.gz", "no archive"),
            ("touch x; mkdir d; tar czPf ../a.gz d/../x", "contains `..`"),
            (&format!("{both}; tar rf ../a e; gzip ../a"), "both a link and a folder"),
            (&format!("{both}; tar rf ../a e/x; gzip ../a"), "outside of destination"),
        ] {
            let folder = tempfile::tempdir().expect("a folder");
            let script = format!("mkdir from outside; cd from; {script}");
            let packed = Command::new("sh").args(["-ec", &script]).current_dir(&folder).status();
            assert!(packed.expect("runs").success(), "{script}");
            let to = folder.path().join("to/deep");
            match unpack(folder.path().join("a.gz"), to.clone()).await {
                Ok(()) => assert_eq!(
                    (problem, &*fs::read(to.join("l")).expect("read")),
                    ("", &b"1\n"[..])
                ),
                Err(error) => {
                    assert!(!problem.is_empty() && error.to_string().contains(problem), "{error}")
                }
            }
            assert!(!folder.path().join("outside/x").exists(), "{script}");
        }
    }

    #[test]
    fn a_long_name_does_not_fill_the_memory() {
        let endless = |kind| {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(kind);
            header.set_size(1 << 40);
            header.set_cksum();
            io::Cursor::new(*header.as_bytes()).chain(io::repeat(b'a'))
        };
        for kind in [tar::EntryType::GNULongName, tar::EntryType::XHeader] {
            let error = each_entry(endless(kind), |_| Ok(())).unwrap_err();
            assert!(error.to_string().contains("far too long"), "{error}");
        }
        let error = each_entry(endless(tar::EntryType::Regular), |entry| {
            let read = io::copy(&mut entry.take(2 * HEADER_BYTES_MAX), &mut io::sink())?;
            Err(io::Error::other(read.to_string()))
        });
        assert_eq!(error.unwrap_err().to_string(), (2 * HEADER_BYTES_MAX).to_string());
    }
}
