//! Maps instance type names to sizes. cluster.toml can add to or override SageMaker's types.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::LazyLock;

use api::resources::{InstanceSize, InstanceType};
use serde_json::Value;

use crate::context::ApiContext;

type InstanceTypes = BTreeMap<String, InstanceSize>;

static SAGEMAKER_INSTANCE_TYPES: LazyLock<InstanceTypes> = LazyLock::new(|| {
    toml::from_str(include_str!("instances.toml")).expect("a test reads this file")
});

const INSTANCE_TYPE_FIELD: &str = "InstanceType";
/// An instance type that is valid for every kind of job and endpoint.
pub(crate) const UNIVERSAL_INSTANCE_TYPE: &str = "ml.m5.xlarge";

/// Returns the names of SageMaker's instance types.
pub(crate) fn type_names() -> impl Iterator<Item = &'static str> {
    SAGEMAKER_INSTANCE_TYPES.keys().map(String::as_str)
}

/// Looks up the instance named by the `InstanceType` field in a section of a request.
pub(crate) fn from_request(api: &ApiContext, section: &Value) -> Option<InstanceType> {
    let name = section[INSTANCE_TYPE_FIELD].as_str()?;
    let size =
        api.options.instance_types.get(name).or_else(|| SAGEMAKER_INSTANCE_TYPES.get(name))?;
    Some(InstanceType { name: name.to_owned(), size: size.clone() })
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
