"""Generates text with vLLM or transformers for `serve/src/engine.rs`, which handles the HTTP requests.

Each message is a JSON document prefixed with its length (4 bytes, little endian). This process sends a greeting,
loads the model and sends its description. Each command then names a `job`, which starts if the command has `inputs`
and is cancelled otherwise. Each step sends a list of events: one per new token or failed job.
"""

from __future__ import annotations

import json
import os
import queue
import secrets
import socket
import sys
import threading
import traceback
from collections.abc import Iterable
from typing import Any

# The value at which each sampling setting has no effect.
NEUTRAL_SETTINGS = {
    "repetition_penalty": 1.0,
    "temperature": 1.0,
    "top_k": None,
    "top_p": 1.0,
    "min_p": 0.0,
}
# The minimum and maximum of the settings that `engine.rs` does not validate.
SETTING_RANGES = {
    "max_length": (1, 2**32),
    "typical_p": (0.001, 1),
    "no_repeat_ngram_size": (0, 100),
}


class GeneratedSequence:
    """A completion in progress. The backend picks its tokens, and this class decodes them and decides when to stop."""

    def __init__(self, key: tuple[int, int], request: dict[str, Any], backend: Any) -> None:
        self.key = key
        self.request = request
        self.tokenizer = backend.tokenizer
        model_defaults = backend.generation.to_diff_dict()
        for name, neutral in NEUTRAL_SETTINGS.items():
            if request.get(name) is None:
                is_used = model_defaults.get("do_sample") or name == "repetition_penalty"
                request[name] = (is_used and model_defaults.get(name)) or neutral

        for name, (minimum, maximum) in SETTING_RANGES.items():
            if (
                not isinstance(value := request.get(name, minimum), int | float)
                or not minimum <= value <= maximum
            ):
                raise ValueError(f"`{name}` is {value!r:.80}, expected {minimum} to {maximum}")

        self.prompt = self.encode(request["prompt"])[-(request["truncate"] or 0) :]
        token_ids = [*self.prompt, *request["stop_token_ids"], *dict(request["logit_bias"])]
        if (token := max(token_ids)) >= backend.vocabulary:
            raise ValueError(f"found the token {token}, expected 0 to {backend.vocabulary - 1}")

        used_context = len(self.prompt) if backend.continues else 1
        if used_context >= backend.window or len(self.prompt) > backend.prompt_max:
            raise ValueError(
                f"this model's maximum context length is {backend.window} tokens, "
                f"and the prompt has {len(self.prompt)}: shorten it"
            )

        if (length := int(request.get("max_length", backend.window))) <= used_context:
            raise ValueError(
                f"`max_length` is {length}, expected more than the prompt's {used_context}"
            )
        self.limit = min(
            request["max_tokens"] or length, min(length, backend.window) - used_context
        )
        if request["min_tokens"] > self.limit:
            raise ValueError(f"`min_tokens` is {request['min_tokens']}, expected 0 to {self.limit}")

        eos_ids = backend.generation.eos_token_id
        eos_ids = [
            *(eos_ids if isinstance(eos_ids, list) else [eos_ids]),
            self.tokenizer.eos_token_id,
        ]
        self.stop_token_ids = {
            *(() if request["ignore_eos"] else eos_ids),
            *request["stop_token_ids"],
        } - {None}
        self.seed = secrets.randbits(63) if request["seed"] is None else request["seed"]

        # Decode with some preceding tokens, because they affect a token's text, such as its leading space.
        self.decode_window = self.prompt[-4:] if backend.continues else []
        self.prefix_length = len(self.decode_window)
        self.count = 0
        self.pending_text = ""
        self.special_ids = set(self.tokenizer.all_special_ids)

    def encode(self, prompt: Any) -> list[int]:
        if isinstance(prompt, str):
            prompt = self.tokenizer.encode(prompt)
        elif isinstance(prompt, dict):
            if not self.tokenizer.chat_template:
                raise ValueError(
                    "this model has no chat template: send a `prompt` instead of `messages`"
                )
            variables = {name: json.loads(value) for name, value in prompt["variables"].items()}
            text = self.tokenizer.apply_chat_template(
                prompt["messages"], tokenize=False, add_generation_prompt=True, **variables
            )
            for index, message in enumerate(prompt["messages"]):
                if message["role"] != "assistant" and message["content"].strip() not in text:
                    raise ValueError(f"the chat template leaves out `messages[{index}]`")
            prompt = self.tokenizer.encode(text, add_special_tokens=False)

        if not prompt:
            raise ValueError("the prompt has no tokens: give it some text")
        return list(prompt)

    def decode(self, tokens: list[int]) -> str:
        options = {"skip_special_tokens": True, "clean_up_tokenization_spaces": False}
        return str(self.tokenizer.decode(tokens, **options))

    def describe_token(
        self, token: int, logprob: float, top: Iterable[tuple[int, float]] = ()
    ) -> list[Any]:
        prefix = self.decode_window[: self.prefix_length]
        is_special = token in self.special_ids
        text = self.decode([*prefix, token])[len(self.decode(prefix)) :]
        name = self.tokenizer.decode([token]) if is_special else text
        return [
            token,
            name,
            is_special,
            max(logprob, -9999),
            [self.describe_token(*it) for it in top],
        ]

    def add(self, token: int, logprob: float, top: list[tuple[int, float]]) -> dict[str, Any]:
        """Appends a token and returns the event for it."""
        event: dict[str, Any] = {"is_end": token in self.stop_token_ids}
        if self.request["logprobs"] is not None:
            event["token"] = self.describe_token(token, logprob, top)

        self.count += 1
        reason = "stop" if event["is_end"] else "length" if self.count == self.limit else None

        self.decode_window += [] if event["is_end"] else [token]
        new_text = self.decode(self.decode_window)[
            len(self.decode(self.decode_window[: self.prefix_length])) :
        ]
        # U+FFFD at the end means an incomplete character, so wait for more tokens.
        if reason or (new_text and not new_text.endswith("\ufffd")):
            self.pending_text += new_text
            self.decode_window = self.decode_window[self.prefix_length :]
            self.prefix_length = len(self.decode_window)

        stops = self.request["stop"] if self.count >= self.request["min_tokens"] else []
        stop_matches = [
            (self.pending_text.find(stop), stop) for stop in stops if stop in self.pending_text
        ]
        if token in self.special_ids and not event["is_end"]:
            stop_matches += [
                (len(self.pending_text), it) for it in stops if it == self.tokenizer.decode([token])
            ]

        end = len(self.pending_text)
        if stop_matches:
            reason = "stop"
            (end, event["stop"]) = min(stop_matches)
        elif not reason:
            # Hold back any suffix that could be the start of a stop sequence.
            partial_stop_starts = (
                index
                for index in range(end)
                for it in stops
                if it.startswith(self.pending_text[index:])
            )
            end = next(partial_stop_starts, end)

        event["text"], self.pending_text = self.pending_text[:end], self.pending_text[end:]
        if reason:
            event |= {"reason": reason, "prompt_tokens": len(self.prompt), "seed": self.seed}
        return event


