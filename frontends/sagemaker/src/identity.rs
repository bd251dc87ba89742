//! Implements enough of STS and IAM for SageMaker clients to look up their identity. IAM roles have
//! no effect here, so they are not stored, and a lookup succeeds for any role name.

use std::collections::BTreeMap;

use axum::http::header;
use axum::response::{IntoResponse, Response};
use percent_encoding::percent_decode_str;

use crate::context::{AWS_ACCOUNT_ID, ApiCaller};

/// The role that every user has.
const ROLE_NAME: &str = "cohort";

pub(crate) fn handle_request(caller: &ApiCaller, body: &[u8]) -> Response {
    let form = String::from_utf8_lossy(body);
    let decode =
        |text: &str| percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned();
    let fields: BTreeMap<String, String> = form
        .split('&')
        .filter_map(|pair| pair.split_once('='))
        .map(|(name, value)| (decode(name), decode(value)))
        .collect();

    let action = fields.get("Action").map(String::as_str).unwrap_or_default();
    let user = if is_xml_safe_name(&caller.user) { caller.user.as_str() } else { "user" };
    let name_or_default = |field: &str| {
        fields.get(field).filter(|it| is_xml_safe_name(it)).map_or(ROLE_NAME, String::as_str)
    };
    let role_xml = |name: &str| {
        format!(
            "<Role><Path>/</Path><RoleName>{name}</RoleName><RoleId>AROA{AWS_ACCOUNT_ID}</RoleId>\
             <Arn>arn:aws:iam::{AWS_ACCOUNT_ID}:role/{name}</Arn><CreateDate>2026-01-01T00:00:00Z</CreateDate>\
             <AssumeRolePolicyDocument>{TRUST_POLICY}</AssumeRolePolicyDocument></Role>"
        )
    };

    let result = match action {
        "GetCallerIdentity" => format!(
            "<UserId>AROA{AWS_ACCOUNT_ID}:{user}</UserId><Account>{AWS_ACCOUNT_ID}</Account>\
             <Arn>arn:aws:sts::{AWS_ACCOUNT_ID}:assumed-role/{ROLE_NAME}/{user}</Arn>"
        ),
        "GetRole" | "CreateRole" => role_xml(name_or_default("RoleName")),
        "CreatePolicy" => format!(
            "<Policy><PolicyName>{0}</PolicyName><Arn>arn:aws:iam::{AWS_ACCOUNT_ID}:policy/{0}</Arn></Policy>",
            name_or_default("PolicyName")
        ),
        "ListAttachedRolePolicies" => "<IsTruncated>false</IsTruncated><AttachedPolicies/>".into(),
        "AttachRolePolicy" | "DetachRolePolicy" | "PutRolePolicy" | "DeleteRolePolicy"
        | "DeleteRole" | "DeletePolicy" => String::new(),
        "SimulatePrincipalPolicy" => {
            let actions = fields.iter().filter(|(name, _)| name.starts_with("ActionNames.member."));
            let evaluation_results = actions.filter(|(_, action)| is_xml_safe_name(action)).map(|(_, action)| {
                format!(
                    "<member><EvalActionName>{action}</EvalActionName><EvalDecision>allowed</EvalDecision></member>"
                )
            });
            format!(
                "<IsTruncated>false</IsTruncated><EvaluationResults>{}</EvaluationResults>",
                evaluation_results.collect::<String>()
            )
        }
        other => {
            let message = format!(
                "the operation `{other:.80}` is not available here, where IAM's roles and policies have no effect; \
                 to limit what someone may do, see docs/guides/teams.md"
            );
            return crate::topics::xml_error("InvalidAction", &message);
        }
    };

    let request_id =
        gateway::RequestId::current().map(|request_id| request_id.to_string()).unwrap_or_default();
    let xml = format!(
        "<{action}Response><{action}Result>{result}</{action}Result><ResponseMetadata><RequestId>{request_id}</RequestId>\
         </ResponseMetadata></{action}Response>"
    );
    ([(header::CONTENT_TYPE, "text/xml")], xml).into_response()
}

/// `{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Principal":{"Service":"sagemaker.amazonaws.com"},
/// "Action":"sts:AssumeRole"}]}`, percent-encoded.
const TRUST_POLICY: &str = "%7B%22Version%22%3A%222012-10-17%22%2C%22Statement%22%3A%5B%7B%22Effect%22%3A%22Allow%22%2C\
    %22Principal%22%3A%7B%22Service%22%3A%22sagemaker.amazonaws.com%22%7D%2C%22Action%22%3A%22sts%3AAssumeRole%22%7D%5D%7D";

/// Returns whether `text` is a name that needs no escaping in XML.
fn is_xml_safe_name(text: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:*/+=,@".contains(c))
}
