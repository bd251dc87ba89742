//! IAM's roles. Scripts look up the roles of their AWS account, so every role exists until it has
//! been created and deleted here.

use coordinator_core::kinds::Kind;
use coordinator_core::kinds::iam::{IamRole, IamRoleSpec};

use super::{
    DEFAULT_ROLE, IamCall, Tags, complete_list, element, list_element, no_such_entity,
    path_or_root, policy_element, tag_members, time_element,
};
use crate::context::AWS_ACCOUNT_ID;
use crate::error::{ApiError, Result};

/// The operations that [`handle_operation`] supports.
pub(super) const OPERATIONS: [&str; 19] = [
    "AttachRolePolicy",
    "CreateRole",
    "DeleteRole",
    "DeleteRolePermissionsBoundary",
    "DeleteRolePolicy",
    "DetachRolePolicy",
    "GetRole",
    "GetRolePolicy",
    "ListAttachedRolePolicies",
    "ListInstanceProfilesForRole",
    "ListRolePolicies",
    "ListRoleTags",
    "PutRolePermissionsBoundary",
    "PutRolePolicy",
    "TagRole",
    "UntagRole",
    "UpdateAssumeRolePolicy",
    "UpdateRole",
    "UpdateRoleDescription",
];
/// The trust policy of a role that was never created. The SageMaker SDK checks it.
const DEFAULT_TRUST_POLICY: &str = r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Principal":{"Service":"sagemaker.amazonaws.com"},"Action":"sts:AssumeRole"}]}"#;
/// The creation time of such a role: the start of 2026.
const DEFAULT_CREATED_MS: u64 = 1_767_225_600_000;
const DEFAULT_SESSION_SECONDS: u32 = 3_600;

/// A role as the API shows it.
struct Role {
    spec: IamRoleSpec,
    tags: Tags,
    created_ms: u64,
}

pub(super) async fn handle_operation(call: &IamCall<'_>) -> Result<String> {
    call.authorize().await?;

    let name = call.field("RoleName").unwrap_or(DEFAULT_ROLE);
    let operation = call.operation();

    match operation {
        "CreateRole" => create(call, name).await,
        "DeleteRole" => delete(call, name).await.map(|()| String::new()),
        "UntagRole" => {
            if let Some(record) = call.find::<IamRole>(name).await? {
                let keys = call.list("TagKeys");
                call.api.client.tag(IamRole::NAME, &record.id, Tags::new(), keys).await?;
            }
            Ok(String::new())
        }
        _ if operation.starts_with("Get") || operation.starts_with("List") => {
            read(call, &load(call, name).await?)
        }
        _ => {
            call.store::<IamRole>(name, |current| update(call, name, current)).await?;
            match operation {
                "UpdateRoleDescription" => Ok(describe(&load(call, name).await?)),
                _ => Ok(String::new()),
            }
        }
    }
}

fn default_spec(name: &str) -> IamRoleSpec {
    IamRoleSpec {
        title: name.to_owned(),
        trust_policy: DEFAULT_TRUST_POLICY.to_owned(),
        ..IamRoleSpec::default()
    }
}

async fn load(call: &IamCall<'_>, name: &str) -> Result<Role> {
    match call.find::<IamRole>(name).await? {
        Some(record) if record.spec.is_deleted => Err(no_such_entity("role", name)),
        Some(record) => {
            Ok(Role { spec: record.spec, tags: record.tags, created_ms: record.created_ms })
        }
        None => {
            Ok(Role { spec: default_spec(name), tags: Tags::new(), created_ms: DEFAULT_CREATED_MS })
        }
    }
}

/// Creates a role. Unlike on AWS, this succeeds for an existing role, whose policies stay.
async fn create(call: &IamCall<'_>, name: &str) -> Result<String> {
    let max_session_seconds = parse_session_seconds(call)?;
    let build_spec = |current: Option<IamRoleSpec>| {
        Ok(IamRoleSpec {
            title: name.to_owned(),
            path: call.text("Path"),
            description: call.text("Description"),
            trust_policy: call.text("AssumeRolePolicyDocument"),
            max_session_seconds,
            permissions_boundary: call.field("PermissionsBoundary").map(str::to_owned),
            is_deleted: false,
            ..current.unwrap_or_default()
        })
    };

    let spec = call.store::<IamRole>(name, build_spec).await?;
    Ok(describe(&Role { spec, tags: call.tags(), created_ms: api::now_ms() }))
}

async fn delete(call: &IamCall<'_>, name: &str) -> Result<()> {
    let Some(record) = call.find::<IamRole>(name).await? else { return Ok(()) };

    let tag_keys = Vec::from_iter(record.tags.into_keys());
    if !tag_keys.is_empty() {
        call.forgive_denial(
            call.api.client.tag(IamRole::NAME, &record.id, Tags::new(), tag_keys).await,
        )?;
    }

    // `get_execution_role()` needs the default role, so that one is only reset.
    let is_deleted = !name.eq_ignore_ascii_case(DEFAULT_ROLE);
    call.store::<IamRole>(name, |_| Ok(IamRoleSpec { is_deleted, ..default_spec(name) })).await?;
    Ok(())
}

