//! Unpacks the training script of an SDK framework estimator and builds its command line. Source:
//! the `sagemaker-training` toolkit.

use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use api::spec::buckets::is_object_uri;
use coordinator_core::permissions::is_built_in;
use serde_json::Value;

use crate::context::ApiContext;
use crate::error::{ApiError, Result};
use crate::packages::SETUP_FILE;
use crate::values::{RESERVED_HYPERPARAMETER_PREFIX, get_str};

pub(super) struct TrainingScript {
    pub(super) argv: Vec<String>,
    /// Whether the script's folder is installed as a package if it has a `setup.py`.
    pub(super) installs_source: bool,
}

/// Unpacks the request's script into `folder`. `is_aws_image` means that a Python environment
/// replaces the image.
pub(super) async fn unpack(
    api: &ApiContext,
    request: &Value,
    folder: &Path,
    is_aws_image: bool,
) -> Result<Option<TrainingScript>> {
    let hyperparameters = &request["HyperParameters"];
    let (Some(program), Some(uri)) = (
        reserved_hyperparameter(request, "program"),
        reserved_hyperparameter(request, "submit_directory"),
    ) else {
        return Ok(None);
    };

    let uri = resolve_channel_path(request, &uri).unwrap_or(uri);
    if is_built_in(&uri) {
        return Ok(None);
    }
    if !is_object_uri(&uri) && !is_aws_image {
        // The script is inside the image, whose own toolkit runs it.
        return Ok(None);
    }

    let download_dir = tempfile::tempdir()?;
    let archive = api
        .options
        .buckets
        .materialize(&uri, download_dir.path())
        .await?
        .filter(|path| path.is_file());
    let archive =
        archive.ok_or_else(|| ApiError::validation(format!("there is no object {uri}")))?;
    let unpack_result = store::archive::unpack(archive, folder.to_owned()).await;
    unpack_result.map_err(|error| ApiError::validation(format!("cannot unpack {uri}: {error}")))?;

    let mut argv = launch_argv(folder, &program, if is_aws_image { "python" } else { "python3" })?;
    let user_parameters = hyperparameters.as_object().into_iter().flatten();
    let is_reserved = |name: &str| {
        name.starts_with(RESERVED_HYPERPARAMETER_PREFIX) || name == "_tuning_objective_metric"
    };
    let mut user_parameters: Vec<_> =
        user_parameters.filter(|(name, _)| !is_reserved(name)).collect();
    user_parameters.sort_by_key(|(name, _)| *name);
    for (name, value) in user_parameters {
        let dashes = if name.len() == 1 { "-" } else { "--" };
        argv.extend([
            format!("{dashes}{name}"),
            format_argument(value.as_str().unwrap_or_default()),
        ]);
    }

    Ok(Some(TrainingScript { argv, installs_source: !program.ends_with(".sh") }))
}

/// Reads the hyperparameter `sagemaker_NAME`, which the SDK JSON-encodes.
pub(super) fn reserved_hyperparameter(request: &Value, name: &str) -> Option<String> {
    let value =
        request["HyperParameters"][format!("{RESERVED_HYPERPARAMETER_PREFIX}{name}")].as_str()?;
    Some(serde_json::from_str::<String>(value).unwrap_or_else(|_| value.to_owned()))
}

/// Maps a path inside an input channel to its S3 URI. With network isolation, the SDK passes the
/// script archive as a channel.
fn resolve_channel_path(request: &Value, path: &str) -> Option<String> {
    let (name, file) = path.strip_prefix("/opt/ml/input/data/")?.split_once('/')?;
    let mut channels = request["InputDataConfig"].as_array()?.iter();
    let channel = channels.find(|channel| channel["ChannelName"] == name)?;
    let uri = get_str(&channel["DataSource"]["S3DataSource"], "S3Uri").trim_end_matches('/');
    let file = format!("/{file}");
    Some(format!("{}{file}", uri.strip_suffix(&file).unwrap_or(uri)))
}

