//! Reads notices from a file that a script, a scheduler or an operator writes on this host.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde::Deserialize;

use super::metadata::MetadataError;
use super::{NoticePoller, ReclaimNotice, Urgency};

/// Anything beyond this size is ignored.
const MAX_FILE_BYTES: u64 = 4 << 10;

/// The `file` notice source.
pub(crate) struct NoticeFile {
    path: PathBuf,
    /// The contents at the previous poll, if they were not valid JSON.
    last_unparsed: Option<String>,
}

impl NoticeFile {
    pub(crate) fn new(path: PathBuf) -> Self {
        Self { path, last_unparsed: None }
    }
}

impl NoticePoller for NoticeFile {
    fn name(&self) -> &'static str {
        "file"
    }

    async fn poll(&mut self) -> Result<Option<ReclaimNotice>, MetadataError> {
        let path = self.path.clone();
        let result = tokio::task::spawn_blocking(move || read_with_mtime(&path)).await;
        let result = result.map_err(std::io::Error::other).and_then(|result| result);
        let cannot_read = |error| format!("cannot read `{}`: {error}", self.path.display());
        let contents = result.map_err(|error| MetadataError(cannot_read(error)))?;
        let Some((text, modified_at)) = contents else {
            self.last_unparsed = None;
            return Ok(None);
        };

        if let Some(notice) = parse(&text, &self.path, modified_at) {
            return Ok(Some(notice));
        }

        // A file without valid JSON also counts as a notice. It may be half written, though, so
        // wait until two polls see the same contents.
        let is_unchanged = self.last_unparsed.as_ref() == Some(&text);
        self.last_unparsed = Some(text);
        Ok(is_unchanged.then(|| default_notice(&self.path)))
    }
}

/// Returns a file's contents and modification time, or `None` if it does not exist.
fn read_with_mtime(path: &Path) -> std::io::Result<Option<(String, SystemTime)>> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };

    let modified_at = file.metadata()?.modified()?;
    let mut bytes = Vec::new();
    file.take(MAX_FILE_BYTES).read_to_end(&mut bytes)?;
    Ok(Some((String::from_utf8_lossy(&bytes).into_owned(), modified_at)))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NoticeJson {
    #[serde(default)]
    deadline_seconds: Option<u64>,
    #[serde(default)]
    reason: String,
}

/// Parses a JSON notice. Its deadline counts from the file's modification time.
fn parse(text: &str, path: &Path, modified_at: SystemTime) -> Option<ReclaimNotice> {
    let content: NoticeJson = serde_json::from_str(text).ok()?;
    let deadline_after = |seconds| modified_at.checked_add(Duration::from_secs(seconds));
    let deadline = content.deadline_seconds.and_then(deadline_after);
    let cause = match content.reason.trim() {
        "" => default_notice(path).cause,
        reason => reason.to_owned(),
    };
    Some(ReclaimNotice { cause, deadline, urgency: Urgency::Leave, azure_event_id: None })
}

/// Returns the notice for a file without valid JSON.
fn default_notice(path: &Path) -> ReclaimNotice {
    let cause = format!("the file `{}` requested it", path.display());
    ReclaimNotice { cause, deadline: None, urgency: Urgency::Leave, azure_event_id: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadline_counts_from_modification_time() {
        let modified_at = SystemTime::UNIX_EPOCH + Duration::from_secs(100);
        let path = Path::new("/run/leave");
        let text = r#"{"deadline_seconds": 20, "reason": "the rack is moved"}"#;
        let notice = parse(text, path, modified_at).expect("a notice");
        assert_eq!(notice.cause, "the rack is moved");
        assert_eq!(notice.deadline, Some(modified_at + Duration::from_secs(20)));

        let notice = parse("{}", path, modified_at).expect("a notice");
        assert_eq!((&*notice.cause, notice.deadline), ("the file `/run/leave` requested it", None));
        assert_eq!(parse(r#"{"deadline": 20}"#, path, modified_at), None, "a mistyped key");
    }

    #[tokio::test]
    async fn non_json_file_counts_once_unchanged() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("leave");
        let mut source = NoticeFile::new(path.clone());
        assert_eq!(source.poll().await.expect("looks"), None);

        // As if created with `> leave` and filled later.
        std::fs::write(&path, "").expect("writes");
        assert_eq!(source.poll().await.expect("looks"), None);
        std::fs::write(&path, r#"{"reason": "x"}"#).expect("writes");
        assert_eq!(source.poll().await.expect("looks").map(|n| n.cause).as_deref(), Some("x"));

        std::fs::write(&path, "bye").expect("writes");
        assert_eq!(source.poll().await.expect("looks"), None);
        assert_eq!(source.poll().await.expect("looks"), Some(default_notice(&path)));

        std::fs::remove_file(&path).expect("removes");
        assert_eq!(source.poll().await.expect("looks"), None);

        let mut source = NoticeFile::new(folder.path().to_owned());
        assert!(source.poll().await.is_err(), "a folder cannot be read");
    }
}
