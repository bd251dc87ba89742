//! Maps instance type names to sizes. cluster.toml can add to or override SageMaker's types.
//!
//! A request may list several types in order of priority, for SageMaker to take the first that has
//! capacity. Here a type is only a preference and never unavailable, so the first one is taken.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::LazyLock;

use api::resources::{InstanceSize, InstanceType};
use serde_json::Value;

use crate::context::ApiContext;
use crate::error::{ApiError, Result};

type InstanceTypes = BTreeMap<String, InstanceSize>;

static SAGEMAKER_INSTANCE_TYPES: LazyLock<InstanceTypes> = LazyLock::new(|| {
    toml::from_str(include_str!("instances.toml")).expect("a test reads this file")
});

const INSTANCE_TYPE_FIELD: &str = "InstanceType";
const INSTANCE_COUNT_FIELD: &str = "InstanceCount";
/// The field that lists a job's alternative types.
const PREFERENCES_FIELD: &str = "InstancePreferences";
/// The field that lists the alternative types of an endpoint's variant.
pub(crate) const POOLS_FIELD: &str = "InstancePools";
/// An instance type that is valid for every kind of job and endpoint.
pub(crate) const UNIVERSAL_INSTANCE_TYPE: &str = "ml.m5.xlarge";

/// Returns the names of SageMaker's instance types.
pub(crate) fn type_names() -> impl Iterator<Item = &'static str> {
    SAGEMAKER_INSTANCE_TYPES.keys().map(String::as_str)
}

/// Returns the objects that name an instance type in a section of a request, highest priority first.
fn alternatives(section: &Value) -> Vec<&Value> {
    let mut pools = Vec::from_iter(section[POOLS_FIELD].as_array().into_iter().flatten());
    pools.sort_by_key(|pool| pool["Priority"].as_u64());

    let preferences = section[PREFERENCES_FIELD].as_array().into_iter().flatten();
    let entries = [section].into_iter().chain(preferences).chain(pools);
    entries.filter(|entry| entry[INSTANCE_TYPE_FIELD].is_string()).collect()
}

/// Looks up the instance type that a section of a request asks for.
pub(crate) fn from_request(api: &ApiContext, section: &Value) -> Option<InstanceType> {
    look_up(api, alternatives(section).first()?)
}

/// Looks up the instance types that a section accepts besides that of [`from_request`].
pub(crate) fn fallbacks(api: &ApiContext, section: &Value) -> Vec<InstanceType> {
    alternatives(section).into_iter().skip(1).filter_map(|entry| look_up(api, entry)).collect()
}

fn look_up(api: &ApiContext, entry: &Value) -> Option<InstanceType> {
    let name = entry[INSTANCE_TYPE_FIELD].as_str()?;
    let size =
        api.options.instance_types.get(name).or_else(|| SAGEMAKER_INSTANCE_TYPES.get(name))?;
    Some(InstanceType { name: name.to_owned(), size: size.clone() })
}

/// Returns the number of instances in a job's `ResourceConfig` or `ClusterConfig`.
pub(crate) fn job_instance_count(section: &Value) -> Result<NonZeroU32> {
    let job_count = section[INSTANCE_COUNT_FIELD].as_u64().filter(|count| *count > 0);
    let preferred_count = section[PREFERENCES_FIELD][0][INSTANCE_COUNT_FIELD].as_u64();
    if let (Some(job_count), Some(preferred_count)) = (job_count, preferred_count)
        && job_count != preferred_count
    {
        return Err(ApiError::validation(format!(
            "InstanceCount is {job_count} for the job, but {preferred_count} in \
             {PREFERENCES_FIELD}: set it in only one of the two places."
        )));
    }

    let count = job_count.or(preferred_count).unwrap_or(1);
    Ok(NonZeroU32::new(u32::try_from(count).unwrap_or(u32::MAX)).unwrap_or(NonZeroU32::MIN))
}

/// Adds the chosen type and count to the description of a job that has `InstancePreferences`.
pub(crate) fn describe_selection(section: &mut Value) {
    if section[PREFERENCES_FIELD].as_array().is_none_or(Vec::is_empty) {
        return;
    }

    let selected_type = selected_type_name(section).map(str::to_owned);
    let selected_count = job_instance_count(section).map_or(1, NonZeroU32::get);
    section["SelectedInstanceType"] = selected_type.into();
    section["SelectedInstanceCount"] = selected_count.into();
}

