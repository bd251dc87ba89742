//! Builds the environment variables that make MLflow clients log to their command's run.

use std::collections::BTreeMap;

use api::Secret;
use api::spec::command::CommandSpec;
use store::TrackingIdentity;

use crate::tasks::context::WorkerContext;
use crate::tracking::build_program_credentials;

/// Setting any of these selects an external server.
const SERVER_OVERRIDE_VARIABLES: [&str; 3] =
    [TrackingIdentity::URI_VARIABLE, TrackingIdentity::TOKEN_VARIABLE, "MLFLOW_TRACKING_USERNAME"];

/// Appears in the ARN of a SageMaker tracking server that is an alias for the cluster's own.
const CLUSTER_ARN_MARKER: &str = ":000000000000:mlflow-tracking-server/";
/// Tells Cohort's `sdk.py` which URL an ARN with that marker stands for.
const URL_VARIABLE: &str = "COHORT_MLFLOW_URL";

/// Returns the MLflow variables, which contain a secret unless the user or the worker's operator
/// chose an external server. `run` is `None` for a replica, which has no run to log to.
pub(super) fn mlflow_variables(
    run: Option<(&TrackingIdentity, &Secret)>,
    spec: &CommandSpec,
    context: &WorkerContext,
) -> BTreeMap<String, String> {
    let worker_env = |name: &str| std::env::var(name).ok();
    if uses_external_server(spec, worker_env) {
        return mask_inherited_token(spec, worker_env);
    }

    let Some((identity, credentials)) = run else { return BTreeMap::new() };
    let mut variables = identity.env_vars(&context.tracking_secret, &context.tracking_url);
    for (_, token) in variables.iter_mut().filter(|it| it.0 == TrackingIdentity::TOKEN_VARIABLE) {
        *token = build_program_credentials(&context.tracking_secret, token, credentials);
    }

    // MLflow would print links to a web UI that this port does not serve.
    let suppress_links = ("MLFLOW_SUPPRESS_PRINTING_URL_TO_STDOUT", "true".to_owned());
    let url = (URL_VARIABLE, context.tracking_url.clone());
    let arn = cluster_arn(spec).map(|arn| (TrackingIdentity::URI_VARIABLE, arn.clone()));
    let entries = variables.into_iter().chain([suppress_links, url]).chain(arn);
    entries.map(|(name, value)| (name.to_owned(), value)).collect()
}

fn cluster_arn(spec: &CommandSpec) -> Option<&String> {
    let uri = spec.environment.get(TrackingIdentity::URI_VARIABLE);
    uri.filter(|it| it.starts_with("arn:") && it.contains(CLUSTER_ARN_MARKER))
}

/// Returns whether the worker was started in a shell with the variables from `cluster env`.
fn has_cluster_credentials(worker_env: impl Fn(&str) -> Option<String>) -> bool {
    worker_env(TrackingIdentity::TOKEN_VARIABLE)
        .is_some_and(|it| it.starts_with(TrackingIdentity::PREFIX))
}

/// Blanks the worker's token, which the process would otherwise inherit and send to the external
/// server. A token among the command's secrets still works, because secrets are applied later.
fn mask_inherited_token(
    spec: &CommandSpec,
    worker_env: impl Fn(&str) -> Option<String>,
) -> BTreeMap<String, String> {
    let name = TrackingIdentity::TOKEN_VARIABLE;
    let inherits = spec.image.is_none()
        && !spec.environment.contains_key(name)
        && has_cluster_credentials(worker_env);
    inherits.then(|| (name.to_owned(), String::new())).into_iter().collect()
}

fn uses_external_server(spec: &CommandSpec, worker_env: impl Fn(&str) -> Option<String>) -> bool {
    let inherits = spec.image.is_none() && !has_cluster_credentials(&worker_env);
    let is_override =
        |name: &&str| *name != TrackingIdentity::URI_VARIABLE || cluster_arn(spec).is_none();
    SERVER_OVERRIDE_VARIABLES.into_iter().filter(is_override).any(|name| {
        spec.environment.contains_key(name)
            || spec.secrets.contains_key(name)
            || inherits && worker_env(name).is_some()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn external_server_choice_is_respected() {
        let uri = TrackingIdentity::URI_VARIABLE;
        let token = TrackingIdentity::TOKEN_VARIABLE;
        for (job_variable, worker_variables, expected) in [
            (None, vec![], false),
            (Some(uri), vec![], true),
            (Some(token), vec![], true),
            (None, vec![(uri, "http://other")], true),
            (None, vec![(uri, "http://former"), (token, "cohort-1")], false),
            (Some(uri), vec![(uri, "http://former"), (token, "cohort-1")], true),
        ] {
            let mut spec = CommandSpec::new("a".parse().expect("a name"), Vec::new());
            spec.environment.extend(job_variable.map(|name| (name.to_owned(), String::new())));
            let worker_env = BTreeMap::from_iter(worker_variables);
            let actual =
                uses_external_server(&spec, |name| worker_env.get(name).map(ToString::to_string));
            assert_eq!(actual, expected, "{job_variable:?} {worker_env:?}");
        }
    }

    #[test]
    fn another_server_does_not_get_the_credentials_of_the_worker() {
        let uri = TrackingIdentity::URI_VARIABLE;
        let token = TrackingIdentity::TOKEN_VARIABLE;
        for (job_variable, worker_token, expected) in
            [(uri, "cohort-1", Some("")), (uri, "of-another", None), (token, "cohort-1", None)]
        {
            let mut spec = CommandSpec::new("a".parse().expect("a name"), Vec::new());
            spec.environment.insert(job_variable.to_owned(), "own".to_owned());
            let actual = mask_inherited_token(&spec, |_| Some(worker_token.to_owned()));
            assert_eq!(
                actual.get(token).map(String::as_str),
                expected,
                "{job_variable} {worker_token}"
            );
        }
    }
}
