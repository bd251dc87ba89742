//! What `--set` and a new name change in a command.

use api::document::unknown;
use api::spec::command::CommandSpec;
use api::{JobSpec, Name};
use coordinator_core::kinds::{options, workload};
use python::Library;

use crate::error::{Error, Result};
use crate::library;

const HYPERPARAMETERS: &str = "hyperparameters.";
const ENVIRONMENT: &str = "environment.";

/// The command that repeats `spec`, and a sentence for each change that may be meant otherwise.
pub(super) fn of_command(
    mut spec: CommandSpec,
    name: Name,
    overrides: &[String],
) -> Result<(CommandSpec, Vec<String>)> {
    if spec.request.is_some() && name == spec.name {
        let text = format!("--name {name}: the rerun of a job of SageMaker needs another name");
        return Err(Error::usage(text));
    }
    // The versions of the original are wanted.
    spec.python.iter_mut().for_each(|python| python.is_fresh = false);
    spec.image.iter_mut().for_each(|image| image.is_fresh = false);
    let mut spec = sagemaker::renamed(spec, name);
    let mut doubts = Vec::new();
    for text in overrides {
        let about =
            |what: &str| format!("--set {}: {what}", text.split('=').next().unwrap_or_default());
        doubts.extend(set(&mut spec, text).map_err(|it| Error::usage(about(&it)))?.map(about));
    }
    Ok((spec, doubts))
}

/// A job has the names of its file, although a command needs no prefix.
pub(super) fn refuse_bare(job: &JobSpec, overrides: &[String]) -> Result<()> {
    let is_bare = |text: &&String| {
        text.split_once('=').is_some_and(|(key, _)| job.hyperparameters.contains_key(key))
    };
    overrides.iter().find(is_bare).map_or(Ok(()), |text| {
        Err(Error::usage(format!("--set {text}: did you mean `{HYPERPARAMETERS}{text}`?")))
    })
}

