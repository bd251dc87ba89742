"""The cluster's registry, through the tunnel of the worker. The key of the task decides the project."""

import base64
import hashlib
import json
import os
import re
import urllib.error
import urllib.request

from . import BuildError

# As `Reference::is_of_cluster`.
ECR = re.compile(r"^0{12}\.dkr\.ecr\.[^/]+/")
NAME = re.compile(r"([a-z0-9][a-z0-9._/-]*)(?::(\w[\w.-]*))?(?:@(sha256:[0-9a-f]{64}))?")
# A repository, and a tag or a digest.
Place = tuple[str, str]


def host_of(name: str) -> str | None:
    first, slash, _ = name.partition("/")
    return first if slash and ("." in first or ":" in first or first == "localhost") else None


class Registry:
    def __init__(self, address: str | None) -> None:
        """`address`: the host and port at which the user reaches it."""
        self.url, self.address = os.environ.pop("COHORT_REGISTRY_URL"), address
        self.host = self.url.partition("://")[2]
        password = os.environ.pop("COHORT_REGISTRY_PASSWORD")
        self.login = base64.b64encode(f"build:{password}".encode()).decode()

    def place(self, name: str) -> Place | None:
        """`None`: the name is not one of the cluster."""
        name = ECR.sub("", name.removeprefix(f"{self.address}/"))
        found = None if host_of(name) else NAME.fullmatch(name)
        return (found[1], found[3] or found[2] or "latest") if found else None

    def tag(self, name: str) -> Place:
        if place := self.place(name):
            return place
        raise BuildError(
            f"found the image name `{name}`, expected NAME[:TAG] with a lowercase NAME"
        )

    def request(self, path: str, body: bytes | None = None) -> bytes | None:
        """GET, or PUT of a manifest. `None`: there is no such thing."""
        url, headers = f"{self.url}/v2/{path}", {"Authorization": f"Basic {self.login}"}
        request = urllib.request.Request(url, body, headers, method="PUT" if body else "GET")
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with opener.open(request, timeout=120) as answer:
                return bytes(answer.read())
        except urllib.error.HTTPError as error:
            if error.code == 404 and not body:
                return None
            message = re.search(r'"message":"(.*?)"[,}]', error.read().decode(errors="replace"))
            why = message[1] if message else error
            raise BuildError(f"the cluster's registry refused `{path}`: {why}") from None
        except OSError as error:
            raise BuildError(f"the cluster's registry does not answer: {error}") from None

    def manifest(self, place: Place, body: bytes | None = None) -> bytes | None:
        return self.request(f"{place[0]}/manifests/{place[1]}", body)

    def pinned(self, name: str) -> Place | None:
        """What the cluster keeps under this name now, with its digest."""
        if (place := self.place(name)) and (manifest := self.manifest(place)):
            return place[0], f"sha256:{hashlib.sha256(manifest).hexdigest()}"
        return None

    def built(self, place: Place, fingerprint: str) -> bytes | None:
        """Its manifest, if it was built from these inputs."""
        manifest = self.manifest(place)
        digest = json.loads(manifest or "{}").get("config", {}).get("digest")
        config = json.loads(digest and self.request(f"{place[0]}/blobs/{digest}") or "{}")
        # Not the label itself, which the images that are built on it inherit.
        return manifest if fingerprint in json.dumps((config.get("history") or [{}])[-1]) else None
