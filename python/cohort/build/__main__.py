"""The command behind `cluster build`, `docker build` and `sm-docker build`. It takes the options of `docker build`."""

import argparse
import hashlib
import json
import os
import re
import sys
import tempfile
from pathlib import Path
from typing import NoReturn

from . import BuildError, codebuild, dockerfile
from .buildah import Buildah
from .registry import Registry, host_of

LABEL = "cohort.build"
STEP = re.compile(r"(?:\[(\d+)/\d+\] )?STEP \d+(?:/\d+)?: (.*)")


class Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise BuildError(f"docker build: {message}")


def parse(words: list[str]) -> argparse.Namespace:
    parser = Parser(allow_abbrev=False)
    parser.add_argument("context", nargs="?", default=".", type=Path)
    parser.add_argument("-t", "--tag", action="append", default=[])
    for option in ("--build-arg", "--label"):
        parser.add_argument(option, action="append", default=[])
    for option in ("--no-cache", "--pull"):
        parser.add_argument(option, action="store_true")
    parser.add_argument("-f", "--file", type=Path)
    for option in ("--target", "--platform", "--network", "--project", "--address"):
        parser.add_argument(option)
    return parser.parse_args(words)


class Progress:
    """Follows buildah's output, to know the line of the step that fails."""

    def __init__(self, stages: list[dockerfile.Stage], ids: dict[str, str]) -> None:
        self.names = {known: name for name, known in ids.items()}
        self.left = [list(stage.steps) for stage in stages]
        self.step: dockerfile.Instruction | None = None

    def see(self, line: str) -> str:
        """Returns the line with the names of the base images, in place of their ids."""
        found = STEP.fullmatch(line)
        if found and 1 <= int(found[1] or 1) <= len(self.left):
            steps, text = self.left[int(found[1] or 1) - 1], found[2].split()
            self.step = next((step for step in steps if step.text.split() == text), None)
            if self.step:
                steps.remove(self.step)
        return (
            re.sub("[0-9a-f]{64}", lambda it: self.names.get(it[0], it[0]), line) if found else line
        )

    def failure(self, error: str) -> str:
        if not self.step or not error.startswith("building at STEP"):
            return error
        text, code = " ".join(self.step.words), re.search(r"exit status (\d+)$", error)
        why = f"exited with code {code[1]}" if code else "failed: " + error.partition('": ')[2]
        return f"line {self.step.line} of the Dockerfile: `{text[:100]}{'…' * (len(text) > 100)}` {why}"


def pull(buildah: Buildah, name: str, line: int, pinned: str | None, is_fresh: bool) -> str:
    """Returns the id of a base image. `pinned`: its name in the cluster."""
    start = f"line {line} of the Dockerfile: cannot fetch the image `{name}`: "
    if pinned:
        return buildah.run(
            ["pull", "-q", *buildah.at_cluster(), pinned], lambda error: start + error
        )
    host, policy = host_of(name), "always" if is_fresh else "missing"
    remedy = "; check the name, or push such an image to the cluster"
    if not name or name.startswith("-") or (host or "").startswith("0" * 12 + "."):
        raise BuildError(f"{start}the cluster keeps no such image{remedy}")
    # The worker has asked `api/src/outside.rs`.
    if os.environ.get("COHORT_OFFLINE") == "1" and (not host or ".amazonaws." in host):
        raise BuildError(f"{start}the cluster keeps no such image, and is offline{remedy}")
    full = name if host else f"docker.io/{name}"
    # The end of buildah's chain of errors is the cause.
    words = ["pull", "--policy", policy, "--retry", "0", f"docker://{full}"]
    return buildah.run(words, lambda error: start + ": ".join(error.split(": ")[-2:]) + remedy)


def fingerprint(context: Path, inputs: object) -> str:
    """Differs if a build could give another image."""
    hashed = hashlib.sha256(json.dumps(inputs).encode())
    for path in sorted(context.rglob("*")):
        content = hashlib.sha256()
        if path.is_symlink():
            content.update(os.fsencode(os.readlink(path)))
        elif path.is_dir():
            # Folders arrive without their modes.
            path.chmod(0o755)
        else:
            with path.open("rb") as file:
                while part := file.read(1 << 20):
                    content.update(part)
        hashed.update(
            json.dumps(
                [str(path.relative_to(context)), path.lstat().st_mode, content.hexdigest()]
            ).encode()
        )
    return hashed.hexdigest()


