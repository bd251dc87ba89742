use super::*;

fn sample_definition() -> Value {
    let resources = json!({
        "InstanceType": "ml.m5.large", "InstanceCount": { "Get": "Parameters.Count" }, "VolumeSizeInGB": 1,
    });
    let output = json!({ "S3Uri": "s3://b/k", "LocalPath": "/opt/ml/processing/o", "S3UploadMode": "EndOfJob" });
    let check_step = json!({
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
    let comparison =
        json!({ "Type": "LessThan", "LeftValue": { "Get": "Parameters.Count" }, "RightValue": 5 });
    let gate_step = json!({
        "Name": "Gate", "Type": "Condition", "DependsOn": ["Check"],
        "Arguments": {
            "Conditions": [{ "Type": "Not", "Condition": comparison }],
            "ElseSteps": [{ "Name": "No", "Type": "Fail", "Arguments": { "ErrorMessage": message } }],
        },
    });

    json!({
        "Version": FORMAT_VERSION,
        "Parameters": [{ "Name": "Count", "Type": "Integer", "DefaultValue": 1 }],
        "PipelineExperimentConfig": { "TrialName": { "Get": "Execution.PipelineExecutionId" } },
        "Steps": [check_step, gate_step],
    })
}

fn translate_with_override(pointer: &str, value: Value) -> Result<TranslatedPipeline, ApiError> {
    let mut document = sample_definition();
    *document.pointer_mut(pointer).expect("a part of the definition") = value;
    translate(&BTreeMap::new(), &document.to_string())
}

#[test]
fn nested_steps_become_branches_and_jobs_join_the_trial() {
    let steps =
        translate_with_override("/Version", FORMAT_VERSION.into()).expect("valid").definition.steps;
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
fn errors_name_the_invalid_step() {
    let reference_pointer = "/Steps/1/Arguments/ElseSteps/0/Arguments/ErrorMessage/Get";
    for (pointer, value, step, expected_message) in [
        ("/Steps/0/Type", "EMR", "Check", "`EMR` cannot run here"),
        ("/Steps/0/Arguments/RoleArn", "me", "Check", "at 'roleArn' failed"),
        ("/Steps/0/CacheConfig/ExpireAfter", "soon", "Check", "expected a duration"),
        ("/Steps/0/PropertyFiles/0/OutputName", "x", "Check", "its outputs: report"),
        ("/Steps/0/RetryPolicies/0/ExceptionType/0", "All", "Check", "Step.THROTTLING"),
        ("/Steps/1/Arguments/Conditions/0/Type", "Xor", "Gate", "\"Xor\""),
        (
            reference_pointer,
            "Steps.Check.ModelArtifacts",
            "No",
            "found `ModelArtifacts`, expected one of",
        ),
        (reference_pointer, "Steps.Check.ExitMessage.Text", "No", "found `Text` after a value"),
        (
            reference_pointer,
            "Steps.Check.ProcessingOutputConfig.Outputs['x']",
            "No",
            "no output `x`",
        ),
    ] {
        let message = translate_with_override(pointer, value.into()).expect_err(value).message;
        assert!(
            message.contains(&format!("Step `{step}`: ")) && message.contains(expected_message),
            "{message}"
        );
    }
}

#[test]
fn malformed_values_never_panic() {
    fn collect_pointers(value: &Value, path: String, all_pointers: &mut Vec<String>) {
        let members = value.as_object().into_iter().flatten().map(|(key, it)| (key.clone(), it));
        let elements = value.as_array().into_iter().flatten().enumerate();
        for (key, inner) in members.chain(elements.map(|(index, it)| (index.to_string(), it))) {
            collect_pointers(inner, format!("{path}/{key}"), all_pointers);
        }
        all_pointers.push(path);
    }

    let mut all_pointers = Vec::new();
    collect_pointers(&sample_definition(), String::new(), &mut all_pointers);
    for pointer in all_pointers {
        for value in [json!(null), json!(-1), json!("'["), json!([[]]), json!({ "Get": 1 })] {
            if let Err(error) = translate_with_override(&pointer, value) {
                assert_eq!(error.kind, "ValidationException", "{pointer}");
            }
        }
    }
}

#[test]
fn parses_durations_from_aws_examples() {
    let day = 86_400;
    for (text, seconds) in
        [("P30D", 30 * day), ("5y", 1825 * day), ("T12H", day / 2), ("p1mT5m", 30 * day + 300)]
    {
        assert_eq!(parse_duration_ms(text), Some(seconds * 1000), "{text}");
    }

    for text in ["", "P", "30", "1D1Y", "PT1D", "-1d", "1.5d", "é"] {
        assert_eq!(parse_duration_ms(text), None, "{text}");
    }
}
