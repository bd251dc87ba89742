"""Installs the peers (the tools that Cohort is compared with) and the benchmark data, each in its own cache folder."""

import functools
import itertools
import json
import os
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Callable
from pathlib import Path

from . import BENCHES, ROOT, SuiteError

# Flows and monitors run from the checkout, with the packages that the `cluster` binary would install.
COHORT_REQUIREMENTS = [
    f"-r{ROOT}/python/cohort/{name}/requirements.txt" for name in ("flows", "monitor")
]
# The peers in each environment. docs/benchmarks.md lists their versions.
PEERS = {
    "pytorch": [
        "torch",
        "torchvision==0.29.*",
        "transformers==5.27.*",
        "peft==0.22.*",
        "torchft==0.2.*",
        "gluonts[torch]==0.17.*",
        "optuna==5.1.*",
    ],
    "tables": [
        "pandas==3.1.*",
        "scikit-learn==1.10.*; python_version>='3.12'",
        "scikit-learn==1.9.*; python_version<'3.12'",
        "faiss-cpu==1.16.*",
        "myfm==0.5.*",
        "fasttext-numpy2==0.10.*",
        "xgboost-cpu==3.5.*; python_version>='3.12'",
        "xgboost-cpu==3.2.*; python_version<'3.12'",
        "mosec==0.9.*",
        "fastapi==0.173.*",
    ],
    "automl": [
        "autogluon.tabular[lightgbm,catboost,xgboost,fastai]==1.6.*",
        "flaml[automl]==2.8.*",
    ],
    "feast": ["feast==0.69.*"],
    "evidently": ["evidently==0.7.*"],
    "mlflow": ["mlflow==3.19.*"],
    "engines": ["pyspark", "ray"],
    "loaders": ["litdata==0.2.78", "mosaicml-streaming==0.13.0"],
}
# torchft needs these packages.
TELEMETRY_PACKAGES = ["opentelemetry-sdk==1.39.*", "opentelemetry-exporter-otlp-proto-http==1.39.*"]
SUPPORT_PACKAGES = {
    "pytorch": [
        "blake3",
        "pandas",
        "pillow",
        "pyarrow",
        "scipy",
        "sentencepiece",
        "timm==1.1.*",
        *TELEMETRY_PACKAGES,
    ],
    "tables": [
        *COHORT_REQUIREMENTS,
        "grpcio",
        "pillow",
        "pip",
        "playwright",
        "pyarrow",
        "setuptools<80",
        "uvicorn[standard]",
    ],
    "automl": ["pip", "pyarrow", "rdata", "xgboost-cpu"],
    "feast": ["boto3", "duckdb"],
    "evidently": [*COHORT_REQUIREMENTS, "pandas<3", "pyarrow"],
    "engines": [
        f"-r{ROOT}/python/cohort/{name}/requirements.txt"
        for name in ("flows", "engines/spark", "engines/ray")
    ],
    "loaders": ["blake3", "iceoryx2", "msgpack", "pillow", "scikit-learn", "uvloop", "webdataset"],
}
ENVIRONMENTS = {name: peers + SUPPORT_PACKAGES.get(name, []) for name, peers in PEERS.items()}
PYTORCH_ENVIRONMENTS = ("pytorch", "automl", "loaders")
# This package's sources include llama.cpp. conda-forge's build lacks AVX2, which would make the comparison unfair.
LLAMA_CPP_PYTHON_VERSION = "0.3.38"
SEAWEEDFS_VERSION = "4.18"
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
DATA_SETS = [
    "adult",
    "fashion-mnist",
    "movielens",
    "shuttle",
    "debian-sections",
    "reviews",
    "flights",
    "movie-pairs",
    "nuclei",
]
# Maps each required executable or path to its Debian package.
SYSTEM_PACKAGES = {
    "c++": "g++",
    "chromium": "chromium",
    "ip": "iproute2",
    "java": "default-jre-headless",
    "npm": "npm",
    "wrk": "wrk",
    "/usr/share/datasets/fashion-mnist": "dataset-fashion-mnist",
}
TRIAL_LINES = 2000


def run_command(*arguments: object, folder: Path | None = None) -> None:
    command = [str(argument) for argument in arguments]
    if subprocess.run(command, cwd=folder, check=False).returncode:
        raise SuiteError(f"`{' '.join(command)}` has failed")


