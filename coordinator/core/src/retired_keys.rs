//! The settings that releases a4043d3 to 749135a6 stored, and that no longer exist.

use serde_json::Value;

/// The retired keys of a job or command, as `(section, key)`.
pub(crate) const RETIRED_KEYS: [(&str, &str); 2] =
    [("parallel", "reduction"), ("recovery", "join_behind_above")];

/// Removes the retired keys from every job and command in a template. They can be at any depth: a
/// step may create a schedule that starts a tuning job, for example.
pub(crate) fn migrate_workloads(value: &mut Value) {
    let has_field = |field: &str| value.get(field).is_some();
    if has_field("name") && (has_field("algorithm") || has_field("argv")) {
        remove_retired_keys(value);
    }

    match value {
        Value::Object(fields) => fields.values_mut().for_each(migrate_workloads),
        Value::Array(items) => items.iter_mut().for_each(migrate_workloads),
        _ => {}
    }
}

/// Removes the retired keys from the specification of a job or command.
pub(crate) fn remove_retired_keys(spec: &mut Value) {
    for (section, key) in RETIRED_KEYS {
        if let Some(section) = spec.get_mut(section).and_then(Value::as_object_mut) {
            section.remove(key);
        }
    }
}
