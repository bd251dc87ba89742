//! Applies `--set` overrides and a new name to a command (a workload that runs a user's program).

use api::document::unknown_name_message;
use api::spec::command::CommandSpec;
use api::{JobSpec, Name};
use coordinator_core::kinds::{options, workload};
use python::LibraryAlgorithm;

use crate::error::{RequestError, Result};
use crate::library;

const HYPERPARAMETER_PREFIX: &str = "hyperparameters.";
const ENVIRONMENT_PREFIX: &str = "environment.";

/// Returns the command that reruns `spec`, and a warning for each ambiguous override.
pub(super) fn apply_to_command(
    mut spec: CommandSpec,
    name: Name,
    overrides: &[String],
) -> Result<(CommandSpec, Vec<String>)> {
    if spec.request.is_some() && name == spec.name {
        let message = format!("--name {name}: a rerun of a SageMaker job needs a different name");
        return Err(RequestError::usage(message));
    }

    // Reuse the original's package and image versions.
    spec.python.iter_mut().for_each(|python| python.force_reinstall = false);
    spec.image.iter_mut().for_each(|image| image.always_pull = false);
    let mut spec = sagemaker::rename_command(spec, name);

    let mut warnings = Vec::new();
    for text in overrides {
        let with_context = |message: &str| {
            format!("--set {}: {message}", text.split('=').next().unwrap_or_default())
        };
        warnings.extend(
            apply_override(&mut spec, text)
                .map_err(|it| RequestError::usage(with_context(&it)))?
                .map(with_context),
        );
    }
    Ok((spec, warnings))
}

/// Rejects overrides that name a hyperparameter without the `hyperparameters.` prefix. The prefix
/// is optional for commands, but a job's overrides must use the job file's full keys.
pub(super) fn reject_unprefixed_keys(job: &JobSpec, overrides: &[String]) -> Result<()> {
    let is_unprefixed = |text: &&String| {
        text.split_once('=').is_some_and(|(key, _)| job.hyperparameters.contains_key(key))
    };
    overrides.iter().find(is_unprefixed).map_or(Ok(()), |text| {
        Err(RequestError::usage(format!(
            "--set {text}: did you mean `{HYPERPARAMETER_PREFIX}{text}`?"
        )))
    })
}

/// Applies one `KEY=VALUE` override. Returns a warning if it is ambiguous.
fn apply_override(spec: &mut CommandSpec, text: &str) -> Result<Option<&'static str>, String> {
    let (key, value) =
        text.split_once('=').ok_or("expected KEY=VALUE, such as `--set epochs=10`")?;
    let mut parameters = workload::command_parameters(spec);
    parameters
        .retain(|name, _| spec.request.is_none() || !sagemaker::is_reserved_hyperparameter(name));
    let name = key.strip_prefix(HYPERPARAMETER_PREFIX).unwrap_or(key);
    let has_environment_prefix = key.starts_with(ENVIRONMENT_PREFIX);

    if let Some(algorithm_library) = LibraryAlgorithm::from_command(spec)
        .filter(|_| spec.request.is_none() && !has_environment_prefix)
    {
        return library::set_hyperparameter(algorithm_library, spec, name, value).map(|()| None);
    }

    if parameters.contains_key(name) {
        if spec.hyperparameters.is_none() {
            return Ok(set_option(spec, name, value));
        }
        sagemaker::set_hyperparameter(spec, name, value);
        return Ok(None);
    }

    let is_existing_variable = |name: &&str| spec.environment.contains_key(*name);
    let variable = key.strip_prefix(ENVIRONMENT_PREFIX).or(Some(key).filter(is_existing_variable));
    let Some(variable) = variable.filter(|name| !name.is_empty()) else {
        let valid_keys =
            Vec::from_iter(parameters.keys().chain(spec.environment.keys()).map(String::as_str));
        let message = unknown_name_message("option or variable", name, &valid_keys);
        return Err(format!(
            "{message}; options are `--KEY VALUE`, `-K VALUE` and `KEY=VALUE`; `{ENVIRONMENT_PREFIX}NAME=VALUE` adds a variable"
        ));
    };
    if spec.secrets.contains_key(variable) {
        return Err("this is a secret, and `--set` would record it in plain text".into());
    }

    spec.environment.insert(variable.to_owned(), value.to_owned());
    if let Some(request) = &mut spec.request {
        request["Environment"][variable] = value.into();
    }
    Ok(None)
}

