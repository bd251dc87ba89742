//! Models. They are those of the cluster, which has versions; SageMaker's API shows one version of each name.

use std::collections::BTreeSet;

use api::caller::Proof;
use api::ids::ModelId;
use api::protocol::command::{Apply, Command, Expected};
use api::protocol::query::{Condition, Operator};
use api::records::{Desired, KIND_MODEL};
use client::{ClientError, ClusterClient, Optional};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::model::{self, Approval, Edit, Model, ModelSpec, Source, State};
use serde_json::{Map, Value, json};
use tokio::time::timeout;

use crate::automl::containers::working;
use crate::buckets::Buckets;
use crate::context::{Api, Call, Caller, HOLD};
use crate::error::{ApiError, Result};
use crate::resources::{self, INVALID, Resource, Tagged, without_tags};
use crate::values::{self, Listing, name_of, text};
use crate::{hosting, images, registry};

/// The operations that [`answer`] knows.
pub(crate) const OPERATIONS: [&str; 4] =
    ["CreateModel", "DeleteModel", "DescribeModel", "ListModels"];
const MODEL: Resource<Model> = Resource {
    missing: (INVALID, "Could not find model \"{arn}\"."),
    taken: Some((INVALID, "Cannot create already existing model \"{arn}\".")),
    ..Resource::new("Model", "model", "Models")
};

type Version = RecordOf<Model>;

pub(crate) async fn answer(call: Call<'_>) -> Result<Value> {
    let Call { api, caller, operation, request } = call;
    let name = text(request, "ModelName");
    match operation {
        "CreateModel" => MODEL.send(call, model(api, caller, request).await?).await,
        "DeleteModel" => delete(api, caller, name).await.map(|()| json!({})),
        "DescribeModel" => {
            let found = find(api, caller, name).await?;
            let mut reply = describe(api, caller, &found);
            reply["DeploymentRecommendation"] = crate::recommended::deployment(api, &found, &reply);
            Ok(reply)
        }
        _ => list(api, caller, request).await,
    }
}

pub(crate) async fn tagged(api: &Api, caller: &Caller, arn: &str, name: &str) -> Tagged {
    if arn != MODEL.arn {
        return Ok(None);
    }
    find(api, caller, name).await.map(|it| Some((KIND_MODEL, it.id, it.tags)))
}

/// The version that a name means.
pub(crate) async fn find(api: &Api, caller: &Caller, name: &str) -> Result<Version> {
    let versions = api.client.models(Some(&name_of(name)?)).await?;
    model::of_sagemaker(&versions).cloned().ok_or_else(|| MODEL.missing(caller, name))
}

/// The version for a deployment. It may still be being imported.
pub(crate) async fn version(api: &Api, caller: &Caller, name: &str) -> Result<ModelId> {
    let found = find(api, caller, name).await?;
    if let Some(package) = found.spec.source.as_ref().and(found.spec.from.as_ref()) {
        // The package itself, unless it is gone, or the model has added variables or was rejected.
        let is_rejected = model::approval(&found) == Approval::Rejected;
        return match registry::find(api, caller, package).await {
            Ok(package) if model::state(&package) == model::state(&found) && !is_rejected => {
                Ok(model::id(&package))
            }
            Err(error) if error.is_temporary() => Err(error),
            _ => Ok(model::id(&found)),
        };
    }
    let Some(source) = &found.spec.source else { return Ok(model::id(&found)) };
    let fingerprint = hosting::fingerprint(&api.options.buckets, &source.request).await;
    // The import says what is wrong with the data.
    let fingerprint = fingerprint.or_else(|e| if e.is_temporary() { Err(e) } else { Ok(None) })?;
    let fingerprint = fingerprint.unwrap_or_else(|| "missing".to_owned());
    Ok(model::id(&renew(&api.client, found, fingerprint).await?))
}

/// The version of a model that has the data which are in S3 now; `found` itself if they cannot be seen from here.
///
/// # Errors
/// Those of the cluster.
pub async fn current_model(
    client: &ClusterClient,
    buckets: &Buckets,
    found: Version,
) -> Result<Version, ClientError> {
    // The files of a package never change.
    let is_fixed = found.spec.from.is_some()
        || (found.spec.is_registered && !matches!(model::state(&found), State::Failed(_)));
    let Some(source) = found.spec.source.as_ref().filter(|_| !is_fixed) else { return Ok(found) };
    match hosting::fingerprint(buckets, &source.request).await {
        Ok(Some(present))
            if !found.spec.is_registered || source.fingerprint.as_ref() == Some(&present) =>
        {
            renew(client, found, present).await
        }
        _ => Ok(found),
    }
}

