"""The command behind `cluster build`, `docker build` and `sm-docker build`. It takes the options of `docker build`."""

import argparse
import hashlib
import json
import os
import re
import sys
import tempfile
from pathlib import Path

from . import BuildError, codebuild, dockerfile
from .buildah import Buildah
from .registry import Registry


def parse(words: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser("docker build", argparse.SUPPRESS, allow_abbrev=False)
    parser.add_argument("context", nargs="?", default=".", type=Path)
    parser.add_argument("-f", "--file", type=Path)
    for names in ("-t --tag", "--build-arg", "--label"):
        parser.add_argument(*names.split(), action="append", default=[])
    for names in ("-q --quiet", "--no-cache", "--pull", "--rm"):
        parser.add_argument(*names.split(), action="store_true")
    for name in ("--target", "--platform", "--address"):
        parser.add_argument(name)
    # Steps always have the network of the worker.
    parser.add_argument("--network", choices=["host", "default", "sagemaker"])
    return parser.parse_args(words)


def fingerprint(context: Path, inputs: object) -> str:
    """Differs if a build could give another image."""
    hashed = hashlib.sha256(json.dumps(inputs).encode())
    for path in sorted(context.rglob("*")):
        if path.is_symlink():
            hashed.update(os.fsencode(os.readlink(path)))
        elif path.is_dir():
            # Folders arrive without their modes.
            path.chmod(0o755)
        else:
            with path.open("rb") as file:
                while part := file.read(1 << 20):
                    hashed.update(part)
        found = path.lstat()
        size = 0 if path.is_dir() else found.st_size
        hashed.update(json.dumps([str(path.relative_to(context)), found.st_mode, size]).encode())
    return hashed.hexdigest()


def build(args: argparse.Namespace, text: str, scratch: Path, options: list[str]) -> None:
    registry = Registry(args.address)
    first, *others = map(registry.tag, args.tag)
    arguments = dict(pair.split("=", 1) for pair in args.build_arg if "=" in pair)
    stages = dockerfile.stages(text, arguments)
    steps = [step.text for stage in stages for step in stage.steps]
    # The base images are those for this host, and RUN runs here.
    own = {"x86_64": "amd64", "aarch64": "arm64"}.get(os.uname().machine, "")
    named = re.findall(r"(?im)^\s*FROM\s+--platform=[\"']?(\w\S*)", text)
    for platform in filter(None, [args.platform, *named]):
        if own not in re.findall(r"\w+", platform) and os.uname().machine not in platform:
            advice = "choose another worker with --host-label"
            raise BuildError(f"found the platform {platform}, expected linux/{own}: {advice}")
    bases = dockerfile.bases(stages, args.target)
    buildah = Buildah(scratch, registry)
    kept = {name: place for name in bases if (place := registry.pinned(name))}
    ids = {it: buildah.pull(it, bases[it], None, args.pull) for it in bases if it not in kept}
    given = [f"--build-arg={name}={value}" for name, value in arguments.items()]
    given += [f"--label={pair}" for pair in args.label]
    given += [f"--{key}={value}" for key in ("target", "platform") if (value := vars(args)[key])]
    inputs = fingerprint(args.context, [text, given, kept, ids, os.uname().machine])
    # buildah downloads such files again, to see whether they have changed.
    downloads = any(re.match(r"(?i)\s*ADD\s.*(://|\$)", step) for step in steps)
    manifest = None if args.no_cache or downloads else registry.built(first, inputs)
    if manifest:
        print("nothing has changed since the last build", file=sys.stderr)
    else:
        ids |= {name: buildah.pull(name, bases[name], kept[name], False) for name in kept}
        progress = dockerfile.Progress(stages, ids)
        # buildah looks for a base before it puts in the arguments.
        ids |= {stage.written: ids[stage.base] for stage in stages if stage.base in ids}
        given += [f"--build-context={name}=container-image://{it}" for name, it in ids.items()]
        # buildah's cache does not notice when the files of such a mount change.
        binds = any(re.search(r"--mount=(?!\S*type=(cache|tmpfs))", step) for step in steps)
        given += ["--no-cache"] * (args.no_cache or binds) + [f"--label=cohort.build={inputs}"]
        image = buildah.build(text, [*given, *options, str(args.context.resolve())], progress)
        print(f"pushing {args.tag[0]}", file=sys.stderr)
        manifest = registry.manifest((first[0], buildah.push(image, first)))
    for place in others:
        registry.manifest(place, manifest)


def main(scratch: Path) -> None:
    os.umask(0o022)
    if source := os.environ.get("CLUSTER_DATA_SOURCE"):
        (scratch / "source").mkdir()
        os.chdir(scratch / "source")
        args = parse(codebuild.unpack(Path(source), Path()))
        text = (args.file or args.context / "Dockerfile").read_text(errors="replace")
        build(args, text, scratch, [])
    else:
        # The client has left out what is ignored, and the Dockerfile need not be in the folder.
        text = os.environ["COHORT_DOCKERFILE"]
        build(parse(sys.argv[1:]), text, scratch, ["--ignorefile=/dev/null"])


if __name__ == "__main__":
    try:
        os.makedirs(parent := os.environ["COHORT_BUILD_SCRATCH"], exist_ok=True)
        with tempfile.TemporaryDirectory(dir=parent, ignore_cleanup_errors=True) as folder:
            main(Path(folder))
    except (BuildError, OSError) as problem:
        sys.exit(f"error: {problem}")