/// Returns the command line that runs `program` in `folder`.
fn launch_argv(folder: &Path, program: &str, python: &str) -> io::Result<Vec<String>> {
    let to_argv = |args: &[&str]| Ok(args.iter().map(|&arg| arg.to_owned()).collect());
    if program.ends_with(".sh") {
        return to_argv(&["bash", program]);
    }

    // Resolve symlinks, which could point to other files on this host.
    let root = folder.canonicalize()?;
    let file = folder.join(program).canonicalize().ok();
    let Some(file) = file.filter(|file| file.starts_with(&root) && file.is_file()) else {
        // AWS's XGBoost and scikit-learn images also take a module's name, such as `train`.
        let exists = |name: &str| folder.join(name).symlink_metadata().is_ok();
        return match exists(SETUP_FILE) || exists(&format!("{program}.py")) {
            true => to_argv(&[python, "-m", program.trim_end_matches(".py")]),
            false => to_argv(&[python, program]),
        };
    };

    let mut magic_bytes = Vec::new();
    File::open(&file)?.take(4).read_to_end(&mut magic_bytes)?;
    if program.ends_with(".py") || !(magic_bytes.starts_with(b"#!") || magic_bytes == b"\x7fELF") {
        return to_argv(&[python, program]);
    }

    fs::set_permissions(file, Permissions::from_mode(0o755))?;
    to_argv(&[&format!("./{program}")])
}

/// Formats a hyperparameter for the command line as the `sagemaker-training` toolkit does: parses
/// it as JSON, then prints it in Python syntax.
pub(crate) fn format_argument(value: &str) -> String {
    match serde_json::from_str(value) {
        Ok(Value::Null) => String::new(),
        Ok(Value::String(text)) => text,
        Ok(Value::Object(fields)) => {
            let pairs = fields.iter().map(|(name, value)| match value {
                Value::String(text) => format!("{name}={text}"),
                value => format!("{name}={}", python_repr(value)),
            });
            pairs.collect::<Vec<_>>().join(",")
        }
        Ok(parsed_value @ (Value::Bool(_) | Value::Array(_))) => python_repr(&parsed_value),
        _ => value.to_owned(),
    }
}

fn python_repr(value: &Value) -> String {
    let join_items = |values: Vec<String>| values.join(", ");
    match value {
        Value::Null => "None".into(),
        Value::Bool(true) => "True".into(),
        Value::Bool(false) => "False".into(),
        Value::Number(number) => number.to_string(),
        Value::String(text) => {
            let quote = if text.contains('\'') && !text.contains('"') { "\"" } else { "'" };
            let text = text.replace('\\', r"\\").replace(quote, &format!("\\{quote}"));
            let text = text.replace('\n', r"\n").replace('\r', r"\r").replace('\t', r"\t");
            format!("{quote}{text}{quote}")
        }
        Value::Array(values) => {
            format!("[{}]", join_items(values.iter().map(python_repr).collect()))
        }
        Value::Object(fields) => {
            let format_pair =
                |(name, value): (&String, &Value)| format!("'{name}': {}", python_repr(value));
            format!("{{{}}}", join_items(fields.iter().map(format_pair).collect()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_is_started_as_the_toolkit_does() {
        let folder = tempfile::tempdir().expect("a folder");
        let write = |name: &str, text| fs::write(folder.path().join(name), text).expect("written");
        let command_line =
            |program| launch_argv(folder.path(), program, "python").expect("readable").join(" ");

        write("train.py", "#!/usr/bin/python2");
        write("run", "#!/bin/sh");
        write("plain", "print(1)");
        let expected = ["python train.py", "./run", "python plain", "bash a.sh", "python a.b"];
        assert_eq!(["train.py", "run", "plain", "a.sh", "a.b"].map(command_line), expected);

        assert_eq!(command_line("train"), "python -m train");

        write(SETUP_FILE, "");
        let expected = ["python train.py", "python -m a.b", "python -m a.b", "bash a.sh"];
        assert_eq!(["train.py", "a.b", "a.b.py", "a.sh"].map(command_line), expected);
    }

    #[test]
    fn hyperparameters_are_written_as_the_toolkit_does() {
        for (value, expected) in [
            ("0.10", "0.10"),
            ("text", "text"),
            ("\"text\"", "text"),
            ("true", "True"),
            ("null", ""),
            (r#"["a", 1]"#, "['a', 1]"),
            (r#"["it's", "a\nb"]"#, r#"["it's", 'a\nb']"#),
            (r#"{"a": 1, "b": "x"}"#, "a=1,b=x"),
        ] {
            assert_eq!(format_argument(value), expected, "{value}");
        }
    }
}
