"""Pulls images from a registry that misbehaves. The arguments are `cluster` and a scratch folder."""

import json
import os
import subprocess
import sys
import tarfile
import threading
import unittest
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from mock_registry import PROGRAM_OUTPUT, Fault, Registry, build_image

CLUSTER = sys.argv[1]
SCRATCH = Path(sys.argv[2])
LAYER_BYTES = 400_000
BYTES_BEFORE_CUT = 60_000
IMAGE = build_image(SCRATCH / "image", [LAYER_BYTES] * 3)

# Stands in for a podman that gets the image from a mirror.
PODMAN_SCRIPT = """#!/bin/sh
case $1 in
    pull) : >"$0.pulled" ;;
    image) [ -e "$0.pulled" ] && echo {image_id} ;;
    save) /bin/cp "$0.tar" "$3" ;;
esac
"""


class ImageDownloads(unittest.TestCase):
    def setUp(self) -> None:
        self.registry = Registry(IMAGE, BYTES_BEFORE_CUT)
        self.folder = SCRATCH / self.id()
        self.tools = self.folder / "bin"
        self.tools.mkdir(parents=True)
        (self.folder / "work").mkdir()

    def inject(self, *faults_by_layer: list[Fault]) -> None:
        self.registry.faults = dict(zip(IMAGE.layers, map(iter, faults_by_layer), strict=False))

    def run_image(self, name: str, *flags: str) -> subprocess.CompletedProcess[str]:
        # This PATH hides the host's own podman and docker.
        env = os.environ | {"PATH": str(self.tools), "XDG_CACHE_HOME": str(self.folder / "cache")}
        command = [CLUSTER, *flags, "run", "--local", "--image", name]
        return subprocess.run(
            command, cwd=self.folder / "work", env=env, capture_output=True, text=True, check=False
        )

    def kept_bytes(self) -> int:
        layers = self.folder.glob("cache/cohort/images/*-layers/*")
        return sum(layer.stat().st_size for layer in layers)

    def assert_image_runs(self) -> str:
        result = self.run_image(self.registry.image_name)
        self.assertEqual(result.stdout, PROGRAM_OUTPUT, result.stderr)
        self.assertEqual(self.registry.violations, [])
        self.assertEqual(list(self.folder.glob("cache/cohort/images/*-layers*")), [])
        return result.stderr

    def fail_a_download(self) -> None:
        self.inject([Fault.CUT, Fault.RATE_LIMIT_FOR_HOURS])
        result = self.run_image(self.registry.image_name)
        self.assertIn("429 Too Many Requests and asks to wait 21600 s", result.stderr)
        self.assertGreaterEqual(self.kept_bytes(), BYTES_BEFORE_CUT)

    def test_no_byte_is_downloaded_twice(self) -> None:
        self.registry.first_requests = threading.Barrier(len(IMAGE.data_layers), timeout=60)
        self.inject(
            [Fault.CUT, Fault.EXPIRED_TOKEN, Fault.CUT, Fault.RATE_LIMIT],
            [Fault.CUT_WITHOUT_LENGTH, Fault.EXPIRED_URL, Fault.CUT],
            [Fault.UNAVAILABLE_UNTIL_DATE],
        )

        log = self.assert_image_runs()
        self.assertIn("downloading the image", log)
        self.assertEqual(self.registry.sent_bytes, IMAGE.layer_bytes)
        self.assertFalse(self.registry.first_requests.broken, "the layers came one by one")

    def test_servers_that_mishandle_ranges_do_not_damage_the_image(self) -> None:
        self.inject([Fault.CUT, Fault.IGNORED_RANGE], [Fault.CUT, Fault.WRONG_RANGE])
        self.assert_image_runs()

    def test_the_next_run_continues_a_failed_download(self) -> None:
        self.fail_a_download()
        missing_bytes = IMAGE.layer_bytes - self.kept_bytes()

        self.registry.sent_bytes = 0
        self.assert_image_runs()
        self.assertEqual(self.registry.sent_bytes, missing_bytes)

    def test_abandoned_layers_are_evicted(self) -> None:
        self.fail_a_download()

        config = self.folder / "cluster.toml"
        config.write_text("worker.cache_size = '1KiB'")
        other_registry = Registry(build_image(self.folder / "other", []), 0)
        result = self.run_image(other_registry.image_name, "--config", str(config))
        self.assertEqual(result.stdout, PROGRAM_OUTPUT, result.stderr)
        self.assertEqual(self.kept_bytes(), 0)

    def test_podman_takes_over_after_the_layers_have_begun(self) -> None:
        podman = self.tools / "podman"
        podman.write_text(PODMAN_SCRIPT.format(image_id=IMAGE.config))
        podman.chmod(0o755)

        manifest = self.folder / "manifest.json"
        manifest.write_text(json.dumps([{"Config": IMAGE.config, "Layers": IMAGE.layers}]))
        with tarfile.open(self.tools / "podman.tar", "w") as archive:
            for path in (manifest, *IMAGE.folder.iterdir()):
                archive.add(path, path.name)

        self.inject([Fault.CUT, Fault.RATE_LIMIT_FOR_HOURS])
        self.assertIn("with podman", self.assert_image_runs())


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1])
