"""Finds Spark, Java and the S3 connector on this node."""

from __future__ import annotations

import importlib.util
import os
import re
import shutil
from dataclasses import dataclass
from pathlib import Path

from ..node import EngineError

CONNECTOR_JARS = ("hadoop-aws-*.jar", "aws-java-sdk-bundle-*.jar")
# The oldest and the newest Java for each major version of Spark. Hadoop 3.3 fails from Java 23 on.
JAVA_VERSIONS = {3: (8, 22), 4: (17, 99)}


def package_folder(name: str) -> Path | None:
    package = importlib.util.find_spec(name)
    return Path(package.origin).parent if package and package.origin else None


def find_java() -> Path:
    java_home = os.environ.get("JAVA_HOME")
    java = shutil.which(os.path.join(java_home, "bin", "java") if java_home else "java")
    if java is None:
        raise EngineError("the image has no Java: install Java 17 in it, or set JAVA_HOME")
    return Path(java)


def java_version(java: Path) -> int | None:
    """Reads the major version from a file of the installation, which is faster than starting Java."""
    try:
        release = (java.resolve().parent.parent / "release").read_text()
    except OSError:
        return None

    match = re.search(r'JAVA_VERSION="(?:1\.)?(\d+)', release)
    return int(match[1]) if match else None


@dataclass(frozen=True)
class Installation:
    home: Path
    major_version: int
    java: Path
    # Empty if Spark has an S3 connector of its own.
    connector_jars: list[Path]

    @classmethod
    def find(cls) -> Installation:
        home = package_folder("pyspark") or Path(os.environ.get("SPARK_HOME", "/opt/spark"))
        core_jar = next(home.glob("jars/spark-core_*.jar"), None)
        if core_jar is None:
            raise EngineError("the image has no Spark: install `pyspark` in it, or set SPARK_HOME")
        major_version = int(core_jar.name.rsplit("-", 1)[1].partition(".")[0])

        java = find_java()
        version = java_version(java)
        oldest, newest = JAVA_VERSIONS.get(major_version, (0, 99))
        if version is not None and not oldest <= version <= newest:
            raise EngineError(
                f"this host has Java {version}, on which Spark {major_version} does not run: "
                "install Java 17 on every worker, and set JAVA_HOME to it"
            )

        connector = package_folder("sagemaker_pyspark")
        connector_jars = []
        if connector and not any(home.glob(f"jars/{CONNECTOR_JARS[0]}")):
            connector_jars = [jar for it in CONNECTOR_JARS for jar in connector.glob(f"jars/{it}")]
        return cls(home, major_version, java, connector_jars)
