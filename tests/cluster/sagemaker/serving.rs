//! Tests SageMaker endpoints with custom images and with updates that fail.

use std::fs;

use super::{find_python, run_client_script};
use crate::common::host::lacks_user_namespaces;
use crate::common::{cluster_up_with_slots, new_scratch_dir};
use crate::containers;

/// Deploys two endpoints from a container image that runs its own HTTP server.
const CUSTOM_IMAGE_SCRIPT: &str = r#"
import boto3, sys
sagemaker, runtime = boto3.client("sagemaker"), boto3.client("sagemaker-runtime")
container = {"Image": sys.argv[1]}
sagemaker.create_model(ModelName="m", PrimaryContainer=container, ExecutionRoleArn="arn:aws:iam::000000000000:role/cohort")
variant = {"VariantName": "v", "ModelName": "m", "InitialInstanceCount": 1, "InstanceType": "ml.m5.large"}
sagemaker.create_endpoint_config(EndpointConfigName="c", ProductionVariants=[variant])
for name in ("a", "b"): sagemaker.create_endpoint(EndpointName=name, EndpointConfigName="c")
for name in ("a", "b"):
    sagemaker.get_waiter("endpoint_in_service").wait(EndpointName=name)
    print(runtime.invoke_endpoint(EndpointName=name, Body=b"1")["Body"].read())
"#;

#[test]
fn custom_images_serve_with_their_own_http_server() {
    if lacks_user_namespaces() {
        return;
    }

    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let temp_dir = &*new_scratch_dir();
    if !containers::compile_test_binary(temp_dir) {
        return eprintln!("SKIPPED: endpoints of images: `cc -static` does not work here");
    }

    let image = containers::write_image_layout(temp_dir);
    let cluster_dir = temp_dir.join("c");
    let _cluster = cluster_up_with_slots(&cluster_dir, 2, &[]);

    let script = temp_dir.join("images.py");
    fs::write(&script, CUSTOM_IMAGE_SCRIPT).expect("written");
    let arguments = [&script, &image].map(|path| path.to_str().expect("UTF-8"));
    assert_eq!(
        run_client_script(&python, &cluster_dir, &arguments).expect_code(0).stdout,
        "b'POST'\nb'POST'"
    );
}

/// Updates an endpoint to models that fail to load or fail to predict.
const FAILED_UPDATE_SCRIPT: &str = r#"
import boto3, io, tarfile
s3, sagemaker, runtime = boto3.client("s3"), boto3.client("sagemaker"), boto3.client("sagemaker-runtime")
s3.create_bucket(Bucket="mine")
image = "x/sagemaker-scikit-learn:1.2-1-cpu-py3"
def deploy(name, inference, call):
    model = io.BytesIO()
    with tarfile.open(fileobj=model, mode="w:gz") as archive:
        entry = tarfile.TarInfo("code/inference.py")
        entry.size = len(inference)
        archive.addfile(entry, io.BytesIO(inference.encode()))
    s3.put_object(Bucket="mine", Key=name, Body=model.getvalue())
    container = {"Image": image, "ModelDataUrl": f"s3://mine/{name}"}
    sagemaker.create_model(ModelName=name, PrimaryContainer=container, ExecutionRoleArn="arn:aws:iam::000000000000:role/cohort")
    variant = {"VariantName": name, "ModelName": name, "InitialInstanceCount": 1, "InstanceType": "ml.m5.large"}
    sagemaker.create_endpoint_config(EndpointConfigName=name, ProductionVariants=[variant])
    call(EndpointName="Mine", EndpointConfigName=name)
    sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="Mine")
    found = sagemaker.describe_endpoint(EndpointName="Mine")
    print(found["EndpointConfigName"], repr(found.get("FailureReason")))
good = "def model_fn(folder): return 7\ndef predict_fn(data, model): return model / data\n"
def ask(body):
    try: print(runtime.invoke_endpoint(EndpointName="Mine", ContentType="application/json", Body=body)["Body"].read())
    except runtime.exceptions.ModelError as error: print(error.response["OriginalStatusCode"], error.response["OriginalMessage"][-200:])
deploy("good", good, sagemaker.create_endpoint)
deploy("bad", "def model_fn(folder): raise OSError('no weights')\n", sagemaker.update_endpoint)
ask("2")
# It loads, but fails with the last request.
deploy("worse", good + "def predict_fn(data, model): raise OSError(f'no {data}')\n", sagemaker.update_endpoint)
ask("2"); ask("[1"); ask('"x"')
# The name is free again at once.
sagemaker.delete_endpoint(EndpointName="Mine")
sagemaker.create_endpoint(EndpointName="Mine", EndpointConfigName="good")
sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="Mine")
ask("4")
weight = {"VariantName": "good", "DesiredWeight": 3}
sagemaker.update_endpoint_weights_and_capacities(EndpointName="Mine", DesiredWeightsAndCapacities=[weight])
for stays in (True, False):
    sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="Mine")
    sagemaker.update_endpoint(EndpointName="Mine", EndpointConfigName="good", RetainAllVariantProperties=stays)
    sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="Mine")
    print(sagemaker.describe_endpoint(EndpointName="Mine")["ProductionVariants"][0]["CurrentWeight"])
"#;

#[test]
fn endpoint_keeps_serving_after_a_failed_update() {
    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let temp_dir = &*new_scratch_dir();
    let cluster_dir = temp_dir.join("c");
    let _cluster = cluster_up_with_slots(&cluster_dir, 2, &[]);

    let script = temp_dir.join("update.py");
    fs::write(&script, FAILED_UPDATE_SCRIPT).expect("written");
    let stdout = run_client_script(&python, &cluster_dir, &[script.to_str().expect("UTF-8")])
        .expect_code(0)
        .stdout;
    let lines: Vec<&str> = stdout.lines().collect();

    // The lines follow the order of the `deploy` and `ask` calls in `FAILED_UPDATE_SCRIPT`.
    assert_eq!(lines[0], "good None");
    assert!(
        lines[1].starts_with("good ") && lines[1].contains("OSError: no weights"),
        "{lines:#?}"
    );
    assert_eq!([lines[2], lines[4]], ["b'3.5'"; 2]);
    assert!(lines[3].starts_with("good ") && lines[3].contains("(OSError)"), "{lines:#?}");
    assert!(!lines[3].contains("no 2"), "a request can be secret: {lines:#?}");
    assert!(lines[5].starts_with("400 "), "{lines:#?}");
    assert!(lines[6..].iter().any(|line| line.contains("Error: ")), "{lines:#?}");
    assert!(lines.ends_with(&["b'1.75'", "3.0", "1.0"]), "{lines:#?}");
}