def build(args: argparse.Namespace, text: str, scratch: Path, options: list[str]) -> None:
    registry = Registry(args.project, args.address)
    places = [place for place in map(registry.place, args.tag) if place]
    if len(places) < len(args.tag):
        raise BuildError(
            f"cannot name the image `{'`, `'.join(args.tag)}`: expected NAME[:TAG], with a lowercase NAME"
        )
    if args.network not in (None, "host", "default", "sagemaker"):
        raise BuildError(
            f"--network {args.network} is not available: steps use the network of the worker"
        )
    stages = dockerfile.stages(
        text, dict(pair.split("=", 1) for pair in args.build_arg if "=" in pair)
    )
    steps = [step for stage in stages for step in stage.steps]
    bases = dockerfile.bases(stages, args.target)
    buildah = Buildah(scratch, {registry.host: registry.login})
    # The port of the tunnel is no part of an image.
    pinned = {name: registry.pinned(name) for name in bases}
    ids = {
        name: pull(buildah, name, line, None, args.pull)
        for name, line in bases.items()
        if not pinned[name]
    }
    versions = {name: ids.get(name) or (pinned[name] or "").partition("@")[2] for name in bases}
    given = [f"--build-arg={pair}" for pair in args.build_arg if "=" in pair] + [
        f"--label={it}" for it in args.label
    ]
    given += [
        f"--{key}={value}"
        for key, value in (("target", args.target), ("platform", args.platform))
        if value
    ]
    inputs = fingerprint(args.context, [text, given, versions, os.uname().machine])
    # buildah downloads such files again, to see whether they have changed.
    downloads = any(step.words[0] == "ADD" and re.search(r"://|\$", step.text) for step in steps)
    manifest = None if args.no_cache or downloads else registry.built(places[0], inputs)
    if manifest:
        print("nothing has changed since the last build", file=sys.stderr)
    else:
        ids |= {
            name: pull(buildah, name, bases[name], pin, False)
            for name, pin in pinned.items()
            if pin
        }
        progress = Progress(stages, ids)
        # buildah looks for a base before it puts in the arguments.
        ids |= {stage.written: ids[stage.base] for stage in stages if stage.base in ids}
        (scratch / "Dockerfile").write_text(text)
        # buildah's cache does not notice when the files of such a mount change.
        binds = any(re.search(r"--mount=(?!\S*type=(cache|tmpfs))", step.text) for step in steps)
        # OCI's format would drop SHELL and HEALTHCHECK.
        words = [
            "build",
            "--layers",
            "--format=docker",
            "--pull=never",
            "--force-rm",
            f"--file={scratch}/Dockerfile",
        ]
        words += [
            f"--build-context={name}=container-image://{known}" for name, known in ids.items()
        ]
        words += [
            *buildah.for_steps(),
            *given,
            *options,
            *["--no-cache"] * (args.no_cache or binds),
        ]
        words += [
            f"--label={LABEL}={inputs}",
            f"--iidfile={scratch}/id",
            str(args.context.resolve()),
        ]
        buildah.run(words, progress.failure, progress.see)
        print(f"pushing {args.tag[0]}", file=sys.stderr)
        words = [
            "push",
            "-q",
            *buildah.at_cluster(),
            f"--digestfile={scratch}/digest",
            (scratch / "id").read_text(),
        ]
        buildah.run(
            [*words, "docker://{}/{}:{}".format(registry.host, *places[0])],
            "cannot push the image: {}".format,
        )
        manifest = registry.manifest((places[0][0], (scratch / "digest").read_text()))
    for place in places[1:]:
        registry.request("{}/manifests/{}".format(*place), manifest)


def main(scratch: Path) -> None:
    os.umask(0o022)
    if source := os.environ.get("CLUSTER_DATA_SOURCE"):
        (scratch / "source").mkdir()
        os.chdir(scratch / "source")
        args = parse(codebuild.unpack(Path(source), Path()) + sys.argv[1:])
        build(
            args,
            (args.file or args.context / "Dockerfile").read_text(errors="replace"),
            scratch,
            [],
        )
    else:
        # The client has left out what is ignored, and the Dockerfile need not be in the folder.
        build(
            parse(sys.argv[1:]),
            os.environ["COHORT_DOCKERFILE"],
            scratch,
            ["--ignorefile=/dev/null"],
        )


if __name__ == "__main__":
    try:
        os.makedirs(os.environ["COHORT_BUILD_SCRATCH"], exist_ok=True)
        with tempfile.TemporaryDirectory(
            dir=os.environ["COHORT_BUILD_SCRATCH"], ignore_cleanup_errors=True
        ) as folder:
            main(Path(folder))
    except (BuildError, OSError) as problem:
        sys.exit(f"error: {problem}")
