// Shared by all pages: the theme, copy buttons and live updates.
"use strict";

/** Fetches and parses a page. Errors carry the server's message. */
async function fetchPage(url, options) {
  const answer = await fetch(url, options);
  const page = new DOMParser().parseFromString(await answer.text(), "text/html");
  if (!answer.ok) throw new Error(page.querySelector("main p")?.textContent ?? `status ${answer.status}`);
  return page;
}

/** Describes why a request failed. Errors raised by the browser itself are recognised by their name. */
function why(error) {
  return error.name === "Error" ? error.message : "the coordinator does not respond";
}

(() => {
  const REFRESH_MS = 2000;
  const root = document.documentElement;
  const prefersDark = matchMedia("(prefers-color-scheme: dark)");
  const isDark = () => (root.dataset.theme ? root.dataset.theme === "dark" : prefersDark.matches);

  function showTheme() {
    document.getElementById("theme").textContent = isDark() ? "Light theme" : "Dark theme";
    document.dispatchEvent(new Event("theme"));
  }

  function toggleTheme() {
    const theme = isDark() ? "light" : "dark";
    // Choosing the system's current theme goes back to following the system.
    if ((theme === "dark") === prefersDark.matches) {
      delete root.dataset.theme;
      delete localStorage.theme;
    } else {
      localStorage.theme = root.dataset.theme = theme;
    }
    showTheme();
  }

  async function copy(button) {
    try {
      await navigator.clipboard.writeText(button.previousElementSibling.textContent);
      button.textContent = "Copied";
    } catch {
      // Select the text only as a fallback, because a selection pauses live updates.
      getSelection().selectAllChildren(button.previousElementSibling);
      button.textContent = "Selected";
    }
    setTimeout(() => (button.textContent = "Copy"), 1500);
  }

  // Patches `old` to match `fresh` with few changes, preserving scroll position, focus, checkboxes and expanded sections.
  function morph(old, fresh) {
    if (old.nodeType !== Node.ELEMENT_NODE) {
      if (old.data !== fresh.data) old.data = fresh.data;
      return;
    }
    if (old.hasAttribute("data-keep")) return;
    for (const { name } of [...old.attributes]) {
      if (!fresh.hasAttribute(name) && name !== "open") old.removeAttribute(name);
    }
    for (const { name, value } of fresh.attributes) {
      if (old.getAttribute(name) !== value && name !== "open") old.setAttribute(name, value);
    }
    const key = (node) => `${node.nodeName} ${node.id ?? ""} ${node.hasAttribute?.("data-keep")}`;
    const unused = Map.groupBy(old.childNodes, key);
    const pairs = [...fresh.childNodes].map((child) => [unused.get(key(child))?.shift(), child]);
    for (const rest of unused.values()) rest.forEach((child) => child.remove());
    let place = old.firstChild;
    for (const [kept, child] of pairs) {
      if (kept) morph(kept, child);
      if (kept && kept === place) place = place.nextSibling;
      else old.insertBefore(kept ?? child, place);
    }
  }

  // Poll instead of streaming: browsers allow only six connections per host, across all tabs.
  async function refresh() {
    const main = document.getElementById("main");
    const stale = document.getElementById("stale");
    const began = performance.now();
    if (!main.hasAttribute("data-live")) return;
    if (!document.hidden && getSelection().isCollapsed) {
      try {
        const page = await fetchPage(location.href, { signal: AbortSignal.timeout(30000) });
        const focused = document.activeElement;
        // Text may have been selected meanwhile.
        if (getSelection().isCollapsed) morph(main, page.getElementById("main"));
        // A row that moves loses the focus.
        if (document.activeElement !== focused) focused?.focus({ preventScroll: true });
        stale.hidden = true;
        document.dispatchEvent(new Event("refresh"));
      } catch (error) {
        stale.textContent = `This page is no longer up to date: ${why(error)}`;
        stale.hidden = false;
      }
    }
    setTimeout(refresh, Math.min(Math.max(REFRESH_MS, 4 * (performance.now() - began)), 15000));
  }

  // MLflow clients print links in the URL format of MLflow's own UI.
  const link = location.hash.match(/^#\/experiments\/([\w-]+)(?:\/runs\/([\w-]+))?/);
  if (link) location.replace(link[2] ? `/runs/${link[2]}` : `/records/experiment/${link[1]}`);

  document.addEventListener("click", ({ target }) => {
    if (target.id === "theme") toggleTheme();
    if (target.matches("[data-copy]")) copy(target);
  });
  // Editing a range implies that the user wants to search over it.
  document.addEventListener("input", ({ target }) => {
    if (target.matches(".range > input")) target.parentNode.querySelector("[type=checkbox]").checked = true;
  });
  document.addEventListener("mouseover", ({ target }) => {
    if (target.matches("time[datetime]")) target.title = new Date(target.dateTime).toLocaleString();
  });
  document.addEventListener("keydown", (event) => {
    const search = document.querySelector("input[type=search]");
    if (event.key === "/" && search && !event.target.matches("input, textarea, select")) {
      event.preventDefault();
      search.focus();
    }
  });
  // On a phone, the navigation is a single scrolling row.
  const current = document.querySelector(".bar nav [aria-current]");
  if (current) current.parentNode.scrollLeft = current.offsetLeft - (current.parentNode.clientWidth - current.clientWidth) / 2;
  prefersDark.addEventListener("change", showTheme);
  showTheme();
  setTimeout(refresh, REFRESH_MS);
})();
