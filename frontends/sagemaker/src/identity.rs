//! Implements enough of STS and IAM for clients to look up their identity, and for tools such as
//! Terraform to read back the roles and policies that they create. These grant and restrict nothing.

mod policies;
mod roles;

use std::collections::BTreeMap;

use api::ids::Name;
use api::protocol::command::Precondition;
use axum::extract::Request;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use client::ClientError;
use coordinator_core::kinds::alarm::name_from_title;
use coordinator_core::kinds::{Kind, RecordOf};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::context::{AWS_ACCOUNT_ID, ApiCaller, ApiContext};
use crate::error::{ApiError, Result};
use crate::topics::xml_error;

/// The role that every user has.
const DEFAULT_ROLE: &str = "cohort";
/// The changes that succeed for every user. Earlier releases stored nothing, and so accepted them
/// from viewers too.
const OPEN_OPERATIONS: [&str; 8] = [
    "AttachRolePolicy",
    "CreatePolicy",
    "CreateRole",
    "DeletePolicy",
    "DeleteRole",
    "DeleteRolePolicy",
    "DetachRolePolicy",
    "PutRolePolicy",
];
/// How often a change is tried when others change the same record.
const MAX_ATTEMPTS: usize = 50;

type Tags = BTreeMap<String, String>;

/// A request in AWS's query protocol.
struct IamCall<'a> {
    api: &'a ApiContext,
    fields: BTreeMap<String, String>,
}

pub(crate) async fn handle_request(api: &ApiContext, caller: &ApiCaller, body: &[u8]) -> Response {
    let call = IamCall { api, fields: form_urlencoded::parse(body).into_owned().collect() };
    let operation = call.operation();

    let result = match operation {
        "GetCallerIdentity" => Ok(caller_identity(caller)),
        "SimulatePrincipalPolicy" => Ok(simulate_policy(&call)),
        _ if roles::OPERATIONS.contains(&operation) => roles::handle_operation(&call).await,
        _ if policies::OPERATIONS.contains(&operation) => policies::handle_operation(&call).await,
        other => Err(ApiError::new(
            "InvalidAction",
            format!(
                "the operation `{other:.80}` is not available here, where IAM's roles and policies have no effect; \
                 to limit what someone may do, see docs/guides/teams.md"
            ),
        )),
    };

    let result = match result {
        Ok(result) => result,
        Err(error) => return (error.status, xml_error(error.kind, &error.message)).into_response(),
    };
    let request_id =
        gateway::RequestId::current().map(|request_id| request_id.to_string()).unwrap_or_default();
    let xml = format!(
        "<{operation}Response><{operation}Result>{result}</{operation}Result><ResponseMetadata>\
         <RequestId>{request_id}</RequestId></ResponseMetadata></{operation}Response>"
    );
    ([(header::CONTENT_TYPE, "text/xml")], xml).into_response()
}

/// Returns whether a request in AWS's query protocol has no signature. Clients send STS's
/// `AssumeRoleWithWebIdentity` and `AssumeRoleWithSAML` like this.
pub(crate) fn is_unsigned_call(request: &Request) -> bool {
    let is_form =
        |it: &HeaderValue| it.as_bytes().starts_with(b"application/x-www-form-urlencoded");
    request.uri().path() == "/"
        && request.method() == Method::POST
        && !request.headers().contains_key(header::AUTHORIZATION)
        && !request.headers().contains_key("x-amz-target")
        && request.headers().get(header::CONTENT_TYPE).is_some_and(is_form)
}

/// Responds in the query protocol, because its clients cannot read the errors of S3.
pub(crate) fn refuse_unsigned_call() -> Response {
    let message = "the request is not signed, and no role can be assumed here: use the keys from \
                   `cluster env`";
    (StatusCode::FORBIDDEN, xml_error("MissingAuthenticationToken", message)).into_response()
}

fn caller_identity(caller: &ApiCaller) -> String {
    let is_valid_char = |c: char| c.is_ascii_alphanumeric() || "-_.:*/+=,@".contains(c);
    let user = if caller.user.chars().all(is_valid_char) { caller.user.as_str() } else { "user" };
    format!(
        "<UserId>AROA{AWS_ACCOUNT_ID}:{user}</UserId><Account>{AWS_ACCOUNT_ID}</Account>\
         <Arn>arn:aws:sts::{AWS_ACCOUNT_ID}:assumed-role/{DEFAULT_ROLE}/{user}</Arn>"
    )
}

/// Allows every action, because no policy restricts anything.
fn simulate_policy(call: &IamCall<'_>) -> String {
    let results = call
        .list("ActionNames")
        .into_iter()
        .map(|action| element("EvalActionName", &action) + &element("EvalDecision", "allowed"));
    complete_list("EvaluationResults", results)
}

