//! Packs, unpacks and copies job source code and model files.

use std::cell::Cell;
use std::fs::{self, File, Permissions};
use std::io::{self, BufRead, BufReader, ErrorKind, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::bufread::MultiGzDecoder;
use flate2::write::GzEncoder;
use tracing::warn;

use crate::{FileTree, TreeEntry};

/// Any archive may unpack to this size.
const BASE_UNPACK_LIMIT: u64 = 256 << 30;
/// Beyond that, an archive may grow by this factor. Weights compress far less.
const MAX_EXPANSION: u64 = 8;
/// Limit on the long names and attributes of one entry, which `tar` reads into memory regardless of
/// size.
const MAX_HEADER_BYTES: u64 = 16 << 20;

/// Opens a file, decompressing it if it is gzipped.
fn open_decompressed(path: &Path) -> io::Result<Box<dyn Read>> {
    let mut file = BufReader::with_capacity(1 << 16, File::open(path)?);
    Ok(match file.fill_buf()?.starts_with(&[0x1f, 0x8b]) {
        true => Box::new(MultiGzDecoder::new(file)),
        false => Box::new(file),
    })
}

/// Returns whether the file starts with a valid tar header, gzipped or not.
pub fn is_archive(path: &Path) -> bool {
    let mut header = tar::Header::new_old();
    let has_header =
        open_decompressed(path).and_then(|mut file| file.read_exact(header.as_mut_bytes())).is_ok();
    let stored_checksum = header.cksum().ok();
    header.set_cksum();
    has_header && stored_checksum == header.cksum().ok()
}

/// A reader that fails once the byte budget in the cell is used up.
struct LimitedReader<'a, R>(R, &'a Cell<u64>);

impl<R: Read> Read for LimitedReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.0.read(buffer)?;
        let too_long_error =
            || io::Error::other("the name of a file is far too long: the archive is damaged");
        self.1.set(self.1.get().checked_sub(length as u64).ok_or_else(too_long_error)?);
        Ok(length)
    }
}

