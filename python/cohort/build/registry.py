"""The cluster's registry, through the tunnel of the worker."""

import base64
import hashlib
import json
import os
import re
import urllib.error
import urllib.request
from typing import Any

from . import BuildError

# As `Reference::is_of_cluster`.
ECR = re.compile(r"0{12}\.dkr\.ecr\.[a-z0-9-]+\.amazonaws\.com(\.cn)?/")
NAME = re.compile(r"([a-z0-9][a-z0-9._/-]*)(?::(\w[\w.-]*))?(?:@(sha256:[0-9a-f]{64}))?")
TYPES = (
    "application/vnd.docker.distribution.manifest.v2+json, application/vnd.docker.distribution.manifest.list.v2+json, "
    "application/vnd.oci.image.manifest.v1+json, application/vnd.oci.image.index.v1+json"
)


def host_of(name: str) -> str | None:
    first, slash, _ = name.partition("/")
    return first if slash and ("." in first or ":" in first or first == "localhost") else None


class Registry:
    def __init__(self, project: str | None, address: str | None) -> None:
        """`address`: the host and port at which the user reaches it."""
        self.url = os.environ.pop("COHORT_REGISTRY_URL")
        self.host = self.url.partition("://")[2]
        self.login = base64.b64encode(
            f"build:{os.environ.pop('COHORT_REGISTRY_PASSWORD')}".encode()
        ).decode()
        self.end = f"--in-{project}" if project else ""
        self.address = address

    def place(self, name: str) -> tuple[str, str] | None:
        """The repository, and the tag or digest. `None`: the name is not one of the cluster."""
        name = ECR.sub("", name.removeprefix(f"{self.address}/") if self.address else name)
        found = None if host_of(name) else NAME.fullmatch(name)
        if not found:
            return None
        return found[1] + ("" if "--in-" in found[1] else self.end), found[3] or found[
            2
        ] or "latest"

    def request(self, path: str, body: bytes | None = None) -> bytes | None:
        """GET, or PUT of a manifest. `None`: there is no such thing."""
        headers = {
            "Authorization": f"Basic {self.login}",
            "Accept": TYPES,
            "Content-Type": TYPES.partition(",")[0],
        }
        request = urllib.request.Request(
            f"{self.url}/v2/{path}", body, headers, method="PUT" if body else "GET"
        )
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
                request, timeout=120
            ) as answer:
                return bytes(answer.read())
        except urllib.error.HTTPError as error:
            if error.code == 404 and not body:
                return None
            text = error.read().decode(errors="replace")
            message = re.search(r'"message":"(.*?)"[,}]', text)
            raise BuildError(
                f"the cluster's registry refused `{path}`: {message[1] if message else error}"
            ) from None
        except OSError as error:
            raise BuildError(f"the cluster's registry does not answer: {error}") from None

    def manifest(self, place: tuple[str, str]) -> bytes | None:
        return self.request("{}/manifests/{}".format(*place))

    def pinned(self, name: str) -> str | None:
        """The name by which buildah pulls what the cluster keeps under this one now."""
        place = self.place(name)
        manifest = place and self.manifest(place)
        return (
            f"{self.host}/{place[0]}@sha256:{hashlib.sha256(manifest).hexdigest()}"
            if place and manifest
            else None
        )

    def built(self, place: tuple[str, str], fingerprint: str) -> bytes | None:
        """Its manifest, if it was built from these inputs."""
        manifest = self.manifest(place)
        digest = json.loads(manifest or "{}").get("config", {}).get("digest")
        config: dict[str, Any] = json.loads(
            digest and self.request(f"{place[0]}/blobs/{digest}") or "{}"
        )
        # Not the label itself, which the images that are built on it inherit.
        return manifest if fingerprint in json.dumps((config.get("history") or [{}])[-1]) else None
