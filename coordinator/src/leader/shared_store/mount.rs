//! Distinguishes a store that is not mounted yet from one that was emptied on purpose.

use std::path::Path;

use store::Store;

/// Returns the mount point of the file system that holds the store, if the store is a local folder.
pub(crate) fn mount_point(store: &Store) -> Option<String> {
    let folder = store.folder()?;
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").ok()?;
    // The fifth field is the mount point, in which the kernel escapes spaces as `\040`.
    let mount_points =
        mounts.lines().filter_map(|line| Some(line.split(' ').nth(4)?.replace("\\040", " ")));
    mount_points.filter(|point| folder.starts_with(point)).max_by_key(String::len)
}

/// Returns whether the store's previous mount is gone, so that its path now belongs to a parent
/// file system.
pub(crate) fn is_unmounted(store: &Store, previous_mount_point: &str) -> bool {
    mount_point(store).is_some_and(|point| {
        point != previous_mount_point && Path::new(previous_mount_point).starts_with(point)
    })
}
