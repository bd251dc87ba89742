"""Tests the feature store with the SDK and the CLI: records, queries, a join and an endpoint."""

import os
import pathlib
import sys

import boto3
import pandas
from sagemaker import Session
from sagemaker.feature_store.feature_definition import FractionalFeatureDefinition
from sagemaker.feature_store.feature_group import FeatureGroup
from sagemaker.feature_store.feature_store import FeatureStore
from sagemaker.feature_store.inputs import FeatureParameter
from support import ROLE, cluster, get, refused, sagemaker, same

os.chdir(pathlib.Path(sys.argv[-1]).parent)
# The SDK does not support the string dtype of pandas 3.
pandas.options.future.infer_string = False
session = Session()
runtime = boto3.client("sagemaker-featurestore-runtime")
GROUP_NAME = "Shop_Customers"
BIG_INTEGER = 2**53 + 1


def get_record(key, **options):
    result = runtime.get_record(
        FeatureGroupName=GROUP_NAME, RecordIdentifierValueAsString=key, **options
    )
    return {entry["FeatureName"]: entry["ValueAsString"] for entry in result.get("Record", [])}


rows = [
    ("007", 10.0, 1),
    ("007", 20.0, BIG_INTEGER),
    ("007", 15.0, 2),
    ("a b/é&", 10.0, 4),
    ("x", 10.0, 5),
]
frame = pandas.DataFrame(rows, columns=["id", "Time", "Orders"])
group = FeatureGroup(GROUP_NAME, session)
group.load_feature_definitions(frame)
group.create("s3://mine/store", "id", "Time", ROLE, enable_online_store=True, tags={"team": "a"})
refused("ResourceInUse", group.create, "s3://mine/store", "id", "Time", ROLE)

group.ingest(frame)
group.delete_record("x", "12")
same(
    list(get_record("007").items()), [("id", "007"), ("Time", "20.0"), ("Orders", str(BIG_INTEGER))]
)
same((get_record("a b/é&", FeatureNames=["Orders"]), get_record("x")), ({"Orders": "4"}, {}))

invalid_record = [{"FeatureName": name, "ValueAsString": "1.5"} for name in frame]
refused("ValidationError", runtime.put_record, FeatureGroupName=GROUP_NAME, Record=invalid_record)
lookup = [
    {"FeatureGroupName": name, "RecordIdentifiersValueAsString": ["007"]}
    for name in (GROUP_NAME, "no")
]
result = runtime.batch_get_record(Identifiers=lookup)
same((len(result["Records"]), result["Errors"][0]["ErrorCode"]), (1, "ResourceNotFound"))

cluster("stop", cluster("features", "show", GROUP_NAME)[0]["name"], "--kind", "feature-group")
refused("starts it again", group.delete_record, "y", "12")
cluster("features", "change", GROUP_NAME)
group.delete_record("y", "12")

group.update([FractionalFeatureDefinition("score")])
group.update_feature_metadata("score", "how loyal", [FeatureParameter("owner", "ann")])
where = {"Filters": [{"Name": "Parameters.owner", "Operator": "Equals", "Value": "ann"}]}
result = sagemaker.search(Resource="FeatureMetadata", SearchExpression=where)["Results"]
same([entry["FeatureMetadata"]["FeatureName"] for entry in result], ["score"])
same([entry["feature"] for entry in cluster("features", "search", "LOYAL")], ["score"])
same(group.list_tags(), [{"Key": "team", "Value": "a"}])

# A query sees every write so far.
query = group.athena_query()
sql = f'SELECT count(*) / 4 AS n, max(Orders) FROM "{query.table_name}"'
query.run(sql, "s3://mine/answers")
query.wait()
same(query.as_dataframe().to_dict("list"), {"n": [1], "_col1": [BIG_INTEGER]})

athena = boto3.client("athena")
awkward_string = 'a,"\nb'
query.run(
    f"SELECT * FROM (VALUES ('{awkward_string}'), (NULL), ('')) AS t (text)", "s3://mine/answers"
)
query.wait()
lookup = {"QueryExecutionId": query.get_query_execution()["QueryExecution"]["QueryExecutionId"]}
pages = athena.get_paginator("get_query_results")
pages = [page["ResultSet"] for page in pages.paginate(**lookup, PaginationConfig={"PageSize": 3})]
result = [[row["Data"][0].get("VarCharValue") for row in page["Rows"]] for page in pages]
same(result, [["text", awkward_string, None], [""]])
same(pages[0]["ResultSetMetadata"]["ColumnInfo"][0]["Type"], "varchar")

