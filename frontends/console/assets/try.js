// An endpoint's example request, and the form for sending requests.
"use strict";

(() => {
  const FILE_TYPES = { csv: "text/csv", tsv: "text/csv", json: "application/json", jsonl: "application/jsonlines", txt: "text/plain" };
  const form = document.querySelector("#try form");
  const status = document.getElementById("answer-status");
  const answer = document.getElementById("answer");
  const notes = document.getElementById("answer-notes");
  const { body, type, file } = form.elements;

  const asked = new WeakSet();

  // Fetches the example once per model, and only if that would not wake a replica.
  async function showExample() {
    const example = document.querySelector("#call [data-keep]");
    const link = document.querySelector("#call[data-ready] #ask");
    if (link && !asked.has(example)) {
      asked.add(example);
      // If this fails, the link remains available.
      const fresh = (await fetchPage(link.href).catch(() => null))?.getElementById(example.id);
      if (fresh) example.replaceWith(fresh);
    }
    // This sets only the default, so anything the user typed is kept.
    const text = document.querySelector("#call [data-body]")?.dataset.body ?? "";
    if (body.defaultValue !== text) body.defaultValue = text;
  }
  document.addEventListener("refresh", showExample);
  showExample();

  file.addEventListener("change", () => {
    const name = file.files[0]?.name.toLowerCase();
    if (name) type.value = FILE_TYPES[name.split(".").pop()] ?? "application/octet-stream";
  });
  // Send whichever input was changed last: the text or the file.
  body.addEventListener("input", () => (file.value = ""));

  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    status.textContent = "Waiting for the answer…";
    answer.hidden = notes.hidden = true;
    try {
      const request = { method: "POST", headers: { "content-type": type.value }, body: file.files[0] ?? body.value };
      if (form.elements.container) request.headers["x-amzn-sagemaker-target-container-hostname"] = form.elements.container.value;
      // Header values are bytes, so encode the name as UTF-8.
      if (form.elements.model) request.headers["x-amzn-sagemaker-target-model"] = String.fromCharCode(...new TextEncoder().encode(form.elements.model.value));
      const sent = await fetch(form.action, request);
      if (!sent.ok) throw new Error(`${sent.status} ${sent.statusText}`);
      const result = await sent.json();
      status.textContent = `${result.status} after ${result.milliseconds} ms`;
      answer.textContent = result.text;
      answer.hidden = false;
      const unknown = result.unknown && `Cells with a category that the model does not know: ${result.unknown}`;
      notes.textContent = [result.notes, unknown].filter(Boolean).join(". ");
      notes.hidden = !notes.textContent;
    } catch (error) {
      status.textContent = `The request was not answered: ${error.message}`;
    }
  });
})();
