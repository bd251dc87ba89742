//! What instance types mean: those of SageMaker, and those that cluster.toml adds or changes.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::LazyLock;

use api::resources::{Instance, InstanceSize};
use serde_json::Value;

use crate::context::Api;

type Types = BTreeMap<String, InstanceSize>;

static TYPES: LazyLock<Types> = LazyLock::new(|| {
    toml::from_str(include_str!("instances.toml")).expect("a test reads this file")
});

const MEMBER: &str = "InstanceType";
/// A type that jobs and endpoints of every kind can have.
pub(crate) const COMMON: &str = "ml.m5.xlarge";

/// SageMaker's types.
pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    TYPES.keys().map(String::as_str)
}

/// The instance that a part of a request asks for with its member `InstanceType`.
pub(crate) fn of(api: &Api, part: &Value) -> Option<Instance> {
    let name = part[MEMBER].as_str()?;
    let size = api.options.instance_types.get(name).or_else(|| TYPES.get(name))?;
    Some(Instance { name: name.to_owned(), size: size.clone() })
}

/// The type of a family, such as `ml.m5.`, that has the least memory of those with at least `bytes`.
pub(crate) fn smallest(api: &Api, family: &str, bytes: u64) -> Option<&'static str> {
    let sizes = TYPES.iter().filter(|(name, _)| name.starts_with(family)).map(|(name, size)| {
        (api.options.instance_types.get(name).unwrap_or(size).memory.0, name.as_str())
    });
    sizes.filter(|(memory, _)| *memory >= bytes).min().map(|(_, name)| name)
}

/// A request as it is checked against the service model, which does not know the `added` types.
pub(crate) fn for_check<'a>(added: &Types, request: &'a Value) -> Cow<'a, Value> {
    let variants = request["ProductionVariants"].as_array().map_or(0, Vec::len);
    let jobs = ["/ResourceConfig", "/ProcessingResources/ClusterConfig", "/TransformResources"]
        .map(str::to_owned);
    let parts = (0..variants).map(|number| format!("/ProductionVariants/{number}")).chain(jobs);
    // That of a notebook is at the top.
    let parts = parts.chain([String::new()]);
    let definitions = request["TrainingJobDefinitions"].as_array().map_or(0, Vec::len);
    let trials = (0..definitions).map(|number| format!("s/{number}")).chain([String::new()]);
    let parts =
        parts.chain(trials.map(|end| format!("/TrainingJobDefinition{end}/ResourceConfig")));
    let mut checked = Cow::Borrowed(request);
    for path in parts.map(|part| format!("{part}/{MEMBER}")) {
        let name = request.pointer(&path).and_then(Value::as_str);
        if name.is_some_and(|name| added.contains_key(name))
            && let Some(name) = checked.to_mut().pointer_mut(&path)
        {
            *name = COMMON.into();
        }
    }
    checked
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_type_of_the_service_model_has_a_size() {
        let model: Value = serde_json::from_str(include_str!("api-model.json")).expect("JSON");
        for kind in ["Training", "Processing", "ProductionVariant", "Transform"] {
            let names = &model["shapes"][format!("{kind}InstanceType")]["enum"];
            let names = names.as_array().expect("a list");
            assert!(names.contains(&COMMON.into()), "{kind}");
            for name in names.iter().filter_map(Value::as_str) {
                let size = TYPES.get(name).unwrap_or_else(|| panic!("{name} is missing"));
                let has_gpus = name.starts_with("ml.g") || name.starts_with("ml.p");
                assert_eq!(size.gpus > 0, has_gpus, "{name}");
            }
        }
        let size = &TYPES["ml.g5.12xlarge"];
        assert_eq!((size.cpus.get(), size.memory.0 >> 30, size.gpus), (48, 192, 4));
    }
}
