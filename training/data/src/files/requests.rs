//! Lets the algorithms that are written in Python choose their files by the same rules. They send
//! one request to `cluster dataset-files`; see `python/cohort/algorithms/dataset_files.py`.

use std::path::PathBuf;

use serde::Deserialize;
use serde_json::json;

use super::dataset_files::{Content, find_split_examples, select_split};
use super::numbering::record_missing_shards;
use super::overlap::check_test_channel;
use crate::channel::Channel;
use crate::findings::ChannelFindings;

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum FilesRequest {
    /// Lists a channel's data files.
    List { channel: String, folder: PathBuf },
    /// Selects a channel's split among some of its files, such as the images or their annotations.
    SelectSplit { channel: String, folder: PathBuf, names: Vec<PathBuf>, is_per_image: bool },
    /// See [`find_split_examples`].
    FindSplits { names: Vec<PathBuf> },
    /// Looks for a gap in the files of a channel that is divided among hosts.
    CheckNumbering { channel: String, names: Vec<PathBuf> },
    /// See [`check_test_channel`].
    CheckTest { algorithm: String, is_requested: bool, train: PathBuf, test: PathBuf },
}

/// Answers a JSON request with `{"files": […]}` or `{"error": "…"}`.
pub fn answer_files_request(request: &str) -> String {
    let request = serde_json::from_str::<FilesRequest>(request).map_err(|error| error.to_string());
    match request.and_then(answer) {
        Ok(files) => json!({ "files": files }).to_string(),
        Err(message) => json!({ "error": message }).to_string(),
    }
}

fn answer(request: FilesRequest) -> Result<Vec<String>, String> {
    let mut findings = ChannelFindings::default();
    let (channel, files) = match request {
        FilesRequest::List { channel: name, folder } => {
            // These algorithms have no `allow_skipped`, so the error below replaces the usual one.
            let channel = Channel { allow_skipped: true, ..Channel::new(&name, &folder) };
            let paths = channel.list_files(&mut findings).map_err(|error| error.to_string())?;
            let files = Vec::from_iter(paths.iter().map(|it| channel.source().relative_name(it)));
            (name, files)
        }
        FilesRequest::SelectSplit { channel: name, folder, names, is_per_image } => {
            let content = if is_per_image { Content::Images } else { Content::Rows };
            let paths = select_split(&Channel::new(&name, &folder), content, names, &mut findings)
                .map_err(|error| error.to_string())?;
            if !is_per_image {
                record_missing_shards(&paths, &[], &mut findings);
            }
            (name, Vec::from_iter(paths.iter().map(|path| path.display().to_string())))
        }
        FilesRequest::FindSplits { names } => {
            let paths = Vec::from_iter(names.iter().map(PathBuf::as_path));
            let examples = find_split_examples(&paths);
            return Ok(examples.iter().map(|path| path.display().to_string()).collect());
        }
        FilesRequest::CheckNumbering { channel, names } => {
            record_missing_shards(&names, &[], &mut findings);
            (channel, Vec::new())
        }
        FilesRequest::CheckTest { algorithm, is_requested, train, test } => {
            let train = Channel { allow_skipped: true, ..Channel::new("train", &train) };
            let test = Channel { allow_skipped: true, ..Channel::new("test", &test) };
            let result = check_test_channel(&algorithm, is_requested, &train, &test);
            return result.map(|()| Vec::new()).map_err(|error| error.to_string());
        }
    };

    match findings.first_unusable() {
        Some(problem) => Err(format!(
            "channel {channel}: {problem}: repair the data, or rename the other files to train \
             without a missing shard"
        )),
        None => Ok(files),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestFolder;

    #[test]
    fn only_folders_name_the_split_of_a_file_per_image() {
        let select = |is_per_image: bool| {
            let request = json!({ "select_split": {
                "channel": "train", "folder": "/data", "names": ["test.xml", "train.xml"],
                "is_per_image": is_per_image,
            } });
            answer_files_request(&request.to_string())
        };
        assert_eq!(select(false), r#"{"files":["train.xml"]}"#);
        assert_eq!(select(true), r#"{"files":["test.xml","train.xml"]}"#);
    }

    #[test]
    fn several_splits_are_reported_with_a_file_of_each() {
        let find = |names: &[&str]| {
            answer_files_request(&json!({ "find_splits": { "names": names } }).to_string())
        };
        assert_eq!(find(&["test-1.tar", "test-2.tar"]), r#"{"files":[]}"#);
        assert_eq!(
            find(&["train/1.tar", "train/2.tar", "val/1.tar"]),
            r#"{"files":["train/1.tar","val/1.tar"]}"#
        );
        assert_eq!(find(&["data.csv", "test.csv"]), r#"{"files":["data.csv","test.csv"]}"#);
    }

    #[test]
    fn a_table_that_cannot_be_read_is_refused() {
        let folder = TestFolder::with_files(&[("a.csv", b"1"), ("a.csv.zip", b"1")]);
        let request = json!({ "list": { "channel": "train", "folder": folder.path("") } });
        assert!(answer_files_request(&request.to_string()).starts_with(r#"{"files":["a.csv""#));

        folder.write("b.csv.bz2", b"1");
        let response = answer_files_request(&request.to_string());
        assert!(response.contains("`b.csv.bz2`: its format cannot be read"), "{response}");
    }
}
