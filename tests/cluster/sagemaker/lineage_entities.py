"""Tests the actions, contexts, artifacts and associations that users create."""

from support import refused, sagemaker, same


def associate(source: str, destination: str, association_type: str = "ContributedTo") -> None:
    sagemaker.add_association(
        SourceArn=source, DestinationArn=destination, AssociationType=association_type
    )


def query(start: str, direction: str = "Descendants", **options: object) -> set[str]:
    response = sagemaker.query_lineage(StartArns=[start], Direction=direction, **options)
    return {vertex["Arn"] for vertex in response["Vertices"]}


# A name can be longer than a record's, contain underscores, and be used for both types.
CONTEXT_NAME = "Study_" + "x" * 100
source = {"SourceUri": "https://example.invalid/study", "SourceType": "Wiki", "SourceId": "7"}
context_request = {"ContextName": CONTEXT_NAME, "ContextType": "Study", "Source": source}
context = sagemaker.create_context(**context_request)["ContextArn"]
refused("already exists", sagemaker.create_context, **context_request)
sagemaker.create_context(ContextName="Review", ContextType="Other", Source={"SourceUri": "a"})
action = sagemaker.create_action(
    ActionName="Review",
    ActionType="Audit",
    Source=source,
    Status="InProgress",
    Properties={"round": "1", "draft": "yes"},
    Tags=[{"Key": "team", "Value": "risk"}],
)["ActionArn"]
artifact = sagemaker.create_artifact(
    ArtifactName="survey", ArtifactType="DataSet", Source={"SourceUri": "s3://mine/survey.csv"}
)["ArtifactArn"]
component = sagemaker.create_trial_component(TrialComponentName="Tally")["TrialComponentArn"]

same(sagemaker.describe_context(ContextName=context)["ContextName"], CONTEXT_NAME)
same(sagemaker.list_tags(ResourceArn=action)["Tags"], [{"Key": "team", "Value": "risk"}])
sagemaker.add_tags(ResourceArn=context, Tags=[{"Key": "a", "Value": "b"}])
same(len(sagemaker.list_tags(ResourceArn=context)["Tags"]), 1)
[listed] = sagemaker.list_actions(SourceUri=source["SourceUri"])["ActionSummaries"]
same((listed["ActionArn"], listed["Source"], listed["Status"]), (action, source, "InProgress"))
[listed] = sagemaker.list_contexts(ContextType="Study")["ContextSummaries"]
same(listed["ContextArn"], context)

# An update merges the properties.
sagemaker.update_action(
    ActionName="review", Status="Completed", Properties={"by": "ann"}, PropertiesToRemove=["draft"]
)
updated = sagemaker.describe_action(ActionName="Review")
same((updated["Status"], updated["Properties"]), ("Completed", {"round": "1", "by": "ann"}))
assert updated["LastModifiedTime"] >= updated["CreationTime"], updated
too_many = {str(number): "a" for number in range(30)}
refused("at most 30", sagemaker.update_action, ActionName="Review", Properties=too_many)
refused("ResourceNotFound", sagemaker.update_context, ContextName="Study_none", Description="a")
sagemaker.update_artifact(ArtifactArn=artifact, ArtifactName="poll", Properties={"by": "bob"})
same(sagemaker.describe_artifact(ArtifactArn=artifact)["ArtifactName"], "poll")

# A query follows the associations, also around a cycle.
chain = [(artifact, component), (component, action), (action, context), (context, artifact)]
for pair in chain:
    associate(*pair)
same(query(artifact), {artifact, component, action, context})
same(query(artifact, MaxDepth=2), {artifact, component, action})
same(query(action, "Ascendants", MaxDepth=1), {action, component})
same(query(context, Filters={"Properties": {"by": "bob", "round": "1"}}), {artifact, action})
same(query(context, Filters={"LineageTypes": ["Action"], "Types": ["Audit"]}), {action})
edges = sagemaker.query_lineage(StartArns=[action], Direction="Both", IncludeEdges=True)["Edges"]
same(sorted((edge["SourceArn"], edge["DestinationArn"]) for edge in edges), sorted(chain))

associate(action, context, "AssociatedWith")
[link] = sagemaker.list_associations(SourceArn=action)["AssociationSummaries"]
same((link["DestinationType"], link["AssociationType"]), ("Study", "AssociatedWith"))
refused("ResourceNotFound", associate, action, context + "y")
refused("with itself", associate, action, action)
refused("delete the association first", sagemaker.delete_action, ActionName="Review")

# The association with a deleted trial component can still be deleted.
sagemaker.delete_association(SourceArn=artifact, DestinationArn=component)
sagemaker.delete_trial_component(TrialComponentName="Tally")
for source_arn, destination_arn in chain[1:]:
    sagemaker.delete_association(SourceArn=source_arn, DestinationArn=destination_arn)
refused("ResourceNotFound", sagemaker.delete_association, SourceArn=action, DestinationArn=context)

sagemaker.delete_action(ActionName="Review")
sagemaker.delete_artifact(ArtifactArn=artifact)
refused("ResourceNotFound", sagemaker.describe_action, ActionName="Review")
for name in (CONTEXT_NAME, "Review"):
    sagemaker.delete_context(ContextName=name)