/// Returns the name of the instance type that a section of a request gets.
pub(crate) fn selected_type_name(section: &Value) -> Option<&str> {
    alternatives(section).first().copied()?[INSTANCE_TYPE_FIELD].as_str()
}

/// Returns the model that a variant serves. Its chosen instance pool may override the variant's own.
pub(crate) fn variant_model_name(variant_config: &Value) -> Option<&str> {
    let own_model = variant_config["ModelName"].as_str()?;
    let pool = alternatives(variant_config).first().copied().unwrap_or(&Value::Null);
    Some(pool["ModelNameOverride"].as_str().unwrap_or(own_model))
}

/// Returns the smallest type in a family, such as `ml.m5.`, that has at least `bytes` of memory.
pub(crate) fn smallest_with_memory(
    api: &ApiContext,
    family: &str,
    bytes: u64,
) -> Option<&'static str> {
    let sizes = SAGEMAKER_INSTANCE_TYPES.iter().filter(|(name, _)| name.starts_with(family)).map(
        |(name, size)| {
            (api.options.instance_types.get(name).unwrap_or(size).memory.0, name.as_str())
        },
    );
    sizes.filter(|(memory, _)| *memory >= bytes).min().map(|(_, name)| name)
}

/// Replaces custom instance types with a standard one, so that the request can be validated against
/// the service model.
pub(crate) fn mask_custom_types<'a>(
    custom_types: &InstanceTypes,
    request: &'a Value,
) -> Cow<'a, Value> {
    let variant_count = request["ProductionVariants"].as_array().map_or(0, Vec::len);
    let job_paths =
        ["/ResourceConfig", "/ProcessingResources/ClusterConfig", "/TransformResources"]
            .map(str::to_owned);
    let section_paths =
        (0..variant_count).map(|index| format!("/ProductionVariants/{index}")).chain(job_paths);
    // A notebook request has its instance type at the top level.
    let section_paths = section_paths.chain([String::new()]);

    let definition_count = request["TrainingJobDefinitions"].as_array().map_or(0, Vec::len);
    // These suffixes produce `TrainingJobDefinitions/N` and the singular `TrainingJobDefinition`.
    let definition_suffixes =
        (0..definition_count).map(|index| format!("s/{index}")).chain([String::new()]);
    let section_paths = section_paths.chain(
        definition_suffixes.map(|suffix| format!("/TrainingJobDefinition{suffix}/ResourceConfig")),
    );

    let with_alternatives = |section: String| {
        let mut paths = Vec::new();
        for field in [PREFERENCES_FIELD, POOLS_FIELD] {
            let list_path = format!("{section}/{field}");
            let entry_count =
                request.pointer(&list_path).and_then(Value::as_array).map_or(0, Vec::len);
            paths.extend((0..entry_count).map(|index| format!("{list_path}/{index}")));
        }
        paths.push(section);
        paths
    };
    let section_paths = section_paths.flat_map(with_alternatives);

    let mut masked_request = Cow::Borrowed(request);
    for path in section_paths.map(|section| format!("{section}/{INSTANCE_TYPE_FIELD}")) {
        let name = request.pointer(&path).and_then(Value::as_str);
        if name.is_some_and(|name| custom_types.contains_key(name))
            && let Some(name) = masked_request.to_mut().pointer_mut(&path)
        {
            *name = UNIVERSAL_INSTANCE_TYPE.into();
        }
    }
    masked_request
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_service_model_instance_type_has_a_size() {
        let model: Value = serde_json::from_str(include_str!("api-model.json")).expect("JSON");
        for kind in ["Training", "Processing", "ProductionVariant", "Transform"] {
            let names = &model["shapes"][format!("{kind}InstanceType")]["enum"];
            let names = names.as_array().expect("a list");
            assert!(names.contains(&UNIVERSAL_INSTANCE_TYPE.into()), "{kind}");
            for name in names.iter().filter_map(Value::as_str) {
                let size = SAGEMAKER_INSTANCE_TYPES
                    .get(name)
                    .unwrap_or_else(|| panic!("{name} is missing"));
                let has_gpus = name.starts_with("ml.g") || name.starts_with("ml.p");
                assert_eq!(size.gpus > 0, has_gpus, "{name}");
            }
        }

        let size = &SAGEMAKER_INSTANCE_TYPES["ml.g5.12xlarge"];
        assert_eq!((size.cpus.get(), size.memory.0 >> 30, size.gpus), (48, 192, 4));
    }
}
