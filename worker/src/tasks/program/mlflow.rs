//! The variables with which MLflow's clients log to the run of their command.

use std::collections::BTreeMap;

use api::Secret;
use api::spec::command::CommandSpec;
use store::Identity;

use crate::tasks::surroundings::Surroundings;
use crate::tracking::enclose;

/// Who sets one of these uses another server.
const CHOICES: [&str; 3] =
    [Identity::URI_VARIABLE, Identity::TOKEN_VARIABLE, "MLFLOW_TRACKING_USERNAME"];

/// In the ARN of a tracking server of SageMaker's API, which is another name for the cluster's.
const OWN_ARN: &str = ":000000000000:mlflow-tracking-server/";
/// Tells `sdk.py` where such an ARN leads.
const URL_VARIABLE: &str = "COHORT_MLFLOW_URL";

/// They contain a secret, unless the user, or whoever has started the worker, has chosen another server. A replica is no
/// run, and has no identity with the cluster's credentials for it.
pub(super) fn variables(
    run: Option<(&Identity, &Secret)>,
    spec: &CommandSpec,
    shared: &Surroundings,
) -> BTreeMap<String, String> {
    let own = |name: &str| std::env::var(name).ok();
    if is_elsewhere(spec, own) {
        return withheld(spec, own);
    }
    let Some((identity, credentials)) = run else { return BTreeMap::new() };
    let mut variables = identity.variables(&shared.tracking_secret, &shared.tracking_url);
    for (_, own) in variables.iter_mut().filter(|it| it.0 == Identity::TOKEN_VARIABLE) {
        *own = enclose(&shared.tracking_secret, own, credentials);
    }
    // MLflow would print links to pages at that port, which has none.
    let quiet = ("MLFLOW_SUPPRESS_PRINTING_URL_TO_STDOUT", "true".to_owned());
    let url = (URL_VARIABLE, shared.tracking_url.clone());
    let arn = own_arn(spec).map(|arn| (Identity::URI_VARIABLE, arn.clone()));
    let all = variables.into_iter().chain([quiet, url]).chain(arn);
    all.map(|(name, value)| (name.to_owned(), value)).collect()
}

fn own_arn(spec: &CommandSpec) -> Option<&String> {
    let uri = spec.environment.get(Identity::URI_VARIABLE);
    uri.filter(|it| it.starts_with("arn:") && it.contains(OWN_ARN))
}

/// Whether the worker was started in a shell with the variables of `cluster env`. `own` reads its variables.
fn has_credentials(own: impl Fn(&str) -> Option<String>) -> bool {
    own(Identity::TOKEN_VARIABLE).is_some_and(|it| it.starts_with(Identity::PREFIX))
}

/// Empties the credentials that a program would inherit and send to its server. Its secrets are set later.
fn withheld(spec: &CommandSpec, own: impl Fn(&str) -> Option<String>) -> BTreeMap<String, String> {
    let name = Identity::TOKEN_VARIABLE;
    let inherits =
        spec.image.is_none() && !spec.environment.contains_key(name) && has_credentials(own);
    inherits.then(|| (name.to_owned(), String::new())).into_iter().collect()
}

fn is_elsewhere(spec: &CommandSpec, own: impl Fn(&str) -> Option<String>) -> bool {
    let inherits = spec.image.is_none() && !has_credentials(&own);
    let is_choice = |name: &&str| *name != Identity::URI_VARIABLE || own_arn(spec).is_none();
    CHOICES.into_iter().filter(is_choice).any(|name| {
        spec.environment.contains_key(name)
            || spec.secrets.contains_key(name)
            || inherits && own(name).is_some()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_choice_of_another_server_is_kept() {
        let (uri, token) = (Identity::URI_VARIABLE, Identity::TOKEN_VARIABLE);
        for (of_job, of_worker, expected) in [
            (None, vec![], false),
            (Some(uri), vec![], true),
            (Some(token), vec![], true),
            (None, vec![(uri, "http://other")], true),
            (None, vec![(uri, "http://former"), (token, "cohort-1")], false),
            (Some(uri), vec![(uri, "http://former"), (token, "cohort-1")], true),
        ] {
            let mut spec = CommandSpec::new("a".parse().expect("a name"), Vec::new());
            spec.environment.extend(of_job.map(|name| (name.to_owned(), String::new())));
            let own = BTreeMap::from_iter(of_worker);
            let found = is_elsewhere(&spec, |name| own.get(name).map(ToString::to_string));
            assert_eq!(found, expected, "{of_job:?} {own:?}");
        }
    }

    #[test]
    fn another_server_does_not_get_the_credentials_of_the_worker() {
        let (uri, token) = (Identity::URI_VARIABLE, Identity::TOKEN_VARIABLE);
        for (of_job, of_worker, expected) in
            [(uri, "cohort-1", Some("")), (uri, "of-another", None), (token, "cohort-1", None)]
        {
            let mut spec = CommandSpec::new("a".parse().expect("a name"), Vec::new());
            spec.environment.insert(of_job.to_owned(), "own".to_owned());
            let found = withheld(&spec, |_| Some(of_worker.to_owned()));
            assert_eq!(found.get(token).map(String::as_str), expected, "{of_job} {of_worker}");
        }
    }
}
