//! Detects a channel that is a subfolder of a Delta or Iceberg table. The table's log lies outside
//! such a channel, so a reader of its files cannot notice that they include deleted rows.

use std::path::{Path, PathBuf};

use super::select::BucketSource;
use crate::error::StoreError;

/// The number of names in a log folder that are searched for a log file.
const MAX_LOG_NAMES: usize = 1_000;

/// A folder where a table's log would be.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct LogLocation {
    folder: PathBuf,
    /// Part of the name of each log file.
    name_part: &'static str,
}

/// Returns where the log would be if `folder` were a partition such as `year=2024`, or Iceberg's
/// `data`.
pub(super) fn log_locations(folder: &Path) -> Vec<LogLocation> {
    let is_partition =
        |path: &Path| path.file_name().is_some_and(|name| name.to_string_lossy().contains('='));
    let Some(root) = folder.ancestors().find(|path| !is_partition(path)) else {
        return Vec::new();
    };

    let mut locations = Vec::new();
    if root != folder {
        locations.push(LogLocation { folder: root.join("_delta_log"), name_part: ".json" });
    }
    if root.ends_with("data") {
        let folder = root.with_file_name("metadata");
        locations.push(LogLocation { folder, name_part: ".metadata.json" });
    }
    locations
}

/// Returns the log folder of the table that `folder` belongs to. A log that cannot be listed counts
/// as absent, because a job may have access to its channel only.
pub(super) async fn find_enclosing_log(
    source: &BucketSource,
    folder: &Path,
) -> Result<Option<PathBuf>, StoreError> {
    for location in log_locations(folder) {
        let names: Vec<String> = match source {
            BucketSource::Folder(bucket) => {
                let entries = bucket.join(&location.folder).read_dir().into_iter().flatten();
                entries.flatten().map(|it| it.file_name().to_string_lossy().into_owned()).collect()
            }
            BucketSource::Server(bucket) => {
                let prefix = format!("{}/", location.folder.display());
                match bucket.list_folder(&prefix, None, MAX_LOG_NAMES).await {
                    Ok(listing) => listing.entries.into_iter().map(|it| it.name).collect(),
                    Err(error) if error.is_retryable() => return Err(error),
                    Err(_) => Vec::new(),
                }
            }
        };
        if names.iter().any(|name| name.contains(location.name_part)) {
            return Ok(Some(location.folder));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_are_expected_only_above_partitions_and_data_folders() {
        let log_folders = |key: &str| {
            let locations = log_locations(Path::new(key));
            Vec::from_iter(locations.iter().map(|it| it.folder.display().to_string()))
        };
        assert_eq!(log_folders("orders/year=2024/month=1/"), ["orders/_delta_log"]);
        assert_eq!(log_folders("year=2024"), ["_delta_log"]);
        assert_eq!(log_folders("orders/data"), ["orders/metadata"]);
        assert_eq!(log_folders("a/data/year=2024"), ["a/data/_delta_log", "a/metadata"]);
        assert!(log_folders("orders/train").is_empty());
    }
}
