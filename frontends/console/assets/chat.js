// Chat with an endpoint. Model output is always rendered as plain text.
"use strict";

(() => {
  const form = document.getElementById("chat");
  const turns = document.getElementById("turns");
  const failure = document.getElementById("chat-error");
  const { message, send, stop, adapter, system, temperature, forget } = form.elements;
  let messages = [];
  let running = null;

  function add(parent, tag, className, textContent = "") {
    return parent.appendChild(Object.assign(document.createElement(tag), { className, textContent }));
  }

  /** Yields a stream's events until it ends. */
  async function* events(body, signal) {
    const request = { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(body), signal };
    const answer = await fetch(form.action, request);
    if (!answer.ok || answer.redirected) {
      const page = new DOMParser().parseFromString(await answer.text(), "text/html");
      throw new Error(page.querySelector("main p")?.textContent ?? `status ${answer.status}`);
    }
    const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
    let unread = "";
    for (let part; !(part = await reader.read()).done; ) {
      const lines = (unread + part.value).split("\n");
      unread = lines.pop();
      for (const line of lines) if (line.startsWith("data: {")) yield JSON.parse(line.slice(5));
    }
  }

  /** Streams the response into `turn`, and returns its text. */
  async function ask(conversation, turn) {
    const [reasoning, text] = [add(turn, "p", "muted"), add(turn, "p", "text")];
    const note = add(turn, "small", "", "Writing…");
    const notes = adapter.options.length > 1 ? [adapter.value] : [];
    const body = {
      // Not sent as `model`, where an adapter removed by an update would fall back to the default.
      adapter: adapter.selectedIndex > 0 ? adapter.value : null,
      messages: system.value.trim() ? [{ role: "system", content: system.value }, ...conversation] : conversation,
      temperature: temperature.value ? temperature.valueAsNumber : null,
      stream: true,
      stream_options: { include_usage: true },
    };
    turns.scrollTop = turns.scrollHeight;
    try {
      let reason;
      for await (const event of events(body, running.signal)) {
        if (event.error) throw new Error(event.error.message);
        // Do not auto-scroll if the user has scrolled up.
        const isAtEnd = turns.scrollHeight - turns.scrollTop - turns.clientHeight < 40;
        const choice = event.choices[0];
        reasoning.append(choice?.delta.reasoning_content ?? "");
        text.append(choice?.delta.content ?? "");
        reason ??= choice?.finish_reason;
        if (event.usage) notes.push(`${event.usage.completion_tokens} tokens`);
        if (isAtEnd) turns.scrollTop = turns.scrollHeight;
      }
      if (!reason) throw new Error("the response was interrupted");
      if (reason === "length") notes.push("cut off at the limit");
    } catch (error) {
      failure.hidden = running.signal.aborted;
      failure.textContent = why(error);
      notes.push(failure.hidden ? "stopped" : "incomplete");
    }
    note.textContent = notes.join(" · ");
    return text.textContent;
  }

  function setRunning(controller) {
    running = controller;
    send.hidden = forget.disabled = Boolean(running);
    stop.hidden = !running;
    // Make screen readers wait for the complete response.
    turns.ariaBusy = String(Boolean(running));
    message.focus();
  }

  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    const content = message.value.trim();
    if (running || !content) return;
    const [question, turn] = [add(turns, "div", "user"), add(turns, "div", "assistant")];
    add(question, "p", "text", content);
    message.value = "";
    failure.hidden = true;
    setRunning(new AbortController());
    const conversation = [...messages, { role: "user", content }];
    const answer = await ask(conversation, turn);
    if (answer) {
      messages = [...conversation, { role: "assistant", content: answer }];
    } else {
      // Let the user send the message again.
      question.remove();
      turn.remove();
      message.value ||= content;
      if (failure.hidden && !running.signal.aborted) Object.assign(failure, { hidden: false, textContent: "The model's answer is empty." });
    }
    setRunning(null);
  });
  message.addEventListener("keydown", (event) => {
    if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
    event.preventDefault();
    form.requestSubmit();
  });
  stop.addEventListener("click", () => running?.abort());
  forget.addEventListener("click", () => {
    messages = [];
    turns.replaceChildren();
    failure.hidden = true;
    message.focus();
  });
})();
