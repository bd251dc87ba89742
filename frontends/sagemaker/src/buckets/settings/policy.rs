//! Reviews bucket policies. The cluster never evaluates a policy, so it accepts only statements that
//! are true without one.

use s3s::{S3Result, s3_error};
use serde_json::Value;

use super::review::{Review, refusal};
use crate::context::AWS_ACCOUNT_ID;

/// S3's limit.
const MAX_POLICY_BYTES: usize = 20 << 10;

pub(super) fn review(request: &Review<'_>) -> S3Result<Vec<u8>> {
    check(request.body, request.requires_tls)?;
    Ok(request.body.to_vec())
}

fn check(text: &[u8], requires_tls: bool) -> S3Result<()> {
    if text.len() > MAX_POLICY_BYTES {
        let bytes = text.len();
        return Err(s3_error!(
            MalformedPolicy,
            "the policy has {bytes} bytes, expected at most {MAX_POLICY_BYTES}"
        ));
    }

    let policy: Value = serde_json::from_slice(text)
        .map_err(|error| s3_error!(MalformedPolicy, "the policy is not JSON: {error}"))?;
    let statements = one_or_many(&policy["Statement"]);
    if statements.is_empty() {
        return Err(s3_error!(MalformedPolicy, "the policy has no `Statement`"));
    }

    for (statement, number) in statements.iter().zip(1..) {
        let problem = match statement["Effect"].as_str() {
            Some("Allow") if allows_only_the_cluster(statement) => continue,
            Some("Allow") => {
                "allows access to others than AWS's services and this cluster's account, which \
                 they would not get: give users a role with `cluster user set`, or share a \
                 presigned URL"
            }
            Some("Deny") if denies_only_plain_http(statement) && requires_tls => continue,
            Some("Deny") if denies_only_plain_http(statement) => {
                "denies requests without TLS, which would still be accepted: remove it, or use a \
                 cluster that has TLS and a folder as its store"
            }
            Some("Deny") => {
                "denies access, which would not be enforced: remove it, and limit access with \
                 projects and roles; see docs/guides/teams.md"
            }
            _ => {
                return Err(s3_error!(
                    MalformedPolicy,
                    "statement {number} of the policy needs the `Effect` Allow or Deny"
                ));
            }
        };
        return Err(refusal(&format!(
            "bucket policies are not evaluated here, and statement {number} {problem}"
        )));
    }
    Ok(())
}

/// Policies may write a list of one element as that element.
fn one_or_many(value: &Value) -> &[Value] {
    match value {
        Value::Null => &[],
        Value::Array(elements) => elements,
        element => std::slice::from_ref(element),
    }
}

/// Returns whether every principal is a service or belongs to the cluster's account. Both stand for
/// the jobs and users of the bucket's project, which already have access.
fn allows_only_the_cluster(statement: &Value) -> bool {
    let is_own_account = |principal: &Value| {
        let name = principal.as_str().unwrap_or_default();
        name == AWS_ACCOUNT_ID || name.split(':').nth(4) == Some(AWS_ACCOUNT_ID)
    };
    let is_inside_cluster =
        |(principal_type, names): (&String, &Value)| match principal_type.as_str() {
            "Service" => true,
            "AWS" => one_or_many(names).iter().all(is_own_account),
            _ => false,
        };

    statement["NotPrincipal"].is_null()
        && statement["Principal"].as_object().is_some_and(|it| it.iter().all(is_inside_cluster))
}

/// Returns whether the statement can match only requests without TLS. A statement matches if all
/// of its conditions do, so other conditions make no difference.
fn denies_only_plain_http(statement: &Value) -> bool {
    match one_or_many(&statement["Condition"]["Bool"]["aws:SecureTransport"]) {
        [value] => *value == false || value == "false",
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_statements_that_are_already_true_are_accepted() {
        let allow = |principal: Value| json!({ "Effect": "Allow", "Principal": principal });
        let deny_if_tls_is = |value: Value| {
            let condition = json!({ "Bool": { "aws:SecureTransport": value } });
            json!({ "Effect": "Deny", "Principal": "*", "Condition": condition })
        };
        let service = allow(json!({ "Service": "sagemaker.amazonaws.com" }));
        let own_role = "arn:aws:iam::000000000000:role/a";

        // Each statement, and whether it is accepted without and with TLS.
        for (statement, expected) in [
            (service.clone(), [true, true]),
            (allow(json!({ "AWS": [own_role, "000000000000"] })), [true, true]),
            (allow(json!({ "AWS": [own_role, "arn:aws:iam::123456789012:root"] })), [false, false]),
            (allow(json!({ "AWS": "*" })), [false, false]),
            (allow(json!("*")), [false, false]),
            (json!({ "Effect": "Allow", "NotPrincipal": { "AWS": own_role } }), [false, false]),
            (json!([service, { "Effect": "Deny", "Principal": "*" }]), [false, false]),
            (deny_if_tls_is(json!("false")), [false, true]),
            (deny_if_tls_is(json!([false])), [false, true]),
            (deny_if_tls_is(json!(["false", "true"])), [false, false]),
            (json!({ "Effect": "deny" }), [false, false]),
            (json!([]), [false, false]),
        ] {
            let policy = json!({ "Statement": statement }).to_string();
            let accepted = [false, true].map(|has_tls| check(policy.as_bytes(), has_tls).is_ok());
            assert_eq!(accepted, expected, "{policy}");
        }
    }
}
