"""Model cards with the SDK, as in AWS's notebooks. Arguments: the program, and the cluster's folder."""

import json
import re
from functools import partial

from sagemaker import Session
from sagemaker.model_card import (
    IntendedUses,
    ModelCard,
    ModelOverview,
    ModelPackage,
    TrainingDetails,
)
from support import ROLE, SKLEARN, cluster, end, get, refused, sagemaker, same, start

# Each further session would read the service model again.
SESSION = {"sagemaker_session": Session(sagemaker_client=sagemaker)}
new, load = partial(ModelCard, **SESSION), partial(ModelCard.load, **SESSION)


def found(name, value):
    where = {"Filters": [{"Name": name, "Operator": "Equals", "Value": value}]}
    results = sagemaker.search(Resource="ModelCard", SearchExpression=where)["Results"]
    return [it["ModelCard"]["ModelCardName"] for it in results]


def listed(**more):
    return [it["ModelCardName"] for it in sagemaker.list_model_cards(**more)["ModelCardSummaries"]]


start("carded", script="echo 1 > /opt/ml/model/weights")
job = end("carded")
container = {"Image": SKLEARN, "ModelDataUrl": job["ModelArtifacts"]["S3ModelArtifacts"]}
sagemaker.create_model(ModelName="told", PrimaryContainer=container, ExecutionRoleArn=ROLE)
overview = ModelOverview.from_model_name("told", model_description="first (é, 猫)", **SESSION)
training = TrainingDetails.from_model_overview(overview, **SESSION)
same(training.training_job_details.training_arn, job["TrainingJobArn"])
card = new("Told", model_overview=overview, training_details=training)
arn = card.create()
refused("ConflictException", new("told").create)
same(found("ModelId", overview.model_id), ["Told"])

# New content is a version, and a new status is none.
card.model_overview.model_description = "second"
card.update()
card.update(status="Approved")
history = [(it["ModelCardVersion"], it["ModelCardStatus"]) for it in card.get_version_history()]
same(history, [(2, "Approved"), (1, "Draft")])
same(len(card.get_version_history(ModelCardStatus="Draft")), 1)
same(load(arn).model_overview.model_description, "second")
first = load("told", version=1)
same(first.model_overview.model_description, "first (é, 猫)")
same(first.created_by["UserProfileName"], "ann")
refused("expected 1 to 2", load, "told", version=3)
for content, words in [("[]", "a JSON object"), ('{"overview": {}}', "member `overview`")]:
    refused(words, sagemaker.update_model_card, ModelCardName="told", Content=content)
sagemaker.add_tags(ResourceArn=arn, Tags=[{"Key": "team", "Value": "a"}])
same(cluster("get", "model-card", "told")[0]["tags"], {"team": "a"})

same(first.export_pdf("s3://mine/cards/", "one"), "s3://mine/cards/Told/one.pdf")
rows = re.findall(r"<(\w*)> '", get("cards/Told/one.pdf").decode())
assert r"  model_description: first (é, \u{732b})".encode("latin-1").hex() in rows, rows
refused("ConflictException", card.export_pdf, "s3://mine/cards", "one")
refused("Cannot write", card.export_pdf, "s3://mine/cards/Told/one.pdf", "two")
same([it["ModelCardVersion"] for it in card.list_export_jobs()["ModelCardExportJobSummaries"]], [1])

# The card of a package inherits from the latest one of its group.
group = {"ModelPackageGroupName": "Carded"}
sagemaker.create_model_package_group(**group)
for name, uses in [("older", IntendedUses("sorts", risk_rating="Low")), ("newer", None)]:
    made = sagemaker.create_model_package(
        **group, InferenceSpecification={"Containers": [container]}
    )
    package = ModelPackage.from_model_package_arn(made["ModelPackageArn"], **SESSION)
    new(name, model_package_details=package, intended_uses=uses).create()
same(load("newer").intended_uses.purpose_of_model, "sorts")
same(found("ModelId", made["ModelPackageArn"]), ["newer"])
same(found("RiskRating", "Low"), ["newer", "older"])
same((listed(), listed(ModelCardStatus="Approved")), (["newer", "older", "Told"], ["Told"]))

# A version that does not fit is refused, and all others stay.
*contents, last = (
    json.dumps({"model_overview": {"model_description": it * 99_000}}) for it in "abcdefghijkl"
)
large = {"ModelCardName": "large"}
sagemaker.create_model_card(**large, Content=contents[0], ModelCardStatus="Draft")
for content in contents[1:]:
    sagemaker.update_model_card(**large, Content=content)
refused("create a card with another name", sagemaker.update_model_card, **large, Content=last)
sagemaker.update_model_card(**large, ModelCardStatus="Archived")
for number, content in enumerate(contents, 1):
    same(sagemaker.describe_model_card(**large, ModelCardVersion=number)["Content"], content)

card.delete()
refused("does not exist", load, "told")
same(found("ModelId", overview.model_id), [])
