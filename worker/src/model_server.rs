//! Reads the file in which a model names its own HTTP server. `cohort-burn` writes one.

use std::collections::BTreeMap;

use api::Name;
use api::display::truncate;
use api::spec::command::{BINARY_COPY_VARIABLE, CommandSpec};
use serde::Deserialize;
use serde::de::Error;
use store::{FileTree, Store, StoreError, TreeEntry};

/// The file's name in the model's folder.
pub const MODEL_SERVER_FILE: &str = "cohort-server.json";
/// Marks a model that lacks some of the local packages that it was trained with.
pub(crate) const MISSING_PACKAGES_FILE: &str = "cohort-missing-packages.txt";
/// The command becomes part of the model's record, which must stay small.
const MAX_FILE_BYTES: u64 = 64 << 10;
/// A parser's error can quote the file, and becomes part of the model's record.
const MAX_ERROR_CHARS: usize = 500;

#[derive(Deserialize)]
struct ServerFile {
    command: Vec<String>,
    #[serde(default)]
    environment: BTreeMap<String, String>,
}

/// Returns the serving program that a [`MODEL_SERVER_FILE`] describes.
///
/// # Errors
/// Fails if the JSON is invalid, or has no command.
pub fn parse_model_server(name: Name, json: &[u8]) -> serde_json::Result<CommandSpec> {
    let ServerFile { command, environment } = serde_json::from_slice(json)?;
    if command.is_empty() {
        return Err(Error::custom("`command` is empty; expected a program and its arguments"));
    }
    Ok(CommandSpec { sagemaker: true, environment, ..CommandSpec::new(name, command) })
}

/// Returns the server of an uploaded model, if it has one, and the reason if the model cannot be
/// served as its run intended. That is no error, so that the model is still saved.
pub(crate) async fn load_model_server(
    store: &Store,
    model_files: &FileTree,
    name: &Name,
) -> Result<(Option<Box<CommandSpec>>, Option<String>), StoreError> {
    let marker = model_files.entries.keys().find(|it| it.ends_with(MISSING_PACKAGES_FILE));
    let missing_packages =
        marker.map(|path| format!("it lacks local packages of its run, as its `{path}` explains"));
    let Some(TreeEntry::File(file)) = model_files.entries.get(MODEL_SERVER_FILE) else {
        return Ok((None, missing_packages));
    };

    let server = if file.bytes > MAX_FILE_BYTES {
        Err(Error::custom("it is larger than 64 KiB"))
    } else {
        let json = store.get_bounded(&file.key, MAX_FILE_BYTES).await?;
        parse_model_server(name.clone(), &json)
    };
    Ok(match server {
        Ok(server) => (Some(Box::new(server)), missing_packages),
        Err(error) => {
            let error = truncate(&error.to_string(), MAX_ERROR_CHARS);
            (None, Some(format!("its {MODEL_SERVER_FILE} is invalid: {error}")))
        }
    })
}

/// Makes `program`, which has the packages and variables of the run, start the model's server.
pub(crate) fn with_model_server(
    mut program: CommandSpec,
    server: Option<&CommandSpec>,
) -> Box<CommandSpec> {
    if let Some(server) = server {
        program.argv.clone_from(&server.argv);
        program.environment.extend(server.environment.clone());
    }
    // The model may have a file with the name of the binary that trained it.
    program.shell.remove(BINARY_COPY_VARIABLE);
    Box::new(program)
}

#[cfg(test)]
mod tests {
    use store::StoredFile;

    use super::*;

    #[tokio::test]
    async fn a_model_without_its_local_packages_cannot_be_served() {
        let folder = tempfile::tempdir().expect("a folder");
        let uri = format!("file://{}", folder.path().join("store").display());
        let store = Store::open(&Default::default(), &uri).expect("opens");
        let name: Name = "a".parse().expect("a name");
        let file = StoredFile { key: String::new(), bytes: 1, modified_ns: 0, mode: 0o644 };

        for (path, has_problem) in [("weights", false), (MISSING_PACKAGES_FILE, true)] {
            let mut files = FileTree::default();
            files.entries.insert(format!("folder/{path}"), TreeEntry::File(file.clone()));
            let (_, problem) = load_model_server(&store, &files, &name).await.expect("read");
            assert_eq!(problem.is_some_and(|it| it.contains("local packages")), has_problem);
        }
    }
}
