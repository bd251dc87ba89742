"""Runs code both on one host and on partitions, which a local Spark executes."""

import os
import sys

import pytest
from pyspark import SparkConf, SparkContext

from cohort.distributed.database import PartitionedDatabase
from cohort.distributed.session import SETTINGS


@pytest.fixture(scope="session")
def spark(tmp_path_factory):
    os.environ.update(PYSPARK_PYTHON=sys.executable, SPARK_LOCAL_IP="127.0.0.1")
    # The executors inherit this variable once, so all tests put their input below it.
    os.environ["CLUSTER_DATA_TESTS"] = str(tmp_path_factory.getbasetemp())

    settings = {**SETTINGS, "spark.master": "local[2]", "spark.ui.enabled": "false"}
    settings["spark.log.level"] = "OFF"
    with SparkContext("local[2]", "tests", conf=SparkConf().setAll(settings.items())) as context:
        yield context


@pytest.fixture
def partition(spark, monkeypatch):
    """Returns a function that makes a module's later runs use this many partitions."""

    def partition(module, count, input_bytes=0):
        def open_database(folder):
            return PartitionedDatabase(folder, 256, spark, count, input_bytes)

        monkeypatch.setattr(module, "open_partitioned_database", open_database)

    return partition
