"""Implements `cluster build`, `docker build` and `sm-docker build`, with the options of `docker build`."""

import argparse
import hashlib
import json
import os
import re
import sys
import tempfile
from pathlib import Path

from ..files import InputError, decode_text
from . import BuildError, dockerfile
from .buildah import Buildah
from .registry import Registry


def parse_arguments(argv: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser("docker build", argparse.SUPPRESS, allow_abbrev=False)
    parser.add_argument("context", nargs="?", default=".", type=Path)
    parser.add_argument("-f", "--file", type=Path)
    for names in ("-t --tag", "--build-arg", "--label"):
        parser.add_argument(*names.split(), action="append", default=[])
    for names in ("-q --quiet", "--no-cache", "--pull", "--rm"):
        parser.add_argument(*names.split(), action="store_true")
    for name in ("--target", "--platform", "--address"):
        parser.add_argument(name)
    # Accepted for compatibility: build steps always use the worker's network.
    parser.add_argument("--network", choices=["host", "default", "sagemaker"])
    return parser.parse_args(argv)


def fingerprint(context: Path, inputs: object) -> str:
    """Hashes the build context and the other inputs that can affect the image."""
    hasher = hashlib.sha256(json.dumps(inputs).encode())
    for path in sorted(context.rglob("*")):
        if path.is_symlink():
            hasher.update(os.fsencode(os.readlink(path)))
        elif path.is_dir():
            # The upload does not preserve directory modes.
            path.chmod(0o755)
        else:
            with path.open("rb") as file:
                while chunk := file.read(1 << 20):
                    hasher.update(chunk)

        stat = path.lstat()
        size = 0 if path.is_dir() else stat.st_size
        hasher.update(json.dumps([str(path.relative_to(context)), stat.st_mode, size]).encode())
    return hasher.hexdigest()


def build(
    args: argparse.Namespace, dockerfile_text: str, scratch: Path, options: list[str]
) -> None:
    registry = Registry(args.address)
    primary_tag, *extra_tags = map(registry.tag, args.tag)
    build_args = dict(pair.split("=", 1) for pair in args.build_arg if "=" in pair)
    stages = dockerfile.stages(dockerfile_text, build_args)
    steps = [step.text for stage in stages for step in stage.steps]

    # Cross-building is unsupported: base images are pulled for this host, and RUN executes here.
    host_architecture = {"x86_64": "amd64", "aarch64": "arm64"}.get(os.uname().machine, "")
    declared_platforms = re.findall(r"(?im)^\s*FROM\s+--platform=[\"']?(\w\S*)", dockerfile_text)
    for platform in filter(None, [args.platform, *declared_platforms]):
        if (
            host_architecture not in re.findall(r"\w+", platform)
            and os.uname().machine not in platform
        ):
            hint = "choose another worker with --host-label"
            raise BuildError(
                f"found the platform {platform}, expected linux/{host_architecture}: {hint}"
            )

    bases = dockerfile.required_base_images(stages, args.target)
    buildah = Buildah(scratch, registry)
    cluster_images = {
        name: reference for name in bases if (reference := registry.resolve_digest(name))
    }
    image_ids = {
        base: buildah.pull(base, bases[base], None, args.pull)
        for base in bases
        if base not in cluster_images
    }

    flags = [f"--build-arg={name}={value}" for name, value in build_args.items()]
    flags += [f"--label={pair}" for pair in args.label]
    flags += [f"--{key}={value}" for key in ("target", "platform") if (value := vars(args)[key])]
    input_digest = fingerprint(
        args.context, [dockerfile_text, flags, cluster_images, image_ids, os.uname().machine]
    )

    # Remote ADD sources may have changed, so buildah has to download them again.
    has_downloads = any(re.match(r"(?i)\s*ADD\s.*(://|\$)", step) for step in steps)
    manifest = None if args.no_cache or has_downloads else registry.built(primary_tag, input_digest)
    if manifest:
        print("nothing has changed since the last build", file=sys.stderr)
    else:
        image_ids |= {
            name: buildah.pull(name, bases[name], cluster_images[name], False)
            for name in cluster_images
        }
        progress = dockerfile.BuildProgress(stages, image_ids)
        # Register each base image under its unexpanded name too, because buildah looks it up before substituting
        # build arguments.
        image_ids |= {
            stage.raw_base: image_ids[stage.base] for stage in stages if stage.base in image_ids
        }
        flags += [
            f"--build-context={name}=container-image://{image_id}"
            for name, image_id in image_ids.items()
        ]

        # buildah's cache does not notice changes to bind-mounted files.
        has_bind_mounts = any(
            re.search(r"--mount=(?!\S*type=(cache|tmpfs))", step) for step in steps
        )
        flags += ["--no-cache"] * (args.no_cache or has_bind_mounts) + [
            f"--label=cohort.build={input_digest}"
        ]
        image = buildah.build(
            dockerfile_text, [*flags, *options, str(args.context.resolve())], progress
        )

        print(f"pushing {args.tag[0]}", file=sys.stderr)
        manifest = registry.manifest((primary_tag[0], buildah.push(image, primary_tag)))

    for reference in extra_tags:
        registry.manifest(reference, manifest)


def main(scratch: Path) -> None:
    os.umask(0o022)
    # `sm-docker build` sends its context as a zip file in the `source` channel.
    if source := os.environ.get("CLUSTER_DATA_SOURCE"):
        # This module imports PyYAML, which other builds do not install.
        from . import codebuild

        (scratch / "source").mkdir()
        os.chdir(scratch / "source")
        args = parse_arguments(codebuild.unpack(Path(source), Path()))
        path = args.file or args.context / "Dockerfile"
        dockerfile_text = decode_text(path.read_bytes(), path.name).replace("\r\n", "\n")
        build(args, dockerfile_text, scratch, [])
    else:
        # The client has already removed ignored files, and the Dockerfile may be outside the context.
        dockerfile_text = os.environ["COHORT_DOCKERFILE"]
        build(parse_arguments(sys.argv[1:]), dockerfile_text, scratch, ["--ignorefile=/dev/null"])


if __name__ == "__main__":
    try:
        os.makedirs(parent := os.environ["COHORT_BUILD_SCRATCH"], exist_ok=True)
        with tempfile.TemporaryDirectory(dir=parent, ignore_cleanup_errors=True) as folder:
            main(Path(folder))
    except (BuildError, InputError, OSError) as error:
        sys.exit(f"error: {error}")
