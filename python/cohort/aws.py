"""Creates boto3 clients that respect offline mode, and explains their errors in one line."""

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from .files import InputError

KEYS_HINT = "pass --secret AWS_ACCESS_KEY_ID --secret AWS_SECRET_ACCESS_KEY"


def configured_endpoint(service: str, options: Mapping[str, Any]) -> str | None:
    """Returns the URL that the user has named for a service, or None for AWS itself."""
    variables = (f"AWS_ENDPOINT_URL_{service.upper()}", "AWS_ENDPOINT_URL")
    candidates = (options.get("endpoint"), *map(os.environ.get, variables))
    endpoint = next(filter(None, candidates), None)

    # As in `api/src/offline.rs`, only an explicit "off" value allows default hosts.
    setting = os.environ.get("COHORT_OFFLINE", "").strip().lower()
    if not endpoint and setting not in ("", "0", "false", "no", "off"):
        raise InputError(
            f"AWS ({service}) is not contacted, because Cohort is offline: "
            f"name its URL in `endpoint`, or in {variables[0]}"
        )
    return endpoint


def configured_region(options: Mapping[str, Any]) -> str | None:
    variables = ("AWS_REGION", "AWS_DEFAULT_REGION")
    return next(filter(None, (options.get("region"), *map(os.environ.get, variables))), None)


def create_client(service: str, options: Mapping[str, Any], attempts: int = 5) -> Any:
    """Returns a client for the `region` and `endpoint` in `options`, with the usual credentials."""
    endpoint = configured_endpoint(service, options)

    import boto3
    from botocore.config import Config

    config = Config(
        connect_timeout=10, retries={"mode": "standard", "total_max_attempts": attempts}
    )
    try:
        return boto3.client(
            service, region_name=configured_region(options), endpoint_url=endpoint, config=config
        )
    except ValueError:
        raise InputError("the `endpoint` or the `region` is malformed") from None


@contextmanager
def explain_errors(service: str) -> Iterator[None]:
    from botocore import exceptions

    try:
        yield
    except exceptions.NoCredentialsError:
        raise InputError(f"{service}: the worker has no AWS credentials: {KEYS_HINT}") from None
    except exceptions.NoRegionError:
        raise InputError(f"{service}: no AWS region is configured: set `region`") from None
    except (exceptions.BotoCoreError, exceptions.ClientError) as error:
        raise InputError(f"{service}: {' '.join(str(error).split())[:500]}") from None
