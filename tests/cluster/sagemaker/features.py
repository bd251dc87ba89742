"""The feature store with the SDK and the command line: records, queries, a join and an endpoint."""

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
# The SDK does not know the type that pandas 3 gives to texts.
pandas.options.future.infer_string = False
session, runtime = Session(), boto3.client("sagemaker-featurestore-runtime")
NAME, BIG = "Shop_Customers", 2**53 + 1


def record(key, **more):
    found = runtime.get_record(FeatureGroupName=NAME, RecordIdentifierValueAsString=key, **more)
    return {it["FeatureName"]: it["ValueAsString"] for it in found.get("Record", [])}


rows = [("007", 10.0, 1), ("007", 20.0, BIG), ("007", 15.0, 2), ("a b/é&", 10.0, 4), ("x", 10.0, 5)]
frame = pandas.DataFrame(rows, columns=["id", "Time", "Orders"])
group = FeatureGroup(NAME, session)
group.load_feature_definitions(frame)
group.create("s3://mine/store", "id", "Time", ROLE, enable_online_store=True, tags={"team": "a"})
refused("ResourceInUse", group.create, "s3://mine/store", "id", "Time", ROLE)
group.ingest(frame)
group.delete_record("x", "12")
same(list(record("007").items()), [("id", "007"), ("Time", "20.0"), ("Orders", str(BIG))])
same((record("a b/é&", FeatureNames=["Orders"]), record("x")), ({"Orders": "4"}, {}))
wrong = [{"FeatureName": name, "ValueAsString": "1.5"} for name in frame]
refused("ValidationError", runtime.put_record, FeatureGroupName=NAME, Record=wrong)
asked = [{"FeatureGroupName": it, "RecordIdentifiersValueAsString": ["007"]} for it in (NAME, "no")]
found = runtime.batch_get_record(Identifiers=asked)
same((len(found["Records"]), found["Errors"][0]["ErrorCode"]), (1, "ResourceNotFound"))

cluster("stop", cluster("features", "show", NAME)[0]["name"], "--kind", "feature-group")
refused("starts it again", group.delete_record, "y", "12")
cluster("features", "change", NAME)
group.delete_record("y", "12")
group.update([FractionalFeatureDefinition("score")])
group.update_feature_metadata("score", "how loyal", [FeatureParameter("owner", "ann")])
where = {"Filters": [{"Name": "Parameters.owner", "Operator": "Equals", "Value": "ann"}]}
found = sagemaker.search(Resource="FeatureMetadata", SearchExpression=where)["Results"]
same([it["FeatureMetadata"]["FeatureName"] for it in found], ["score"])
same([it["feature"] for it in cluster("features", "search", "LOYAL")], ["score"])
same(group.list_tags(), [{"Key": "team", "Value": "a"}])

# A query sees every write so far.
query = group.athena_query()
sql = f'SELECT count(*) / 4 AS n, max(Orders) FROM "{query.table_name}"'
query.run(sql, "s3://mine/answers")
query.wait()
same(query.as_dataframe().to_dict("list"), {"n": [1], "_col1": [BIG]})
athena, odd = boto3.client("athena"), 'a,"\nb'
query.run(f"SELECT * FROM (VALUES ('{odd}'), (NULL), ('')) AS t (text)", "s3://mine/answers")
query.wait()
asked = {"QueryExecutionId": query.get_query_execution()["QueryExecution"]["QueryExecutionId"]}
pages = athena.get_paginator("get_query_results")
pages = [it["ResultSet"] for it in pages.paginate(**asked, PaginationConfig={"PageSize": 3})]
found = [[row["Data"][0].get("VarCharValue") for row in it["Rows"]] for it in pages]
same(found, [["text", odd, None], [""]])
same(pages[0]["ResultSetMetadata"]["ColumnInfo"][0]["Type"], "varchar")
base = pandas.DataFrame({"who": ["007", "x"], "moment": [16.0, 16.0], "note": ["a,b", "c"]})
builder = FeatureStore(session).create_dataset(base, "s3://mine/sets", "who", "moment")
builder.with_feature_group(group, "who", ["Orders"]).point_in_time_accurate_join()
found, _ = builder.with_number_of_recent_records_by_record_identifier(1).to_dataframe()
same(found[["note", "Orders.1"]].values.tolist(), [["a,b", 2]])

# A model learns from a join, and its endpoint needs only the id.
people = "".join(f"{n:03};2024-01-0{1 + n % 2};{n % 2},5\n" for n in range(40))
pathlib.Path("people.csv").write_text(f"id;at;size\n{people}")
cluster("features", "create", "people", "--id", "id", "--time", "at", "--from", "people.csv")
same(len(sagemaker.list_feature_groups()["FeatureGroupSummaries"]), 2)
early = ["people", "007", "--time", "2024-01-01T12:00:00Z"]
cluster("features", "remove", *early, fails_with="is not later")
deleted = cluster("features", "sql", "SELECT count(*) AS n FROM people WHERE is_deleted")
same(deleted[0]["values"], {"n": 0})
# A table with two lanes, gaps, lists and many equal times. Its last row is wrong at first.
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
for n, found in enumerate(cluster("features", "get", "many", *"0123456"), 10_493):
    half = {"half": n / 2} if n % 2 else {}
    same(found["values"], {"id": n % 7, "n": n, "at": 1.7e9, "tags": [1, 2], **half})
labels = "".join(f"{n % 2},{n:03},2024-02-01\n" for n in range(40))
pathlib.Path("labels.csv").write_text(f"label,buyer,day\n{labels}")
join = "labels.csv --features people=buyer --time day --without buyer --without day"
found = cluster("features", "join", *join.split(), "--output", "s3://mine/train.csv")
same((found[0]["matched"], get("train.csv")[:23]), ({"people": 40}, b"label,size\n0,0.5\n1,1.5\n"))
pathlib.Path("job.toml").write_text(
    'name = "odd"\nalgorithm = "knn"\n[channels]\ntrain = { uri = "s3://mine/train.csv" }\n'
    '[hyperparameters]\nk = 1\npredictor_type = "classifier"\n'
)
cluster("submit", "job.toml", "--follow")
cluster("deploy", "odd", "--features", "people=buyer")
invoke = boto3.client("sagemaker-runtime").invoke_endpoint
request = {"EndpointName": "odd", "ContentType": "application/json", "Accept": "text/csv"}
answer = invoke(Body='[{"buyer": "007"}, {"buyer": "008"}]', **request)["Body"].read()
same([float(it) for it in answer.split()], [1, 0])
numbered = "numbered --id id --time at --feature id:integer --feature at:float"
cluster("features", "create", *numbered.split())
values = [{"FeatureName": name, "ValueAsString": "7"} for name in ("id", "at")]
runtime.put_record(FeatureGroupName="numbered", Record=values)
asked = [{"FeatureGroupName": "numbered", "RecordIdentifiersValueAsString": ["x", "7"]}]
found = runtime.batch_get_record(Identifiers=asked)
same([found[it][0]["RecordIdentifierValueAsString"] for it in ("Errors", "Records")], ["x", "7"])
refused("has no record `7`", invoke, Body='{"buyer": 7}', **request)
group.delete()
