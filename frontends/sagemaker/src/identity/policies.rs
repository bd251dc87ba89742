//! IAM's managed policies and their versions. AWS's own policies can be attached to roles, but not
//! read.

use coordinator_core::kinds::Kind;
use coordinator_core::kinds::iam::{IamPolicy, IamPolicySpec, IamPolicyVersion};

use super::{
    DEFAULT_ROLE, IamCall, Tags, complete_list, element, list_element, no_such_entity,
    path_or_root, policy_element, tag_members, time_element,
};
use crate::context::AWS_ACCOUNT_ID;
use crate::error::{ApiError, Result};

/// The operations that [`handle_operation`] supports.
pub(super) const OPERATIONS: [&str; 11] = [
    "CreatePolicy",
    "CreatePolicyVersion",
    "DeletePolicy",
    "DeletePolicyVersion",
    "GetPolicy",
    "GetPolicyVersion",
    "ListPolicyTags",
    "ListPolicyVersions",
    "SetDefaultPolicyVersion",
    "TagPolicy",
    "UntagPolicy",
];
/// IAM's limit.
const MAX_VERSIONS: usize = 5;

pub(super) async fn handle_operation(call: &IamCall<'_>) -> Result<String> {
    call.authorize().await?;

    let operation = call.operation();
    if operation == "CreatePolicy" {
        return create(call).await;
    }

    let arn = call.text("PolicyArn");
    let name = arn.rsplit('/').next().unwrap_or_default();
    let record = call.find::<IamPolicy>(name).await?;
    let record = match record.filter(|it| policy_arn(&it.spec).eq_ignore_ascii_case(&arn)) {
        Some(record) => record,
        None if operation == "DeletePolicy" => return Ok(String::new()),
        None => return Err(no_such_entity("policy", name)),
    };
    let policy = &record.spec;

    match operation {
        "GetPolicy" => Ok(describe(policy, &record.tags, record.created_ms)),
        "GetPolicyVersion" => {
            let version = find_version(call, policy)?;
            let document = policy_element("Document", &version.document);
            Ok(format!(
                "<PolicyVersion>{document}{}</PolicyVersion>",
                describe_version(policy, version)
            ))
        }
        "ListPolicyVersions" => {
            let newest_first = policy.versions.iter().rev();
            Ok(complete_list("Versions", newest_first.map(|it| describe_version(policy, it))))
        }
        "ListPolicyTags" => Ok(complete_list("Tags", tag_members(&record.tags))),
        "TagPolicy" | "UntagPolicy" => {
            let removed_keys = call.list("TagKeys");
            call.api.client.tag(IamPolicy::NAME, &record.id, call.tags(), removed_keys).await?;
            Ok(String::new())
        }
        "DeletePolicy" => {
            call.forgive_denial(call.api.client.delete(IamPolicy::NAME, &record.id).await)?;
            Ok(String::new())
        }
        _ => {
            let change = |current: Option<IamPolicySpec>| {
                change_versions(call, current.ok_or_else(|| no_such_entity("policy", name))?)
            };
            let policy = call.store::<IamPolicy>(name, change).await?;
            let new_version = policy.versions.last().filter(|_| operation == "CreatePolicyVersion");
            let description = new_version.map(|version| describe_version(&policy, version));
            Ok(description
                .map(|it| format!("<PolicyVersion>{it}</PolicyVersion>"))
                .unwrap_or_default())
        }
    }
}

/// Creates a policy. Unlike on AWS, this replaces an existing one.
async fn create(call: &IamCall<'_>) -> Result<String> {
    let name = call.field("PolicyName").unwrap_or(DEFAULT_ROLE);
    let created_ms = api::now_ms();
    let version = IamPolicyVersion { number: 1, document: call.text("PolicyDocument"), created_ms };
    let policy = IamPolicySpec {
        title: name.to_owned(),
        path: call.text("Path"),
        description: call.text("Description"),
        versions: vec![version],
        default_version: 1,
        last_version: 1,
    };

    call.store::<IamPolicy>(name, |_| Ok(policy.clone())).await?;
    Ok(describe(&policy, &call.tags(), created_ms))
}

fn change_versions(call: &IamCall<'_>, mut policy: IamPolicySpec) -> Result<IamPolicySpec> {
    if call.operation() == "CreatePolicyVersion" {
        if policy.versions.len() >= MAX_VERSIONS {
            let message = format!("a policy can have {MAX_VERSIONS} versions: delete one first");
            return Err(ApiError::new("LimitExceeded", message));
        }

        let number = policy.last_version.saturating_add(1);
        let document = call.text("PolicyDocument");
        policy.versions.push(IamPolicyVersion { number, document, created_ms: api::now_ms() });
        policy.last_version = number;
        if call.field("SetAsDefault") == Some("true") {
            policy.default_version = number;
        }
        return Ok(policy);
    }

    let number = find_version(call, &policy)?.number;
    if call.operation() == "SetDefaultPolicyVersion" {
        policy.default_version = number;
    } else if number == policy.default_version {
        let message = "the default version cannot be deleted: delete the policy instead";
        return Err(ApiError::new("DeleteConflict", message));
    } else {
        policy.versions.retain(|version| version.number != number);
    }
    Ok(policy)
}

fn find_version<'a>(call: &IamCall<'_>, policy: &'a IamPolicySpec) -> Result<&'a IamPolicyVersion> {
    let id = call.text("VersionId");
    let version = policy.versions.iter().find(|version| format!("v{}", version.number) == id);
    version.ok_or_else(|| no_such_entity("policy version", &id))
}

fn policy_arn(policy: &IamPolicySpec) -> String {
    format!("arn:aws:iam::{AWS_ACCOUNT_ID}:policy{}{}", path_or_root(&policy.path), policy.title)
}

fn describe(policy: &IamPolicySpec, tags: &Tags, created_ms: u64) -> String {
    let members = [
        element("PolicyName", &policy.title),
        element("PolicyId", &format!("ANPA{AWS_ACCOUNT_ID}")),
        element("Arn", &policy_arn(policy)),
        element("Path", path_or_root(&policy.path)),
        element("DefaultVersionId", &format!("v{}", policy.default_version)),
        element("IsAttachable", "true"),
        element("Description", &policy.description),
        time_element("CreateDate", created_ms),
        list_element("Tags", tag_members(tags)),
    ];
    format!("<Policy>{}</Policy>", members.concat())
}

fn describe_version(policy: &IamPolicySpec, version: &IamPolicyVersion) -> String {
    element("VersionId", &format!("v{}", version.number))
        + &element("IsDefaultVersion", &(version.number == policy.default_version).to_string())
        + &time_element("CreateDate", version.created_ms)
}
