"""Starts Spark's master on the head, and one of its workers on every node."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from ..daemons import Daemon, Daemons
from ..node import MIB, Node, NodeResources, extend_search_path
from . import settings
from .executor_logs import ExecutorLogs
from .installation import Installation
from .processing import ENTRY_POINT, ProcessingJob
from .ui_filter import compile_filter

MASTER_READY_LINE = "I have been elected leader"
# The master and the workers do little, so they should start fast and stay small.
DAEMON_VARIABLES = {
    "SPARK_DAEMON_MEMORY": "256m",
    "SPARK_DAEMON_JAVA_OPTS": "-Xms16m -XX:+UseSerialGC -XX:TieredStopAtLevel=1",
}


class Spark:
    def __init__(self, node: Node, daemons: Daemons, argv: Sequence[str]) -> None:
        node.require_memory("Spark", settings.MIN_MEMORY_MIB)
        self.node = node
        self.daemons = daemons
        self.installation = Installation.find()
        self.executor_logs = ExecutorLogs(node.folder / "work")
        self.ui_ports: Sequence[int] = ()
        self.master_url = ""

        self.processing_job = ProcessingJob(argv) if list(argv[:1]) == [ENTRY_POINT] else None
        if self.processing_job:
            os.environ.update(self.processing_job.variables())

        # Spark puts this folder on every class path.
        self.settings_folder = node.folder / "conf"
        self.settings_folder.mkdir()
        self.settings_file = self.settings_folder / "spark-defaults.conf"
        settings.write_properties(self.settings_file, settings.node_settings(node))
        (self.settings_folder / "log4j2.properties").write_text(settings.LOG_SETTINGS)
        compile_filter(self.installation, self.settings_folder)
        self.set_variables()

    def set_variables(self) -> None:
        """Executors inherit these from their own node, so paths may differ between hosts."""
        os.environ.update(
            SPARK_HOME=str(self.installation.home),
            SPARK_CONF_DIR=str(self.settings_folder),
            SPARK_LOCAL_DIRS=str(self.node.folder / "shuffle"),
            COHORT_ENGINE_FOLDER=str(self.node.folder),
            # Only the web pages listen on this address.
            SPARK_LOCAL_IP="127.0.0.1",
            SPARK_LOCAL_HOSTNAME=self.node.ip,
            PYSPARK_PYTHON="python3",
            PYSPARK_DRIVER_PYTHON="python3",
        )
        if self.node.is_built_in:
            # These modules explain their failures themselves. Each task has one core.
            os.environ.setdefault("COHORT_SPARK_LOG_LEVEL", "fatal")
            os.environ["RAYON_NUM_THREADS"] = "1"
        # Otherwise each of Java's threads can keep a heap of freed memory.
        os.environ.setdefault("MALLOC_ARENA_MAX", "2")

        extend_search_path("PATH", self.installation.home / "bin")
        for jar in self.installation.connector_jars:
            extend_search_path("SPARK_DIST_CLASSPATH", jar)

    def start_daemon(self, name: str, class_name: str, *options: str) -> Daemon:
        argv = [str(self.installation.home / "bin/spark-class"), class_name, "--host", self.node.ip]
        return self.daemons.start(name, [*argv, *options], DAEMON_VARIABLES)

    def start_head(self) -> str:
        port, master_ui_port, driver_ui_port = self.node.free_ports(3)
        self.ui_ports = [driver_ui_port, master_ui_port]
        self.master_url = f"spark://{self.node.address(port)}"

        options = ["--port", str(port), "--webui-port", str(master_ui_port)]
        master = self.start_daemon(
            "Spark master", "org.apache.spark.deploy.master.Master", *options
        )
        # A worker that finds no master waits ten seconds before it tries again.
        self.daemons.wait_for_output(master, MASTER_READY_LINE)

        self.join(self.master_url)
        return self.master_url

    def join(self, address: str) -> None:
        options = ["--cores", str(self.node.cpus), "--memory", f"{self.node.memory // MIB}m"]
        options += ["--webui-port", "0", "--work-dir", str(self.executor_logs.work_folder)]
        self.start_daemon(
            "Spark worker", "org.apache.spark.deploy.worker.Worker", *options, address
        )

    def prepare_program(self, argv: list[str], nodes: Sequence[NodeResources]) -> list[str]:
        values = settings.application_settings(self.node, nodes, self.master_url, self.ui_ports[0])
        values.update(settings.s3_settings(bool(self.installation.connector_jars)))
        if self.processing_job:
            values.update(self.processing_job.settings(values, nodes))
            argv = self.processing_job.submit_argv()

        # The head's worker may be reading the file right now.
        new_file = self.settings_file.with_suffix(".new")
        settings.write_properties(new_file, {**values, **settings.node_settings(self.node)})
        new_file.replace(self.settings_file)
        return argv

    def poll(self) -> list[Path]:
        return self.executor_logs.copy_new_lines()

    def finish(self) -> None:
        pass
