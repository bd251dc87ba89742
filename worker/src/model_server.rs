//! Reads the file in which a model names its own HTTP server. `cohort-burn` writes one.

use std::collections::BTreeMap;

use api::Name;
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

/// Returns the server of an uploaded model, if it has one. If the model cannot be served as its
/// run intended, the reason goes to `report_problem`, so that the model is still saved.
pub(crate) async fn load_model_server(
    store: &Store,
    model_files: &FileTree,
    name: &Name,
    mut report_problem: impl FnMut(String),
) -> Result<Option<Box<CommandSpec>>, StoreError> {
    if let Some(path) = model_files.entries.keys().find(|it| it.ends_with(MISSING_PACKAGES_FILE)) {
        report_problem(format!("the model lacks local packages of its run: its `{path}` says why"));
    }

    let Some(TreeEntry::File(file)) = model_files.entries.get(MODEL_SERVER_FILE) else {
        return Ok(None);
    };

    let server = if file.bytes > MAX_FILE_BYTES {
        Err(Error::custom("it is larger than 64 KiB"))
    } else {
        let json = store.get_bounded(&file.key, MAX_FILE_BYTES).await?;
        parse_model_server(name.clone(), &json)
    };
    if let Err(error) = &server {
        report_problem(format!("the model's {MODEL_SERVER_FILE} is invalid: {error}"));
    }
    Ok(server.ok().map(Box::new))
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
