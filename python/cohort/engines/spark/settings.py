"""Chooses Spark's settings. A program or the options of `spark-submit` can override those of the application."""

from __future__ import annotations

import ipaddress
import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from ..node import MIB, Node, NodeResources, secret
from ..store_access import ENDPOINT_VARIABLE
from .ui_filter import CLASS_NAME

MIN_MEMORY_MIB = 1536
# Spark refuses a smaller heap.
MIN_HEAP_MIB = 480
MAX_DRIVER_HEAP_MIB = 8192
MIN_PYTHON_MIB = 96
# The master, the worker, and the other memory of the driver's and the executor's Java.
JAVA_OVERHEAD_MIB = 1024
# The shares of the remaining memory. What is left is for Python.
DRIVER_FRACTION = 0.2
EXECUTOR_FRACTION = 0.55
SMALL_HEAP_OPTIONS = "-XX:+UseSerialGC -Xmn64m -XX:ReservedCodeCacheSize=96m"
# Java's optimizing compiler takes many seconds per process to speed up code that built-in modules hardly run. With these
# thresholds, it compiles only the hottest code, such as encryption.
LATE_COMPILATION_OPTIONS = (
    "-XX:CompileThresholdScaling=4 -XX:Tier4InvocationThreshold=125000 -XX:Tier4MinInvocationThreshold=15000 "
    "-XX:Tier4CompileThreshold=375000 -XX:Tier4BackEdgeThreshold=1000000"
)

LOG_SETTINGS = """
rootLogger.level = ${env:COHORT_SPARK_LOG_LEVEL:-warn}
rootLogger.appenderRef.console.ref = console
appender.console.type = Console
appender.console.name = console
appender.console.target = SYSTEM_ERR
appender.console.layout.type = PatternLayout
appender.console.layout.pattern = %d{HH:mm:ss} %p %c{1}: %m%n%ex
logger.master.name = org.apache.spark.deploy.master.Master
logger.master.level = info
logger.committer.name = org.apache.hadoop.mapreduce.lib.output.FileOutputCommitter
logger.committer.level = ${sys:cohort.committer.level:-warn}
logger.shell.name = org.apache.spark.api.python.PythonGatewayServer
logger.shell.level = ${env:COHORT_SPARK_LOG_LEVEL:-warn}
logger.native.name = org.apache.hadoop.util.NativeCodeLoader
logger.native.level = error
logger.base64.name = com.amazonaws.util.Base64
logger.base64.level = error
logger.metrics.name = org.apache.hadoop.metrics2.impl.MetricsConfig
logger.metrics.level = error
"""

S3_SETTINGS = {
    "fs.s3.impl": "org.apache.hadoop.fs.s3a.S3AFileSystem",
    "fs.s3n.impl": "org.apache.hadoop.fs.s3a.S3AFileSystem",
    "fs.AbstractFileSystem.s3.impl": "org.apache.hadoop.fs.s3a.S3A",
    # Hadoop expands this on each node.
    "fs.s3a.buffer.dir": "${env.COHORT_ENGINE_FOLDER}/s3a",
}
# Newer versions of Hadoop have defaults that the connector of 3.3.1 cannot read.
OLD_CONNECTOR_SETTINGS = {
    # The default list ends with the host's metadata service.
    "fs.s3a.aws.credentials.provider": "com.amazonaws.auth.EnvironmentVariableCredentialsProvider,"
    "com.amazonaws.auth.profile.ProfileCredentialsProvider",
    "fs.s3a.connection.establish.timeout": "30000",
    "fs.s3a.connection.timeout": "200000",
    "fs.s3a.threads.keepalivetime": "60",
    "fs.s3a.multipart.purge.age": "86400",
}


def node_settings(node: Node) -> dict[str, str]:
    """Returns the settings of the master and the workers, which the application shares."""
    is_on_loopback = ipaddress.ip_address(node.head_ip).is_loopback
    return {
        "spark.authenticate": "true",
        "spark.authenticate.secret": secret(),
        "spark.network.crypto.enabled": str(not is_on_loopback).lower(),
        # This server would run any jar, without authentication.
        "spark.master.rest.enabled": "false",
        "spark.ui.filters": CLASS_NAME,
        "spark.worker.timeout": "30",
    }