fn set(spec: &mut CommandSpec, text: &str) -> Result<Option<&'static str>, String> {
    let (key, value) =
        text.split_once('=').ok_or("expected KEY=VALUE, such as `--set epochs=10`")?;
    let mut known = workload::parameters(spec);
    known.retain(|name, _| spec.request.is_none() || !sagemaker::is_reserved(name));
    let name = key.strip_prefix(HYPERPARAMETERS).unwrap_or(key);
    let is_variable = key.starts_with(ENVIRONMENT);
    if let Some(own) = Library::of_command(spec).filter(|_| spec.request.is_none() && !is_variable)
    {
        return library::set(own, spec, name, value).map(|()| None);
    }
    if known.contains_key(name) {
        if spec.hyperparameters.is_none() {
            return Ok(set_option(spec, name, value));
        }
        sagemaker::set_hyperparameter(spec, name, value);
        return Ok(None);
    }
    let is_variable = |name: &&str| spec.environment.contains_key(*name);
    let variable = key.strip_prefix(ENVIRONMENT).or(Some(key).filter(is_variable));
    let Some(variable) = variable.filter(|name| !name.is_empty()) else {
        let valid = Vec::from_iter(known.keys().chain(spec.environment.keys()).map(String::as_str));
        let text = unknown("option or variable", name, &valid);
        return Err(format!(
            "{text}; options are `--KEY VALUE`, `-K VALUE` and `KEY=VALUE`; `{ENVIRONMENT}NAME=VALUE` adds a variable"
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

/// Changes an option in the form in which it was written. `false` removes one that has no value. Returns a doubt: only the
/// program knows how many values an option takes.
fn set_option(spec: &mut CommandSpec, name: &str, value: &str) -> Option<&'static str> {
    let (all, former) = (options::all(&spec.argv), options::by_name(&spec.argv).remove(name)?);
    let (place, first) = (former.words.clone(), &spec.argv[former.words.start]);
    let (option, is_joined) = (first.split('=').next()?.to_owned(), first.contains('='));
    let (is_flag, has_values) = (place.len() == 1 && !is_joined, place.len() > 1);
    let is_followed = spec.argv.get(place.end).is_some_and(|next| !next.starts_with('-'))
        && all.iter().all(|other| other.words.start != place.end);
    let is_switch = |text: &str| ["true", "false"].contains(&text.to_lowercase().as_str());
    let doubt = match place.len() {
        _ if all.iter().filter(|one| one.name == name).count() > 1 => {
            Some("the command has this option several times, and only one of them changes")
        }
        3.. => Some(
            "all the numbers after the option are replaced; separate several new ones by spaces",
        ),
        _ if has_values && is_followed => {
            Some("only the first word after the option is replaced, and the next ones stay")
        }
        _ if has_values && is_switch(value) && !is_switch(&former.value) => {
            Some("the word after the option is taken for its value, and is replaced")
        }
        _ => None,
    };
    let words = match value {
        "true" if is_flag => vec![option],
        "false" if is_flag => Vec::new(),
        _ if is_joined || options::is_option(value) => vec![format!("{option}={value}")],
        _ if place.len() > 2 => {
            [option].into_iter().chain(value.split_whitespace().map(String::from)).collect()
        }
        _ => vec![option, value.to_owned()],
    };
    spec.argv.splice(place, words);
    if let Some(request) = spec.request.as_mut().filter(|_| spec.processing.is_some()) {
        let app = &mut request["AppSpecification"];
        let first = app["ContainerEntrypoint"].as_array().map_or(0, Vec::len).min(spec.argv.len());
        let parts = [
            ("ContainerEntrypoint", &spec.argv[..first]),
            ("ContainerArguments", &spec.argv[first..]),
        ];
        for (member, words) in parts {
            app.get_mut(member).into_iter().for_each(|former| *former = words.into());
        }
    }
    doubt
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changed(overrides: &str) -> Result<CommandSpec, String> {
        let line = "python t.py --lr 1 --depth=2 --lr 0.1 --fast --seed -1 rest";
        let name = |text: &str| text.parse::<Name>().expect("a name");
        let mut spec = CommandSpec::new(name("a"), line.split(' ').map(String::from).collect());
        spec.environment.insert("MODE".into(), "a".into());
        spec.secrets.insert("TOKEN".into(), "sealed".into());
        let overrides = Vec::from_iter(overrides.split(' ').map(String::from));
        Ok(of_command(spec, name("b"), &overrides).map_err(|error| error.message)?.0)
    }

    #[test]
    fn an_ambiguous_change_is_told() {
        for (line, text, expected, is_told) in [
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
            let doubt = set(&mut spec, text).expect("valid");
            assert_eq!((spec.argv, doubt.is_some()), (words(expected), is_told), "{line}");
        }
    }

    #[test]
    fn options_keep_their_form() {
        for (overrides, expected) in [
            ("lr=2 depth=a=b", "--lr 1 --depth=a=b --lr 2 --fast --seed -1 rest"),
            ("fast=false hyperparameters.seed=--x", "--lr 1 --depth=2 --lr 0.1 --seed=--x rest"),
            ("fast=true lr=false", "--lr 1 --depth=2 --lr false --fast --seed -1 rest"),
        ] {
            assert_eq!(changed(overrides).expect("valid").argv[2..].join(" "), expected);
        }
        let variables = changed("MODE=b environment.NEW=").expect("valid").environment;
        assert_eq!(serde_json::json!(variables), serde_json::json!({ "MODE": "b", "NEW": "" }));
    }

    #[test]
    fn a_key_that_matches_nothing_is_refused() {
        for (overrides, expected) in [
            ("dept=3", "did you mean `depth`?"),
            ("depth", "expected KEY=VALUE"),
            ("environment.=1", "unknown option"),
            ("environment.TOKEN=hunter2", "this is a secret"),
        ] {
            let problem = changed(overrides).expect_err("refused");
            assert!(problem.contains(expected) && !problem.contains("hunter2"), "{problem}");
        }
    }
}