/// Calls `visit` for each entry of an uncompressed tar file.
///
/// # Errors
/// Fails if `visit` fails or the archive is corrupt.
pub fn for_each_entry(
    file: impl Read,
    mut visit: impl FnMut(tar::Entry<'_, &mut dyn Read>) -> io::Result<()>,
) -> io::Result<()> {
    let remaining_bytes = Cell::new(MAX_HEADER_BYTES);
    let file: &mut dyn Read = &mut LimitedReader(file, &remaining_bytes);

    for entry in tar::Archive::new(file).entries()? {
        let entry = entry?;
        // For a sparse file, `size()` includes the holes, so take the stored size from the header.
        let is_sparse = entry.header().entry_type().is_gnu_sparse();
        let stored_bytes = if is_sparse { entry.header().entry_size()? } else { entry.size() };
        remaining_bytes.set(stored_bytes.saturating_add(MAX_HEADER_BYTES));
        visit(entry)?;
    }
    Ok(())
}

/// Packs the contents of a folder into a `.tar.gz`.
///
/// # Errors
/// If a file cannot be read or written.
pub fn pack(source_folder: &Path, archive: &Path) -> io::Result<()> {
    let mut builder =
        tar::Builder::new(GzEncoder::new(File::create(archive)?, Compression::fast()));
    builder.follow_symlinks(false);
    builder.append_dir_all("", source_folder)?;
    builder.into_inner()?.finish().map(drop)
}

/// Unpacks a `.tar.gz` or `.tar`. Symlinks are preserved, but nothing is written through one that
/// points outside the folder.
///
/// # Errors
/// Fails if the archive is corrupt or a file cannot be written.
pub async fn unpack(archive: PathBuf, folder: PathBuf) -> io::Result<()> {
    let max_bytes = unpack_limit(fs::metadata(&archive)?.len());
    unpack_with_limit(archive, folder, max_bytes, None).await.map(drop)
}

/// Returns a limit that admits a model of any size, but stops a decompression bomb.
fn unpack_limit(archive_bytes: u64) -> u64 {
    archive_bytes.saturating_mul(MAX_EXPANSION).max(BASE_UNPACK_LIMIT)
}

/// Unpacks like `unpack`, with a size limit, and returns the total size of the files. A file named
/// `.` is written to `dot_file_path`, or skipped if that is `None`.
///
/// # Errors
/// Fails like `unpack`, and with [`ErrorKind::FileTooLarge`] if the limit is exceeded.
pub async fn unpack_with_limit(
    archive: PathBuf,
    folder: PathBuf,
    max_bytes: u64,
    dot_file_path: Option<PathBuf>,
) -> io::Result<u64> {
    let unpack_task = tokio::task::spawn_blocking(move || {
        fs::create_dir_all(&folder)?;

        // An empty archive consists only of zeros.
        let mut first_block = Vec::new();
        open_decompressed(&archive)?.take(512).read_to_end(&mut first_block)?;
        if first_block != [0; 512] && !is_archive(&archive) {
            return Err(io::Error::other("it is not a tar archive: pack it with `tar czf`"));
        }

        let mut total_bytes = 0_u64;
        for_each_entry(open_decompressed(&archive)?, |mut entry| {
            total_bytes = total_bytes.saturating_add(entry.size());
            if total_bytes > max_bytes {
                let message = format!("its files total more than {max_bytes} bytes");
                return Err(io::Error::new(ErrorKind::FileTooLarge, message));
            }

            let path = entry.path()?.into_owned();
            let is_folder = entry.header().entry_type().is_dir();
            let destination = folder.join(path.strip_prefix("/").unwrap_or(&path));
            let entry_error = |reason| io::Error::other(format!("`{}` {reason}", path.display()));
            if is_folder && destination.components().collect::<PathBuf>().is_symlink() {
                return Err(entry_error("is both a link and a folder; pack it as one of them"));
            }

            if entry.header().entry_type().is_file() && destination == folder {
                match &dot_file_path {
                    Some(file) => drop(entry.unpack(file)?),
                    None => warn!("skipped an archive entry: its name is `.`"),
                }
            } else if !entry.unpack_in(&folder)? {
                return Err(entry_error("contains `..`; pack the files from inside their folder"));
            }

            if is_folder {
                // Keep the folder writable, because later entries may be unpacked into it.
                fs::set_permissions(destination, Permissions::from_mode(0o700))?;
            }
            Ok(())
        })?;
        Ok(total_bytes)
    });

    unpack_task.await.map_err(io::Error::other)?
}

/// Copies a folder. Symlinks to files inside it become copies. Existing symlinks in `destination`
/// are replaced, not followed.
///
/// # Errors
/// If a file cannot be read or written, or a symlink leads to something outside the folder.
pub fn copy_folder(source: &Path, destination: &Path) -> io::Result<()> {
    fs::create_dir_all(destination)?;
    let (tree, skipped_links) =
        FileTree::scan_folder(source).map_err(io::Error::other)?.dereference_links();
    // A broken link has no content to lose. Following the others could expose any file of the host.
    if let Some(link) = skipped_links.iter().map(|it| source.join(it)).find(|it| it.exists()) {
        return Err(io::Error::other(format!(
            "`{}` is a link to something outside its folder: replace it with a copy",
            link.display()
        )));
    }

    // Folders are listed before their contents.
    for (path, entry) in tree.entries {
        if destination.join(&path).is_symlink() {
            fs::remove_file(destination.join(&path))?;
        }
        match entry {
            TreeEntry::Folder => fs::create_dir_all(destination.join(path))?,
            _ => drop(fs::copy(source.join(&path), destination.join(path))?),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn only_a_large_archive_may_unpack_to_a_70b_model() {
        let model_bytes = 4 * 70_600_000_000;
        assert!(unpack_limit(model_bytes / 3) > model_bytes);
        assert!(unpack_limit(model_bytes / 1000) < model_bytes);
    }

    #[test]
    fn copy_does_not_follow_symlinks_in_the_destination() {
        let folder = tempfile::tempdir().expect("a folder");
        let script = "mkdir -p from/d to outside; echo 1 | tee from/f > from/d/x; \
                      ln -s ../outside to/d; ln -s ../outside/f to/f";
        let status = Command::new("sh").args(["-ec", script]).current_dir(&folder).status();
        assert!(status.expect("runs").success());

        let full_path = |path: &str| folder.path().join(path);
        copy_folder(&full_path("from"), &full_path("to")).expect("copied");
        assert!(full_path("to/f").is_file() && full_path("to/d/x").is_file());
        assert_eq!(fs::read_dir(full_path("outside")).expect("listed").count(), 0);
    }

    #[test]
    fn copy_refuses_to_leave_out_a_file() {
        for (script, expected_error) in [
            ("echo 1 > outside; ln -s ../outside from/link", "outside its folder"),
            (r#"touch "from/$(printf 'a\377')""#, "not UTF-8"),
        ] {
            let folder = tempfile::tempdir().expect("a folder");
            let [from, to] = ["from", "to"].map(|name| folder.path().join(name));
            fs::create_dir(&from).expect("created");
            let status = Command::new("sh").args(["-ec", script]).current_dir(&folder).status();
            assert!(status.expect("runs").success());

            let error = copy_folder(&from, &to).expect_err(script).to_string();
            assert!(error.contains(expected_error), "{error}");
        }
    }

    #[tokio::test]
    async fn unpack_extracts_everything_and_stays_inside_the_destination() {
        let link_and_folder =
            "mkdir d; ln -s ../../outside e; tar cf ../a e; rm e; mkdir e; touch e/x";
        for (script, expected_error) in [
            // Two gzip members, a read-only folder and a symlink.
            (
                "mkdir d; echo 1 > d/x; ln -s d/x l; tar cf ../a --mode=555 d l; \
                 (head -c 512 ../a | gzip; tail -c +513 ../a | gzip) > ../a.gz",
                "",
            ),
            ("echo 1 > l; tar cf ../a.gz l", ""),
            ("echo 1 | gzip > ../a.gz", "not a tar archive"),
            ("touch x; mkdir d; tar czPf ../a.gz d/../x", "contains `..`"),
            (&format!("{link_and_folder}; tar rf ../a e; gzip ../a"), "both a link and a folder"),
            (&format!("{link_and_folder}; tar rf ../a e/x; gzip ../a"), "outside of destination"),
        ] {
            let folder = tempfile::tempdir().expect("a folder");
            let script = format!("mkdir from outside; cd from; {script}");
            let status = Command::new("sh").args(["-ec", &script]).current_dir(&folder).status();
            assert!(status.expect("runs").success(), "{script}");

            let destination = folder.path().join("to/deep");
            match unpack(folder.path().join("a.gz"), destination.clone()).await {
                Ok(()) => assert_eq!(
                    (expected_error, &*fs::read(destination.join("l")).expect("read")),
                    ("", &b"1\n"[..])
                ),
                Err(error) => {
                    assert!(
                        !expected_error.is_empty() && error.to_string().contains(expected_error),
                        "{error}"
                    )
                }
            }
            assert!(!folder.path().join("outside/x").exists(), "{script}");
        }
    }

    #[test]
    fn oversized_entry_name_does_not_exhaust_memory() {
        let endless_entry = |kind| {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(kind);
            header.set_size(1 << 40);
            header.set_cksum();
            io::Cursor::new(*header.as_bytes()).chain(io::repeat(b'a'))
        };

        for kind in [tar::EntryType::GNULongName, tar::EntryType::XHeader] {
            let error = for_each_entry(endless_entry(kind), |_| Ok(())).unwrap_err();
            assert!(error.to_string().contains("far too long"), "{error}");
        }

        let error = for_each_entry(endless_entry(tar::EntryType::Regular), |entry| {
            let bytes_read = io::copy(&mut entry.take(2 * MAX_HEADER_BYTES), &mut io::sink())?;
            Err(io::Error::other(bytes_read.to_string()))
        });
        assert_eq!(error.unwrap_err().to_string(), (2 * MAX_HEADER_BYTES).to_string());
    }
}
