//! The script of the SDK's framework estimators, and how it is called. Source: the toolkit `sagemaker-training`.

use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use api::spec::buckets::is_object;
use coordinator_core::rights::is_built_in;
use serde_json::Value;

use crate::context::Api;
use crate::error::{ApiError, Result};
use crate::packages::SETUP;
use crate::values::{OWN, text};

pub(super) struct Script {
    pub(super) argv: Vec<String>,
    /// Whether its folder is installed if that has a `setup.py`.
    pub(super) installs_source: bool,
}

/// Unpacks the script that a request names to `folder`. `is_of_aws`: whether packages take the place of the image.
pub(super) async fn unpack(
    api: &Api,
    request: &Value,
    folder: &Path,
    is_of_aws: bool,
) -> Result<Option<Script>> {
    let hyperparameters = &request["HyperParameters"];
    let (Some(program), Some(uri)) = (own(request, "program"), own(request, "submit_directory"))
    else {
        return Ok(None);
    };
    let uri = in_channel(request, &uri).unwrap_or(uri);
    if is_built_in(&uri) {
        return Ok(None);
    }
    if !is_object(&uri) && !is_of_aws {
        // The script is a part of the image, whose toolkit runs it.
        return Ok(None);
    }
    let copy = tempfile::tempdir()?;
    let archive = api.options.buckets.read(&uri, copy.path()).await?.filter(|path| path.is_file());
    let archive =
        archive.ok_or_else(|| ApiError::validation(format!("there is no object {uri}")))?;
    let unpacked = store::archive::unpack(archive, folder.to_owned()).await;
    unpacked.map_err(|error| ApiError::validation(format!("cannot unpack {uri}: {error}")))?;
    let mut argv = start(folder, &program, if is_of_aws { "python" } else { "python3" })?;
    let given = hyperparameters.as_object().into_iter().flatten();
    let is_own = |name: &str| name.starts_with(OWN) || name == "_tuning_objective_metric";
    let mut given: Vec<_> = given.filter(|(name, _)| !is_own(name)).collect();
    given.sort_by_key(|(name, _)| *name);
    for (name, value) in given {
        let dashes = if name.len() == 1 { "-" } else { "--" };
        argv.extend([format!("{dashes}{name}"), argument(value.as_str().unwrap_or_default())]);
    }
    Ok(Some(Script { argv, installs_source: !program.ends_with(".sh") }))
}

/// The hyperparameter `sagemaker_NAME`. The SDK writes its own values as JSON.
pub(super) fn own(request: &Value, name: &str) -> Option<String> {
    let value = request["HyperParameters"][format!("{OWN}{name}")].as_str()?;
    Some(serde_json::from_str::<String>(value).unwrap_or_else(|_| value.to_owned()))
}

/// The address of a file in a channel. With network isolation, the SDK passes the archive of the script in one.
fn in_channel(request: &Value, path: &str) -> Option<String> {
    let (name, file) = path.strip_prefix("/opt/ml/input/data/")?.split_once('/')?;
    let mut channels = request["InputDataConfig"].as_array()?.iter();
    let channel = channels.find(|channel| channel["ChannelName"] == name)?;
    let uri = text(&channel["DataSource"]["S3DataSource"], "S3Uri").trim_end_matches('/');
    let file = format!("/{file}");
    Some(format!("{}{file}", uri.strip_suffix(&file).unwrap_or(uri)))
}

/// The words that start a program in `folder`.
fn start(folder: &Path, program: &str, python: &str) -> io::Result<Vec<String>> {
    let words = |words: &[&str]| Ok(words.iter().map(|&word| word.to_owned()).collect());
    if program.ends_with(".sh") {
        return words(&["bash", program]);
    }
    // The user may have put links to files of this host there.
    let root = folder.canonicalize()?;
    let file = folder.join(program).canonicalize().ok();
    let Some(file) = file.filter(|file| file.starts_with(&root) && file.is_file()) else {
        return match folder.join(SETUP).symlink_metadata() {
            Ok(_) => words(&[python, "-m", program.trim_end_matches(".py")]),
            Err(_) => words(&[python, program]),
        };
    };
    let mut first = Vec::new();
    File::open(&file)?.take(4).read_to_end(&mut first)?;
    if program.ends_with(".py") || !(first.starts_with(b"#!") || first == b"\x7fELF") {
        return words(&[python, program]);
    }
    fs::set_permissions(file, Permissions::from_mode(0o755))?;
    words(&[&format!("./{program}")])
}

/// A hyperparameter in a command line, as the toolkit `sagemaker-training` writes it: the value is read as JSON, and
/// written as Python does.
pub(crate) fn argument(value: &str) -> String {
    match serde_json::from_str(value) {
        Ok(Value::Null) => String::new(),
        Ok(Value::String(text)) => text,
        Ok(Value::Object(members)) => {
            let pairs = members.iter().map(|(name, value)| match value {
                Value::String(text) => format!("{name}={text}"),
                value => format!("{name}={}", python(value)),
            });
            pairs.collect::<Vec<_>>().join(",")
        }
        Ok(read @ (Value::Bool(_) | Value::Array(_))) => python(&read),
        _ => value.to_owned(),
    }
}

fn python(value: &Value) -> String {
    let list = |values: Vec<String>| values.join(", ");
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
        Value::Array(values) => format!("[{}]", list(values.iter().map(python).collect())),
        Value::Object(members) => {
            let pair = |(name, value): (&String, &Value)| format!("'{name}': {}", python(value));
            format!("{{{}}}", list(members.iter().map(pair).collect()))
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
        let start = |program| start(folder.path(), program, "python").expect("readable").join(" ");
        write("train.py", "#!/usr/bin/python2");
        write("run", "#!/bin/sh");
        write("plain", "print(1)");
        let expected = ["python train.py", "./run", "python plain", "bash a.sh", "python a.b"];
        assert_eq!(["train.py", "run", "plain", "a.sh", "a.b"].map(start), expected);
        write(SETUP, "");
        let expected = ["python train.py", "python -m a.b", "python -m a.b", "bash a.sh"];
        assert_eq!(["train.py", "a.b", "a.b.py", "a.sh"].map(start), expected);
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
            assert_eq!(argument(value), expected, "{value}");
        }
    }
}