base = pandas.DataFrame({"who": ["007", "x"], "moment": [16.0, 16.0], "note": ["a,b", "c"]})
builder = FeatureStore(session).create_dataset(base, "s3://mine/sets", "who", "moment")
builder.with_feature_group(group, "who", ["Orders"]).point_in_time_accurate_join()
result, _ = builder.with_number_of_recent_records_by_record_identifier(1).to_dataframe()
same(result[["note", "Orders.1"]].values.tolist(), [["a,b", 2]])

# A model trains on a join, and its endpoint needs only the record ID.
people = "".join(f"{n:03};2024-01-0{1 + n % 2};{n % 2},5\n" for n in range(40))
pathlib.Path("people.csv").write_text(f"id;at;size\n{people}")
cluster("features", "create", "people", "--id", "id", "--time", "at", "--from", "people.csv")
same(len(sagemaker.list_feature_groups()["FeatureGroupSummaries"]), 2)
stale_delete_args = ["people", "007", "--time", "2024-01-01T12:00:00Z"]
cluster("features", "remove", *stale_delete_args, fails_with="is not later")
deleted_count = cluster("features", "sql", "SELECT count(*) AS n FROM people WHERE is_deleted")
same(deleted_count[0]["values"], {"n": 0})

# This table is large enough to be loaded in two parallel parts. It has missing values, lists and many equal
# timestamps. Its last row is invalid on the first attempt.
many = pandas.DataFrame({"id": [n % 7 for n in range(21_000)], "n": range(21_000)})
many = many.assign(at=1.7e9 - many.n // 10_500, half=(many.n / 2).where(many.n % 2 == 1))
many.assign(tags=["[1, 2]"] * 20_999 + ["[x]"]).to_csv("wrong.csv", index=False)
many.assign(tags="[1, 2]").to_csv("many.csv", index=False)
create = "create many --id id --time at --feature tags:integer[] --from wrong.csv"
cluster("features", *create.split(), fails_with="row 21000: feature `tags`")
cluster("features", "get", "many", "0", fails_with="has no record")
same(
    cluster("features", "load", "many", "many.csv"),
    [{"group": "many", "rows": 21_000, "historic": 0}],
)
for n, result in enumerate(cluster("features", "get", "many", *"0123456"), 10_493):
    half = {"half": n / 2} if n % 2 else {}
    same(result["values"], {"id": n % 7, "n": n, "at": 1.7e9, "tags": [1, 2], **half})

labels = "".join(f"{n % 2},{n:03},2024-02-01\n" for n in range(40))
pathlib.Path("labels.csv").write_text(f"label,buyer,day\n{labels}")
join = "labels.csv --features people=buyer --time day --without buyer --without day"
result = cluster("features", "join", *join.split(), "--output", "s3://mine/train.csv")
same((result[0]["matched"], get("train.csv")[:23]), ({"people": 40}, b"label,size\n0,0.5\n1,1.5\n"))

pathlib.Path("job.toml").write_text(
    'name = "odd"\nalgorithm = "knn"\n[channels]\ntrain = { uri = "s3://mine/train.csv" }\n'
    '[hyperparameters]\nk = 1\npredictor_type = "classifier"\n'
)
cluster("submit", "job.toml", "--follow")
cluster("deploy", "odd", "--features", "people=buyer")
invoke = boto3.client("sagemaker-runtime").invoke_endpoint
request = {"EndpointName": "odd", "ContentType": "application/json", "Accept": "text/csv"}
response = invoke(Body='[{"buyer": "007"}, {"buyer": "008"}]', **request)["Body"].read()
same([float(value) for value in response.split()], [1, 0])

numbered_group_args = "numbered --id id --time at --feature id:integer --feature at:float"
cluster("features", "create", *numbered_group_args.split())
values = [{"FeatureName": name, "ValueAsString": "7"} for name in ("id", "at")]
runtime.put_record(FeatureGroupName="numbered", Record=values)
lookup = [{"FeatureGroupName": "numbered", "RecordIdentifiersValueAsString": ["x", "7"]}]
result = runtime.batch_get_record(Identifiers=lookup)
same([result[key][0]["RecordIdentifierValueAsString"] for key in ("Errors", "Records")], ["x", "7"])
refused("has no record `7`", invoke, Body='{"buyer": 7}', **request)
group.delete()
