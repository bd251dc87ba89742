//! Who calls. Every request has credentials in its header `Authorization`. Cookies do not count, so no page in a browser
//! can act for the user of the console.

use api::TaskId;
use api::caller::{self, Front, Proof};
use api::records::DEFAULT_PROJECT;
use axum::extract::FromRequestParts;
use axum::http::header;
use axum::http::request::Parts;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use client::ClusterClient;
use coordinator_core::rights::{Action, are_on, project_of_workload};
use gate::{Gate, Pass};
use store::{Identity, Store};

use crate::MlflowOptions;
use crate::error::{Error, Result};

/// A caller whose credentials are right.
pub(crate) struct Caller {
    /// Acts as this user.
    pub(crate) client: ClusterClient,
    pub(crate) user: String,
    /// Where the artifacts are.
    pub(crate) store: Store,
    /// For artifacts, about which the leader is not asked.
    pub(crate) pass: Pass,
    /// The process of a command; absent: a program outside the cluster.
    pub(crate) task: Option<TaskId>,
}

impl FromRequestParts<MlflowOptions> for Caller {
    type Rejection = Error;

    async fn from_request_parts(head: &mut Parts, options: &MlflowOptions) -> Result<Self> {
        let (gate, path) = (Gate::of(&head.extensions)?, head.uri.path());
        // The rest of the path of an artifact would make each refusal another entry of the audit log.
        let what = format!("{} {}", head.method, Vec::from_iter(path.split('/').take(5)).join("/"));
        let at = |caller: caller::Caller| caller.at(Front::Mlflow, gate::address(&head.extensions));
        // Without `WWW-Authenticate`: a browser would ask for a password, and then add it to the requests of any page.
        let refused = |found: &str| {
            let text =
                format!("{found}: run `eval \"$(cluster env)\"` before you start the program");
            gate.refuse(&at(caller::Caller::default()), &what, &text)
        };
        let sent = head.headers.get(header::AUTHORIZATION);
        let sent = sent.ok_or_else(|| refused("The request has no credentials"))?.to_str();
        let (scheme, value) = sent.unwrap_or_default().split_once(' ').unwrap_or_default();
        let foreign = "The credentials are not those of this cluster, or a job has not sent them to its \
                       MLFLOW_TRACKING_URI";
        let (text, wrong) = match scheme.to_ascii_lowercase().as_str() {
            "bearer" => (value.trim().to_owned(), foreign),
            // MLflow prefers a password to a token.
            "basic" => (
                password(value).unwrap_or_default(),
                "The password is not one of this cluster. Remove MLFLOW_TRACKING_PASSWORD or \
                 ~/.mlflow/credentials",
            ),
            _ => (String::new(), foreign),
        };
        let identity = options.keys.accepted().iter().find_map(|key| Identity::of(key, &text));
        let (shown, task) = match (gate.identify(&text), identity) {
            (Some(shown), _) => (shown, None),
            (None, Some(identity)) => {
                gate.ready().await?;
                (of_identity(&gate, &identity), identity.task)
            }
            (None, None) => return Err(refused(wrong).into()),
        };
        let pass = gate.admit(at(shown), &what).await?;
        match head.method.is_safe() || path.contains("/search") || path.contains("/get-") {
            true => pass.allow(Action::Enter).await?,
            false => pass.allow_changes().await?,
        }
        let client = options.client.as_caller(pass.caller().clone());
        Ok(Self {
            client,
            store: options.store.clone(),
            user: pass.caller().user.clone(),
            pass,
            task,
        })
    }
}

/// Credentials that name a process are those of its job. While roles are off, it may still do everything.
fn of_identity(gate: &Gate, Identity { user, task, worker }: &Identity) -> caller::Caller {
    let named = caller::Caller::named(user);
    let Some(task) = task else { return named };
    let records = gate.records();
    if are_on(&records) {
        return caller::Caller { proof: Proof::Job(task.clone()), worker: worker.clone(), ..named };
    }
    let project = project_of_workload(&records, task.workload.as_str());
    caller::Caller {
        project: project.filter(|it| it != DEFAULT_PROJECT).unwrap_or_default(),
        ..named
    }
}

fn password(basic: &str) -> Option<String> {
    let pair = String::from_utf8(STANDARD.decode(basic.trim()).ok()?).ok()?;
    Some(pair.rsplit_once(':')?.1.to_owned())
}
