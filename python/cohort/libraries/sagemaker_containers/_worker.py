"""The response type that an endpoint's `output_fn` returns."""

from __future__ import annotations

from typing import Any

import werkzeug


class Response(werkzeug.Response):  # type: ignore[misc]
    def __init__(
        self,
        response: Any = None,
        accept: str = "application/json",
        status: int = 200,
        headers: Any = None,
        mimetype: str | None = None,
        content_type: str | None = None,
        direct_passthrough: bool = False,
    ) -> None:
        super().__init__(
            response, status, headers, mimetype or accept, content_type, direct_passthrough
        )