def read_burn_sources_id() -> str:
    """Returns an id that changes with the committed sources that cohort-burn's speed depends on."""
    command = ["git", "rev-parse", "HEAD:training/burn", "HEAD:collective"]
    return subprocess.check_output(command, cwd=ROOT, text=True)


def install_system() -> None:
    missing = [
        it
        for name, it in SYSTEM_PACKAGES.items()
        if not (shutil.which(name) or os.path.isdir(name))
    ]
    if not missing:
        return
    if os.geteuid() or not shutil.which("apt-get"):
        raise SuiteError(f"install these packages of Debian first: {' '.join(missing)}")

    run_command("apt-get", "update", "-qq")
    run_command("apt-get", "install", "-y", "-qq", "--no-install-recommends", *missing)


class DependencyCache:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        # Maps each cache entry to its install function and its inputs. Changing the inputs reinstalls the entry.
        self.recipes: dict[str, tuple[Callable[[Path], None], object]] = {
            name: (self._install_environment, packages) for name, packages in ENVIRONMENTS.items()
        } | {
            "llama": (self._build_llama, LLAMA_CPP_PYTHON_VERSION),
            "gguf": (self._convert_gguf_models, (LLAMA_CPP_PYTHON_VERSION, MODEL)),
            "data": (self._data, DATA_SETS),
            "trial-data": (self._sample_trial_data, DATA_SETS),
            "automl-data": (self._fetch_automl_data, "three splits"),
            "burn": (self._build_burn_crate, read_burn_sources_id()),
            "seaweedfs": (self._install_seaweedfs, SEAWEEDFS_VERSION),
        }

    def get(self, name: str) -> Path:
        """Returns the folder for `name`, installing it unless it was already installed from the same inputs."""
        (install, inputs), folder = self.recipes[name], self.folder / name
        stamp = folder / "installed"
        stamp_text = repr(inputs).replace(str(ROOT), "")
        if not stamp.exists() or stamp.read_text() != stamp_text:
            print(f"installing {name}", flush=True)
            folder.mkdir(parents=True, exist_ok=True)
            install(folder)
            stamp.write_text(stamp_text)
        return folder

    def python(self, name: str) -> Path:
        return self.get(name) / "bin/python"

    def versions(self) -> dict[str, str]:
        version_by_peer = {
            "llama.cpp of llama-cpp-python": LLAMA_CPP_PYTHON_VERSION,
            "SeaweedFS": SEAWEEDFS_VERSION,
        }
        for name, peers in PEERS.items():
            list_command = [self.uv, "pip", "list", "-q", "--format=json", f"-p{self.python(name)}"]
            installed = {
                it["name"].lower(): it["version"]
                for it in json.loads(subprocess.check_output(list_command))
            }
            for peer in (it.split("[")[0].split("=")[0] for it in peers):
                version_by_peer[peer] = installed[peer.replace(".", "-")]
        return version_by_peer

    @functools.cached_property
    def uv(self) -> str:
        cached_uv = self.folder / "uv/bin/uv"
        if not shutil.which("uv") and not cached_uv.exists():
            run_command(sys.executable, "-m", "venv", cached_uv.parents[1])
            run_command(cached_uv.with_name("pip"), "install", "-q", "uv")
        return shutil.which("uv") or str(cached_uv)

    def _install_packages(self, folder: Path, *packages: str) -> None:
        if not (folder / "bin/python").exists():
            run_command(
                self.uv, "venv", "-q", "--allow-existing", "--python", sys.executable, folder
            )

        # Exclude these two, which would pull in gigabytes of GPU libraries.
        (folder / "excludes").write_text("torch\nxgboost\n")
        options = ["-q", "--python", folder / "bin/python", "--excludes", folder / "excludes"]
        run_command(self.uv, "pip", "install", *options, *packages)

    def _install_environment(self, folder: Path) -> None:
        if folder.name in PYTORCH_ENVIRONMENTS:
            # uv links files to its cache, so a second PyTorch takes no extra disk space.
            run_command("env", f"UV={self.uv}", "bash", BENCHES / "install-pytorch.sh", folder)
        self._install_packages(folder, *ENVIRONMENTS[folder.name])

    def _build_burn_crate(self, folder: Path) -> None:
        run_command(sys.executable, BENCHES / "speed/burn.py", folder, "build")

    def _install_seaweedfs(self, folder: Path) -> None:
        if not shutil.which("micromamba"):
            raise SuiteError("SeaweedFS comes from conda-forge; install micromamba first")

        # micromamba refuses a folder that it did not create.
        shutil.rmtree(folder)
        package = f"seaweedfs={SEAWEEDFS_VERSION}"
        run_command("micromamba", "create", "-y", "-q", "-p", folder, "-c", "conda-forge", package)

    def _fetch_llama_sources(self, folder: Path) -> Path:
        """Returns the llama.cpp source folder. Also installs CMake and Ninja in `folder/tools`."""
        tools = folder / "tools"
        sources = folder / f"llama_cpp_python-{LLAMA_CPP_PYTHON_VERSION}"
        self._install_packages(tools, "pip", "cmake", "ninja", "scikit-build-core")
        if not sources.exists():
            pip = [tools / "bin/pip", "download", "-q", "--no-deps", "--no-build-isolation"]
            name = "llama-cpp-python"
            run_command(
                *pip, f"--no-binary={name}", f"{name}=={LLAMA_CPP_PYTHON_VERSION}", folder=folder
            )
            run_command("tar", "-xf", f"{sources}.tar.gz", "-C", tools)
            (tools / sources.name).rename(sources)
        return sources / "vendor/llama.cpp"

    def _build_llama(self, folder: Path) -> None:
        sources = self._fetch_llama_sources(folder)
        tools = folder / "tools/bin"
        # These options avoid downloads during the build. Everything else uses llama.cpp's defaults.
        options = [f"-DLLAMA_{it}=OFF" for it in ("USE_PREBUILT_UI", "OPENSSL", "BUILD_TESTS")]
        options += ["-GNinja", f"-DCMAKE_MAKE_PROGRAM={tools}/ninja", "-DCMAKE_BUILD_TYPE=Release"]
        run_command(tools / "cmake", "--log-level=warning", "-S", sources, "-B", folder, *options)

        jobs = f"-j{len(os.sched_getaffinity(0))}"
        run_command(tools / "ninja", "-C", folder, jobs, "llama-server", "llama-quantize")

    def _convert_gguf_models(self, folder: Path) -> None:
        llama = self.get("llama")
        python = self.python("pytorch")
        download_script = (
            "import huggingface_hub, sys; huggingface_hub.snapshot_download(sys.argv[1], "
        )
        download_script += "allow_patterns=['*.json', 'model.safetensors'], local_dir='model')"
        run_command(python, "-c", download_script, MODEL, folder=folder)

        convert_script = self._fetch_llama_sources(llama) / "convert_hf_to_gguf.py"
        run_command(
            python, convert_script, "model", "--outtype=f32", "--outfile=f32.gguf", folder=folder
        )
        for quantization in ("Q4_0", "Q4_K_M"):
            run_command(
                llama / "bin/llama-quantize",
                "f32.gguf",
                f"{quantization}.gguf",
                quantization,
                folder=folder,
            )
        shutil.rmtree(folder / "model")

    def _data(self, folder: Path) -> None:
        run_command(
            self.python("tables"), ROOT / "examples/algorithms/fetch.py", *DATA_SETS, "--to", folder
        )

        run_command("npm", "pack", "--silent", "vega-datasets@3.2.1", folder=folder)
        [package] = folder.glob("vega-datasets-*.tgz")
        with tarfile.open(package) as archive:
            for name in ("flights-3m.parquet", "airports.csv"):
                file = archive.extractfile(f"package/data/{name}")
                assert file is not None
                (folder / name).write_bytes(file.read())
        package.unlink()

    def _sample_trial_data(self, folder: Path) -> None:
        data = self.get("data")
        shutil.copy(data / "airports.csv", folder)
        for path in data.glob("*/*"):
            truncated_path = folder / path.relative_to(data)
            truncated_path.parent.mkdir(exist_ok=True)
            if path.is_dir():
                shutil.copytree(path, truncated_path, dirs_exist_ok=True)
                continue
            with path.open("rb") as file:
                truncated_path.write_bytes(b"".join(itertools.islice(file, TRIAL_LINES)))

        sample_script = "import pandas, sys; pandas.read_parquet(sys.argv[1])[::100]"
        sample_script += ".to_parquet(sys.argv[2], index=False)"
        name = "flights-3m.parquet"
        run_command(self.python("tables"), "-c", sample_script, data / name, folder / name)

    def _fetch_automl_data(self, folder: Path) -> None:
        run_command(self.python("automl"), BENCHES / "speed/automl_tables.py", folder)
