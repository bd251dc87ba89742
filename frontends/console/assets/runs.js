// The runs table: the pickers, and row selection, which persists across pages and filters in this tab.
"use strict";

(() => {
  /** More ids would make the URL too long. */
  const TICKS_MAX = 200;
  const ticks = new Set();
  const boxes = () => [...document.querySelectorAll("#runs [name=run]")];

  function show() {
    const [bar, page] = ["ticked", "tick-page"].map((id) => document.getElementById(id));
    if (!bar) return;
    for (const box of boxes()) box.checked = ticks.has(box.value);
    const here = boxes().filter((box) => box.checked).length;
    [page.checked, page.indeterminate] = [here === boxes().length, here > 0 && here < boxes().length];
    const elsewhere = ticks.size > here ? `, ${ticks.size - here} not on this page` : "";
    const text = ticks.size > TICKS_MAX ? `${ticks.size} ticked: at most ${TICKS_MAX}, or compare all that match` : `${ticks.size} ticked${elsewhere}`;
    if (bar.firstChild.textContent !== text) bar.firstChild.textContent = text;
    bar.querySelector(".primary").disabled = ticks.size > TICKS_MAX;
    bar.hidden = !ticks.size;
  }

  function tick(ids, isTicked) {
    for (const id of ids) isTicked ? ticks.add(id) : ticks.delete(id);
    sessionStorage.ticks = JSON.stringify([...ticks]);
    show();
  }

  function restore() {
    ticks.clear();
    tick(JSON.parse(sessionStorage.ticks ?? "[]"), true);
  }

  document.addEventListener("change", ({ target }) => {
    if (target.id === "tick-page") tick(boxes().map((box) => box.value), target.checked);
    if (target.matches("#runs [name=run]")) tick([target.value], target.checked);
    if (target.matches(".toolbar select")) target.form.requestSubmit();
  });
  document.addEventListener("reset", (event) => {
    event.preventDefault();
    tick([...ticks], false);
  });
  document.addEventListener("input", ({ target }) => {
    if (target.id !== "find-column") return;
    for (const box of target.form.querySelectorAll("[type=checkbox]")) box.parentElement.hidden = !box.value.toLowerCase().includes(target.value.toLowerCase());
  });
  document.addEventListener("formdata", ({ target, formData }) => {
    // Omit empty fields from the URL.
    const fields = target.id === "runs" ? [...ticks].map((id) => ["run", id]) : [...formData].filter(([, value]) => value);
    for (const name of new Set(formData.keys())) formData.delete(name);
    for (const [name, value] of fields) formData.append(name, value);
  });
  document.addEventListener("click", ({ target }) => target.closest(".menu") || document.getElementById("columns")?.removeAttribute("open"));
  document.addEventListener("keydown", ({ key, target }) => {
    const menu = key === "Escape" && target.closest(".menu");
    if (!menu) return;
    menu.open = false;
    menu.firstChild.focus();
  });
  document.addEventListener("refresh", show);
  addEventListener("pageshow", restore);
  restore();
})();
