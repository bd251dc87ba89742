use super::*;

fn definition() -> Value {
    let resources = json!({
        "InstanceType": "ml.m5.large", "InstanceCount": { "Get": "Parameters.Count" }, "VolumeSizeInGB": 1,
    });
    let output = json!({ "S3Uri": "s3://b/k", "LocalPath": "/opt/ml/processing/o", "S3UploadMode": "EndOfJob" });
    let check = json!({
        "Name": "Check", "Type": "Processing",
        "Arguments": {
            "ProcessingResources": { "ClusterConfig": resources },
            "AppSpecification": { "ImageUri": "image", "ContainerArguments": [1.5] },
            "Environment": { "TRIAL": { "Get": "PipelineExperimentConfig.TrialName" } },
            "ProcessingOutputConfig": { "Outputs": [{ "OutputName": "report", "S3Output": output }] },
            "RoleArn": "arn:aws:iam::000000000000:role/cohort",
        },
        "PropertyFiles": [{ "PropertyFileName": "Report", "OutputName": "report", "FilePath": "r.json" }],
        "CacheConfig": { "Enabled": true, "ExpireAfter": "30d" },
        "RetryPolicies": [{ "ExceptionType": ["Step.THROTTLING"], "MaxAttempts": 2 }],
    });
    let message =
        json!({ "Get": "Steps.Check.ProcessingOutputConfig.Outputs['report'].S3Output.S3Uri" });
    let compare =
        json!({ "Type": "LessThan", "LeftValue": { "Get": "Parameters.Count" }, "RightValue": 5 });
    let gate = json!({
        "Name": "Gate", "Type": "Condition", "DependsOn": ["Check"],
        "Arguments": {
            "Conditions": [{ "Type": "Not", "Condition": compare }],
            "ElseSteps": [{ "Name": "No", "Type": "Fail", "Arguments": { "ErrorMessage": message } }],
        },
    });
    json!({
        "Version": VERSION,
        "Parameters": [{ "Name": "Count", "Type": "Integer", "DefaultValue": 1 }],
        "PipelineExperimentConfig": { "TrialName": { "Get": "Execution.PipelineExecutionId" } },
        "Steps": [check, gate],
    })
}

fn changed(pointer: &str, value: Value) -> Result<Translated, ApiError> {
    let mut whole = definition();
    *whole.pointer_mut(pointer).expect("a part of the definition") = value;
    translate(&BTreeMap::new(), &whole.to_string())
}

#[test]
fn nested_steps_become_branches_and_jobs_join_the_trial() {
    let steps = changed("/Version", VERSION.into()).expect("valid").definition.steps;
    assert_eq!(steps.iter().map(|it| &it.name).collect::<Vec<_>>(), ["Check", "Gate", "No"]);
    assert_eq!(steps[2].branch, Some(Branch { step: "Gate".into(), outcome: false }));
    assert_eq!(steps[0].cache.as_ref().and_then(|it| it.expire_ms), Some(30 * 86_400_000));
    assert_eq!(steps[0].retry.as_ref().map(|it| it.attempts), Some(3));
    let StepAction::Request { arguments, .. } = &steps[0].action else { panic!("no request") };
    let id = json!({ "Get": "Execution.PipelineExecutionId" });
    assert_eq!(arguments["ExperimentConfig"]["TrialName"], id);
    assert_eq!(arguments["Environment"]["TRIAL"], id);
}

#[test]
fn a_mistake_is_refused_with_its_step() {
    let get = "/Steps/1/Arguments/ElseSteps/0/Arguments/ErrorMessage/Get";
    for (pointer, value, step, words) in [
        ("/Steps/0/Type", "EMR", "Check", "`EMR` cannot run here"),
        ("/Steps/0/Arguments/RoleArn", "me", "Check", "at 'roleArn' failed"),
        ("/Steps/0/CacheConfig/ExpireAfter", "soon", "Check", "expected a duration"),
        ("/Steps/0/PropertyFiles/0/OutputName", "x", "Check", "its outputs: report"),
        ("/Steps/0/RetryPolicies/0/ExceptionType/0", "All", "Check", "Step.THROTTLING"),
        ("/Steps/1/Arguments/Conditions/0/Type", "Xor", "Gate", "\"Xor\""),
        (get, "Steps.Check.ModelArtifacts", "No", "found `ModelArtifacts`, expected one of"),
        (get, "Steps.Check.ExitMessage.Text", "No", "found `Text` after a value"),
        (get, "Steps.Check.ProcessingOutputConfig.Outputs['x']", "No", "no output `x`"),
    ] {
        let message = changed(pointer, value.into()).expect_err(value).message;
        assert!(
            message.contains(&format!("Step `{step}`: ")) && message.contains(words),
            "{message}"
        );
    }
}

#[test]
fn no_value_in_any_place_is_a_panic() {
    fn pointers(value: &Value, at: String, all: &mut Vec<String>) {
        let members = value.as_object().into_iter().flatten().map(|(key, it)| (key.clone(), it));
        let elements = value.as_array().into_iter().flatten().enumerate();
        for (key, inner) in members.chain(elements.map(|(index, it)| (index.to_string(), it))) {
            pointers(inner, format!("{at}/{key}"), all);
        }
        all.push(at);
    }
    let mut all = Vec::new();
    pointers(&definition(), String::new(), &mut all);
    for pointer in all {
        for value in [json!(null), json!(-1), json!("'["), json!([[]]), json!({ "Get": 1 })] {
            if let Err(error) = changed(&pointer, value) {
                assert_eq!(error.kind, "ValidationException", "{pointer}");
            }
        }
    }
}

#[test]
fn durations_are_read_as_in_the_examples_of_aws() {
    let day = 86_400;
    for (text, seconds) in
        [("P30D", 30 * day), ("5y", 1825 * day), ("T12H", day / 2), ("p1mT5m", 30 * day + 300)]
    {
        assert_eq!(duration_ms(text), Some(seconds * 1000), "{text}");
    }
    for text in ["", "P", "30", "1D1Y", "PT1D", "-1d", "1.5d", "é"] {
        assert_eq!(duration_ms(text), None, "{text}");
    }
}
