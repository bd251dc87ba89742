// Flow forms: show only the applicable fields, and keep columns in the order in which they were selected.
"use strict";

(() => {
  function showFields() {
    const form = document.getElementById("edit");
    for (const field of form.querySelectorAll("[data-when]")) {
      const holds = ([name, values]) => values.includes(form.elements[`key.${name}`].value);
      // A disabled field is neither required nor sent.
      field.hidden = field.disabled = !Object.entries(JSON.parse(field.dataset.when)).every(holds);
    }
  }

  document.addEventListener("change", ({ target }) => {
    if (target.matches(".ticks input:checked")) {
      const list = target.closest(".ticks");
      const last = [...list.querySelectorAll("input:checked")].findLast((one) => one !== target);
      if (last) last.parentElement.after(target.parentElement);
      else list.prepend(target.parentElement);
      target.focus();
    }
    showFields();
  });
  document.addEventListener("refresh", showFields);
  showFields();
})();
