"""Writes texts with vLLM or transformers, for `serve/src/engine.rs`, which reads and answers the requests.

A message is the length of a JSON document (4 bytes, little endian), and the document. This process
greets, loads the model, and describes it. An order has a `job` with its `inputs`; one without them
ends that job. Each step answers with a list of events: one for each new token, or why a job has failed.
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
from typing import Any

# The value of each setting that has no effect.
NEUTRAL = {"repetition_penalty": 1.0, "temperature": 1.0, "top_k": None, "top_p": 1.0, "min_p": 0.0}
# The least and the largest value of those that `engine.rs` has not checked.
RANGES = {"max_length": (1, 2**32), "typical_p": (0.001, 1), "no_repeat_ngram_size": (0, 100)}


class Text:
    """One answer. Backends choose its tokens; it knows their text, and when to end."""

    def __init__(self, key: tuple[int, int], asked: dict[str, Any], backend: Any) -> None:
        self.key, self.asked, self.tokenizer = key, asked, backend.tokenizer
        recommended = backend.generation.to_diff_dict()
        for name, neutral in NEUTRAL.items():
            if asked.get(name) is None:
                is_used = recommended.get("do_sample") or name == "repetition_penalty"
                asked[name] = (is_used and recommended.get(name)) or neutral
        for name, (least, most) in RANGES.items():
            if not isinstance(it := asked.get(name, least), int | float) or not least <= it <= most:
                raise ValueError(f"`{name}` is {it!r:.80}, expected {least} to {most}")
        self.prompt = self.encode(asked["prompt"])[-(asked["truncate"] or 0) :]
        named = [*self.prompt, *asked["stop_token_ids"], *dict(asked["logit_bias"])]
        if (token := max(named)) >= backend.vocabulary:
            raise ValueError(f"found the token {token}, expected 0 to {backend.vocabulary - 1}")
        used = len(self.prompt) if backend.continues else 1
        if used >= backend.window or len(self.prompt) > backend.prompt_max:
            raise ValueError(
                f"this model's maximum context length is {backend.window} tokens, "
                f"and the prompt has {len(self.prompt)}: shorten it"
            )
        if (length := int(asked.get("max_length", backend.window))) <= used:
            raise ValueError(f"`max_length` is {length}, expected more than the prompt's {used}")
        self.limit = min(asked["max_tokens"] or length, min(length, backend.window) - used)
        if asked["min_tokens"] > self.limit:
            raise ValueError(f"`min_tokens` is {asked['min_tokens']}, expected 0 to {self.limit}")
        ends = backend.generation.eos_token_id
        ends = [*(ends if isinstance(ends, list) else [ends]), self.tokenizer.eos_token_id]
        self.ends = {*(() if asked["ignore_eos"] else ends), *asked["stop_token_ids"]} - {None}
        self.seed = secrets.randbits(63) if asked["seed"] is None else asked["seed"]
        # A token's text can depend on those before it, as its leading space does.
        self.unread = self.prompt[-4:] if backend.continues else []
        self.known, self.count, self.held = len(self.unread), 0, ""
        self.special = set(self.tokenizer.all_special_ids)

    def encode(self, prompt: Any) -> list[int]:
        if isinstance(prompt, str):
            prompt = self.tokenizer.encode(prompt)
        elif isinstance(prompt, dict):
            if not self.tokenizer.chat_template:
                raise ValueError("this model has no chat template: send a `prompt`, no `messages`")
            variables = {name: json.loads(value) for name, value in prompt["variables"].items()}
            text = self.tokenizer.apply_chat_template(
                prompt["messages"], tokenize=False, add_generation_prompt=True, **variables
            )
            for at, message in enumerate(prompt["messages"]):
                if message["role"] != "assistant" and message["content"].strip() not in text:
                    raise ValueError(f"the chat template leaves out `messages[{at}]`")
            prompt = self.tokenizer.encode(text, add_special_tokens=False)
        if not prompt:
            raise ValueError("the prompt has no tokens: give it some text")
        return list(prompt)

    def decode(self, tokens: list[int]) -> str:
        options = {"skip_special_tokens": True, "clean_up_tokenization_spaces": False}
        return str(self.tokenizer.decode(tokens, **options))

    def scored(self, token: int, logprob: float, top: Any = ()) -> list[Any]:
        before, is_special = self.unread[: self.known], token in self.special
        text = self.decode([*before, token])[len(self.decode(before)) :]
        name = self.tokenizer.decode([token]) if is_special else text
        return [token, name, is_special, max(logprob, -9999), [self.scored(*it) for it in top]]

    def add(self, token: int, logprob: float, top: list[tuple[int, float]]) -> dict[str, Any]:
        """The event for the next token."""
        event: dict[str, Any] = {"is_end": token in self.ends}
        if self.asked["logprobs"] is not None:
            event["token"] = self.scored(token, logprob, top)
        self.count += 1
        reason = "stop" if event["is_end"] else "length" if self.count == self.limit else None
        self.unread += [] if event["is_end"] else [token]
        new = self.decode(self.unread)[len(self.decode(self.unread[: self.known])) :]
        if reason or (new and not new.endswith("\ufffd")):
            self.held += new
            self.unread = self.unread[self.known :]
            self.known = len(self.unread)
        stops = self.asked["stop"] if self.count >= self.asked["min_tokens"] else []
        found = [(self.held.find(stop), stop) for stop in stops if stop in self.held]
        if token in self.special and not event["is_end"]:
            found += [(len(self.held), it) for it in stops if it == self.tokenizer.decode([token])]
        end = len(self.held)
        if found:
            reason, (end, event["stop"]) = "stop", min(found)
        elif not reason:
            # The rest may be the start of a stop sequence.
            starts = (at for at in range(end) for it in stops if it.startswith(self.held[at:]))
            end = next(starts, end)
        event["text"], self.held = self.held[:end], self.held[end:]
        if reason:
            event |= {"reason": reason, "prompt_tokens": len(self.prompt), "seed": self.seed}
        return event


class Engine:
    """The texts that are being written."""

    def __init__(self, backend: Any) -> None:
        self.backend = backend
        self.texts: dict[tuple[int, int], Text] = {}

    def obey(self, order: dict[str, Any]) -> list[dict[str, Any]]:
        job = order["job"]
        for key in [key for key in self.texts if key[0] == job]:
            self.backend.remove(self.texts.pop(key))
        for at, asked in enumerate(order.get("inputs", ())):
            try:
                text = Text((job, at), asked | asked["shaping"] | order["own"], self.backend)
                self.backend.add(text)
                self.texts[text.key] = text
            except Exception as error:  # noqa: BLE001
                self.obey({"job": job})
                return [{"job": job, "at": at, "mistake": str(error)[:1000]}]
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
    orders: queue.SimpleQueue[dict[str, Any]] = queue.SimpleQueue()

    def send(document: Any) -> None:
        body = json.dumps(document, ensure_ascii=False, allow_nan=False).encode(errors="replace")
        server.sendall(len(body).to_bytes(4, "little") + body)

    def receive() -> None:
        stream = server.makefile("rb")
        try:
            while length := stream.read(4):
                orders.put(json.loads(stream.read(int.from_bytes(length, "little"))))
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
    described = {name: getattr(backend, name) for name in ("window", "continues", "settings")}
    send(described | {"has_chat": bool(backend.tokenizer.chat_template)})
    while True:
        while not engine.texts or not orders.empty():
            if refused := engine.obey(orders.get()):
                send(refused)
        send(engine.step())


if __name__ == "__main__":
    main(socket.socket(fileno=int(os.environ.pop("COHORT_SOCKET"))))