class Engine:
    """Tracks the sequences that are being generated."""

    def __init__(self, backend: Any) -> None:
        self.backend = backend
        self.texts: dict[tuple[int, int], GeneratedSequence] = {}

    def handle_command(self, command: dict[str, Any]) -> list[dict[str, Any]]:
        job = command["job"]
        for key in [key for key in self.texts if key[0] == job]:
            self.backend.remove(self.texts.pop(key))

        for index, request in enumerate(command.get("inputs", ())):
            try:
                sequence = GeneratedSequence(
                    (job, index), request | request["shaping"] | command["own"], self.backend
                )
                self.backend.add(sequence)
                self.texts[sequence.key] = sequence
            except Exception as error:  # noqa: BLE001
                self.handle_command({"job": job})
                return [{"job": job, "at": index, "mistake": str(error)[:1000]}]
        return []

    def step(self) -> list[dict[str, Any]]:
        events = []
        for key, token in self.backend.step():
            if key not in self.texts:
                continue
            if isinstance(token, Exception):
                event = {"error": f"the model has failed: {token!s:.1000}"}
            else:
                event = self.texts[key].add(*token)
            if event.keys() & {"reason", "error"}:
                self.backend.remove(self.texts.pop(key))
            events.append(event | {"job": key[0], "at": key[1]})
        return events


def main(server: socket.socket) -> None:
    commands: queue.SimpleQueue[dict[str, Any]] = queue.SimpleQueue()

    def send(document: object) -> None:
        body = json.dumps(document, ensure_ascii=False, allow_nan=False).encode(errors="replace")
        server.sendall(len(body).to_bytes(4, "little") + body)

    def receive() -> None:
        stream = server.makefile("rb")
        try:
            while length := stream.read(4):
                commands.put(json.loads(stream.read(int.from_bytes(length, "little"))))
        finally:
            os._exit(0)

    send(None)
    threading.Thread(target=receive, daemon=True).start()
    try:
        from . import backends

        engine = Engine(backend := backends.load())
    except Exception as error:  # noqa: BLE001
        traceback.print_exc()
        send({"error": " ".join(str(error).split())[:1000]})
        sys.exit(1)

    attributes = ("window", "continues", "settings", "has_adapters")
    model_info = {name: getattr(backend, name) for name in attributes}
    send(model_info | {"has_chat": bool(backend.tokenizer.chat_template)})

    while True:
        while not engine.texts or not commands.empty():
            if error_events := engine.handle_command(commands.get()):
                send(error_events)
        send(engine.step())


if __name__ == "__main__":
    main(socket.socket(fileno=int(os.environ.pop("COHORT_SOCKET"))))
