// An endpoint's example request, and the form for sending requests.
"use strict";

(() => {
  const FILE_TYPES = { csv: "text/csv", tsv: "text/csv", json: "application/json", jsonl: "application/jsonlines", txt: "text/plain" };
  const form = document.querySelector("#try form");
  const status = document.getElementById("answer-status");
  const answer = document.getElementById("answer");
  const notes = document.getElementById("answer-notes");
  const rowFields = document.getElementById("row-fields");
  const classTable = document.getElementById("answer-classes");
  const { body, type, file } = form.elements;
  const JSON_NUMBER = /^-?(0|[1-9]\d*)(\.\d+)?([eE][-+]?\d+)?$/;
  const MAX_SHOWN_CLASSES = 10;

  const asked = new WeakSet();

  // Keeps the digits of numbers that are too long for JavaScript, where the browser can.
  class NumberText extends String {}
  const keepDigits = (_, value, context) => (typeof value === "number" ? new NumberText(context?.source ?? value) : value);

  function parseJson(text, reviver) {
    try {
      return JSON.parse(text, reviver);
    } catch {
      return undefined;
    }
  }

  // Returns the columns of a request that has just one row of plain values, or else nothing.
  function readRow(text) {
    const request = parseJson(text, keepDigits);
    const rows = request?.instances;
    if (!Array.isArray(rows) || rows.length !== 1 || Object.keys(request).length !== 1) return [];
    if (rows[0] === null || Object.getPrototypeOf(rows[0]) !== Object.prototype) return [];

    const columns = Object.entries(rows[0]);
    const isPlain = (value) => typeof value !== "object" || value === null || value instanceof NumberText;
    return columns.every(([, value]) => isPlain(value)) ? columns : [];
  }

  // A text column stays text, so that a code such as 007 keeps its zeros.
  function encodeCell(input) {
    if (input.value === "") return "null";
    const text = input.value.trim();
    const isLiteral = JSON_NUMBER.test(text) || text === "true" || text === "false";
    return isLiteral && !("isText" in input.dataset) ? text : JSON.stringify(input.value);
  }

  function showRowFields() {
    const labels = readRow(body.value).map(([name, value]) => {
      const input = Object.assign(document.createElement("input"), { value: value ?? "", spellcheck: false });
      input.dataset.column = name;
      if (typeof value === "string") input.dataset.isText = "";

      const label = document.createElement("label");
      label.append(name, input);
      return label;
    });
    rowFields.replaceChildren(...labels);
    rowFields.hidden = labels.length === 0;
  }

  rowFields.addEventListener("input", () => {
    const inputs = [...rowFields.querySelectorAll("input")];
    const cells = inputs.map((input) => `${JSON.stringify(input.dataset.column)}: ${encodeCell(input)}`);
    body.value = `{"instances": [{${cells.join(", ")}}]}`;
    type.value = "application/json";
    file.value = "";
  });

  // Names the probabilities of a single prediction, the most likely class first.
  function showClasses(responseText) {
    const predictions = parseJson(responseText)?.predictions;
    const { probabilities, labels } = (predictions?.length === 1 && predictions[0]) || {};
    const classes = labels ?? parseJson(document.querySelector("#call [data-classes]")?.dataset.classes);
    if (!Array.isArray(probabilities) || !Array.isArray(classes) || classes.length !== probabilities.length) return;

    const ranked = classes.map((name, index) => [name, probabilities[index]]).sort((a, b) => b[1] - a[1]);
    const rows = classTable.tBodies[0];
    rows.replaceChildren();
    for (const [name, probability] of ranked.slice(0, MAX_SHOWN_CLASSES)) {
      const row = rows.insertRow();
      row.insertCell().textContent = name;
      row.insertCell().textContent = `${(probability * 100).toFixed(1)} %`;
    }
    classTable.hidden = false;
  }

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
    if (body.defaultValue === text) return;
    const earlierText = body.value;
    body.defaultValue = text;
    if (body.value !== earlierText) showRowFields();
  }
  document.addEventListener("refresh", showExample);
  showExample();

  file.addEventListener("change", () => {
    const name = file.files[0]?.name.toLowerCase();
    if (name) type.value = FILE_TYPES[name.split(".").pop()] ?? "application/octet-stream";
  });
  // Send whichever input was changed last: the text or the file.
  body.addEventListener("input", () => {
    file.value = "";
    showRowFields();
  });

  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    status.textContent = "Waiting for the answer…";
    answer.hidden = notes.hidden = classTable.hidden = true;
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
      showClasses(result.text);
      const unknown = result.unknown && `Cells with a category that the model does not know: ${result.unknown}`;
      notes.textContent = [result.notes, unknown].filter(Boolean).join(". ");
      notes.hidden = !notes.textContent;
    } catch (error) {
      status.textContent = `The request was not answered: ${error.message}`;
    }
  });
})();
