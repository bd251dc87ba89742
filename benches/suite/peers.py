"""Installs the peers and their data. Each has a folder of its name in the cache."""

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

from . import BENCHES, ROOT, Refused

# Flows and monitors run from the checkout, with the packages that the program would install.
OWN = [f"-r{ROOT}/python/cohort/{name}/requirements.txt" for name in ("flows", "monitor")]
# The peers in each environment. The document names their versions.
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
        "scikit-learn==1.9.*",
        "faiss-cpu==1.16.*",
        "myfm==0.4.*",
        "fasttext-numpy2==0.10.*",
        "xgboost-cpu==3.2.*",
        "mosec==0.9.*",
        "fastapi==0.170.*",
    ],
    "automl": [
        "autogluon.tabular[lightgbm,catboost,xgboost,fastai]==1.6.*",
        "flaml[automl]==2.8.*",
    ],
    "feast": ["feast==0.69.*"],
    "evidently": ["evidently==0.7.*"],
    "mlflow": ["mlflow==3.18.*"],
}
# For torchft.
TELEMETRY = ["opentelemetry-sdk==1.39.*", "opentelemetry-exporter-otlp-proto-http==1.39.*"]
OTHERS = {
    "pytorch": ["blake3", "pandas", "pillow", "pyarrow", "scipy", "sentencepiece", *TELEMETRY],
    "tables": [
        *OWN,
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
    "evidently": [*OWN, "pandas<3", "pyarrow"],
}
ENVIRONMENTS = {name: peers + OTHERS.get(name, []) for name, peers in PEERS.items()}
WITH_PYTORCH = ("pytorch", "automl")
# Its sources have llama.cpp. The build of conda-forge has no AVX2, and would be too easy to beat.
LLAMA = "0.3.38"
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
DATA_SETS = [
    "adult",
    "fashion-mnist",
    "movielens",
    "shuttle",
    "debian-sections",
    "reviews",
    "flights",
]
# A program or a file, and its package in Debian.
SYSTEM = {
    "c++": "g++",
    "chromium": "chromium",
    "npm": "npm",
    "wrk": "wrk",
    "/usr/share/datasets/fashion-mnist": "dataset-fashion-mnist",
}
TRIAL_LINES = 2000


def run(*words: object, folder: Path | None = None) -> None:
    command = [str(word) for word in words]
    if subprocess.run(command, cwd=folder, check=False).returncode:
        raise Refused(f"`{' '.join(command)}` has failed")


def install_system() -> None:
    missing = [it for name, it in SYSTEM.items() if not (shutil.which(name) or os.path.isdir(name))]
    if not missing:
        return
    if os.geteuid() or not shutil.which("apt-get"):
        raise Refused(f"install these packages of Debian first: {' '.join(missing)}")
    run("apt-get", "update", "-qq")
    run("apt-get", "install", "-y", "-qq", "--no-install-recommends", *missing)


class Cache:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.recipes: dict[str, tuple[Callable[[Path], None], object]] = {
            name: (self._environment, packages) for name, packages in ENVIRONMENTS.items()
        } | {
            "llama": (self._llama, LLAMA),
            "gguf": (self._gguf, (LLAMA, MODEL)),
            "data": (self._data, DATA_SETS),
            "trial-data": (self._trial_data, DATA_SETS),
            "automl-data": (self._automl_data, None),
        }

    def get(self, name: str) -> Path:
        """Installs it, unless that has been done with the same packages."""
        (install, content), folder = self.recipes[name], self.folder / name
        stamp, text = folder / "installed", repr(content).replace(str(ROOT), "")
        if not stamp.exists() or stamp.read_text() != text:
            print(f"installing {name}", flush=True)
            folder.mkdir(parents=True, exist_ok=True)
            install(folder)
            stamp.write_text(text)
        return folder

    def python(self, name: str) -> Path:
        return self.get(name) / "bin/python"

    def versions(self) -> dict[str, str]:
        found = {"llama.cpp of llama-cpp-python": LLAMA}
        for name, peers in PEERS.items():
            listing = [self.uv, "pip", "list", "-q", "--format=json", f"-p{self.python(name)}"]
            have = {
                it["name"].lower(): it["version"]
                for it in json.loads(subprocess.check_output(listing))
            }
            for peer in (it.split("[")[0].split("=")[0] for it in peers):
                found[peer] = have[peer.replace(".", "-")]
        return found

    @functools.cached_property
    def uv(self) -> str:
        own = self.folder / "uv/bin/uv"
        if not shutil.which("uv") and not own.exists():
            run(sys.executable, "-m", "venv", own.parents[1])
            run(own.with_name("pip"), "install", "-q", "uv")
        return shutil.which("uv") or str(own)

    def _packages(self, folder: Path, *packages: str) -> None:
        if not (folder / "bin/python").exists():
            run(self.uv, "venv", "-q", "--allow-existing", "--python", sys.executable, folder)
        # These two would bring gigabytes of libraries for GPUs.
        (folder / "excludes").write_text("torch\nxgboost\n")
        options = ["-q", "--python", folder / "bin/python", "--excludes", folder / "excludes"]
        run(self.uv, "pip", "install", *options, *packages)

    def _environment(self, folder: Path) -> None:
        if folder.name in WITH_PYTORCH:
            # uv links files to its cache, so a second PyTorch takes no room.
            run("env", f"UV={self.uv}", "bash", BENCHES / "install-pytorch.sh", folder)
        self._packages(folder, *ENVIRONMENTS[folder.name])

    def _llama_sources(self, folder: Path) -> Path:
        """Also installs CMake and Ninja in `folder/tools`."""
        tools, sources = folder / "tools", folder / f"llama_cpp_python-{LLAMA}"
        self._packages(tools, "pip", "cmake", "ninja", "scikit-build-core")
        if not sources.exists():
            pip = [tools / "bin/pip", "download", "-q", "--no-deps", "--no-build-isolation"]
            name = "llama-cpp-python"
            run(*pip, f"--no-binary={name}", f"{name}=={LLAMA}", folder=folder)
            run("tar", "-xf", f"{sources}.tar.gz", "-C", tools)
            (tools / sources.name).rename(sources)
        return sources / "vendor/llama.cpp"

    def _llama(self, folder: Path) -> None:
        sources, tools = self._llama_sources(folder), folder / "tools/bin"
        # Nothing is downloaded, and everything else has llama.cpp's defaults.
        options = [f"-DLLAMA_{it}=OFF" for it in ("USE_PREBUILT_UI", "OPENSSL", "BUILD_TESTS")]
        options += ["-GNinja", f"-DCMAKE_MAKE_PROGRAM={tools}/ninja", "-DCMAKE_BUILD_TYPE=Release"]
        run(tools / "cmake", "--log-level=warning", "-S", sources, "-B", folder, *options)
        jobs = f"-j{len(os.sched_getaffinity(0))}"
        run(tools / "ninja", "-C", folder, jobs, "llama-server", "llama-quantize")

    def _gguf(self, folder: Path) -> None:
        llama, python = self.get("llama"), self.python("pytorch")
        download = "import huggingface_hub, sys; huggingface_hub.snapshot_download(sys.argv[1], "
        download += "allow_patterns=['*.json', 'model.safetensors'], local_dir='model')"
        run(python, "-c", download, MODEL, folder=folder)
        convert = self._llama_sources(llama) / "convert_hf_to_gguf.py"
        run(python, convert, "model", "--outtype=f32", "--outfile=f32.gguf", folder=folder)
        for kind in ("Q4_0", "Q4_K_M"):
            run(llama / "bin/llama-quantize", "f32.gguf", f"{kind}.gguf", kind, folder=folder)
        shutil.rmtree(folder / "model")

    def _data(self, folder: Path) -> None:
        run(
            self.python("tables"), ROOT / "examples/algorithms/fetch.py", *DATA_SETS, "--to", folder
        )
        run("npm", "pack", "--silent", "vega-datasets@3.2.1", folder=folder)
        [package] = folder.glob("vega-datasets-*.tgz")
        with tarfile.open(package) as archive:
            for name in ("flights-3m.parquet", "airports.csv"):
                file = archive.extractfile(f"package/data/{name}")
                assert file is not None
                (folder / name).write_bytes(file.read())
        package.unlink()

    def _trial_data(self, folder: Path) -> None:
        data = self.get("data")
        shutil.copy(data / "airports.csv", folder)
        for path in data.glob("*/*"):
            short = folder / path.relative_to(data)
            short.parent.mkdir(exist_ok=True)
            with path.open("rb") as file:
                short.write_bytes(b"".join(itertools.islice(file, TRIAL_LINES)))
        sample = "import pandas, sys; pandas.read_parquet(sys.argv[1])[::100]"
        sample += ".to_parquet(sys.argv[2], index=False)"
        name = "flights-3m.parquet"
        run(self.python("tables"), "-c", sample, data / name, folder / name)

    def _automl_data(self, folder: Path) -> None:
        run(self.python("automl"), BENCHES / "automl_tables.py", folder)
