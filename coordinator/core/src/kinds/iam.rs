//! Roles and policies created through the IAM API. These records grant and restrict nothing. They
//! exist so that tools such as Terraform can read back what they created.

use std::collections::{BTreeMap, BTreeSet};

use api::records::Phase;
use serde::{Deserialize, Serialize};

use super::kind::{Kind, ListRow, RecordOf};

const NO_EFFECT: &str = "stored only: it grants and restricts nothing";

/// The record kind for IAM roles.
#[derive(Debug)]
pub struct IamRole;

/// The specification of an IAM role. Its policies are JSON texts, exactly as they were sent.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct IamRoleSpec {
    /// The role's name, which allows more characters than a record name.
    pub title: String,
    /// The part of the ARN before the name, such as `/service-role/`.
    pub path: String,
    /// The user's description.
    pub description: String,
    /// The policy that says who may assume the role.
    pub trust_policy: String,
    /// The longest session.
    pub max_session_seconds: Option<u32>,
    /// The ARN of the policy that limits the role's permissions.
    pub permissions_boundary: Option<String>,
    /// The role's own policies, keyed by name.
    pub inline_policies: BTreeMap<String, String>,
    /// The ARNs of the attached policies.
    pub attached_policies: BTreeSet<String>,
    /// Whether the role was deleted. The record stays, because a name without a record counts as
    /// an existing role: scripts look up the roles of their AWS account.
    pub is_deleted: bool,
}

impl Kind for IamRole {
    const NAME: &'static str = "iam-role";
    const IS_RECONCILED: bool = false;
    type Spec = IamRoleSpec;
    type Status = ();

    fn row(role: &RecordOf<Self>) -> ListRow {
        let reason = if role.spec.is_deleted { "deleted" } else { NO_EFFECT };
        ListRow::new(Phase::Succeeded, reason, role.created_ms, Some(role.created_ms))
    }
}

/// The record kind for IAM's managed policies.
#[derive(Debug)]
pub struct IamPolicy;

/// The specification of a managed policy.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct IamPolicySpec {
    /// The policy's name, which allows more characters than a record name.
    pub title: String,
    /// The part of the ARN before the name.
    pub path: String,
    /// The user's description.
    pub description: String,
    /// The versions, oldest first.
    pub versions: Vec<IamPolicyVersion>,
    /// The number of the default version.
    pub default_version: u32,
    /// The highest number that a version has had.
    pub last_version: u32,
}

/// One version of a managed policy.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct IamPolicyVersion {
    /// The version's number, counted from 1.
    pub number: u32,
    /// The JSON text, exactly as it was sent.
    pub document: String,
    /// When the version was created.
    pub created_ms: u64,
}

impl Kind for IamPolicy {
    const NAME: &'static str = "iam-policy";
    const PLURAL: Option<&'static str> = Some("iam-policies");
    const IS_RECONCILED: bool = false;
    type Spec = IamPolicySpec;
    type Status = ();

    fn row(policy: &RecordOf<Self>) -> ListRow {
        ListRow::new(Phase::Succeeded, NO_EFFECT, policy.created_ms, Some(policy.created_ms))
    }
}
