"""A client for the cluster's image registry, via the worker's tunnel. The task's key determines the project."""

import base64
import hashlib
import json
import os
import re
import urllib.error
import urllib.request

from . import BuildError

# Must match how the Rust type `Reference` recognizes images in the cluster's registry.
CLUSTER_ECR_PREFIX = re.compile(r"^0{12}\.dkr\.ecr\.[^/]+/")
IMAGE_NAME = re.compile(r"([a-z0-9][a-z0-9._/-]*)(?::(\w[\w.-]*))?(?:@(sha256:[0-9a-f]{64}))?")
# A repository, and a tag or a digest.
ImageReference = tuple[str, str]


def registry_host(name: str) -> str | None:
    first, slash, _ = name.partition("/")
    return first if slash and ("." in first or ":" in first or first == "localhost") else None


class Registry:
    def __init__(self, address: str | None) -> None:
        """Creates a client. `address` is the registry's host and port as seen by the user."""
        self.url = os.environ.pop("COHORT_REGISTRY_URL")
        self.address = address
        self.host = self.url.partition("://")[2]
        password = os.environ.pop("COHORT_REGISTRY_PASSWORD")
        self.login = base64.b64encode(f"build:{password}".encode()).decode()

    def place(self, name: str) -> ImageReference | None:
        """Parses an image name, or returns None if it does not belong to the cluster's registry."""
        name = CLUSTER_ECR_PREFIX.sub("", name.removeprefix(f"{self.address}/"))
        match = None if registry_host(name) else IMAGE_NAME.fullmatch(name)
        return (match[1], match[3] or match[2] or "latest") if match else None

    def tag(self, name: str) -> ImageReference:
        if reference := self.place(name):
            return reference
        raise BuildError(
            f"found the image name `{name}`, expected NAME[:TAG] with a lowercase NAME"
        )

    def request(self, path: str, body: bytes | None = None) -> bytes | None:
        """Sends a GET, or a manifest PUT if there is a body. Returns None if a GET finds nothing."""
        url = f"{self.url}/v2/{path}"
        headers = {"Authorization": f"Basic {self.login}"}
        request = urllib.request.Request(url, body, headers, method="PUT" if body else "GET")
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

        try:
            with opener.open(request, timeout=120) as response:
                return bytes(response.read())
        except urllib.error.HTTPError as error:
            if error.code == 404 and not body:
                return None
            message = re.search(r'"message":"(.*?)"[,}]', error.read().decode(errors="replace"))
            reason = message[1] if message else error
            raise BuildError(f"the cluster's registry refused `{path}`: {reason}") from None
        except OSError as error:
            raise BuildError(f"the cluster's registry does not respond: {error}") from None

    def manifest(self, reference: ImageReference, body: bytes | None = None) -> bytes | None:
        return self.request(f"{reference[0]}/manifests/{reference[1]}", body)

    def resolve_digest(self, name: str) -> ImageReference | None:
        """Returns the repository and current digest of an image, if the cluster has it."""
        if (reference := self.place(name)) and (manifest := self.manifest(reference)):
            return reference[0], f"sha256:{hashlib.sha256(manifest).hexdigest()}"
        return None

    def built(self, reference: ImageReference, fingerprint: str) -> bytes | None:
        """Returns an image's manifest if it was built from inputs with this fingerprint."""
        manifest = self.manifest(reference)
        digest = json.loads(manifest or "{}").get("config", {}).get("digest")
        config = json.loads(digest and self.request(f"{reference[0]}/blobs/{digest}") or "{}")
        # Check the last history entry instead of the label, which derived images inherit.
        return manifest if fingerprint in json.dumps((config.get("history") or [{}])[-1]) else None
