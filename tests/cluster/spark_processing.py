"""Runs the SageMaker SDK's Spark processors on two hosts. Usage: spark_processing.py CLUSTER FOLDER processors"""

import os
import subprocess
import sys
from pathlib import Path

import boto3

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).parents[2] / "benches"))
from harness.separate_hosts import SeparateHosts

program, folder = sys.argv[1], Path(sys.argv[2])
ROLE = "arn:aws:iam::000000000000:role/cohort"
SCRIPT = """
import sys
from pyspark.sql import SparkSession
from pyspark.sql.functions import udf
from halves import half

spark = SparkSession.builder.getOrCreate()
print("setting", spark.conf.get("spark.sql.shuffle.partitions"), spark.version)
numbers = spark.read.csv(sys.argv[1], schema="n long").repartition(8)
numbers.select(udf(half, "long")("n")).write.csv(sys.argv[2])
"""
# Only reflection is available without Spark's jars, which the job installs.
JAVA_SOURCE = """
public class Copy {
    static Object call(Object target, String method, String argument) throws Exception {
        return argument == null ? target.getClass().getMethod(method).invoke(target)
            : target.getClass().getMethod(method, String.class).invoke(target, argument);
    }

    public static void main(String[] arguments) throws Exception {
        Object builder = Class.forName("org.apache.spark.sql.SparkSession").getMethod("builder").invoke(null);
        Object spark = call(builder, "getOrCreate", null);
        Object rows = call(call(spark, "read", null), "text", arguments[0]);
        call(call(rows, "write", null), "text", arguments[1]);
        call(spark, "stop", null);
    }
}
"""


def read_numbers(s3, prefix):
    keys = [it["Key"] for it in s3.list_objects_v2(Bucket="cohort", Prefix=prefix)["Contents"]]
    parts = [s3.get_object(Bucket="cohort", Key=it)["Body"] for it in keys if "/part-" in it]
    return sorted(int(line) for part in parts for line in part.read().split())


def build_jar():
    (folder / "Copy.java").write_text(JAVA_SOURCE)
    subprocess.run(["javac", "--release", "8", "Copy.java"], check=True)
    subprocess.run(["jar", "cf", "copy.jar", "Copy.class"], check=True)
    return "copy.jar"


def processors(cluster):
    os.environ.update(cluster.run_json("env"))
    # The SDK reads its settings when it is imported.
    from sagemaker.processing import ProcessingOutput
    from sagemaker.spark.processing import PySparkProcessor, SparkJarProcessor
    from sagemaker.workflow.pipeline import Pipeline
    from sagemaker.workflow.pipeline_context import PipelineSession
    from sagemaker.workflow.steps import ProcessingStep

    s3 = boto3.client("s3")
    s3.put_object(Bucket="cohort", Key="in.csv", Body="\n".join(map(str, range(1000))))
    Path("job.py").write_text(SCRIPT)
    Path("halves.py").write_text("def half(x): return x // 2")
    halves = [it // 2 for it in range(1000)]
    instances = {"role": ROLE, "instance_count": 2, "instance_type": "ml.m5.xlarge"}

    # This configuration was sized for larger instances.
    properties = {"spark.sql.shuffle.partitions": "7", "spark.executor.cores": "64"}
    PySparkProcessor(framework_version="3.1", **instances).run(
        "job.py",
        submit_py_files=["halves.py"],
        arguments=["s3://cohort/in.csv", "s3://cohort/halves"],
        configuration=[{"Classification": "spark-defaults", "Properties": properties}],
        spark_event_logs_s3_uri="s3://cohort/events",
        job_name="direct",
        logs=False,
    )
    assert read_numbers(s3, "halves/") == halves
    assert "setting 7 3.5" in cluster.logs("direct")
    assert s3.list_objects_v2(Bucket="cohort", Prefix="events/")["KeyCount"]

    # Each instance writes its parts to its own output folder.
    session = PipelineSession()
    step_arguments = PySparkProcessor(
        framework_version="3.5", sagemaker_session=session, **instances
    ).run(
        "job.py",
        submit_py_files=["halves.py"],
        arguments=["s3a://cohort/in.csv", "file:///opt/ml/processing/output/rows"],
        outputs=[ProcessingOutput("/opt/ml/processing/output", "s3://cohort/step")],
    )
    pipeline = Pipeline(
        "spark",
        steps=[ProcessingStep("halve", step_args=step_arguments)],
        sagemaker_session=session,
    )
    pipeline.upsert(ROLE)
    pipeline.start().wait(delay=1, max_attempts=600)
    assert read_numbers(s3, "step/rows/") == halves

    SparkJarProcessor(framework_version="3.3", **instances).run(
        build_jar(), "Copy", arguments=["s3://cohort/in.csv", "s3://cohort/copy"], logs=False
    )
    assert read_numbers(s3, "copy/") == list(range(1000))


os.chdir(folder)
with SeparateHosts(program, folder, 2) as hosts:
    globals()[sys.argv[3]](hosts)