impl IamCall<'_> {
    fn operation(&self) -> &str {
        self.field("Action").unwrap_or_default()
    }

    fn field(&self, name: &str) -> Option<&str> {
        self.fields.get(name).map(String::as_str)
    }

    /// Returns a field's value, which is empty if the request lacks the field.
    fn text(&self, name: &str) -> String {
        self.field(name).unwrap_or_default().to_owned()
    }

    fn list(&self, name: &str) -> Vec<String> {
        (1..)
            .map_while(|number| self.fields.get(&format!("{name}.member.{number}")).cloned())
            .collect()
    }

    fn tags(&self) -> Tags {
        let tag = |number| {
            let key = self.field(&format!("Tags.member.{number}.Key"))?;
            Some((key.to_owned(), self.text(&format!("Tags.member.{number}.Value"))))
        };
        (1..).map_while(tag).collect()
    }

    /// Finds a role or policy. That of another project does not exist for the caller.
    async fn find<K: Kind>(&self, title: &str) -> Result<Option<RecordOf<K>>> {
        match self.api.client.record::<K>(record_name(title).as_str()).await {
            Err(ClientError::NotFound(_) | ClientError::Denied(_)) => Ok(None),
            result => Ok(Some(result?)),
        }
    }

    /// Rejects a viewer's change before anything is looked up for it.
    async fn authorize(&self) -> Result<()> {
        let operation = self.operation();
        let is_read = operation.starts_with("Get") || operation.starts_with("List");
        match &self.api.authorization {
            Some(authorization) if !is_read && !OPEN_OPERATIONS.contains(&operation) => {
                Ok(authorization.require_write_access().await?)
            }
            _ => Ok(()),
        }
    }

    /// Stores the specification that `change` derives from the current one, and adds the request's
    /// tags. Terraform changes one role with several requests at once, so conflicts are retried.
    async fn store<K: Kind>(
        &self,
        title: &str,
        change: impl Fn(Option<K::Spec>) -> Result<K::Spec>,
    ) -> Result<K::Spec> {
        for _ in 0..MAX_ATTEMPTS {
            let record = self.find::<K>(title).await?;
            let (name, precondition, current_spec) = match record {
                Some(it) => (it.name, Precondition::Revision(it.revision), Some(it.spec)),
                None => (record_name(title), Precondition::Absent, None),
            };
            let spec = change(current_spec)?;

            match self.api.client.apply::<K>(name, &spec, self.tags(), precondition).await {
                Err(ClientError::Conflict(_) | ClientError::Exists(_)) => {}
                result => return self.forgive_denial(result).map(|()| spec),
            }
        }
        Err(ApiError::new("ConcurrentModification", format!("others keep changing `{title:.128}`")))
    }

    /// Lets one of the [`OPEN_OPERATIONS`] succeed although its change was not stored.
    fn forgive_denial<T>(&self, result: Result<T, ClientError>) -> Result<()> {
        match result {
            Err(ClientError::Denied(reason)) if OPEN_OPERATIONS.contains(&self.operation()) => {
                tracing::warn!(operation = self.operation(), reason, "an IAM change is not stored");
                Ok(())
            }
            result => Ok(result.map(drop)?),
        }
    }
}

/// IAM's names are not case-sensitive.
fn record_name(title: &str) -> Name {
    name_from_title(&title.to_lowercase())
}

fn no_such_entity(entity_type: &str, name: &str) -> ApiError {
    let message = format!("The {entity_type} with name {name:.128} cannot be found.");
    ApiError { status: StatusCode::NOT_FOUND, ..ApiError::new("NoSuchEntity", message) }
}

/// Returns an entity's path, which is `/` by default.
fn path_or_root(path: &str) -> &str {
    if path.is_empty() { "/" } else { path }
}

fn element(name: &str, text: &str) -> String {
    let is_invalid_in_xml = |c: char| c.is_control() && !"\t\n\r".contains(c);
    let text = text.replace(is_invalid_in_xml, " ");
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    format!("<{name}>{text}</{name}>")
}

/// IAM returns policies percent-encoded.
fn policy_element(name: &str, policy: &str) -> String {
    element(name, &utf8_percent_encode(policy, NON_ALPHANUMERIC).to_string())
}

fn time_element(name: &str, time_ms: u64) -> String {
    let time = chrono::DateTime::from_timestamp_millis(time_ms as i64).unwrap_or_default();
    element(name, &time.to_rfc3339_opts(chrono::SecondsFormat::Secs, true))
}

/// Formats a list whose `members` are already XML.
fn list_element(name: &str, members: impl IntoIterator<Item = String>) -> String {
    let members = members.into_iter().map(|member| format!("<member>{member}</member>"));
    format!("<{name}>{}</{name}>", members.collect::<String>())
}

/// Formats the result of a `List…` operation, which always fits on one page.
fn complete_list(name: &str, members: impl IntoIterator<Item = String>) -> String {
    element("IsTruncated", "false") + &list_element(name, members)
}

fn tag_members(tags: &Tags) -> impl Iterator<Item = String> {
    tags.iter().map(|(key, value)| element("Key", key) + &element("Value", value))
}
