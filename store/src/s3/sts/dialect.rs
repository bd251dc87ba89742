//! Adapts a session policy to the server that enforces it.
//!
//! Sources: the AWS documentation on ARNs, on SSE-KMS, and on the `kms:ViaService` condition key.

use api::config::S3Section;
use serde_json::{Value, json};

use super::MAX_POLICY_BYTES;
use crate::s3::targets_aws;

/// The kind of server that reads a session policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PolicyDialect {
    /// AWS itself.
    Aws {
        /// The second field of every ARN, such as `aws`, `aws-cn` or `aws-us-gov`.
        partition: String,
    },
    /// Another server, such as MinIO, which may reject AWS's KMS actions.
    Compatible,
}

impl PolicyDialect {
    /// Returns the dialect of the store's server.
    pub fn from_config(config: &S3Section) -> Self {
        if targets_aws(config) { Self::for_aws_role(&config.role) } else { Self::Compatible }
    }

    /// A role can only access buckets in its own partition.
    fn for_aws_role(role_arn: &str) -> Self {
        let partition = role_arn.split(':').nth(1).unwrap_or("aws");
        Self::Aws { partition: partition.to_owned() }
    }

    /// Returns whether the server accepts all of a [`session_policy`](super::session_policy).
    pub fn has_room_for(&self, policy: &Value) -> bool {
        self.encode_with(policy, self.kms_statement()).len() <= MAX_POLICY_BYTES
    }

    /// Returns the text to send. If it would be too long, the KMS permissions are left out, because
    /// most buckets do not need them.
    pub(super) fn encode(&self, policy: &Value) -> String {
        let mut kms_statement = self.kms_statement();
        if kms_statement.is_some() && !self.has_room_for(policy) {
            tracing::warn!(
                "a task cannot use buckets that have a KMS key: its project has too many buckets"
            );
            kms_statement = None;
        }
        self.encode_with(policy, kms_statement)
    }

    fn encode_with(&self, policy: &Value, kms_statement: Option<Value>) -> String {
        let mut policy = policy.clone();
        if let Self::Aws { partition } = self
            && let Some(statements) = policy["Statement"].as_array_mut()
        {
            for statement in statements.iter_mut() {
                set_partition(&mut statement["Resource"], partition);
            }
            statements.extend(kms_statement);
        }
        policy.to_string()
    }

    /// Lets S3 use the role's KMS keys for the session, which cannot call KMS itself. The other
    /// statements therefore still decide which objects it can decrypt.
    ///
    /// The keys' ARNs are not known, and each bucket may be in another region. A condition on the
    /// encryption context would only repeat every resource, and halve the room for buckets.
    fn kms_statement(&self) -> Option<Value> {
        let statement = json!({
            "Effect": "Allow",
            "Action": ["kms:Decrypt", "kms:GenerateDataKey"],
            "Resource": "*",
            // The last wildcard also admits China's domain.
            "Condition": { "StringLike": { "kms:ViaService": "s3.*.amazonaws.com*" } },
        });
        matches!(self, Self::Aws { .. }).then_some(statement)
    }
}

/// Moves an ARN or a list of ARNs from the `aws` partition to another one.
fn set_partition(resource: &mut Value, partition: &str) {
    match resource {
        Value::Array(arns) => arns.iter_mut().for_each(|arn| set_partition(arn, partition)),
        Value::String(arn) => *arn = arn.replacen("arn:aws:", &format!("arn:{partition}:"), 1),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use api::protocol::tenant::AccessScope;

    use super::*;
    use crate::s3::sts::session_policy;

    fn policy_for_folder(name: &str) -> Value {
        session_policy(&AccessScope::default(), "s3://b/c", &[(format!("{name}/"), true)], &[])
    }

    #[test]
    fn aws_gets_the_partition_of_the_role_and_kms_permissions() {
        for partition in ["aws", "aws-cn", "aws-us-gov"] {
            let dialect = PolicyDialect::for_aws_role(&format!("arn:{partition}:iam::1:role/r"));
            let text = dialect.encode(&policy_for_folder("jobs"));
            let policy: Value = serde_json::from_str(&text).expect("JSON");

            let statements = &policy["Statement"];
            assert_eq!(statements[0]["Resource"][0], format!("arn:{partition}:s3:::b/c/jobs/*"));
            assert_eq!(statements[1]["Resource"], format!("arn:{partition}:s3:::b"));
            assert_eq!(statements[2]["Action"], json!(["kms:Decrypt", "kms:GenerateDataKey"]));
            assert!(statements[2]["Condition"]["StringLike"]["kms:ViaService"].is_string());
        }
    }

    #[test]
    fn other_servers_get_the_policy_unchanged() {
        let config = S3Section { endpoint: "https://minio.example".into(), ..S3Section::default() };
        let policy = policy_for_folder("jobs");
        assert_eq!(PolicyDialect::from_config(&config).encode(&policy), policy.to_string());
    }

    #[test]
    fn kms_permissions_never_make_a_policy_too_large() {
        let dialect = PolicyDialect::for_aws_role("arn:aws:iam::1:role/r");
        let policies = (1..).map(|length| policy_for_folder(&"a".repeat(length)));
        let mut crowded_policies = policies.filter(|policy| !dialect.has_room_for(policy));
        let policy = crowded_policies.next().expect("a policy");

        assert!(policy.to_string().len() <= MAX_POLICY_BYTES);
        assert_eq!(dialect.encode(&policy), policy.to_string());
    }
}
