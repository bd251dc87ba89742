//! Extracts an image's layers on top of each other, without writing outside the image's root.

use std::collections::HashSet;
use std::ffi::OsString;
use std::fs;
use std::io::ErrorKind::NotFound;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

use flate2::bufread::MultiGzDecoder;
use tar::EntryType;

/// The most symlinks followed in one path, matching the kernel's limit.
const MAX_SYMLINKS: usize = 40;

/// Returns a relative path with `.` and `..` resolved lexically.
pub(super) fn normalize_path(path: &Path) -> PathBuf {
    let mut normalized = PathBuf::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => normalized.push(name),
            Component::ParentDir => drop(normalized.pop()),
            _ => {}
        }
    }
    normalized
}

pub(super) fn decompress(compressed: Box<dyn Read>) -> io::Result<Box<dyn Read>> {
    let mut reader = BufReader::new(compressed);
    Ok(match reader.fill_buf()? {
        [0x1f, 0x8b, ..] => Box::new(MultiGzDecoder::new(reader)),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => Box::new(zstd::Decoder::with_buffer(reader)?),
        _ => Box::new(reader),
    })
}

/// Extracts a layer on top of the lower ones. All files are owned by the current user.
pub(super) fn apply_layer(layer: &mut impl Read, root: &Path) -> io::Result<()> {
    let mut layer_paths = HashSet::new();
    store::archive::for_each_entry(layer, |mut entry| {
        entry.set_preserve_permissions(true);
        let path = normalize_path(&entry.path()?);
        let kind = entry.header().entry_type();
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Ok(()) };

        // Skip special files. The container uses the host's devices.
        if matches!(kind, EntryType::Char | EntryType::Block | EntryType::Fifo) {
            return Ok(());
        }

        let folder = resolve_in_root(root, parent)?;
        // An entry named `.wh.NAME` is a *whiteout*, which deletes `NAME` from the lower layers.
        match name.to_str().and_then(|name| name.strip_prefix(".wh.")) {
            // An opaque whiteout hides everything that lower layers have in this folder.
            Some(".wh..opq") => clear_lower_entries(&folder, &layer_paths)?,
            Some("" | "." | "..") => return Err(io::Error::other("a layer is damaged")),
            Some(deleted_name) => remove_if_exists(&folder.join(deleted_name))?,
            None => {
                fs::create_dir_all(&folder)?;
                let destination = folder.join(name);
                if !(kind.is_dir()
                    && destination.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()))
                {
                    remove_if_exists(&destination)?;
                }

                match entry.link_name()?.filter(|_| kind.is_hard_link()) {
                    Some(link) => {
                        let link = normalize_path(&link);
                        let from = resolve_in_root(root, link.parent().unwrap_or(&link))?;
                        fs::hard_link(
                            from.join(link.file_name().unwrap_or_default()),
                            &destination,
                        )?;
                    }
                    None => drop(entry.unpack(&destination)?),
                }

                if kind.is_dir() {
                    // Otherwise an unprivileged user could not write to the folder or delete it.
                    let mode = entry.header().mode()? | 0o700;
                    fs::set_permissions(&destination, fs::Permissions::from_mode(mode))?;
                }
                layer_paths.insert(destination);
            }
        }
        Ok(())
    })
}

/// Returns the host path of a folder in an image. Symlinks are resolved relative to `root`, as they
/// would be in the running container.
pub(in crate::exec) fn resolve_in_root(root: &Path, folder: &Path) -> io::Result<PathBuf> {
    let reversed_components = |path: &Path| {
        let mut parts: Vec<OsString> = path
            .components()
            .filter(|part| matches!(part, Component::Normal(_) | Component::ParentDir))
            .map(|part| part.as_os_str().to_owned())
            .collect();
        parts.reverse();
        parts
    };

    let mut resolved_path = PathBuf::new();
    let mut remaining_components = reversed_components(folder);
    let mut link_count = 0;
    while let Some(name) = remaining_components.pop() {
        if name == ".." {
            resolved_path.pop();
            continue;
        }

        let next = resolved_path.join(name);
        // Reading fails if the path is not a symlink or does not exist yet.
        let Ok(target) = fs::read_link(root.join(&next)) else {
            resolved_path = next;
            continue;
        };

        link_count += 1;
        if link_count > MAX_SYMLINKS {
            return Err(io::Error::other(format!("its links at `{}` form a loop", next.display())));
        }

        if target.is_absolute() {
            resolved_path = PathBuf::new();
        }
        remaining_components.extend(reversed_components(&target));
    }
    Ok(root.join(resolved_path))
}

/// Deletes a folder's contents, except for the paths that the current layer added.
fn clear_lower_entries(folder: &Path, layer_paths: &HashSet<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let path = entry.path();
        if !layer_paths.contains(&path) {
            remove_if_exists(&path)?;
        } else if entry.file_type()?.is_dir() {
            clear_lower_entries(&path, layer_paths)?;
        }
    }
    Ok(())
}

/// Deletes a file or folder if it exists.
fn remove_if_exists(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use tar::{Builder, Header};

    use super::*;

    /// Builds a layer from folders (`a/`), files (`a`), symlinks (`a -> b`) and hard links
    /// (`a = b`).
    fn build_layer(entries: &[&str]) -> Vec<u8> {
        let mut builder = Builder::new(Vec::new());
        for entry in entries {
            let mut header = Header::new_gnu();
            header.set_mode(0o555);
            header.set_size(0);

            let symlink =
                entry.split_once(" -> ").map(|(name, link)| (EntryType::Symlink, name, link));
            let hard_link =
                entry.split_once(" = ").map(|(name, link)| (EntryType::Link, name, link));
            match symlink.or(hard_link) {
                Some((kind, name, link)) => {
                    header.set_entry_type(kind);
                    builder.append_link(&mut header, name, link).expect("added");
                }
                None => {
                    let is_folder = entry.ends_with('/');
                    header.set_entry_type(if is_folder {
                        EntryType::Directory
                    } else {
                        EntryType::Regular
                    });
                    builder.append_data(&mut header, entry, io::empty()).expect("added");
                }
            }
        }
        builder.into_inner().expect("written")
    }

    #[test]
    fn layers_stack_and_cannot_escape_the_image_root() {
        let folder = tempfile::tempdir().expect("a folder");
        let root = folder.path().join("root");
        fs::create_dir(&root).expect("created");
        let add = |entries: &[&str]| apply_layer(&mut &*build_layer(entries), &root);
        let exists = |path: &str| root.join(path).symlink_metadata().is_ok();

        let lower_layer = [
            "a/",
            "a/b/",
            "a/b/old",
            "kept",
            "gone",
            "run/",
            "var/",
            "var/run -> /run",
            "out -> /..",
        ];
        add(&lower_layer).expect("added");

        // The order within a layer does not matter.
        let upper_layer =
            ["a/", "a/b/", "a/b/new", "a/.wh..wh..opq", ".wh.gone", "var/run/lock", "hard = /kept"];
        add(&upper_layer).expect("added");
        add(&["link -> /nowhere", "same = link", "out/file"]).expect("added");

        for path in ["a/b/new", "kept", "run/lock", "hard", "same", "file"] {
            assert!(exists(path), "{path}");
        }
        for path in ["a/b/old", "gone"] {
            assert!(!exists(path), "{path}");
        }
        assert_eq!(fs::read_dir(folder.path()).expect("read").count(), 1, "something is outside");

        for invalid_whiteout in [".wh...", "a/.wh.."] {
            add(&[invalid_whiteout]).expect_err("refused");
        }
        add(&["circle -> circle", "circle/file"]).expect_err("refused");
    }
}