/// Asks for an import, unless a version has data with this fingerprint, or is getting them.
async fn renew(
    client: &ClusterClient,
    found: Version,
    fingerprint: String,
) -> Result<Version, ClientError> {
    let has_failed = matches!(model::state(&found), State::Failed(_));
    if model::fingerprint(&found) == Some(&fingerprint) && !has_failed {
        return Ok(found);
    }
    let source = found.spec.source.map(|it| Source { fingerprint: Some(fingerprint), ..it });
    if found.spec.is_registered {
        return client.edit_model(&found.id, Edit { source, ..Edit::default() }).await;
    }
    let spec = ModelSpec { source, ..ModelSpec::default() };
    // The new version belongs to the same user, unless a key or a session says who asks.
    let mut caller = client.caller().clone();
    if !found.owner.is_empty()
        && matches!(caller.proof, Proof::Token | Proof::Named | Proof::Leader)
    {
        caller.user = found.owner;
    }
    let client = client.as_caller(caller);
    client.apply::<Model>(found.name, &spec, found.tags, Expected::Any).await
}

/// Whether the containers of a request `CreateModel` can be served.
pub(crate) fn check(api: &Api, request: &Value) -> Result<()> {
    working(hosting::containers(request)?, hosting::is_direct(request))?;
    let mut names = BTreeSet::new();
    for (index, container) in hosting::containers(request)?.into_iter().enumerate() {
        let is_package = container["ModelPackageName"].is_string();
        values::refuse(&[
            ("AdditionalModelDataSources", container["AdditionalModelDataSources"][0].is_object()),
            ("A ModelPackageName as one of several containers", is_package),
        ])?;
        images::check(&api.options, text(container, "Image"))?;
        hosting::check_text_generation(container)?;
        if let Some(name) = names.replace(hosting::hostname(container, index)) {
            return Err(ApiError::validation(format!(
                "Two containers have the ContainerHostname {name}: give each its own."
            )));
        }
    }
    Ok(())
}

/// What `CreateModel` applies.
pub(crate) async fn model(api: &Api, caller: &Caller, request: &Value) -> Result<Apply> {
    // Release 2e51e9c accepted the same container in both places.
    let (primary, all) = (&request["PrimaryContainer"], &request["Containers"]);
    if primary.is_object() && all[0].is_object() && (all[0] != *primary || all[1].is_object()) {
        let text = "A model cannot have both a PrimaryContainer and Containers: give only one.";
        return Err(ApiError::validation(text));
    }
    let (spec, fingerprint) = if let [container] = hosting::containers(request)?[..]
        && container["ModelPackageName"].is_string()
    {
        values::refuse(&[("The mode Direct for a model package", hosting::is_direct(request))])?;
        (of_package(api, caller, container).await?, Some(String::new()))
    } else {
        check(api, request)?;
        // The data need not be there before it is deployed.
        let fingerprint = hosting::fingerprint(&api.options.buckets, request).await;
        (ModelSpec::default(), fingerprint.unwrap_or_default())
    };
    let source = Some(Source { request: without_tags(request), fingerprint, ..Source::default() });
    let (name, tags) = (text(request, "ModelName"), values::tags(request));
    resources::new::<Model>(name, &ModelSpec { source, ..spec }, tags)
}

/// The same for a step of a pipeline, which would wait for missing data for ever.
pub(crate) async fn step(api: &Api, caller: &Caller, request: &Value) -> Result<Apply> {
    hosting::present_fingerprint(&api.options.buckets, request).await?;
    model(api, caller, request).await
}

/// Waits for the end of an import. `None`: an answer cannot wait so long.
pub(crate) async fn imported(api: &Api, id: &str) -> Option<Result<Option<Version>, ClientError>> {
    let has_ended = |version: &Version| model::state(version) != State::Importing;
    timeout(HOLD, api.client.wait_until(KIND_MODEL, id, has_ended)).await.ok()
}

