//! Migrates the models and endpoint configurations that earlier releases' SageMaker frontend kept
//! in its own `resource` records.

use std::collections::BTreeMap;

use api::ids::Name;
use api::records::{KIND_MODEL, Record};
use serde::de::Error as _;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::kinds::endpoint_config::{EndpointConfig, EndpointConfigSpec};
use crate::kinds::model::{self, Model, ModelSpec, ModelStatus, Source};
use crate::kinds::{Kind, RecordOf};
use crate::names;
use crate::records::Records;
use crate::transaction::{RecordKey, Write};

#[derive(Deserialize)]
struct Resource {
    request: Value,
    created_ms: u64,
    #[serde(default)]
    state: Value,
}

/// Splits a legacy record into its name, its tags and the remaining fields.
fn read(
    key: &RecordKey,
    json: &[u8],
) -> serde_json::Result<(Name, BTreeMap<String, String>, Resource)> {
    let name = key.id.rsplit('/').next().unwrap_or_default();
    let mut resource: Resource = serde_json::from_slice(json)?;
    let tags = resource.request.as_object_mut().and_then(|request| request.remove("Tags"));
    let tag = |tag: &Value| Some((tag["Key"].as_str()?.into(), tag["Value"].as_str()?.into()));
    let tags = tags.iter().filter_map(Value::as_array).flatten().filter_map(tag).collect();
    Ok((name.parse().map_err(serde_json::Error::custom)?, tags, resource))
}

fn put(key: RecordKey, record: &impl Serialize) -> serde_json::Result<Write> {
    Ok(Write::Put { key, json: serde_json::to_vec(record)? })
}

pub(super) fn config(_: &Records, key: &RecordKey, json: &[u8]) -> serde_json::Result<Vec<Write>> {
    let (name, tags, Resource { request, created_ms, .. }) = read(key, json)?;
    let record = Record::of(name.to_string(), name, EndpointConfigSpec { request }, ());
    let record = Record { tags, created_ms, revision: 1, ..record };
    let new = put(RecordKey::new(EndpointConfig::NAME, &record.id), &record)?;
    Ok(vec![new, Write::Delete { key: key.clone() }])
}

/// Attaches a legacy model to the versions that deployments imported for it. If there are none,
/// creates a version whose data has not been read yet.
pub(super) fn model(
    records: &Records,
    key: &RecordKey,
    json: &[u8],
) -> serde_json::Result<Vec<Write>> {
    let (name, tags, Resource { request, created_ms, state }) = read(key, json)?;
    let mut imported: Vec<RecordOf<Model>> = Vec::new();
    for (_, found) in records.list(KIND_MODEL, &format!("{name}:")) {
        imported.push(serde_json::from_slice(&found.json)?);
    }
    imported.retain(|known| known.tags.contains_key(model::HIDDEN_TAG));

    // Older versions belong to a deleted model with this name, except the newest, which a
    // deployment of the same data reused.
    let newest = imported.iter().map(model::id).max();
    imported.retain(|known| known.created_ms >= created_ms || Some(model::id(known)) == newest);

    // An empty fingerprint matches no data, so the next deployment reads the data again, as it did
    // before.
    let fingerprint = newest.as_ref().map(|_| String::new());
    let source = Source { request, created_ms, fingerprint, has_plain_handlers: state.is_null() };

    let mut writes = vec![Write::Delete { key: key.clone() }];
    if newest.is_none() {
        let id = names::next_version(records, &name);
        let (counter, counted) = names::count_version(records, &id);
        writes.push(put(counter, &counted)?);
        let new = Record::of(id.to_string(), name, ModelSpec::default(), ModelStatus::default());
        imported.push(Record { format: Model::FORMAT, created_ms, revision: 1, ..new });
    }

    for mut version in imported {
        (version.tags, version.spec.source) = (tags.clone(), Some(source.clone()));
        writes.push(put(RecordKey::new(KIND_MODEL, &version.id), &version)?);
    }
    Ok(writes)
}

#[cfg(test)]
mod tests {
    use api::protocol::events::ModelFact;
    use serde_json::json;

    use super::*;
    use crate::migrate::migrate;
    use crate::transaction::Transaction;

    #[test]
    fn an_imported_model_gets_no_new_version_and_an_unused_one_hides_nothing() {
        let version = |name: &str, key: &str| {
            let fact = ModelFact { key: key.into(), ..ModelFact::default() };
            json!({ "name": name, "version": 1, "job": name, "algorithm": "", "fact": fact, "created_ms": 9 })
        };
        let request = json!({ "Tags": [{ "Key": "team", "Value": "a" }] });
        let former = [
            ("model", "served:1", version("served", "imported/abc")),
            ("resource", "Model/served", json!({ "request": request, "created_ms": 5 })),
            ("model", "deleted:1", version("deleted", "imported/def")),
            ("model", "trained:1", version("trained", "jobs/trained/model/g1")),
            ("name", "job/trained", json!({ "versions": 1 })),
            ("resource", "Model/trained", json!({ "request": {}, "created_ms": 5, "state": {} })),
            ("resource", "EndpointConfig/c", json!({ "request": request, "created_ms": 5 })),
        ];
        let writes = former.map(|(kind, id, it)| put(RecordKey::new(kind, id), &it).expect("JSON"));

        let mut records = Records::default();
        records.apply(1, &Transaction { writes: writes.into(), ..Transaction::default() });
        let (_, records) = migrate(&records).expect("readable");
        assert!(migrate(&records).expect("readable").0.is_empty());

        let find = |name| model::find(&records, name).expect("a model");
        let (served, unused) = (find("served"), find("trained:2"));
        assert_eq!((&*served.id, &*served.tags["team"]), ("served:1", "a"));
        assert_eq!(find("trained").id, "trained:1");
        assert!(model::of_sagemaker([&find("deleted")]).is_none(), "it stays deleted there");
        assert_eq!(served.tags.len(), 1);
        let has_plain_handlers =
            |record: RecordOf<Model>| record.spec.source.map(|source| source.has_plain_handlers);
        assert_eq!([served, unused].map(has_plain_handlers), [Some(true), Some(false)]);

        let config = records.read::<RecordOf<EndpointConfig>>(EndpointConfig::NAME, "c");
        assert_eq!(config.expect("readable").expect("there").1.tags["team"], "a");
    }
}