def heap_sizes_mib(node: Node, memory: int) -> tuple[int, int]:
    """Returns the heap of the driver and of an executor, for nodes with this much memory."""
    available_mib = memory // MIB - JAVA_OVERHEAD_MIB
    # In Cohort's own modules, Spark only moves bytes, and DuckDB needs the memory.
    scale = 0.25 if node.is_built_in else 1
    driver_mib = min(int(available_mib * DRIVER_FRACTION * scale), MAX_DRIVER_HEAP_MIB)
    executor_mib = int(available_mib * EXECUTOR_FRACTION * scale)
    return max(driver_mib, MIN_HEAP_MIB), max(executor_mib, MIN_HEAP_MIB)


def python_memory_mib(node: Node) -> int:
    """Returns DuckDB's memory limit in each task of a built-in module, and in its driver."""
    java_mib = JAVA_OVERHEAD_MIB + sum(heap_sizes_mib(node, node.memory)) // 2
    # Half is held back, because DuckDB may double its limit, and does not count all its memory.
    return max((node.memory // MIB - java_mib) // (node.cpus + 1) // 2, MIN_PYTHON_MIB)


def application_settings(
    node: Node, nodes: Sequence[NodeResources], master_url: str, ui_port: int
) -> dict[str, str]:
    # All executors of an application have the same heap.
    driver_mib, _ = heap_sizes_mib(node, node.memory)
    _, executor_mib = heap_sizes_mib(node, min(it.memory for it in nodes))
    java_options = SMALL_HEAP_OPTIONS if executor_mib < 2 * MIN_HEAP_MIB else ""
    if node.is_built_in:
        java_options += f" {LATE_COMPILATION_OPTIONS}"
    cores = sum(it.cpus for it in nodes)

    settings = {
        "spark.master": master_url,
        "spark.driver.host": node.ip,
        "spark.driver.memory": f"{driver_mib}m",
        "spark.executor.memory": f"{executor_mib}m",
        "spark.driver.defaultJavaOptions": java_options,
        "spark.executor.defaultJavaOptions": f"{java_options} -Dcohort.committer.level=info",
        "spark.ui.port": str(ui_port),
        "spark.ui.showConsoleProgress": "false",
        # Nodes with the same address may be in different sandboxes.
        "spark.shuffle.readHostLocalDisk": "false",
        # The default follows the number of live executors, so a lost node would change partitions and samples.
        "spark.default.parallelism": str(max(cores, 2)),
    }
    if len(nodes) >= node.node_count:
        # Spark then waits for all executors, so that the first does not get all the data.
        settings["spark.cores.max"] = str(cores)
        settings["spark.scheduler.minRegisteredResourcesRatio"] = "1"
    if not node.survives_lost_nodes:
        # Each instance saves its own output folder, so its tasks must move their files into place themselves.
        settings["spark.hadoop.mapreduce.fileoutputcommitter.algorithm.version"] = "2"
    return settings


def s3_settings(has_old_connector: bool) -> dict[str, str]:
    settings = {**S3_SETTINGS, **(OLD_CONNECTOR_SETTINGS if has_old_connector else {})}
    if endpoint := os.environ.get(ENDPOINT_VARIABLE):
        settings["fs.s3a.endpoint"] = endpoint
        settings["fs.s3a.path.style.access"] = "true"
    return {f"spark.hadoop.{name}": value for name, value in settings.items()}


def write_properties(file: Path, settings: Mapping[str, str]) -> None:
    def escape(text: str) -> str:
        return text.replace("\\", "\\\\").replace("\n", "\\n").replace("\r", "\\r")

    lines = [f"{name} {escape(value)}\n" for name, value in settings.items()]
    file.write_text("".join(lines), encoding="utf-8")