/// A model that shares the files of a package. The leader checks its approval.
async fn of_package(api: &Api, caller: &Caller, container: &Value) -> Result<ModelSpec> {
    if !container["Image"].is_null() || !container["ModelDataUrl"].is_null() {
        let text = "A container with a ModelPackageName cannot have an Image or a ModelDataUrl.";
        return Err(ApiError::validation(text));
    }
    let other = !container["InferenceSpecificationName"].is_null();
    values::refuse(&[("InferenceSpecificationName", other)])?;
    let found = registry::find(api, caller, text(container, "ModelPackageName")).await?;
    registry::servable(api, &found)?;
    let id = current_model(&api.client, &api.options.buckets, found).await?.id;
    let importing = format!("the data of model `{id}` are still being imported: try again later");
    let package = imported(api, &id).await.ok_or_else(|| ApiError::unavailable(&importing))??;
    let package =
        package.ok_or_else(|| ApiError::validation(format!("model `{id}` was deleted")))?;
    let mut files = match model::state(&package) {
        State::Ready(files) => files.clone(),
        State::Importing => return Err(ApiError::unavailable(&importing)),
        State::Failed(why) => {
            return Err(ApiError::validation(format!("model `{id}` has no files: {why}")));
        }
    };
    let own = package.spec.source.as_ref().map(|source| hosting::containers(&source.request));
    // The SDK repeats the variables of the first container.
    let first = own.transpose()?.map_or(&Value::Null, |all| all[0]);
    let own = &first["Environment"];
    let variables = container["Environment"].as_object().into_iter().flatten();
    for (name, value) in variables.filter(|(name, value)| own[name.as_str()] != **value) {
        if name == hosting::SOURCE_VARIABLE {
            return Err(ApiError::validation(format!(
                "{name} would change the code of model `{id}`: register another version"
            )));
        }
        hosting::check_added(first, name, value.as_str().unwrap_or_default())?;
        files.fact.environment_mut().extend(value.as_str().map(|it| (name.clone(), it.to_owned())));
    }
    Ok(ModelSpec { from: Some(id), files: Some(files), ..ModelSpec::default() })
}

/// Deletes what `CreateModel` has made; endpoints keep what they serve. Other models may be the only copy of a job's
/// result, and scripts delete names that they want to use. So these only leave this API.
pub(crate) async fn delete(api: &Api, caller: &Caller, name: &str) -> Result<()> {
    let mut all = api.client.models(Some(&name_of(name)?)).await?;
    model::of_sagemaker(&all).ok_or_else(|| MODEL.missing(caller, name))?;
    all.retain(|one| {
        one.desired != Desired::Deleted && (!one.spec.is_registered || one.spec.files.is_some())
    });
    let (created, others): (Vec<_>, _) = all.into_iter().partition(|one| one.spec.source.is_some());
    if let Some(other) = model::of_sagemaker(&others) {
        let tags = [(model::HIDDEN_TAG.to_owned(), "true".to_owned())];
        api.client.tag(KIND_MODEL, &other.id, tags.into(), Vec::new()).await?;
    }
    for one in created {
        let delete = Command::Delete { kind: KIND_MODEL.into(), name: one.id, when_unused: true };
        api.client.execute::<String>(&delete).await.optional()?;
    }
    Ok(())
}

fn summary(caller: &Caller, model: &Version) -> Map<String, Value> {
    match &model.spec.source {
        Some(source) => MODEL.summary(
            caller,
            text(&source.request, "ModelName"),
            source.created_ms,
            Value::Null,
        ),
        None => MODEL.summary(caller, model.name.as_str(), model.created_ms, Value::Null),
    }
}

/// Where the files of a version are in the cluster's store.
pub(crate) fn files_url(api: &Api, model: &Version) -> Option<String> {
    let State::Ready(files) = model::state(model) else { return None };
    Some(format!("{}/{}/", api.options.store.uri.trim_end_matches('/'), files.fact.key))
}

fn describe(api: &Api, caller: &Caller, model: &Version) -> Value {
    let mut reply = match &model.spec.source {
        Some(source) => source.request.clone(),
        None => json!({ "PrimaryContainer": { "ModelDataUrl": files_url(api, model) } }),
    };
    if let Value::Object(reply) = &mut reply {
        reply.extend(summary(caller, model));
    }
    reply
}

async fn list(api: &Api, caller: &Caller, request: &Value) -> Result<Value> {
    let listing = Listing::plain("Model", &[KIND_MODEL], "Models");
    let summaries = |page: Vec<Version>| async move {
        let names: Value = page.iter().map(|one| one.name.as_str()).collect();
        let filter = vec![Condition::new("name", Operator::In, names)];
        let all = api.client.records::<Version>(KIND_MODEL, filter).await?;
        let is_shown = |one: &&Version| {
            let versions = all.iter().filter(|other| other.name == one.name);
            model::of_sagemaker(versions).is_some_and(|meant| meant.id == one.id)
        };
        Ok(page.iter().filter(is_shown).map(|one| summary(caller, one)).collect())
    };
    values::list_pages(api, request, &listing, summaries).await
}