fn update(call: &IamCall<'_>, name: &str, current: Option<IamRoleSpec>) -> Result<IamRoleSpec> {
    let mut role = current.unwrap_or_else(|| default_spec(name));

    match call.operation() {
        // A script may clean up after it has deleted the role.
        "DeleteRolePolicy" => drop(role.inline_policies.remove(&call.text("PolicyName"))),
        "DetachRolePolicy" => role.attached_policies.retain(|arn| *arn != call.text("PolicyArn")),
        _ if role.is_deleted => return Err(no_such_entity("role", name)),
        "PutRolePolicy" => {
            role.inline_policies.insert(call.text("PolicyName"), call.text("PolicyDocument"));
        }
        "AttachRolePolicy" => role.attached_policies.extend([call.text("PolicyArn")]),
        "UpdateAssumeRolePolicy" => role.trust_policy = call.text("PolicyDocument"),
        "PutRolePermissionsBoundary" => {
            role.permissions_boundary = Some(call.text("PermissionsBoundary"));
        }
        "DeleteRolePermissionsBoundary" => role.permissions_boundary = None,
        "UpdateRole" | "UpdateRoleDescription" => {
            role.max_session_seconds = parse_session_seconds(call)?.or(role.max_session_seconds);
            role.description = call.field("Description").map_or(role.description, str::to_owned);
        }
        // `TagRole` changes only the record's tags.
        _ => {}
    }
    Ok(role)
}

fn parse_session_seconds(call: &IamCall<'_>) -> Result<Option<u32>> {
    let seconds = call.field("MaxSessionDuration").map(str::parse).transpose();
    seconds.map_err(|_| {
        ApiError::new("ValidationError", "MaxSessionDuration must be a number of seconds")
    })
}

fn read(call: &IamCall<'_>, role: &Role) -> Result<String> {
    let IamRoleSpec { title, inline_policies, attached_policies, .. } = &role.spec;

    Ok(match call.operation() {
        "GetRole" => describe(role),
        "GetRolePolicy" => {
            let policy_name = call.text("PolicyName");
            let policy = inline_policies.get(&policy_name);
            let policy = policy.ok_or_else(|| no_such_entity("role policy", &policy_name))?;
            element("RoleName", title)
                + &element("PolicyName", &policy_name)
                + &policy_element("PolicyDocument", policy)
        }
        "ListRolePolicies" => {
            let names = inline_policies.keys().map(|name| element("member", name));
            format!(
                "{}<PolicyNames>{}</PolicyNames>",
                element("IsTruncated", "false"),
                String::from_iter(names)
            )
        }
        "ListAttachedRolePolicies" => {
            let path_prefix = format!(":policy{}", call.text("PathPrefix"));
            let arns = attached_policies.iter().filter(|arn| arn.contains(&path_prefix));
            let policies = arns.map(|arn| {
                let policy_name = arn.rsplit('/').next().unwrap_or_default();
                element("PolicyName", policy_name) + &element("PolicyArn", arn)
            });
            complete_list("AttachedPolicies", policies)
        }
        "ListRoleTags" => complete_list("Tags", tag_members(&role.tags)),
        _ => complete_list("InstanceProfiles", []),
    })
}

fn describe(Role { spec, tags, created_ms }: &Role) -> String {
    let path = path_or_root(&spec.path);
    let session_seconds = spec.max_session_seconds.unwrap_or(DEFAULT_SESSION_SECONDS);
    let mut members = vec![
        element("Path", path),
        element("RoleName", &spec.title),
        element("RoleId", &format!("AROA{AWS_ACCOUNT_ID}")),
        element("Arn", &format!("arn:aws:iam::{AWS_ACCOUNT_ID}:role{path}{}", spec.title)),
        time_element("CreateDate", *created_ms),
        policy_element("AssumeRolePolicyDocument", &spec.trust_policy),
        element("MaxSessionDuration", &session_seconds.to_string()),
    ];

    if !spec.description.is_empty() {
        members.push(element("Description", &spec.description));
    }
    if let Some(arn) = &spec.permissions_boundary {
        let boundary =
            element("PermissionsBoundaryType", "Policy") + &element("PermissionsBoundaryArn", arn);
        members.push(format!("<PermissionsBoundary>{boundary}</PermissionsBoundary>"));
    }
    if !tags.is_empty() {
        members.push(list_element("Tags", tag_members(tags)));
    }
    format!("<Role>{}</Role>", members.concat())
}
