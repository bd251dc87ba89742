// Uploads files one at a time and shows progress. Asks before overwriting a file.
"use strict";

(() => {
  const form = document.getElementById("upload");
  if (!form) return;
  const list = document.getElementById("uploads");
  const { files, folder } = form.elements;
  const start = form.querySelector("button");

  const make = (tag, properties) => Object.assign(document.createElement(tag), properties);
  const button = (textContent, onclick) => make("button", { type: "button", textContent, onclick });
  const page = (uri) => `/data?${new URLSearchParams({ uri })}`;

  // `fetch` does not report upload progress.
  function send(fields, file, show) {
    return new Promise((resolve) => {
      const request = new XMLHttpRequest();
      request.open("POST", `/data/upload?${new URLSearchParams(fields)}`);
      request.onload = () => {
        const { status, responseText } = request;
        const said = new DOMParser().parseFromString(responseText, "text/html").querySelector("main p");
        resolve({ status, why: said?.textContent ?? `status ${status}` });
      };
      request.onerror = () => resolve({ why: "the file could not be read, or the connection broke: try again" });
      request.onabort = () => resolve({ why: "cancelled" });
      if (file) {
        const bar = make("progress", { max: file.size || 1, value: 0, ariaLabel: "Sent" });
        const share = make("span", { ariaHidden: "true" });
        const cancel = button("Cancel", () => request.abort());
        request.upload.onprogress = ({ loaded }) => (share.textContent = `${Math.floor((100 * (bar.value = loaded)) / bar.max)} %`);
        // Once the body is sent, it is too late to cancel: the file will be stored.
        request.upload.onload = () => cancel.remove();
        show(bar, share, cancel);
      }
      request.send(file);
    });
  }

  // Returns whether the upload succeeded.
  async function upload(file, uri) {
    const item = list.appendChild(make("li", { className: "notice row" }));
    const show = (...parts) => item.replaceChildren(make("strong", { textContent: file.name }), ...parts);
    const say = (textContent) => make("span", { className: "grow", textContent });
    const fields = { uri };
    let answer = await send({ uri, check: file.size });
    if (answer.status === 409) {
      const replaces = await new Promise((resolve) => {
        const keep = button("Keep the old file", () => resolve(false));
        const choice = make("span", { className: "row" });
        choice.append(button("Replace", () => resolve(true)), keep);
        show(say(answer.why), choice);
        keep.focus();
      });
      if (replaces) fields.replace = 1;
      else answer.why = "the old file is kept";
    }
    if (answer.status === 204 || fields.replace) answer = await send(fields, file, show);
    if (answer.status === 201) show(make("a", { href: page(uri), textContent: "Uploaded" }));
    else show(say(answer.why));
    item.classList.toggle("error", ![201, 409].includes(answer.status));
    return answer.status === 201;
  }

  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    if (start.disabled) return;
    const below = folder.value.trim().replace(/^\/+|\/+$/g, "");
    const [place, chosen] = [form.dataset.folder + (below && `${below}/`), [...files.files]];
    let isComplete = (start.disabled = true);
    list.replaceChildren();
    for (const file of chosen) isComplete = (await upload(file, place + file.name)) && isComplete;
    start.disabled = false;
    files.value = "";
    if (isComplete) return location.assign(page(chosen.length === 1 ? place + chosen[0].name : place));
    // Refresh without reloading, to keep the messages visible.
    const fresh = await fetchPage(location.href).catch(() => null);
    if (fresh) document.getElementById("files").replaceWith(fresh.getElementById("files"));
  });
  addEventListener("beforeunload", (event) => start.disabled && event.preventDefault());

  form.addEventListener("dragover", (event) => {
    event.preventDefault();
    form.classList.add("over");
  });
  form.addEventListener("dragleave", () => form.classList.remove("over"));
  form.addEventListener("drop", (event) => {
    event.preventDefault();
    form.classList.remove("over");
    if (start.disabled || !event.dataTransfer.files.length) return;
    files.files = event.dataTransfer.files;
    form.requestSubmit();
  });
})();
