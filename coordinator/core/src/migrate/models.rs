//! Migrates the models and endpoint configurations that earlier releases' SageMaker frontend kept
//! in its own `resource` records.

use std::collections::BTreeMap;

use api::ids::Name;
use api::records::{KIND_MODEL, Record};
use serde::de::Error as _;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::kinds::endpoint_config::{EndpointConfig, EndpointConfigSpec};
use crate::kinds::model::{self, Model, ModelSpec, ModelStatus, SageMakerSource};
use crate::kinds::{Kind, RecordOf};
use crate::names;
use crate::records::Records;
use crate::transaction::{RecordKey, RecordWrite};

#[derive(Deserialize)]
struct LegacyResource {
    request: Value,
    created_ms: u64,
    #[serde(default)]
    state: Value,
}

/// Splits a legacy record into its name, its tags and the remaining fields.
fn parse_legacy_resource(
    key: &RecordKey,
    json: &[u8],
) -> serde_json::Result<(Name, BTreeMap<String, String>, LegacyResource)> {
    let name = key.id.rsplit('/').next().unwrap_or_default();
    let mut resource: LegacyResource = serde_json::from_slice(json)?;
    let tags = resource.request.as_object_mut().and_then(|request| request.remove("Tags"));
    let parse_tag = |parse_tag: &Value| {
        Some((parse_tag["Key"].as_str()?.into(), parse_tag["Value"].as_str()?.into()))
    };
    let tags = tags.iter().filter_map(Value::as_array).flatten().filter_map(parse_tag).collect();
    Ok((name.parse().map_err(serde_json::Error::custom)?, tags, resource))
}

fn put_record(key: RecordKey, record: &impl Serialize) -> serde_json::Result<RecordWrite> {
    Ok(RecordWrite::Put { key, json: serde_json::to_vec(record)? })
}

pub(super) fn migrate_endpoint_config(
    _: &Records,
    key: &RecordKey,
    json: &[u8],
) -> serde_json::Result<Vec<RecordWrite>> {
    let (name, tags, LegacyResource { request, created_ms, .. }) =
        parse_legacy_resource(key, json)?;
    let record = Record::from_parts(name.to_string(), name, EndpointConfigSpec { request }, ());
    let record = Record { tags, created_ms, revision: 1, ..record };
    let write = put_record(RecordKey::new(EndpointConfig::NAME, &record.id), &record)?;
    Ok(vec![write, RecordWrite::Delete { key: key.clone() }])
}

/// Attaches a legacy model to the versions that deployments imported for it. If there are none,
/// creates a version whose data has not been read yet.
pub(super) fn migrate_model(
    records: &Records,
    key: &RecordKey,
    json: &[u8],
) -> serde_json::Result<Vec<RecordWrite>> {
    let (name, tags, LegacyResource { request, created_ms, state }) =
        parse_legacy_resource(key, json)?;
    let mut imported_versions: Vec<RecordOf<Model>> = Vec::new();
    for (_, stored_record) in records.list(KIND_MODEL, &format!("{name}:")) {
        imported_versions.push(serde_json::from_slice(&stored_record.json)?);
    }
    imported_versions.retain(|version| version.tags.contains_key(model::HIDDEN_TAG));

    // Versions created before this model belong to a deleted model with the same name. Keep the
    // newest version regardless, because a deployment of this model reused it if the data was the
    // same.
    let newest_id = imported_versions.iter().map(model::id).max();
    imported_versions.retain(|version| {
        version.created_ms >= created_ms || Some(model::id(version)) == newest_id
    });

    // An empty fingerprint never matches, so the next deployment reads the model data again, as
    // earlier releases did.
    let fingerprint = newest_id.as_ref().map(|_| String::new());
    let source =
        SageMakerSource { request, created_ms, fingerprint, has_plain_handlers: state.is_null() };

    let mut writes = vec![RecordWrite::Delete { key: key.clone() }];
    if newest_id.is_none() {
        let id = names::next_version(records, &name);
        let (counter_key, version_counter) = names::version_counter_update(records, &id);
        writes.push(put_record(counter_key, &version_counter)?);
        let new_version =
            Record::from_parts(id.to_string(), name, ModelSpec::default(), ModelStatus::default());
        imported_versions.push(Record {
            format: Model::FORMAT,
            created_ms,
            revision: 1,
            ..new_version
        });
    }

    for mut version in imported_versions {
        version.tags = tags.clone();
        version.spec.source = Some(source.clone());
        writes.push(put_record(RecordKey::new(KIND_MODEL, &version.id), &version)?);
    }
    Ok(writes)
}

#[cfg(test)]
mod tests {
    use api::protocol::events::ModelArtifact;
    use serde_json::json;

    use super::*;
    use crate::migrate::migrate;
    use crate::transaction::Transaction;

    #[test]
    fn an_imported_model_gets_no_new_version_and_an_unused_one_hides_nothing() {
        let version = |name: &str, key: &str| {
            let artifact = ModelArtifact { key: key.into(), ..ModelArtifact::default() };
            json!({ "name": name, "version": 1, "job": name, "algorithm": "", "fact": artifact, "created_ms": 9 })
        };
        let request = json!({ "Tags": [{ "Key": "team", "Value": "a" }] });
        let legacy_records = [
            ("model", "served:1", version("served", "imported/abc")),
            ("resource", "Model/served", json!({ "request": request, "created_ms": 5 })),
            ("model", "deleted:1", version("deleted", "imported/def")),
            ("model", "trained:1", version("trained", "jobs/trained/model/g1")),
            ("name", "job/trained", json!({ "versions": 1 })),
            ("resource", "Model/trained", json!({ "request": {}, "created_ms": 5, "state": {} })),
            ("resource", "EndpointConfig/c", json!({ "request": request, "created_ms": 5 })),
        ];
        let writes = legacy_records
            .map(|(kind, id, it)| put_record(RecordKey::new(kind, id), &it).expect("JSON"));

        let mut records = Records::default();
        records.apply(1, &Transaction { writes: writes.into(), ..Transaction::default() });
        let (_, records) = migrate(&records).expect("readable");
        assert!(migrate(&records).expect("readable").0.is_empty());

        let find = |name| model::find(&records, name).expect("a model");
        let served_model = find("served");
        let unused_model = find("trained:2");
        assert_eq!((&*served_model.id, &*served_model.tags["team"]), ("served:1", "a"));
        assert_eq!(find("trained").id, "trained:1");
        assert!(model::sagemaker_version([&find("deleted")]).is_none(), "it stays deleted there");
        assert_eq!(served_model.tags.len(), 1);
        let has_plain_handlers =
            |record: RecordOf<Model>| record.spec.source.map(|source| source.has_plain_handlers);
        assert_eq!([served_model, unused_model].map(has_plain_handlers), [Some(true), Some(false)]);

        let config = records.read::<RecordOf<EndpointConfig>>(EndpointConfig::NAME, "c");
        assert_eq!(config.expect("readable").expect("there").1.tags["team"], "a");
    }
}
