"""Tests model cards with the SDK, following AWS's notebooks.

Arguments: the `cluster` binary and the cluster folder.
"""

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

# Share one session, because each new one would reload the service model.
SESSION = {"sagemaker_session": Session(sagemaker_client=sagemaker)}
new_card = partial(ModelCard, **SESSION)
load_card = partial(ModelCard.load, **SESSION)


def search_cards(name, value):
    expression = {"Filters": [{"Name": name, "Operator": "Equals", "Value": value}]}
    results = sagemaker.search(Resource="ModelCard", SearchExpression=expression)["Results"]
    return [entry["ModelCard"]["ModelCardName"] for entry in results]


def list_cards(**filters):
    return [
        entry["ModelCardName"]
        for entry in sagemaker.list_model_cards(**filters)["ModelCardSummaries"]
    ]


start("carded", script="echo 1 > /opt/ml/model/weights")
job = end("carded")
container = {"Image": SKLEARN, "ModelDataUrl": job["ModelArtifacts"]["S3ModelArtifacts"]}
sagemaker.create_model(ModelName="told", PrimaryContainer=container, ExecutionRoleArn=ROLE)

overview = ModelOverview.from_model_name("told", model_description="first (é, 猫)", **SESSION)
training = TrainingDetails.from_model_overview(overview, **SESSION)
same(training.training_job_details.training_arn, job["TrainingJobArn"])
card = new_card("Told", model_overview=overview, training_details=training)
arn = card.create()
refused("ConflictException", new_card("told").create)
same(search_cards("ModelId", overview.model_id), ["Told"])

# Changing the content creates a version, but changing the status does not.
card.model_overview.model_description = "second"
card.update()
card.update(status="Approved")
history = [
    (entry["ModelCardVersion"], entry["ModelCardStatus"]) for entry in card.get_version_history()
]
same(history, [(2, "Approved"), (1, "Draft")])
same(len(card.get_version_history(ModelCardStatus="Draft")), 1)
same(load_card(arn).model_overview.model_description, "second")

first_version = load_card("told", version=1)
same(first_version.model_overview.model_description, "first (é, 猫)")
same(first_version.created_by["UserProfileName"], "ann")
refused("expected 1 to 2", load_card, "told", version=3)
for content, message in [("[]", "a JSON object"), ('{"overview": {}}', "member `overview`")]:
    refused(message, sagemaker.update_model_card, ModelCardName="told", Content=content)

sagemaker.add_tags(ResourceArn=arn, Tags=[{"Key": "team", "Value": "a"}])
same(cluster("get", "model-card", "told")[0]["tags"], {"team": "a"})

same(first_version.export_pdf("s3://mine/cards/", "one"), "s3://mine/cards/Told/one.pdf")
# The PDF stores each line of text as a hex string.
rows = re.findall(r"<(\w*)> '", get("cards/Told/one.pdf").decode())
assert r"  model_description: first (é, \u{732b})".encode("latin-1").hex() in rows, rows
refused("ConflictException", card.export_pdf, "s3://mine/cards", "one")
refused("Cannot write", card.export_pdf, "s3://mine/cards/Told/one.pdf", "two")
same(
    [entry["ModelCardVersion"] for entry in card.list_export_jobs()["ModelCardExportJobSummaries"]],
    [1],
)

# A package's card inherits from the latest card in its group.
group = {"ModelPackageGroupName": "Carded"}
sagemaker.create_model_package_group(**group)
for name, uses in [("older", IntendedUses("sorts", risk_rating="Low")), ("newer", None)]:
    created_package = sagemaker.create_model_package(
        **group, InferenceSpecification={"Containers": [container]}
    )
    package = ModelPackage.from_model_package_arn(created_package["ModelPackageArn"], **SESSION)
    new_card(name, model_package_details=package, intended_uses=uses).create()
same(load_card("newer").intended_uses.purpose_of_model, "sorts")
same(search_cards("ModelId", created_package["ModelPackageArn"]), ["newer"])
same(search_cards("RiskRating", "Low"), ["newer", "older"])
same((list_cards(), list_cards(ModelCardStatus="Approved")), (["newer", "older", "Told"], ["Told"]))

# A version that exceeds the card's size limit is rejected, and the earlier versions are preserved.
*contents, overflow_content = (
    json.dumps({"model_overview": {"model_description": letter * 99_000}})
    for letter in "abcdefghijkl"
)
large_card = {"ModelCardName": "large"}
sagemaker.create_model_card(**large_card, Content=contents[0], ModelCardStatus="Draft")
for content in contents[1:]:
    sagemaker.update_model_card(**large_card, Content=content)
refused(
    "create a card with another name",
    sagemaker.update_model_card,
    **large_card,
    Content=overflow_content,
)
sagemaker.update_model_card(**large_card, ModelCardStatus="Archived")
for number, content in enumerate(contents, 1):
    same(sagemaker.describe_model_card(**large_card, ModelCardVersion=number)["Content"], content)

card.delete()
refused("does not exist", load_card, "told")
same(search_cards("ModelId", overview.model_id), [])