/// Changes an option, preserving how it was written. `false` removes a flag. Returns a warning if
/// the change is ambiguous, since only the user's program knows how many values an option takes.
fn set_option(spec: &mut CommandSpec, name: &str, value: &str) -> Option<&'static str> {
    let all_options = options::parse_parameters(&spec.argv);
    let current_option = options::by_name(&spec.argv).remove(name)?;
    let word_range = current_option.argv_range.clone();
    let first_word = &spec.argv[current_option.argv_range.start];
    let option = first_word.split('=').next()?.to_owned();
    let uses_equals = first_word.contains('=');
    let is_flag = word_range.len() == 1 && !uses_equals;
    let has_values = word_range.len() > 1;
    let is_followed_by_positional =
        spec.argv.get(word_range.end).is_some_and(|next| !next.starts_with('-'))
            && all_options.iter().all(|other| other.argv_range.start != word_range.end);
    let is_boolean = |text: &str| ["true", "false"].contains(&text.to_lowercase().as_str());

    let warning = match word_range.len() {
        _ if all_options.iter().filter(|candidate| candidate.name == name).count() > 1 => {
            Some("the command has this option several times, and only one of them changes")
        }
        3.. => Some(
            "all the numbers after the option are replaced; separate several new ones by spaces",
        ),
        _ if has_values && is_followed_by_positional => {
            Some("only the first word after the option is replaced, and the rest are kept")
        }
        _ if has_values && is_boolean(value) && !is_boolean(&current_option.value) => {
            Some("the word after the option is treated as its value, and is replaced")
        }
        _ => None,
    };

    let words = match value {
        "true" if is_flag => vec![option],
        "false" if is_flag => Vec::new(),
        _ if uses_equals || options::is_option(value) => vec![format!("{option}={value}")],
        _ if word_range.len() > 2 => {
            [option].into_iter().chain(value.split_whitespace().map(String::from)).collect()
        }
        _ => vec![option, value.to_owned()],
    };
    spec.argv.splice(word_range, words);

    if let Some(request) = spec.request.as_mut().filter(|_| spec.processing.is_some()) {
        let app = &mut request["AppSpecification"];
        let entrypoint_len =
            app["ContainerEntrypoint"].as_array().map_or(0, Vec::len).min(spec.argv.len());
        let parts = [
            ("ContainerEntrypoint", &spec.argv[..entrypoint_len]),
            ("ContainerArguments", &spec.argv[entrypoint_len..]),
        ];
        for (member, words) in parts {
            app.get_mut(member).into_iter().for_each(|slot| *slot = words.into());
        }
    }
    warning
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apply_overrides(overrides: &str) -> Result<CommandSpec, String> {
        let line = "python t.py --lr 1 --depth=2 --lr 0.1 --fast --seed -1 rest";
        let name = |text: &str| text.parse::<Name>().expect("a name");
        let mut spec = CommandSpec::new(name("a"), line.split(' ').map(String::from).collect());
        spec.environment.insert("MODE".into(), "a".into());
        spec.secrets.insert("TOKEN".into(), "sealed".into());
        let overrides = Vec::from_iter(overrides.split(' ').map(String::from));
        Ok(apply_to_command(spec, name("b"), &overrides).map_err(|error| error.message)?.0)
    }

    #[test]
    fn ambiguous_override_produces_a_warning() {
        for (line, text, expected, expects_warning) in [
            ("t --layers 64 32 -v", "layers=128", "t --layers 128 -v", true),
            ("t --layers 64 32", "layers=1 2 3", "t --layers 1 2 3", true),
            ("t --tags a b", "tags=c", "t --tags c b", true),
            ("t --tag a --tag b", "tag=c", "t --tag a --tag c", true),
            ("t --fast data.csv", "fast=false", "t --fast false", true),
            ("t -b 4 +lr=0.1", "b=8", "t -b 8 +lr=0.1", false),
            ("t -b 4 +lr=0.1", "lr=1", "t -b 4 +lr=1", false),
        ] {
            let words = |line: &str| Vec::from_iter(line.split(' ').map(String::from));
            let mut spec = CommandSpec::new("a".parse().expect("a name"), words(line));
            let warning = apply_override(&mut spec, text).expect("valid");
            assert_eq!(
                (spec.argv, warning.is_some()),
                (words(expected), expects_warning),
                "{line}"
            );
        }
    }

    #[test]
    fn options_keep_their_form() {
        for (overrides, expected) in [
            ("lr=2 depth=a=b", "--lr 1 --depth=a=b --lr 2 --fast --seed -1 rest"),
            ("fast=false hyperparameters.seed=--x", "--lr 1 --depth=2 --lr 0.1 --seed=--x rest"),
            ("fast=true lr=false", "--lr 1 --depth=2 --lr false --fast --seed -1 rest"),
        ] {
            assert_eq!(apply_overrides(overrides).expect("valid").argv[2..].join(" "), expected);
        }

        let variables = apply_overrides("MODE=b environment.NEW=").expect("valid").environment;
        assert_eq!(serde_json::json!(variables), serde_json::json!({ "MODE": "b", "NEW": "" }));
    }

    #[test]
    fn unknown_key_is_rejected() {
        for (overrides, expected) in [
            ("dept=3", "did you mean `depth`?"),
            ("depth", "expected KEY=VALUE"),
            ("environment.=1", "unknown option"),
            ("environment.TOKEN=hunter2", "this is a secret"),
        ] {
            let error = apply_overrides(overrides).expect_err("refused");
            assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
        }
    }
}
